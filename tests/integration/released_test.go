package integration

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// The commits whose files are in testdata: the last without standbys, and the first with them.
const releaseWithExports, releaseWithStandbys = "70828592", "4b83585c"

// restoreResult has fields of "snapshot restore --json".
type restoreResult struct {
	Revision int64
	Keys     int
	Cluster  string `json:"cluster_id"`
	Point    string `json:"point_id"`
}

// forEachRelease runs a test with the files of each released commit.
func forEachRelease(t *testing.T, test func(t *testing.T, dir string, restored restoreResult)) {
	for _, commit := range []string{releaseWithExports, releaseWithStandbys} {
		t.Run(commit, func(t *testing.T) {
			t.Parallel()
			dir, restored := unpackRelease(t, commit)
			test(t, dir, restored)
		})
	}
}

// unpackRelease returns a directory with what the program of a commit has written, and the result
// of its restore. testdata/record-release describes the files.
func unpackRelease(t *testing.T, commit string) (dir string, restored restoreResult) {
	t.Helper()
	dir = t.TempDir()
	out, err := exec.CommandContext(t.Context(), "tar", "-xzf", "testdata/"+commit+".tar.gz", "-C", dir).CombinedOutput()
	require.NoError(t, err, "%s", out)

	printed, err := os.ReadFile(filepath.Join(dir, "restored.json"))
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(printed, &restored))
	require.Greater(t, restored.Revision, int64(1e12), "the restore has raised the revisions")
	return dir, restored
}

// requireAppKeys checks the keys below /app/, whose values are their names, and the revision.
func requireAppKeys(t *testing.T, s *harness.Server, names string, revision int64) {
	t.Helper()
	got, err := clientOf(t, s.Endpoint()).Get(testContext(t), "/app/", clientv3.WithPrefix())
	require.NoError(t, err)
	var values []string
	for _, kv := range got.Kvs {
		require.Equal(t, "/app/"+string(kv.Value), string(kv.Key))
		values = append(values, string(kv.Value))
	}
	require.Equal(t, names, strings.Join(values, " "))
	require.Equal(t, revision, got.Header.Revision)
}

// Members continue on the directories and the audit log of killed members of a release.
func TestDirectoriesOfRelease(t *testing.T) {
	t.Parallel()
	forEachRelease(t, checkDirectoriesOfRelease)
}

func checkDirectoriesOfRelease(t *testing.T, dir string, restored restoreResult) {
	audit := filepath.Join(dir, "audit.log")
	for name, tc := range map[string]struct {
		engine, keys string
		revision     int64
		args         []string
	}{
		"memory":   {"memory", "a b", 3, nil},
		"pebble":   {"pebble", "a b", 3, []string{"--audit-level=write", "--audit-log=" + audit}},
		"restored": {"pebble", "a b c", restored.Revision + 1, nil},
	} {
		s := harness.Start(t, harness.Dolmen,
			harness.Options{NoFsync: true, Engine: tc.engine, DataDir: filepath.Join(dir, name), Args: tc.args})
		mustRunDolmen(t, "ctl", "put", "/app/z", "z", "--endpoints="+s.Endpoint())
		requireAppKeys(t, s, tc.keys+" z", tc.revision+1)
		s.Stop()
		mustRunDolmen(t, "check", "--data-dir="+s.DataDir)
	}
	mustRunDolmen(t, "audit", "verify", "--from=1", audit)
}

// A killed standby of a release stays one and goes on following. Its directory can be restored as
// an ordinary cluster.
func TestStandbyOfRelease(t *testing.T) {
	t.Parallel()
	dir, _ := unpackRelease(t, releaseWithStandbys)
	start := func(name string, args ...string) *harness.Server {
		return harness.Start(t, harness.Dolmen,
			harness.Options{NoFsync: true, Engine: "pebble", DataDir: filepath.Join(dir, name), Args: args})
	}
	mustRunDolmen(t, "snapshot", "restore", filepath.Join(dir, "standby"), "--skip-hash-check", "--keep-revisions",
		"--data-dir="+filepath.Join(dir, "ordinary"))

	source := start("source")
	standby := start("standby", "--standby-of="+source.Endpoint())
	_, err := clientOf(t, standby.Endpoint()).Put(testContext(t), "/app/y", "y")
	require.ErrorContains(t, err, "read-only standby")
	mustRunDolmen(t, "ctl", "put", "/app/z", "z", "--endpoints="+source.Endpoint())
	requireAppKeys(t, standby, "a b z", 4)

	ordinary := start("ordinary")
	mustRunDolmen(t, "ctl", "put", "/app/y", "y", "--endpoints="+ordinary.Endpoint())
	requireAppKeys(t, ordinary, "a b y", 4)
}

// A point ID of a release keeps its meaning, and its high revisions do not go down.
func TestBackupsOfRelease(t *testing.T) {
	t.Parallel()
	forEachRelease(t, checkBackupsOfRelease)
}

func checkBackupsOfRelease(t *testing.T, dir string, released restoreResult) {
	restore := func(from string, args ...string) (r restoreResult) {
		out, status := runTool(t, append([]string{
			"snapshot", "restore", filepath.Join(dir, from), "--json", "--data-dir=" + t.TempDir(),
		}, args...)...)
		require.Zero(t, status)
		require.NoError(t, json.Unmarshal([]byte(out), &r))
		return r
	}

	seen := released.Revision + 1
	require.Greater(t, restore("archive", "--at=2").Revision, seen, "a state from before the first restore")
	for _, from := range []string{"archive", "restored.db"} {
		again := restore(from, "--at=latest")
		require.Equal(t, 3, again.Keys)
		require.Greater(t, again.Revision, seen)
	}

	// The ID is refused until the archive loses the timeline of the release's own restore.
	_, status := runTool(t, "snapshot", "restore", filepath.Join(dir, "archive"), "--data-dir="+t.TempDir(),
		"--at="+released.Point)
	require.NotZero(t, status)
	timelines, err := filepath.Glob(filepath.Join(dir, "archive", "lines", "*"))
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(slices.Max(timelines)))
	require.Equal(t, released, restore("archive", "--at="+released.Point))

	s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	mustRunDolmen(t, "import", filepath.Join(dir, "export.json"), "--yes", "--endpoints="+s.Endpoint())
	requireAppKeys(t, s, "a b", 2)
}
