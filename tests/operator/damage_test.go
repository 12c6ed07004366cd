//go:build outages

package operator

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"
)

// fileKinds has the kinds of files in a data directory, as patterns below its directory "member".
var fileKinds = map[string]string{
	"table": "engine*/*.sst", "manifest": "engine*/MANIFEST-*", "marker": "engine*/marker.*",
	"options": "engine*/OPTIONS-*", "engine-lock": "engine*/LOCK", "key-index": "engine*.index",
	"segment": "wal/*.wal", "log-id": "wal/ID", "log-spare": "wal/*.tmp", "torn-segment": "wal/*.broken",
	"etcd-guard": "snap/*", "backlog": "backup/*",

	"format": "FORMAT", "progress": "PROGRESS", "lock": "LOCK", "voters": "VOTERS", "repairs": "REPAIRS",
	"settings": "SETTINGS", "tls": "TLS", "audit": "AUDIT", "times": "TIMES", "writers": "WRITERS",
	"founding": "FOUNDING", "forced": "FORCED", "moved": "MOVED", "restored": "RESTORED", "nospace": "NOSPACE",
	"standbys": "STANDBYS",
}

// permanentKinds are those that every member has. A step for another kind may be only a restart.
var permanentKinds = []string{"table", "manifest", "marker", "options", "segment", "log-id", "format", "progress"}

// harms has commands that damage the file $f at the offset $at.
var harms = map[string]string{
	"flip":   `printf "\\$(printf %o $(($(od -An -tu1 -j$at -N1 $f) ^ 4)))" | dd of=$f bs=1 seek=$at conv=notrunc`,
	"cut":    `truncate --size=$at $f`,
	"delete": `rm $f`,
}

// listDamages returns each harm to each kind of file, and the damage that needs no other voter.
func listDamages(setup) table {
	rows := table{"sole-member": (*operator).damageSoleMember, "running-log": (*operator).damageRunningLog}
	for kind := range fileKinds {
		for name, harm := range harms {
			rows[name+"/"+kind] = func(o *operator) { o.damageFile(kind, harm) }
		}
	}
	return rows
}

// soundPattern finds the log line after which a member's engine is known to be sound.
var soundPattern = regexp.MustCompile(`repaired the engine with|scrubbed the engine, and found no damage`)

// damageFile damages a file of a stopped member. The member must repair its engine by itself. After
// damage to another file, it must serve all data, or refuse to start and be replaced.
func (o *operator) damageFile(kind, harm string) {
	o.needThree()
	o.strike(func(m *machine) {
		o.checkStart(m)
		o.must(m, "systemctl stop dolmen")
		o.harmLargest(m, kind, harm)
		m.seen, m.trouble = len(m.Journal()), &trouble{}
		o.must(m, "systemctl start dolmen") // check-config reads no data, so it predicts nothing here

		isEngine := strings.HasPrefix(fileKinds[kind], "engine*/")
		o.await(repairedFiles, func() error {
			switch lines := m.newLines(); {
			case isEngine && !soundPattern.MatchString(lines):
				return fmt.Errorf("%s has not checked or repaired its engine; status says: %v", m.Name, o.status())
			case !isEngine && strings.Contains(lines, "exited with status 78"):
				return nil
			}
			err := o.checkServing([]*machine{m})
			if err == nil {
				m.trouble = nil
			}
			return err
		})
	})
}

// harmLargest damages the largest file of a kind, if the member has one. The damage is near the
// beginning, because a segment ends in zeros. The file keeps its time, as it does if a disk rots.
func (o *operator) harmLargest(m *machine, kind, harm string) {
	largest := strings.Fields(o.must(m, fmt.Sprintf(
		`find %s/member -type f -path '*/member/%s' -printf '%%s %%p\n' | sort -n | tail -1`, dataDir, fileKinds[kind])))
	if len(largest) == 0 {
		require.NotContains(o.t, permanentKinds, kind, "%s has no such file", m.Name)
		o.t.Logf("%s has no file of the kind %s, so it only restarts", m.Name, kind)
		return
	}

	o.must(m, fmt.Sprintf(`size=%s f=%s
at=$((%d %% (size > 0 ? size : 1))) time=$(stat -c %%y $f)
[ $size -gt 0 ] || echo >$f
%s
touch -c -d "$time" $f`, largest[0], largest[1], o.random.IntN(16<<10), harm))
}

// putMarked puts three values that fill a block each. It returns the key of the second one, and a
// text that occurs only in its value.
func (o *operator) putMarked(m *machine) (key, mark string) {
	key, mark = o.newName("/marked/"), o.newName("mark")+"-of-a-value"
	o.must(m, fmt.Sprintf(`noise() { head -c 6000 /dev/urandom | base64 -w0; }
printf '\nput %[1]s-before %%s\nput %[1]s %%s\nput %[1]s-after %%s\n\n\n' $(noise) $(noise)%[2]s $(noise) |
  dolmen ctl txn --interactive=false`, key, mark))
	return key, mark
}

// flipMark flips a bit of a text in the files of a kind, and returns their names.
func (o *operator) flipMark(m *machine, kind, mark string) (files string) {
	files = o.must(m, fmt.Sprintf(`for f in $(grep -l %s %s/member/%s); do
  at=$(grep -abo %[1]s $f | head -1 | cut -d: -f1)
  %[4]s 2>/dev/null && echo -n "$f "
done`, mark, dataDir, fileKinds[kind], harms["flip"]))
	require.NotEmpty(o.t, files, "no %s of %s has the value", kind, m.Name)
	return files
}

// damageRunningLog damages the raft log of a running member. After the scrub, the member must
// survive a crash.
func (o *operator) damageRunningLog() {
	m := o.pickMember()
	_, mark := o.putMarked(m)
	o.start(m) // the first scrub comes soon after a start
	o.awaitServing(m)
	segments := o.flipMark(m, "segment", mark)
	o.await(repairedFiles, func() error {
		if m.Peek("ls "+segments).Wait() == nil {
			return fmt.Errorf("%s still has its damaged segment; status says: %v", m.Name, o.status())
		}
		return nil
	})
	o.checkRepaired()
	o.killMember(m)
	o.repair()
}

// damageSoleMember damages a value of the only voter. The member must serve all other keys, and the
// advice of status must lead to a sound store.
func (o *operator) damageSoleMember() {
	for len(o.members) > 1 {
		o.shrink()
		o.checkRepaired()
	}
	m := o.members[0]
	key, mark := o.putMarked(m)
	if o.backup != noBackup {
		o.saveBackup(m) // a damaged member makes no full snapshot
	}
	o.must(m, "systemctl stop dolmen")
	o.flipMark(m, "table", mark)
	o.start(m)
	o.awaitServing(m)

	if job := m.Run("dolmen ctl get " + key); job.Wait() == nil {
		o.violate(repairedFiles, "%s serves a damaged value:\n%.200s", m.Name, job.Output())
	}
	o.checkData()
	if o.backup != noBackup {
		o.awaitAdvice(`[Rr]estore`)
		o.restoreAll(o.saveBackup(m))
		o.must(m, "dolmen ctl get "+key+" | grep -q "+mark)
		return
	}

	o.awaitAdvice(regexp.QuoteMeta(key))
	o.must(m, "dolmen ctl del "+key)
	o.must(m, withPassword(o.awaitAdvice(` compaction `)))
	point := backupPoint{file: "$(ls rescued-*.db | tail -1)", revision: o.ledger.newest()}
	o.must(m, withPassword(o.awaitAdvice(`snapshot save rescued`)))
	o.expectLine(m, auditedDownload)
	o.restoreAll(point)
}

// awaitAdvice waits until status fails with a problem that matches a pattern, and returns its command.
func (o *operator) awaitAdvice(pattern string) (command string) {
	o.await(goodAdvice, func() error {
		r := o.status()
		for _, p := range r.problems {
			if command = p.Command; r.failed && regexp.MustCompile(pattern).MatchString(p.Sentence+p.Advice+command) {
				o.site.Note("status says: %s. %s", p.Sentence, p.Advice)
				return nil
			}
		}
		return fmt.Errorf("status should fail and say %q, but says: %v", pattern, r)
	})
	return command
}
