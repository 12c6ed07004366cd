package interchange

import (
	"encoding/json"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestArchivedPoint: etcd's own tools make a member of etcd from a state of a continuous backup. It
// holds what our member had at that moment, and so does one of ours that is restored from the same
// point.
func TestArchivedPoint(t *testing.T) {
	dolmen, archive := binary(t, harness.DolmenPath), t.TempDir()
	ours := startServer(t, harness.Dolmen, "", "", "--backup-to="+archive)
	fill(t, newClient(t, ours, false), 20, scaled(2000, 300))
	enableAuth(t, newClient(t, ours, false))
	run(t, dolmen, "backup", "now", "--endpoints="+ours.Endpoint(), "--user=root:"+rootPassword)
	c := newClient(t, ours, true)
	fill(t, c, 21, scaled(2000, 300))
	want := readContents(t, ours, true)
	want = readContents(t, ours, true, hashRevisions(want)...)
	_, err := c.Put(t.Context(), "later", "")
	must(t, err)
	awaitArchived(t, archive, want.revision+1)
	ours.Stop()

	file := filepath.Join(t.TempDir(), "point.db")
	var point struct {
		ID string `json:"point_id"`
	}
	must(t, json.Unmarshal([]byte(run(t, dolmen, "backup", "fetch", archive,
		"--at="+strconv.FormatInt(want.revision, 10), "-o", file, "--json")), &point))
	dir := filepath.Join(t.TempDir(), "etcd")
	run(t, binary(t, harness.EtcdutlPath), restoreArgs(file, dir)...)
	etcd := startServer(t, harness.Etcd, "", dir)
	requireEqual(t, "etcd with the fetched state", want, readContents(t, etcd, true, want.hashedRevisions()...))
	checkAlice(t, etcd)
	etcd.Stop()
	for _, engine := range engines {
		dir := filepath.Join(t.TempDir(), engine)
		run(t, programFor(t, engine),
			restoreArgs(archive, dir, "--at="+point.ID, "--keep-revisions", "--storage-engine="+engine)...)
		restored := startServer(t, harness.Dolmen, engine, dir)
		requireEqual(t, engine+" with the same state", want, readContents(t, restored, true, want.hashedRevisions()...))
		restored.Stop()
	}
}

// awaitArchived waits until a revision can be restored. A member archives changes within seconds.
func awaitArchived(t *testing.T, archive string, revision int64) {
	t.Helper()
	deadline, poll := time.After(2*time.Minute), time.NewTicker(300*time.Millisecond)
	defer poll.Stop()
	for {
		select {
		case <-deadline:
			t.Fatalf("revision %d is not archived", revision)
		case <-poll.C:
		}
		var listed struct {
			Lines []struct {
				Ranges []struct{ To struct{ Revision int64 } }
			}
		}
		must(t, json.Unmarshal([]byte(run(t, binary(t, harness.DolmenPath), "backup", "list", archive, "--json")),
			&listed))
		if ranges := listed.Lines[len(listed.Lines)-1].Ranges; len(ranges) > 0 &&
			ranges[len(ranges)-1].To.Revision >= revision {
			return
		}
	}
}
