package offline

import (
	"crypto/sha256"
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// snapshotFile writes a snapshot of two keys, of which one was deleted, and a lease.
func snapshotFile(t *testing.T) string {
	t.Helper()
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	var b engine.Batch
	for i, key := range []string{"a", "b"} {
		kv := mvcc.KeyValue{
			Key:            []byte(key),
			Value:          []byte("v"),
			CreateRevision: int64(i + 2),
			ModRevision:    int64(i + 2),
			Version:        1,
		}
		b.Put(mvcc.Revision{Main: int64(i + 2)}.EngineKey(false), kv.Encode())
	}
	b.Put(mvcc.Revision{Main: 4}.EngineKey(true), (&mvcc.KeyValue{Key: []byte("a")}).Encode())
	value, err := proto.Marshal(&leasepb.Lease{ID: 7, TTL: 60})
	require.NoError(t, err)
	b.Put(binary.BigEndian.AppendUint64([]byte{engine.TableLease}, 7), value)
	require.NoError(t, state.Applied{Index: 9, Term: 2, ConfState: &raftpb.ConfState{}}.WriteToBatch(&b))
	require.NoError(t, eng.Commit(&b))
	sn, err := eng.Snapshot()
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "backup.db")
	_, err = etcdfile.Export(t.Context(), sn, path)
	require.NoError(t, err)
	require.NoError(t, sn.Close())
	data, err := os.ReadFile(path)
	require.NoError(t, err)
	sum := sha256.Sum256(data)
	require.NoError(t, os.WriteFile(path, append(data, sum[:]...), 0o600))
	return path
}

func run(c *commandtest.Call) command.Outcome {
	return c.Run(CheckCommand(&c.Process), WALCommand(&c.Process), SnapshotCommand(&c.Process, listNoMembers))
}

// call runs a command and checks its exit status.
func call(t *testing.T, status int, args ...string) *commandtest.Call {
	t.Helper()
	c := commandtest.New(t, "dolmen", args...)
	require.Equal(t, command.Outcome{Status: status}, run(c), "%v: %s", args, c.Errs.String())
	return c
}

func TestSnapshotStatus(t *testing.T) {
	file := snapshotFile(t)
	for format, want := range map[string]string{
		"simple": `^[0-9a-f]+, 4, 1, \d+ kB, 3\.7\.0\n$`,
		"json":   `^{"hash":\d+,"revision":4,"totalKey":1,"totalSize":\d+,"version":"3\.7\.0"}\n$`,
		"fields": `^"Hash" : \d+\n"Revision" : 4\n"Keys" : 1\n"Size" : \d+\n"Version" : 3\.7\.0\n$`,
		"table":  `^┌─+┬─+┬─+┬─+┬─+┐\n│ +HASH +│ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │\n`,
	} {
		v := call(t, command.StatusOK, "snapshot", "status", file, "-w", format)
		require.Empty(t, v.Errs.String())
		require.Regexp(t, want, v.Out.String())
	}
}

func TestSnapshotVerify(t *testing.T) {
	file := snapshotFile(t)
	v := call(t, command.StatusOK, "snapshot", "verify", file)
	for _, line := range []string{
		file + " is sound.", "checksum        right", "version         3.7.0", "keys            1, with 3 revisions",
		"leases          1",
		"users           0, with 0 roles, authentication off", "raft index      9, of term 2",
	} {
		require.Contains(t, v.Out.String(), line+"\n")
	}
	whole, err := os.ReadFile(file)
	require.NoError(t, err)
	whole[5000] ^= 1
	require.NoError(t, os.WriteFile(file, whole, 0o600))
	v = call(t, command.StatusFailed, "snapshot", "verify", file)
	require.Contains(t, v.Errs.String(), file+": the file is damaged")
	require.Empty(t, v.Out.String())
	require.NoError(t, os.WriteFile(file, whole[:len(whole)-32], 0o600))
	v = call(t, command.StatusFailed, "snapshot", "verify", file)
	require.Contains(t, v.Errs.String(), "--skip-hash-check")
}

func TestSnapshotUsage(t *testing.T) {
	for _, tc := range []struct {
		args []string
		want string
	}{
		{nil, "a command is missing"},
		{[]string{"status"}, "the file is missing; type:\n  dolmen snapshot status FILE\n"},
		{[]string{"status", "x", "-w", "xml"}, "--write-out=xml is not a format"},
		{[]string{"restore", "x", "--bump-revision=1"}, "must be used together"},
		{[]string{"restore", "x", "--mark-compacted"}, "must be used together"},
		{
			[]string{"restore", "x", "--mark-compacted", "--bump-revision=9223372036854775808"},
			"larger than the highest",
		},
		{[]string{"restore", "x", "--storage-engine=bolt"}, "--storage-engine=bolt is not an engine"},
		{[]string{"restore", "x", "--initial-advertise-peer-urls=x"}, "--initial-advertise-peer-urls"},
	} {
		v := call(t, command.StatusUsage, append([]string{"snapshot"}, tc.args...)...)
		require.Contains(t, v.Errs.String(), tc.want)
	}
	v := call(t, command.StatusFailed, "snapshot", "status", "none")
	require.Contains(t, v.Errs.String(), "none: ")
}

// TestEtcdutl calls etcdutl's commands on a snapshot, on a member's directory that was restored
// from it, and wrongly. tests/compat compares them with etcd's own program.
func TestEtcdutl(t *testing.T) {
	v := commandtest.New(t, EtcdutlName, "snapshot", "restore", snapshotFile(t), "--data-dir", "a.etcd")
	file := v.Args[2]
	require.Equal(t, command.StatusOK, RunEtcdutl(&v.Process), v.Errs.String())
	require.Empty(t, v.Out.String(), "as etcdutl's")
	require.DirExists(t, filepath.Join("a.etcd", "member"))
	for _, tc := range []struct {
		args      string
		status    int
		out, errs string // regular expression, and a part
	}{
		{"snapshot status " + file, command.StatusOK, `^[0-9a-f]+, 4, 1, \d+ kB, 3\.7\.0\n$`, ""},
		{"snapshot status " + file + " -w json", command.StatusOK, `^{"hash":\d+,"revision":4,"totalKey":1,`, ""},
		{"snapshot status " + file + " -w protobuf", statusBadFormat, `^$`, "protobuf not supported as output format"},
		{"snapshot status " + file + " -w xml", statusBadFormat, `^$`, "unsupported output format"},
		{"snapshot status", statusBadArgs, `^$`, "snapshot status requires exactly one argument"},
		{"snapshot status absent", command.StatusFailed, `^$`, "absent"},
		{"snapshot restore x --mark-compacted", statusBadArgs, `^$`,
			"--mark-compacted required if --revision-bump > 0"},
		{"hashkv " + file + " -w fields --timeout 0s", command.StatusOK,
			`^"Hash" : \d+\n"Hash revision" : 4\n"Compact revision" : -1\n$`, ""},
		{"hashkv " + file + " --rev 3", command.StatusOK, `^\d+, 3, -1\n$`, ""},
		{"version", command.StatusOK, `^etcdutl version: 3\.7\.5\nAPI version: 3\.7\n$`, ""},
		{"defrag --data-dir a.etcd", command.StatusOK, `^$`,
			"Nothing to do: the Dolmen member of a.etcd frees space while it runs."},
		{"defrag --data-dir absent", command.StatusFailed, `^$`, "Failed to defragment etcd data[absent]"},
		{"migrate --data-dir a.etcd --target-version 3.7", command.StatusOK, `^$`,
			"Nothing to do: a.etcd belongs to a Dolmen member"},
		{"migrate --data-dir a.etcd --target-version 3.6", command.StatusFailed, `^$`,
			"dolmen migrate back --data-dir a.etcd"},
		{"migrate --data-dir a.etcd --target-version 3.4", statusBadArgs, `^$`,
			`target version "3.4" not supported. Minimal "3.5"`},
		{"migrate --data-dir a.etcd --target-version 3", statusBadArgs, `^$`, "wrong target version format"},
		{"migrate --data-dir absent --target-version 3.7", command.StatusFailed, `^$`, "absent"},
	} {
		v.Args = strings.Fields(tc.args)
		v.Out.Reset()
		v.Errs.Reset()
		require.Equal(t, tc.status, RunEtcdutl(&v.Process), "%s: %s", tc.args, v.Errs.String())
		require.Regexp(t, tc.out, v.Out.String(), tc.args)
		require.Contains(t, v.Errs.String(), tc.errs, tc.args)
	}
}
