package online

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// archiveNow archives all changes and a full snapshot, and returns the timeline.
func (s *loneSite) archiveNow() string {
	s.t.Helper()
	s.run(command.StatusOK, "backup now")
	s.run(command.StatusOK, "backup now") // the first round may have missed the last entries
	var status protocol.BackupStatus
	require.NoError(s.t, json.Unmarshal([]byte(s.run(command.StatusOK, "backup status --json")), &status))
	return status.Timeline
}

// TestBackupOfSites follows two sites with one target through two switches and a disaster.
func TestBackupOfSites(t *testing.T) {
	slowtest.Skip(t)
	const ok = command.StatusOK
	dir, scratch := t.TempDir(), " --scratch-dir="+t.TempDir()
	a := startLoneSite(t, "--backup-to=file://"+dir)
	a.do(clientv3.OpPut("k", "two"))
	timelineA := a.archiveNow()
	b := startLoneSite(t, "--backup-to=file://"+dir, "--standby-of="+a.url)
	timelineB := b.archiveNow()

	lease, err := a.Grant(t.Context(), 3600)
	require.NoError(t, err)
	_, err = a.RoleAdd(t.Context(), "reader")
	require.NoError(t, err)
	a.do(clientv3.OpPut("k", "three", clientv3.WithLease(lease.ID)))
	b.await("k", "three")
	atThree := time.Now().Add(time.Millisecond).Format(time.RFC3339Nano)
	require.Contains(t, b.run(ok, "undo k --to 2 --dry-run --values"), "+two")

	b.run(ok, "cluster take-over --yes")
	b.do(clientv3.OpPut("k", "four"))
	a.await("k", "four")
	a.run(ok, "cluster take-over --yes")
	a.do(clientv3.OpPut("k", "five"))
	b.await("k", "five")
	loseSource(a, b, clientv3.OpPut("k", "lost"))
	b.do(clientv3.OpPut("k", "jumped"))
	require.Equal(t, timelineA, a.archiveNow())
	require.Equal(t, timelineB, b.archiveNow())

	for _, timeline := range []string{timelineA, timelineB} {
		require.Contains(t, b.run(ok, "backup verify --json --line="+timeline+" "+dir+scratch), "compared_with")
	}
	list := b.run(ok, "backup list "+dir)
	require.Contains(t, list, timelineA+" is the history of a fenced site, abandoned after revision 5\n")
	require.Contains(t, list, timelineB+" is the history of a primary site\n")
	require.Contains(t, b.run(ok, "backup verify "+dir+scratch), "Point ID: "+timelineB)
	require.Contains(t, b.run(command.StatusAmbiguous, "backup verify --at=latest "+dir+scratch), "(a primary site)")

	// Only the lost site has had revision 6.
	require.Contains(t, b.run(command.StatusFailed, "backup verify --at=6 --line="+timelineB+" "+dir+scratch),
		"changes in between may be missing")

	// The take-over has compacted all history, so these read the archive.
	from := " --values --backup=" + dir + scratch
	require.Regexp(t, `(?s)two.*three.*four.*five.*jumped`, b.run(ok, "history k --since 2"+from))
	require.Contains(t, b.run(ok, "diff k --from "+atThree+from), "-three\n    +jumped")
	require.Contains(t, b.run(ok, "undo k --dry-run --to 5"+from), "+five")
	require.Regexp(t, `(?s)-lost.*Warning: .* a fenced site`, b.run(ok, "diff k --from 6 --line="+timelineA+from))
}

// TestBackupOfDrill: the copy that ends a drill has lower revisions.
func TestBackupOfDrill(t *testing.T) {
	slowtest.Skip(t)
	const ok = command.StatusOK
	dir := t.TempDir()
	fetch := func() string { return fmt.Sprintf("backup fetch %s -o %s", dir, filepath.Join(t.TempDir(), "db")) }
	a := startLoneSite(t)
	a.do(clientv3.OpPut("k", "shared"))
	b := startLoneSite(t, "--backup-to=file://"+dir, "--standby-of="+a.url)
	drilled := b.archiveNow()

	b.run(ok, "cluster take-over --drill --yes")
	b.do(clientv3.OpPut("k", "trial"), clientv3.OpPut("k", "error"))
	b.archiveNow()
	require.Contains(t, b.run(command.StatusAmbiguous, fetch()), "a site in a drill, abandoned after revision 2")
	last, err := b.Put(t.Context(), "k", "last")
	require.NoError(t, err)
	require.Contains(t, b.run(ok, "cluster lost-writes"), "0 created, 1 changed")
	during := time.Now().Format(time.RFC3339Nano)

	a.do(clientv3.OpPut("k", "real"))
	b.run(ok, "cluster follow --yes")
	b.await("k", "real")
	b.stop()
	b.start()
	require.NotEqual(t, drilled, b.archiveNow())
	require.Regexp(t, `Wrote .* revision 3 `, b.run(ok, fetch()))
	require.Regexp(t, fmt.Sprintf(`(?s)Wrote .* revision %d .*Warning: .* drill`, last.Header.Revision),
		b.run(ok, fmt.Sprint(fetch(), " --at ", last.Header.Revision)))
	require.Contains(t, b.run(command.StatusFailed, fetch()+" --at 5"), "after the last state", "the drill has jumped")
	require.NotContains(t, b.run(ok, "backup list "+dir), "Gap")
	require.Contains(t, b.run(command.StatusFailed, "diff k --from "+during), "does not know the revision")
}
