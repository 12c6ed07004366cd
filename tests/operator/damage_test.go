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

// listDamages returns each harm to each kind of file.
func listDamages(setup) table {
	rows := table{}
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
