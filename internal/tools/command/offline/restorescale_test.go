package offline

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// A restore stays below 10^14, unless its point ID has 16 digits.
func TestRestoreScales(t *testing.T) {
	slowtest.Skip(t)
	restore := func(args ...string) (r restoredPoint) {
		c := restoreWith(t, command.StatusOK, nil, append(args, "--json")...)
		require.NoError(t, json.Unmarshal(c.Out.Bytes(), &r))
		return r
	}
	dir, _ := recordArchive(t)
	file := snapshotFile(t)

	var low restoredPoint
	for _, from := range []string{dir, file} {
		low = restore(from, "--at=latest")
		require.Less(t, low.Revision, int64(1e14))
		require.Empty(t, low.Warning)
	}

	id, ok := snapfile.ParsePointID(low.Point)
	require.True(t, ok)
	id.Bump = time.Now().Unix() * 1e6
	high := restore(file, "--at="+id.String())
	require.Greater(t, high.Revision, id.Bump)
	require.Contains(t, high.Warning, "APISIX")
}

// A watch that has seen writes which the restore loses is canceled, and does not skip new writes.
func TestRestoreNeverReusesRevisions(t *testing.T) {
	old := embedtest.Start(t)
	saved := filepath.Join(t.TempDir(), "saved.db")
	_, err := snapshot.SaveWithVersion(t.Context(), zap.NewNop(), clientv3.Config{Endpoints: old.Endpoints()}, saved)
	require.NoError(t, err)
	client, err := old.Client()
	require.NoError(t, err)
	defer client.Close()
	lost, err := client.Put(t.Context(), "k", "lost")
	require.NoError(t, err)

	require.Empty(t, restoreWith(t, command.StatusOK, nil, saved).Errs.String())
	client, err = embedtest.Start(t, "--data-dir=data", "--storage-engine=pebble").Client()
	require.NoError(t, err)
	defer client.Close()
	next, err := client.Put(t.Context(), "k", "new")
	require.NoError(t, err)
	require.Greater(t, next.Header.Revision, lost.Header.Revision)
	resumed := <-client.Watch(t.Context(), "k", clientv3.WithRev(lost.Header.Revision+1))
	require.ErrorIs(t, resumed.Err(), rpctypes.ErrCompacted)
}

// Several members are restored from a file only with a point ID, which is new for each restore.
func TestSeveralMembersNeedPointID(t *testing.T) {
	args := []string{snapshotFile(t), "--initial-cluster=default=http://localhost:2380,b=http://localhost:2381"}
	refused := restoreWith(t, command.StatusFailed, nil, args...)
	require.NoDirExists(t, "data")
	require.Contains(t, refused.Errs.String(), errNeedsPointID.Error())

	restore := func(flag string) (r contents) {
		c := restoreWith(t, command.StatusOK, nil, append(args, flag, "--json")...)
		require.NoError(t, json.Unmarshal(c.Out.Bytes(), &r))
		return r
	}
	id, ok := snapfile.ParsePointID(printedID(t, refused))
	require.True(t, ok)
	raised, kept := restore("--at="+id.String()), restore("--keep-revisions")
	require.Equal(t, id.FirstRevision(), raised.Revision)
	require.EqualValues(t, 4, kept.Revision)

	id.Bump += 100_000 // a second later
	require.NotEqual(t, raised.Cluster, restore("--at="+id.String()).Cluster)
}

// A dry run prints the command that restores a member of a cluster, and leaves no files.
func TestDryRunPrintsPointID(t *testing.T) {
	dir, _ := recordArchive(t)
	environ := []string{"DOLMEN_INITIAL_CLUSTER=default=http://localhost:2380,b=http://localhost:2381"}
	for _, from := range []string{dir, snapshotFile(t)} {
		restoreWith(t, command.StatusFailed, environ, from, "--as-member", "--at=latest")

		out := restoreWith(t, command.StatusOK, environ, from, "--as-member", "--dry-run", "--at=latest").Out.String()
		require.NoDirExists(t, "data")
		_, typed, _ := strings.Cut(out, "type:\n  dolmen snapshot restore --data-dir=data ")
		id := regexp.MustCompile(`\nPoint ID: \S+\n`).FindString(out)
		require.NotEmpty(t, id, out)

		require.Contains(t, restoreWith(t, command.StatusOK, environ, strings.Fields(typed)...).Out.String(), id)
		require.DirExists(t, "data/member")
	}
	require.Contains(t, restoreWith(t, command.StatusOK, nil, snapshotFile(t), "--dry-run").Out.String(), "Point ID")
}

// The restore of an old file stays above the restores that the member's archive has seen.
func TestFileStaysAboveArchive(t *testing.T) {
	file := snapshotFile(t)
	choose := func(target string) (id snapfile.PointID, errs string) {
		environ := []string{"DOLMEN_BACKUP_TO=" + target}
		c := restoreWith(t, command.StatusFailed, environ, file, "--at=latest", "--as-member")
		id, ok := snapfile.ParsePointID(printedID(t, c))
		require.True(t, ok)
		return id, c.Errs.String()
	}

	for _, seen := range []int64{9e13, 1.7e15} { // ahead of the clock, and on the high scale
		dir, at := t.TempDir(), archive.Position{Index: 1, Revision: seen, Time: time.Now()}
		name := filepath.Join(dir, archive.Full{Timeline: "20261219t090012z-9f3a1c02", Position: at}.Name())
		require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
		require.NoError(t, os.WriteFile(name, nil, 0o600))
		id, _ := choose(dir)
		require.Greater(t, id.FirstRevision(), seen)
	}

	_, errs := choose(filepath.Join(file, "no", "directory"))
	require.Contains(t, errs, "cannot read the archive")
}
