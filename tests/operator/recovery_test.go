//go:build outages

package operator

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
)

// backupPoint is a state that the operator can restore.
type backupPoint struct {
	// file is the snapshot file, or empty for the archive.
	file string
	// at is the argument of --at.
	at string
	// revision is the oldest revision at which the state may be.
	revision int64
	// id is the point ID of an earlier restore, which the operator tries first. It may be empty.
	id string
	// cluster and timeline are the IDs of the state's place in the archive.
	cluster, timeline string
}

// saveBackup returns a state that has all writes so far. It waits for the archive, or saves a
// snapshot file if there is none.
func (o *operator) saveBackup(m *machine) backupPoint {
	point := backupPoint{at: "latest", revision: o.ledger.newest()}
	if o.backup == noBackup {
		point.file = o.newName("backup") + ".db"
		o.must(m, "dolmen ctl snapshot save "+point.file)
		o.expectLine(m, auditedDownload)
		return point
	}

	// After a restore or a change of settings, the archive may need a new full snapshot.
	err := poll(3*patience, func() error {
		job := m.Peek("dolmen backup status --json")
		var status struct {
			Cluster, Line string
			Archived      struct{ Revision int64 }
			LastFull      *struct{} `json:"last-full"`
		}
		_ = json.Unmarshal([]byte(job.Stdout()), &status) // an error leaves the revision at 0
		if status.Archived.Revision < point.revision || status.LastFull == nil {
			return fmt.Errorf("the archive lacks revision %d:\n%s", point.revision, job.Output())
		}
		point.cluster, point.timeline = status.Cluster, status.Line
		return nil
	})
	if err != nil {
		o.violate(goodAdvice, "%v", err)
	}
	o.site.Note("The archive has revision %d.", point.revision)
	return point
}

// withKey adds the key file to the commands that name an encrypted backup, as recover.md says.
func (o *operator) withKey(commands string) string {
	if o.backup != encryptedBackup {
		return commands
	}
	return strings.ReplaceAll(commands, `"$DOLMEN_BACKUP_TO"`, `"$DOLMEN_BACKUP_TO" --identity key.txt`)
}

// Patterns for what recover.md and the restore print.
var (
	examplePoint = regexp.MustCompile(`--at \S+\.\d+`)
	printedPoint = `Point ID: (\S+)`
)

// restoreAll restores all members by the four steps of recover.md. It returns the point ID.
func (o *operator) restoreAll(point backupPoint) (id string) {
	blocks := o.readBlocks("recover.md", "Machines are gone")
	require.Len(o.t, blocks, 5, "the four steps and the check")
	prepare, choose, restore, start, check := blocks[0], o.withKey(blocks[1]), o.withKey(blocks[2]),
		blocks[3], blocks[4]
	if point.file != "" {
		blocks = o.readBlocks("snapshots.md", "From a snapshot file")
		names := strings.NewReplacer("backup.db", point.file)
		choose, restore = names.Replace(blocks[0]), names.Replace(blocks[len(blocks)-1])
	}

	// Step 1.
	o.breakCluster()
	o.correctFoundingSettings()
	for _, m := range o.members {
		if job := m.Run(prepare); job.Wait() != nil {
			o.violate(goodAdvice, "step 1 has failed on %s:\n%s", m.Name, job.Output())
		}
	}

	// Steps 2 and 3. An operator who has an ID in the shell's history skips step 2, unless the
	// restore refuses that ID.
	var output string
	withID := func(id string) string { return examplePoint.ReplaceAllLiteralString(restore, "--at "+id) }
	rest := o.members
	if id = point.id; id != "" && o.members[0].Run(withID(id)).Wait() == nil {
		rest = rest[1:]
	} else {
		choose = strings.Replace(choose, "--at latest", "--at "+point.at, 1)
		output = o.must(o.members[0], o.chooseNewestHistory(choose))
		if id = lastMatch(printedPoint, output); id == "" {
			o.violate(goodAdvice, "step 2 has printed no ID:\n%s", output)
		}
	}
	for _, m := range rest {
		output += o.must(m, withID(id))
	}
	o.acceptRestoredState(point, output)

	// Step 4.
	for _, m := range o.members {
		m.seen, m.trouble = len(m.Journal()), nil
		if m.Peek("test -e "+dataDir+"/member").Wait() == nil { // a machine that joins has restored nothing
			o.expectLine(m, auditedRestore)
		}
		o.must(m, start)
	}
	o.followJoinAdvice(o.members)
	o.checkOneCluster()
	o.must(o.members[0], check)
	return id
}

// chooseNewestHistory tries a dry run. It returns the last command that the run offers if it asks
// for a cluster or a timeline, and otherwise the same one.
func (o *operator) chooseNewestHistory(dryRun string) string {
	for range 2 { // a chosen cluster can have several timelines
		job := o.members[0].Run(dryRun)
		if job.Wait() == nil {
			break
		}
		dryRun = cmp.Or(lastMatch(`(dolmen snapshot restore .* --(?:cluster|line)=\S+)`, job.Output()), dryRun)
	}
	return dryRun
}

// acceptRestoredState excuses the writes after the state that a restore has announced.
func (o *operator) acceptRestoredState(point backupPoint, output string) {
	revision := point.revision // a snapshot file may be restored without a word about its revision
	if match := regexp.MustCompile(`at revision (\d+)`).FindStringSubmatch(output); match != nil {
		revision, _ = strconv.ParseInt(match[1], 10, 64) // it has only digits
		o.history.announced = revision
	}
	if revision < point.revision {
		o.violate(nothingLost, "the backup had revision %d, but the restore takes %d:\n%s", point.revision,
			revision, output)
	}
	o.ledger.excuseLoss(revision)
}

// correctFoundingSettings makes the settings of all machines name the present members, if members
// or addresses have changed. Step 1 of recover.md asks for that.
func (o *operator) correctFoundingSettings() {
	first := o.members[0]
	founders := o.members
	if o.formation == byGrowth {
		founders = o.members[:1]
	}

	for _, m := range o.members {
		want := o.foundingSettings(m, founders)
		if !slices.Contains(founders, m) {
			want = o.joiningSettings()
			want["JOIN"], want["EXPECT"] = first.Address, ""
		}
		if o.formation == byFlags { // in the same write, because systemd keeps restarting the member
			want["INITIAL_CLUSTER_STATE"] = "existing"
		}
		has := readSettings(m)
		for name, value := range want {
			if has[name] != value {
				o.configure(m, o.commonSettings(), want)
				break
			}
		}
	}
}

// continueAlone follows "When the majority is lost" of recover.md. archived is a state that the
// archive had before the loss, and has revision 0 if there is no archive.
func (o *operator) continueAlone(survivors []*machine, archived backupPoint) {
	// Step 1: status names the member with the most data.
	chosen := survivors[0]
	err := poll(2*statusPatience, func() error {
		r := o.status()
		if p := r.find("quorum-lost"); p != nil {
			o.requireAdvice("status", p.Advice, `--force-new-cluster.*lose the last writes`)
			name := lastMatch(`stop member (\w+)`, p.Advice)
			if i := slices.IndexFunc(survivors, func(m *machine) bool { return m.memberName() == name }); i >= 0 {
				chosen = survivors[i]
				o.site.Note("status says: %s. %s", p.Sentence, p.Advice)
				return nil
			}
		}
		return fmt.Errorf("status should name a member that can continue alone, but says: %v", r)
	})
	if err != nil {
		o.complain(goodAdvice, "%v", err)
	}

	// The advice excuses only writes that neither a survivor nor the archive has.
	kept := archived.revision
	for _, m := range survivors {
		r, err := m.client.list(loadPrefix, true)
		if err == nil { // without a leader, a client cannot log in again
			kept = max(kept, r.Header.Revision)
		}
	}

	// Step 2.
	o.breakCluster()
	others := without(o.members, chosen)
	for _, m := range others {
		o.must(m, "systemctl stop dolmen")
	}

	// Step 3.
	o.ledger.writing.Lock() // excuseLoss must not cover later writes
	o.must(chosen, "echo DOLMEN_FORCE_NEW_CLUSTER=true >>"+settingsFile)
	o.start(chosen)
	serves := o.awaitStartOrRefusal(chosen)
	if serves {
		o.expectLine(chosen, auditedForce)
		o.announceForcedState(chosen)
		o.ledger.excuseLoss(kept)
	}
	o.ledger.writing.Unlock()

	// Step 4.
	o.must(chosen, "sed -i /FORCE_NEW_CLUSTER/d "+settingsFile)
	if !serves {
		o.requireAdvice(chosen.Name+"'s log", chosen.newLines(), `dolmen snapshot restore|recover\.md#machines-are-gone`)
		o.restoreAll(archived)
		return
	}
	o.members = []*machine{chosen}
	o.awaitServing(chosen)
	o.checkOldRevision()
	o.checkData()
	for _, m := range others {
		o.moveDataAway(m)
		m.trouble = nil
	}
	o.addMembers(others)
}

// announceForcedState records the revision that a member has kept, as the log of its forced start
// says.
func (o *operator) announceForcedState(m *machine) {
	const pattern = `"old-revision":(\d+)`
	o.requireAdvice(m.Name+"'s log", m.newLines(), pattern)
	o.history.announced, _ = strconv.ParseInt(lastMatch(pattern, m.newLines()), 10, 64) // it has only digits
}
