package offline_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/enginetest"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command/offline"
)

var built = linked.Engines()

func startMember(t *testing.T, dir, engine string) *embed.Member {
	t.Helper()
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = dir, engine
	m, err := embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	return m
}

// stoppedMember returns the data directory of a stopped member that has done a little of
// everything.
func stoppedMember(t *testing.T, engine string) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	m := startMember(t, dir, engine)
	client, err := m.Client()
	require.NoError(t, err)
	ctx := t.Context()
	lease, err := client.Grant(ctx, 1000)
	require.NoError(t, err)
	for i := range 20 {
		_, err := client.Put(ctx, fmt.Sprintf("key%d", i%5), strings.Repeat("v", 100), clientv3.WithLease(lease.ID))
		require.NoError(t, err)
	}
	_, err = client.Compact(ctx, 12, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	_, err = client.Delete(ctx, "key0")
	require.NoError(t, err)
	_, err = client.RoleAdd(ctx, "reader")
	require.NoError(t, err)
	_, err = client.UserAdd(ctx, "ada", "secret")
	require.NoError(t, err)
	require.NoError(t, client.Close())
	require.NoError(t, m.Close(context.WithoutCancel(ctx)))
	return dir
}

func check(t *testing.T, dir string) *offline.Report {
	t.Helper()
	r, err := offline.Check(dir, "")
	require.NoError(t, err)
	return r
}

func checkSound(t *testing.T, dir string) *offline.Report {
	t.Helper()
	r := check(t, dir)
	require.True(t, r.Sound, "%+v", r.Findings)
	return r
}

// text renders a report without what differs between runs.
func text(t *testing.T, r *offline.Report, dir string) string {
	t.Helper()
	s := strings.ReplaceAll(r.String(), dir, "DIR")
	for _, mask := range [][2]string{
		{`\b[0-9a-f]{13,16}\b`, "ID"}, {`127\.0\.0\.1:\d+`, "ADDRESS"},
		{`engine( +)(\w+), [\d.]+ \w+`, "engine${1}ENGINE, SIZE"},
		{`index \d+ of term \d`, "index N of term N"},
		{`\d+ entries, 1 to \d+; term \d, committed to \d+`, "N entries"}, {`reads from \d+`, "reads from N"},
		{`stored, [\d.]+ KiB`, "stored, SIZE"}, {`etcd's, [\d.]+ KiB`, "etcd's, SIZE"},
		{`running member: \d+ entries`, "running member: N"},
	} {
		s = regexp.MustCompile(mask[0]).ReplaceAllString(s, mask[1])
	}
	return s
}

func TestCheckSound(t *testing.T) {
	slowtest.Skip(t)
	for _, engine := range built {
		t.Run(engine, func(t *testing.T) {
			dir := stoppedMember(t, engine)
			before := enginetest.DirectoryState(t, dir)
			r := checkSound(t, dir)
			require.Equal(t, before, enginetest.DirectoryState(t, dir), "nothing is written")
			require.Equal(t, `data directory  DIR, written by dolmen (format 1)
member          ID of cluster ID
version         3.7.0
members         ID "default" at http://ADDRESS
engine          ENGINE, SIZE; applied index N of term N
raft log        DIR/member/wal, 1 segment of 61 MiB
                N entries; a start reads from N
keys            4 keys at revision 22; 15 revisions stored, SIZE
compaction      to revision 12
leases          1 lease, 4 keys attached
authentication  off; 1 user, 1 role, revision 3

sound
`, text(t, r, dir))
			require.Equal(t, engine, r.Engine.Name)
			require.Equal(t, r.Log.Last, r.Engine.Applied)
			require.Equal(t, &offline.Keys{
				Revision:  22,
				Keys:      4,
				Revisions: 15,
				Bytes:     r.Keys.Bytes,
				Compacted: 12,
				Finished:  12,
			}, r.Keys)
			encoded, err := json.Marshal(r)
			require.NoError(t, err)
			var decoded offline.Report
			require.NoError(t, json.Unmarshal(encoded, &decoded))
			require.Equal(t, r, &decoded)

			// And a member starts on it as before.
			m := startMember(t, dir, engine)
			_, err = offline.Check(dir, "")
			require.ErrorIs(t, err, offline.ErrInUse)
			require.NoError(t, m.Close(context.WithoutCancel(t.Context())))
		})
	}
}

// TestReportText has what the members of the other tests do not have.
func TestReportText(t *testing.T) {
	r := &offline.Report{
		DataDir: "d", Kind: "dolmen", Format: 1,
		Cluster: offline.Cluster{Member: "a", ID: "c", Removed: 1, Members: []offline.ClusterMember{
			{ID: "a", Name: "one", PeerURLs: []string{"http://a:2380", "http://b:2380"}},
			{ID: "b", PeerURLs: []string{"http://c:2380"}, Learner: true}}},
		Keys:   &offline.Keys{Revision: 9, Keys: 1, Revisions: 1, Bytes: 20, Compacted: 7, Finished: 5},
		Alarms: []offline.Alarm{{Member: "a", Type: "NOSPACE"}},
		Auth:   &offline.Auth{Enabled: true, Revision: 5, Users: 2, Roles: 1},
		Notes:  []string{"something"},
		Findings: []offline.Finding{
			{Where: "engine", What: "is broken", Advice: "Mend it."},
			{Where: "raft log", What: "is gone", Advice: "Find it."},
		},
	}
	require.Equal(t, `data directory  d, written by dolmen (format 1)
member          a of cluster c
members         a "one" at http://a:2380,http://b:2380
                b "" at http://c:2380, a learner
                removed before: 1 member
note            something
keys            1 key at revision 9; 1 revision stored, 20 B
compaction      to revision 7, not finished
alarm           NOSPACE of member a
authentication  on; 2 users, 1 role, revision 5

DAMAGED: 2 findings
1. engine: is broken
   Mend it.
2. raft log: is gone
   Find it.
`, r.String())
	r.Keys.Compacted = 0
	require.Contains(t, r.String(), "compaction      none\n")
}

func glob(t *testing.T, dir, pattern string) string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, "member", pattern))
	require.NoError(t, err)
	require.NotEmpty(t, names, pattern)
	return names[0]
}

func flipByte(t *testing.T, file string, offset int) {
	t.Helper()
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	content[offset] ^= 1
	require.NoError(t, os.WriteFile(file, content, 0o600))
}

func TestCheckDamage(t *testing.T) {
	slowtest.Skip(t)
	sound := map[string]string{}
	for _, engine := range built {
		sound[engine] = stoppedMember(t, engine)
	}
	segment := "wal/0000000000000000-0000000000000000.wal"
	for _, tt := range []struct {
		name, engine string
		damage       func(t *testing.T, dir string)
		where, what  string
	}{
		{"a bit in a table", embed.EnginePebble, func(t *testing.T, dir string) {
			flipByte(t, glob(t, dir, "engine/*.sst"), 100)
		},
			"engine", `corrupt data.*\.sst`},
		{"a table missing", embed.EnginePebble, func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(glob(t, dir, "engine/*.sst")))
		},
			"engine", `corrupt data`},
		{"a bit in a checkpoint", embed.EngineMemory, func(t *testing.T, dir string) {
			flipByte(t, glob(t, dir, "engine/checkpoint-*"), 100)
		},
			"engine", `checkpoint file checkpoint-\w+: .*checksum does not match`},
		{"a bit in the log", embed.EnginePebble, func(t *testing.T, dir string) {
			// In an entry's data: what pads records is in no checksum.
			content, err := os.ReadFile(glob(t, dir, segment))
			require.NoError(t, err)
			flipByte(t, glob(t, dir, segment), bytes.LastIndex(content, []byte("http://")))
		},
			"raft log", segment + ` at offset \d+: .*crc.*; the last sound record is .* at offset \d+`},
		{"the log lost its end", embed.EnginePebble, func(t *testing.T, dir string) {
			require.NoError(t, os.Truncate(glob(t, dir, segment), 480))
		}, "raft log", `it ends at index \d but the engine has applied up to \d+: it has lost its end`},
		{"the log missing", embed.EngineMemory, func(t *testing.T, dir string) {
			require.NoError(t, os.RemoveAll(filepath.Join(dir, "member", "wal")))
		}, "raft log", `there is none in .*/member/wal, though the engine has applied index \d+`},
		{"a segment missing", embed.EngineMemory, func(t *testing.T, dir string) {
			file := glob(t, dir, segment)
			require.NoError(t, os.Rename(file, strings.Replace(file, "0000-0", "0003-0", 1)))
		}, "", ""},
		{"FORMAT missing", embed.EnginePebble, func(t *testing.T, dir string) {
			require.NoError(t, os.Remove(glob(t, dir, "FORMAT")))
		},
			"FORMAT", `FORMAT is missing`},
		{"FORMAT lost in a crash", embed.EnginePebble, func(t *testing.T, dir string) {
			require.NoError(t, os.WriteFile(glob(t, dir, "FORMAT"), make([]byte, 50), 0o600))
		}, "FORMAT", `was not written by dolmen`},
		{"another member's log", embed.EnginePebble, func(t *testing.T, dir string) {
			other := filepath.Join(t.TempDir(), "data")
			cfg := embed.NewConfig()
			cfg.DataDir, cfg.Name = other, "other"
			m, err := embed.Start(t.Context(), cfg)
			require.NoError(t, err)
			require.NoError(t, m.Close(context.WithoutCancel(t.Context())))
			require.NoError(t, os.RemoveAll(filepath.Join(dir, "member", "wal")))
			require.NoError(t, os.CopyFS(filepath.Join(dir, "member", "wal"),
				os.DirFS(filepath.Join(other, "member", "wal"))))
		}, "raft log", `has lost its end`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), "data")
			require.NoError(t, os.CopyFS(dir, os.DirFS(sound[tt.engine])))
			tt.damage(t, dir)
			before := enginetest.DirectoryState(t, dir)
			r := check(t, dir)
			require.Equal(t, before, enginetest.DirectoryState(t, dir))
			if tt.where == "" {
				require.True(t, r.Sound, "%+v", r.Findings)
				return
			}
			require.False(t, r.Sound)
			require.NotEmpty(t, r.Findings)
			found := r.Findings[0]
			require.Equal(t, tt.where, found.Where)
			require.Regexp(t, tt.what, found.What)
			require.NotEmpty(t, found.Advice)
			require.Contains(t, text(t, r, dir), "\nDAMAGED: ")
		})
	}
}

// TestCheckUnflushed: a member that was killed before its engine had a file is sound.
func TestCheckUnflushed(t *testing.T) {
	slowtest.Skip(t)
	for _, engine := range built {
		dir := stoppedMember(t, engine)
		require.NoError(t, os.RemoveAll(filepath.Join(dir, "member", "engine")))
		r := checkSound(t, dir)
		require.Contains(t, text(t, r, dir),
			"note            the engine has not been flushed yet: everything is in the raft log\n")
		require.Equal(t, uint64(0), r.Log.ReadFrom)
	}
}

// TestCheckTornLog: what a crash leaves is no damage, and is told.
func TestCheckTornLog(t *testing.T) {
	dir := stoppedMember(t, embed.EnginePebble)
	file := glob(t, dir, "wal/*.wal")
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(file, int64(len(bytes.TrimRight(content, "\x00")))-2))
	r := checkSound(t, dir)
	require.Regexp(t, `a crash has torn the end of the raft log, .*\.wal at offset \d+`, r.Notes[0])
}

// TestCheckAfterCrash copies the directory of a member that runs. Without the mark of a running
// member in the copy, it is what a crash leaves.
func TestCheckAfterCrash(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	m := startMember(t, dir, embed.EnginePebble)
	crashed := filepath.Join(t.TempDir(), "data")
	require.NoError(t, os.CopyFS(crashed, os.DirFS(dir)))
	info, err := os.Stat(glob(t, dir, "PROGRESS"))
	require.NoError(t, err)
	require.NoError(t, m.Close(context.WithoutCancel(t.Context())))
	r := checkSound(t, crashed)
	require.Len(t, r.Notes, 1)
	require.Regexp(t, `the directory is a copy that was made while a member ran on it`, r.Notes[0])
	require.NoError(t, os.Chtimes(glob(t, crashed, "PROGRESS"), info.ModTime(), info.ModTime()),
		"as a program that keeps times")
	r = checkSound(t, crashed)
	require.Len(t, r.Notes, 1)
	require.Regexp(t,
		`the member has crashed, or this is a copy of a running member: \d+ entr(y|ies) of the log (is|are) not in the engine yet`, r.Notes[0])
}

// TestCheckIncompleteCopy: a copy that lacks acknowledged writes is not sound.
func TestCheckIncompleteCopy(t *testing.T) {
	dir := stoppedMember(t, embed.EnginePebble)
	m := startMember(t, dir, embed.EnginePebble)
	copied := filepath.Join(t.TempDir(), "data")
	require.NoError(t, os.CopyFS(copied, os.DirFS(dir)))
	require.NoError(t, m.Close(context.WithoutCancel(t.Context())))
	require.NoError(t, os.RemoveAll(filepath.Join(copied, "member", "engine")))
	require.NoError(t, os.Truncate(glob(t, copied, "wal/*.wal"), 1000))
	r := check(t, copied)
	require.False(t, r.Sound)
	require.Regexp(t, `it ends at index \d+, but had entries up to \d+ that were committed`, r.Findings[0].What)
	require.NoError(t, os.Remove(glob(t, copied, "PROGRESS")))
	r = check(t, copied)
	require.Equal(t, "PROGRESS", r.Findings[0].Where)
}

func TestCheckWALDir(t *testing.T) {
	dir := stoppedMember(t, embed.EngineMemory)
	elsewhere := filepath.Join(t.TempDir(), "log")
	require.NoError(t, os.Rename(filepath.Join(dir, "member", "wal"), elsewhere))
	r, err := offline.Check(dir, elsewhere)
	require.NoError(t, err)
	require.True(t, r.Sound)
	require.Equal(t, elsewhere, r.Log.Dir)
}

// stoppedEtcd returns the data directory of a stopped member as etcd would have left it, and its
// database: the log goes on a little behind that.
func stoppedEtcd(t *testing.T) (dir, db string) {
	t.Helper()
	dir = stoppedMember(t, embed.EnginePebble)
	member := filepath.Join(dir, "member")
	m := startMember(t, dir, embed.EnginePebble)
	client, err := m.Client()
	require.NoError(t, err)
	_, err = pb.NewMaintenanceClient(client.ActiveConnection()).Alarm(t.Context(), &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: 0xab, Alarm: pb.AlarmType_NOSPACE,
	})
	require.NoError(t, err)
	snapshot, err := client.Snapshot(t.Context())
	require.NoError(t, err)
	content, err := io.ReadAll(snapshot)
	require.NoError(t, errors.Join(err, snapshot.Close()))
	for _, key := range []string{"key1", "key2"} {
		_, err = client.Delete(t.Context(), key)
		require.NoError(t, err)
	}
	require.NoError(t, client.Close())
	require.NoError(t, m.Close(context.WithoutCancel(t.Context())))
	for _, name := range []string{"FORMAT", "LOCK", "engine", "export"} {
		require.NoError(t, os.RemoveAll(filepath.Join(member, name)))
	}
	db = filepath.Join(member, "snap", "db")
	require.NoError(t, os.Mkdir(filepath.Dir(db), 0o700))
	require.NoError(t, os.WriteFile(db, content[:len(content)-sha256.Size], 0o600))
	return dir, db
}

func TestCheckEtcd(t *testing.T) {
	slowtest.Skip(t)
	dir, _ := stoppedEtcd(t)
	before := enginetest.DirectoryState(t, dir)
	r := checkSound(t, dir)
	require.Equal(t, before, enginetest.DirectoryState(t, dir), "nothing is written")
	//nolint:lll // the output as it is printed
	require.Equal(t, `data directory  DIR, written by etcd
member          ID of cluster ID
version         3.7.0
members         ID "default" at http://ADDRESS
database        etcd's, SIZE; applied index N of term N
raft log        DIR/member/wal, 1 segment of 61 MiB
                N entries; a start reads from N
note            the member has crashed, or this is a copy of a running member: N of the log are not in the database yet, so the figures below do not include them; the next start applies them
keys            4 keys at revision 22; 15 revisions stored, SIZE
compaction      to revision 12
leases          1 lease, 4 keys attached
alarm           NOSPACE of member ab
authentication  off; 1 user, 1 role, revision 3

sound
`, text(t, r, dir))
	require.NotZero(t, r.Log.ReadFrom)
	require.Greater(t, r.Log.Last, r.Database.Applied)

	require.NoError(t, os.RemoveAll(filepath.Join(dir, "member", "wal")))
	r = check(t, dir)
	require.Equal(t, "raft log", r.Findings[0].Where)
}

// TestCheckEtcd35 reads the members from etcd's v2 store, because the database has wrong ones.
func TestCheckEtcd35(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"etcd-3.5.19", "etcd-v2"} {
		out, err := exec.CommandContext(t.Context(), "tar", "-xzf",
			"../../../server/testdata/released/"+name+".tar.gz",
			"-C", dir).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	var learners []string
	r := checkSound(t, filepath.Join(dir, "a"))
	for _, m := range r.Cluster.Members {
		if m.Learner {
			learners = append(learners, m.PeerURLs...)
		}
	}
	require.Len(t, r.Cluster.Members, 4)
	require.Equal(t, []string{"unix://f:2380"}, learners)

	r = check(t, filepath.Join(dir, "v2snap"))
	require.Equal(t, "members", r.Findings[0].Where)
	require.Contains(t, r.Findings[0].What, "API v2")
}

// TestCheckEtcdDamage: what a conversion refuses is found.
func TestCheckEtcdDamage(t *testing.T) {
	dir, db := stoppedEtcd(t)
	content, err := os.ReadFile(db)
	require.NoError(t, err)
	for name, damaged := range map[string][]byte{
		"zeros":    make([]byte, len(content)),
		"cut off":  content[:len(content)/2/4096*4096],
		"a record": bytes.ReplaceAll(content, []byte("key4\x10"), []byte("key4\x17")),
		"a member": bytes.ReplaceAll(content, []byte(`{"id":`), []byte(`{"ib":`)),
	} {
		t.Run(name, func(t *testing.T) {
			require.NoError(t, os.WriteFile(db, damaged, 0o600))
			r := check(t, dir)
			require.False(t, r.Sound)
			require.Equal(t, "database", r.Findings[0].Where)
			require.Contains(t, r.Findings[0].What, db)
		})
	}
	require.NoError(t, os.WriteFile(db, content, 0o600))
	running, err := os.OpenFile(db, os.O_RDWR, 0)
	require.NoError(t, err)
	require.NoError(t, syscall.Flock(int(running.Fd()), syscall.LOCK_EX))
	_, err = offline.Check(dir, "")
	require.ErrorIs(t, err, offline.ErrInUse)
	require.NoError(t, running.Close())
}

// TestCheckInterruptedConversion: what a crash in the middle of converting leaves is no damage.
func TestCheckInterruptedConversion(t *testing.T) {
	dir := stoppedMember(t, embed.EnginePebble)
	member := filepath.Join(dir, "member")
	require.NoError(t, os.Rename(filepath.Join(member, "engine"), filepath.Join(member, "engine.import")))
	r := checkSound(t, dir)
	require.NotZero(t, r.Engine.Applied)
	require.Contains(t, text(t, r, dir),
		"note            converting the directory of an etcd member was interrupted; the next start completes it\n")
}

func TestCheckRefuses(t *testing.T) {
	_, err := offline.Check(filepath.Join(t.TempDir(), "absent"), "")
	require.ErrorIs(t, err, offline.ErrNoData)
	_, err = offline.Check(t.TempDir(), "")
	require.ErrorIs(t, err, offline.ErrNoData)
	require.ErrorContains(t, err, "neither dolmen nor etcd has written to")

	dir := stoppedMember(t, embed.EnginePebble)
	format := glob(t, dir, "FORMAT")
	require.NoError(t, os.WriteFile(format, []byte(`{"product":"dolmen","format":99,"engine":"pebble"}`), 0o600))
	_, err = offline.Check(dir, "")
	require.ErrorIs(t, err, datadir.ErrForeign)
	require.ErrorContains(t, err, "has format 99")
	require.NoError(t, os.WriteFile(format, []byte(`{"product":"dolmen","format":1,"engine":"granite"}`), 0o600))
	_, err = offline.Check(dir, "")
	require.ErrorContains(t, err, `this version knows no engine "granite"`)
}

// TestHashKV: the checksum of a stopped member, and that of its snapshot, is the one that the
// member told.
func TestHashKV(t *testing.T) {
	for _, engine := range built {
		t.Run(engine, func(t *testing.T) {
			dir := stoppedMember(t, engine)
			database, backup := filepath.Join(dir, "member", "snap", "db"), filepath.Join(t.TempDir(), "backup.db")
			m := startMember(t, dir, engine)
			client, err := m.Client()
			require.NoError(t, err)
			want := map[int64]mvcc.Hash{}
			for _, revision := range []int64{0, 15} {
				told, err := client.HashKV(t.Context(), m.Endpoints()[0], revision)
				require.NoError(t, err)
				want[revision] = mvcc.Hash{Sum: told.Hash, Revision: told.HashRevision, Compacted: told.CompactRevision}
			}
			snapshot, err := client.Snapshot(t.Context())
			require.NoError(t, err)
			content, err := io.ReadAll(snapshot)
			require.NoError(t, errors.Join(err, snapshot.Close(), os.WriteFile(backup, content, 0o600)))
			_, err = offline.HashKV(t.Context(), database, 0)
			require.ErrorIs(t, err, offline.ErrInUse)
			require.NoError(t, errors.Join(client.Close(), m.Close(context.WithoutCancel(t.Context()))))

			for _, path := range []string{database, backup} {
				for revision, hash := range want {
					got, err := offline.HashKV(t.Context(), path, revision)
					require.NoError(t, err)
					require.Equal(t, hash, got, path)
				}
				_, err = offline.HashKV(t.Context(), path, 3)
				require.ErrorIs(t, err, mvcc.ErrCompacted)
				_, err = offline.HashKV(t.Context(), path, 99)
				require.ErrorIs(t, err, mvcc.ErrFuture)
			}
			require.ErrorIs(t, offline.CheckDatabase(database), offline.ErrNoDatabase)
			require.NoError(t, offline.CheckDatabase(backup))
			_, err = offline.HashKV(t.Context(), backup+".old", 0)
			require.ErrorIs(t, err, fs.ErrNotExist)
			require.NotErrorIs(t, err, offline.ErrNoDatabase)
		})
	}
}

func TestCheckAdvisesARepair(t *testing.T) {
	dir := stoppedMember(t, "pebble")
	flipByte(t, glob(t, dir, "engine/*.sst"), 100)
	require.Contains(t, check(t, dir).String(), "empty data directory", "a sole voter has no source")

	voters := `{"cluster":"1","self":{"id":1},"others":[{"id":2}]}`
	require.NoError(t, os.WriteFile(filepath.Join(dir, "member", "VOTERS"), []byte(voters), 0o600))
	report := check(t, dir)
	require.False(t, report.Sound)
	require.Contains(t, report.String(), "Keep this directory")
	require.NotContains(t, report.String(), "move this directory away")
}
