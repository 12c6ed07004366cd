package integration

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// utils are the official etcdutl and our program under its name.
type utils struct{ official, named string }

func newUtils(t *testing.T) utils {
	t.Helper()
	official, err := harness.EtcdutlPath()
	require.NoError(t, err)
	return utils{official, linkAs(t, "etcdutl")}
}

// ended is what can be seen of a call of etcdutl. Its log is not part of that.
type ended struct {
	out, errs string
	status    int
}

// etcdutlLog are lines of etcdutl's log, and what follows a line that has a stack.
var etcdutlLog = regexp.MustCompile(
	`(?m)^\d{4}-\d\d-\d\dT.*\n(?:(?:go\.etcd\.io|github\.com|main|runtime)\S*\n\t.*\n)*`)

func runUtil(t *testing.T, dir, program string, args ...string) ended {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), harness.QuickExit)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	var exit *exec.ExitError
	if err := cmd.Run(); !errors.As(err, &exit) {
		require.NoError(t, err)
	}
	return ended{out.String(), etcdutlLog.ReplaceAllString(errs.String(), ""), cmd.ProcessState.ExitCode()}
}

// compare runs a command in two directories that hold the same.
func (u utils) compare(t *testing.T, theirs, ours, command string) {
	t.Helper()
	args := strings.Fields(command)
	require.Equal(t, runUtil(t, theirs, u.official, args...), runUtil(t, ours, u.named, args...), "etcdutl %s", command)
}

// TestEtcdutlExplainsAndRefuses: help, version and what is said of wrong arguments are etcdutl's.
func TestEtcdutlExplainsAndRefuses(t *testing.T) {
	t.Parallel()
	u, dir := newUtils(t), t.TempDir()
	for _, command := range []string{
		"", "help", "--help", "version", "vers", "defrag --help", "hashkv --help", "migrate --help", "snapshot --help",
		"snapshot", "snapshot nonsense",
		"snapshot restore --help", "snapshot status --help", "version --help", "completion --help", "completion bash",
		"completion zsh",
		"completion fish", "completion powershell", "completion tcsh", "completion", "help snapshot status",
		"help nonsense",
		"nonsense", "versionn", "version --nonsense", "defrag", "defrag --data-dir none", "hashkv", "hashkv none",
		"hashkv a b", "hashkv none --rev x",
		"hashkv none -w nonsense", "migrate", "migrate --data-dir none", "migrate --data-dir none --target-version 3.7",
		"migrate --data-dir none --target-version 3", "migrate --data-dir none --target-version x.y",
		"migrate --data-dir none --target-version 3.4",
		"snapshot status", "snapshot status a b", "snapshot status none", "snapshot restore", "snapshot restore a b",
		"snapshot restore none --bump-revision 5", "snapshot restore none --mark-compacted",
		"--timeout=x version", "-w",
		"__complete snap", "__complete snapshot ", "__complete version --write-out ",
	} {
		u.compare(t, dir, dir, command)
	}
}

// saveSnapshot has a stopped member, and a directory with a snapshot of it: backup.db.
func saveSnapshot(t *testing.T, kind harness.Kind) (member *harness.Server, dir string) {
	t.Helper()
	member, dir = harness.Start(t, kind, harness.Options{}), t.TempDir()
	client, ctx := newClient(t, member.Endpoint())
	for _, key := range []string{"a", "b", "c", "a", "b", "a"} {
		_, err := client.Put(ctx, key, strings.Repeat(key, 5000))
		require.NoError(t, err)
	}
	_, err := client.Delete(ctx, "c")
	require.NoError(t, err)
	_, err = client.Compact(ctx, 5, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	etcdctl, err := harness.EtcdctlPath()
	require.NoError(t, err)
	runCommand(t, nil, etcdctl, "--endpoints="+member.Endpoint(), "snapshot", "save", filepath.Join(dir, "backup.db"))
	member.Stop()
	return member, dir
}

// copyDirectory returns a copy of a directory: etcdutl writes to what it only has to read.
func copyDirectory(t *testing.T, dir string) string {
	t.Helper()
	to := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(to, os.DirFS(dir)))
	return to
}

// TestEtcdutlOnSnapshots: what is printed of a snapshot of either program is etcdutl's, in every
// format, and so is how wrong calls end.
func TestEtcdutlOnSnapshots(t *testing.T) {
	t.Parallel()
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		t.Run(kind.String(), func(t *testing.T) {
			t.Parallel()
			u := newUtils(t)
			_, ours := saveSnapshot(t, kind)
			theirs := copyDirectory(t, ours)
			for _, format := range []string{"simple", "json", "fields", "table", "protobuf", "nonsense"} {
				for _, command := range []string{
					"snapshot status backup.db", "hashkv backup.db", "hashkv backup.db --rev 6",
					"hashkv backup.db --rev 99", "hashkv backup.db --rev 2",
				} {
					u.compare(t, theirs, ours, command+" -w "+format)
				}
			}
		})
	}
}

// TestEtcdutlRestores: a member starts on what our program restores under etcdutl's name, with
// etcdutl's flags.
func TestEtcdutlRestores(t *testing.T) {
	t.Parallel()
	u := newUtils(t)
	_, dir := saveSnapshot(t, harness.Etcd)
	restore := strings.Fields(
		"snapshot restore backup.db --name=default --data-dir=restored --initial-cluster=default=" +
			harness.AdvertisedPeer +
			" --initial-advertise-peer-urls=" + harness.AdvertisedPeer +
			" --bump-revision=1000 --mark-compacted --initial-memory-map-size=1000000")
	theirs := copyDirectory(t, dir)
	want, got := runUtil(t, theirs, u.official, restore...), runUtil(t, dir, u.named, restore...)
	require.Zero(t, got.status, got.errs)
	require.Equal(t, want.out, got.out)
	again := runUtil(t, dir, u.named, restore...)
	require.Equal(t, runUtil(t, theirs, u.official, restore...).status, again.status)
	require.Contains(t, again.errs, "restored")

	member := harness.Start(t, harness.Dolmen, harness.Options{DataDir: filepath.Join(dir, "restored")})
	client, ctx := newClient(t, member.Endpoint())
	answer, err := client.Get(ctx, "a")
	require.NoError(t, err)
	require.Equal(t, strings.Repeat("a", 5000), string(answer.Kvs[0].Value))
	require.Greater(t, answer.Header.Revision, int64(1000))
}

// TestEtcdutlOnDirectories: on a member of ours there is nothing to do, and one of etcd's is
// defragmented as etcdutl does it.
func TestEtcdutlOnDirectories(t *testing.T) {
	t.Parallel()
	u := newUtils(t)
	database := filepath.Join("member", "snap", "db")

	etcd, _ := saveSnapshot(t, harness.Etcd)
	theirs, ours := copyDirectory(t, etcd.DataDir), etcd.DataDir
	u.compare(t, theirs, ours, "hashkv "+database)
	u.compare(t, theirs, ours, "defrag --data-dir .")
	u.compare(t, theirs, ours, "hashkv "+database)
	want, err := os.Stat(filepath.Join(theirs, database))
	require.NoError(t, err)
	got, err := os.Stat(filepath.Join(ours, database))
	require.NoError(t, err)
	require.LessOrEqual(t, got.Size(), want.Size())
	etcd.Restart()
	client, ctx := newClient(t, etcd.Endpoint())
	answer, err := client.Get(ctx, "a")
	require.NoError(t, err)
	require.Equal(t, strings.Repeat("a", 5000), string(answer.Kvs[0].Value))
	locked := runUtil(t, ours, u.named, "defrag", "--data-dir", ".", "--timeout", "1ms")
	require.Equal(t, 1, locked.status)
	require.Contains(t, locked.errs, "in use by another process")
	refused := runUtil(t, ours, u.named, "migrate", "--data-dir", ".", "--target-version", "3.6")
	require.Equal(t, 1, refused.status)
	require.Contains(t, refused.errs, "etcd's own etcdutl")

	dolmen, snapshots := saveSnapshot(t, harness.Dolmen)
	for _, command := range []string{"defrag --data-dir .", "migrate --data-dir . --target-version 3.7"} {
		done := runUtil(t, dolmen.DataDir, u.named, strings.Fields(command)...)
		require.Zero(t, done.status, done.errs)
		require.Empty(t, done.out)
		require.Contains(t, done.errs, "Nothing to do")
	}
	require.Equal(t, runUtil(t, snapshots, u.official, "hashkv", "backup.db"),
		runUtil(t, dolmen.DataDir, u.named, "hashkv", database))
	status := runUtil(t, dolmen.DataDir, u.named, "snapshot", "status", database)
	require.Equal(t, 1, status.status)
	require.Contains(t, status.errs, "dolmen check --data-dir")
}
