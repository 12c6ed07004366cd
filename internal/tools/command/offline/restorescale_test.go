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
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// A restore stays below 10^14, and prints the flags that keep the scale of earlier versions.
func TestRestoreScales(t *testing.T) {
	slowtest.Skip(t)
	restore := func(args ...string) (r restoredPoint) {
		c := restoreWith(t, command.StatusOK, nil, append(args, "--json")...)
		require.NoError(t, json.Unmarshal(c.Out.Bytes(), &r))
		return r
	}
	seen := time.Now().Add(-time.Second).UnixMicro()
	dir, _ := recordArchive(t)
	file := snapshotFile(t)

	for _, from := range []string{dir, file} {
		low := restore(from, "--at=latest")
		require.Less(t, low.Revision, int64(1e14))
		require.Contains(t, low.Warning, "--high-revisions")
		require.Contains(t, restoreWith(t, command.StatusFailed, nil, from, "--at=latest", "--as-member").Errs.String(),
			low.Warning)

		id := printedID(t, restoreWith(t, command.StatusFailed, nil, from, "--at="+low.Point, "--high-revisions"))
		for _, at := range []string{"latest", id} {
			high := restore(from, "--at="+at, "--high-revisions")
			require.Greater(t, high.Revision, seen)
			require.Contains(t, high.Warning, "APISIX")
		}
	}

	for _, args := range [][]string{{file}, {file, "--bump-revision=1000000000", "--mark-compacted"}} {
		warning := restoreWith(t, command.StatusOK, nil, args...).Errs.String()
		flags := regexp.MustCompile(`--bump-revision=\d+ --mark-compacted`).FindString(warning)
		require.Greater(t, restore(append(args, strings.Fields(flags)...)...).Revision, seen)
	}
	restoreWith(t, command.StatusUsage, nil, file, "--high-revisions")
}

// A backup of 1.0 rules out that an older build has restored the cluster on the high scale.
func TestNoWarningForNumberedVersion(t *testing.T) {
	record := func(program string) string {
		dir := t.TempDir()
		r := commandtest.NewDirRecorder(t, dir, 1)
		r.Program = program
		r.Record(20)
		return dir
	}
	saved := filepath.Join(t.TempDir(), "saved.db")
	client := clientv3.Config{Endpoints: embedtest.Start(t).Endpoints()}
	_, err := snapshot.SaveWithVersion(t.Context(), zap.NewNop(), client, saved)
	require.NoError(t, err)

	for from, warns := range map[string]bool{
		record(release.Version()): false, saved: false, record("devel"): true, snapshotFile(t): true,
	} {
		calls := [][]string{{from, "--at=latest"}, {from, "--at=latest", "--as-member", "--dry-run"}}
		if isFile(from) {
			calls = append(calls, []string{from})
		}
		for _, args := range calls {
			errs := restoreWith(t, command.StatusOK, nil, args...).Errs.String()
			require.Equal(t, warns, strings.Contains(errs, "16 digits"), "%v: %s", args, errs)
			require.NotContains(t, errs, "Warning: \n")
		}
	}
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
	restoreWith(t, command.StatusUsage, nil, snapshotFile(t), "--dry-run")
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
