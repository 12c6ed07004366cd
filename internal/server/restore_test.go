package server

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// saved makes a snapshot of a member with a lease and some keys.
func saved(t *testing.T) string {
	t.Helper()
	m := serve(t, quietConfig(t, config.EngineMemory))
	grant(t, m, 7, 600)
	propose(t, m, "a", "1")
	propose(t, m, "a", "2")
	path := saveFrom(t, m)
	stop(t, m)
	return path
}

// backupOf returns the database file that a client gets from a member.
func backupOf(t *testing.T, m *Member) []byte {
	t.Helper()
	s, err := snapshots.NewBackup(m.snapshotSource(), m.life.stopping).Snapshot(t.Context())
	require.NoError(t, err)
	b := make([]byte, s.Size)
	_, err = io.ReadFull(s, b)
	require.NoError(t, err)
	require.NoError(t, s.Close())
	return b
}

// saveFrom saves a snapshot of a member as a client does.
func saveFrom(t *testing.T, m *Member) string {
	t.Helper()
	b := backupOf(t, m)
	sum := sha256.Sum256(b)
	path := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, os.WriteFile(path, append(b, sum[:]...), 0o600))
	return path
}

func TestRestore(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	file := saved(t)
	for _, engine := range linked.Engines() {
		for _, elsewhere := range []bool{false, true} {
			cfg := quietConfig(t, engine)
			cfg.DataDir = filepath.Join(cfg.DataDir, "new", "one")
			if elsewhere {
				cfg.WALDir = filepath.Join(t.TempDir(), "wal")
			}
			steps := map[string]bool{}
			c, err := restoreSnapshot(t.Context(), cfg,
				datadir.RestoreOptions{Snapshot: file, Progress: func(step string, _, total int64) {
					steps[step] = true
					require.Positive(t, total)
				}})
			require.NoError(t, err)
			require.Equal(t, []int{2, 1}, []int{c.Keys, c.Members})
			require.Equal(t, map[string]bool{"checking": true, "restoring": true}, steps)
			for i := range int64(2) {
				m := serve(t, cfg)
				require.Equal(t, 2+i, versionOf(t, m, "a"))
				require.Equal(t, []int64{7}, m.lessor.Expiry.IDsByExpiry())
				propose(t, m, "a", "3")
				stop(t, m)
			}
			names, err := os.ReadDir(cfg.DataDir)
			require.NoError(t, err)
			require.Len(t, names, 1, "only the member")
			require.NoFileExists(t, filepath.Join(memberDirectory(cfg), restoreFile))
			before := filesIn(t, cfg.DataDir)
			_, err = restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file})
			require.ErrorContains(t, err, "not empty or could not be read: it holds member")
			require.Equal(t, before, filesIn(t, cfg.DataDir))
		}
	}
}

// TestRestoreCluster restores one of three members and compares what it begins with with what each
// of them must begin with.
func TestRestoreCluster(t *testing.T) {
	file := saved(t)
	cfg := quietConfig(t, config.EngineMemory)
	cfg.Name = "b"
	cfg.InitialCluster = "a=http://a:1,b=http://b:1,c=http://c:1"
	cfg.AdvertisePeerURLs = []url.URL{{Scheme: "http", Host: "b:1"}}
	_, err := restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file, BumpRevision: 100})
	require.NoError(t, err)
	told, err := config.ReadInitialCluster(cfg)
	require.NoError(t, err)
	d, err := datadir.Open(t.Context(), dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil))
	require.NoError(t, err)
	defer func() { require.NoError(t, d.Close()) }()
	eng, err := d.OpenEngine(nil)
	require.NoError(t, err)
	s, err := state.Open(eng, state.Config{MinTTL: 1, MaxLearners: 1})
	require.NoError(t, err)
	at := s.Applied()
	require.Equal(t, []uint64{3, 1}, []uint64{at.Index, at.Term})
	v := s.AcquireView()
	require.Len(t, v.Members.Members(), 3)
	require.Equal(t, []int64{104, 104}, []int64{v.KV.CurrentRevision(), v.KV.CompactedRevision()})
	v.Release()
	require.NoError(t, eng.Close())

	log, restored, err := d.OpenLog(at.Index)
	require.NoError(t, err)
	require.NoError(t, log.Close())
	require.Equal(t, wal.Metadata{NodeID: told.Self.ID, ClusterID: membership.ClusterID(told.Members)},
		restored.Metadata)
	require.Equal(t, []uint64{1, at.ConfState.GetVoters()[0], 3},
		[]uint64{restored.HardState.GetTerm(), restored.HardState.GetVote(), restored.HardState.GetCommit()})
	require.Empty(t, restored.Entries)
	require.IsIncreasing(t, at.ConfState.GetVoters())
	require.Equal(t, wal.Checkpoint{Index: 3, Term: 1}, restored.Checkpoint)
}

// TestFailedRestoresLeaveNothing.
func TestFailedRestoresLeaveNothing(t *testing.T) {
	file := saved(t)
	whole, err := os.ReadFile(file)
	require.NoError(t, err)
	spoiled := func(change func(b []byte) []byte) string {
		path := filepath.Join(t.TempDir(), "snapshot.db")
		require.NoError(t, os.WriteFile(path, change(append([]byte(nil), whole...)), 0o600))
		return path
	}
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	for name, tc := range map[string]struct {
		ctx    context.Context
		file   string
		skip   bool
		change func(*config.Config)
		is     error
		want   string
	}{
		"no file": {file: filepath.Join(t.TempDir(), "none"), is: os.ErrNotExist},
		"a flipped bit": {
			file: spoiled(func(b []byte) []byte { b[5000] ^= 1; return b }),
			is:   etcdfile.ErrDamaged,
			want: "its SHA-256 is",
		},
		"no checksum": {
			file: spoiled(func(b []byte) []byte { return b[:len(b)-32] }),
			want: "snapshot missing hash but --skip-hash-check=false",
		},
		"cut off": {
			file: spoiled(func(b []byte) []byte { return b[:8192] }),
			skip: true,
			is:   etcdfile.ErrDamaged,
			want: "is cut off",
		},
		"cut off, checksum": {
			file: spoiled(func(b []byte) []byte { return b[:8192] }),
			is:   etcdfile.ErrDamaged,
			want: "is cut off",
		},
		"empty": {
			file: spoiled(func(b []byte) []byte { return nil }),
			is:   etcdfile.ErrDamaged,
			want: "it is empty",
		},
		"a bad page": {
			file: spoiled(func(b []byte) []byte { b[2*4096] ^= 1; b[3*4096] ^= 1; b[4*4096] ^= 1; return b }),
			skip: true,
			is:   etcdfile.ErrDamaged,
			want: "page",
		},
		"interrupted": {ctx: canceled, is: context.Canceled},
		"not in the cluster": {
			change: func(cfg *config.Config) { cfg.Name = "other" },
			want:   `couldn't find local name "other"`,
		},
		"other peer URLs": {change: func(cfg *config.Config) {
			cfg.AdvertisePeerURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:1"}}
		}, want: "but missing from --initial-advertise-peer-urls=http://127.0.0.1:1"},
		"same URLs twice": {change: func(cfg *config.Config) {
			cfg.Name, cfg.InitialCluster, cfg.AdvertisePeerURLs = "a", "a=http://a:1,b=http://a:1",
				[]url.URL{{Scheme: "http", Host: "a:1"}}
		}, want: "has duplicate url"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, config.EnginePebble)
			cfg.DataDir = filepath.Join(t.TempDir(), "data")
			cfg.WALDir = filepath.Join(t.TempDir(), "wal")
			if tc.change != nil {
				tc.change(cfg)
			}
			if tc.file == "" {
				tc.file = file
			}
			if tc.ctx == nil {
				tc.ctx = t.Context()
			}
			_, err := restoreSnapshot(tc.ctx, cfg,
				datadir.RestoreOptions{Snapshot: tc.file, SkipHashCheck: tc.skip})
			require.Error(t, err)
			require.ErrorContains(t, err, tc.want)
			if tc.is != nil {
				require.ErrorIs(t, err, tc.is)
			}
			require.NoDirExists(t, cfg.DataDir)
			names, err := os.ReadDir(filepath.Dir(cfg.WALDir))
			require.NoError(t, err)
			require.Empty(t, names)
		})
	}
}

// TestRestoreAfterInterruption repeats a restore that was killed, at each state that this leaves.
func TestRestoreAfterInterruption(t *testing.T) {
	slowtest.Skip(t)
	file := saved(t)
	for name, left := range map[string]func(t *testing.T, cfg *config.Config, dir string){
		"at once": func(_ *testing.T, _ *config.Config, _ string) {},
		"half of a note": func(t *testing.T, _ *config.Config, dir string) {
			write(t, `{"wal":"/`, dir, restoreFile)
		},
		"half of an engine": func(t *testing.T, cfg *config.Config, dir string) {
			writeNote(t, cfg.WALDir, dir)
			write(t, "half", dir, engineDir, "000001.sst")
			write(t, "half", cfg.WALDir, "restoring.1f", "0.tmp")
		},
		"the log in its place": func(t *testing.T, cfg *config.Config, dir string) {
			writeNote(t, cfg.WALDir, dir)
			write(t, "whole", cfg.WALDir, "0000000000000000-0000000000000000.wal")
			write(t, `{"id":"1f"}`, cfg.WALDir, "ID")
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			cfg.WALDir = filepath.Join(t.TempDir(), "wal")
			dir := filepath.Join(cfg.DataDir, restoringDir)
			require.NoError(t, os.MkdirAll(dir, 0o700))
			left(t, cfg, dir)
			_, err := restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file})
			require.NoError(t, err)
			m := serve(t, cfg)
			require.Equal(t, int64(2), versionOf(t, m, "a"))
			stop(t, m)
		})
	}
}

func writeNote(t *testing.T, log, dir string) {
	t.Helper()
	write(t, fmt.Sprintf(`{"wal":%q,"id":"1f"}`, log), dir, restoreFile)
}

// keptNote is a file system that does not remove the note of a restore.
type keptNote struct{ files.System }

// Remove implements files.System.
func (n keptNote) Remove(name string) error {
	if filepath.Base(name) == restoreFile {
		return errCutOff
	}
	return n.System.Remove(name)
}

// TestRestoreKeepsWholeMember: what fails once the member is in its place takes nothing away from
// it.
func TestRestoreKeepsWholeMember(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.WALDir = filepath.Join(t.TempDir(), "wal")
	told, err := config.ReadInitialCluster(cfg)
	require.NoError(t, err)
	o := dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)
	o.Files = keptNote{o.Files}
	_, err = datadir.Restore(t.Context(), o,
		datadir.RestoreOptions{Snapshot: saved(t), Members: told.Members, Self: told.Self})
	require.ErrorIs(t, err, errCutOff)
	m := serve(t, cfg)
	require.Equal(t, int64(2), versionOf(t, m, "a"))
	stop(t, m)
}

// TestRestoreSparesOthers: a restore replaces a log only if an earlier restore to the same place
// left it behind. Other logs stay, and so do the files of a restore that still runs.
func TestRestoreSparesOthers(t *testing.T) {
	slowtest.Skip(t)
	file := saved(t)
	cfg := quietConfig(t, config.EngineMemory)
	cfg.WALDir = filepath.Join(t.TempDir(), "wal")
	write(t, "precious", cfg.WALDir, "0000000000000000-0000000000000000.wal")
	_, err := restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file})
	require.ErrorContains(t, err, `wal-dir "`+cfg.WALDir+`" not empty`)
	require.FileExists(t, filepath.Join(cfg.WALDir, "0000000000000000-0000000000000000.wal"))
	names, err := os.ReadDir(cfg.DataDir)
	require.NoError(t, err)
	require.Empty(t, names)

	cfg.WALDir = ""
	dir := filepath.Join(cfg.DataDir, restoringDir)
	require.NoError(t, os.MkdirAll(dir, 0o700))
	lock, err := fileutil.TryLockFile(filepath.Join(dir, lockFile), os.O_WRONLY|os.O_CREATE, 0o600)
	require.NoError(t, err)
	_, err = restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file})
	require.ErrorContains(t, err, "another restore into")
	require.NoError(t, lock.Close())
	require.DirExists(t, dir)
}

// TestRestoredDataIsInNoLog: a member whose data came from a file, and are gone or older than its
// log, does not start with less.
func TestRestoredDataIsInNoLog(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	file := saved(t)
	for _, engine := range linked.Engines() {
		t.Run(engine, func(t *testing.T) {
			cfg := quietConfig(t, engine)
			cfg.DataDir = filepath.Join(cfg.DataDir, "new")
			_, err := restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: file})
			require.NoError(t, err)
			elsewhere := *cfg
			elsewhere.WALDir = filepath.Join(t.TempDir(), "wal")
			require.NoError(t, os.CopyFS(elsewhere.WALDir, os.DirFS(filepath.Join(memberDirectory(cfg), walDir))))

			linked := *cfg
			linked.WALDir = filepath.Join(t.TempDir(), "linked")
			require.NoError(t, os.Symlink(filepath.Join(memberDirectory(cfg), walDir), linked.WALDir))
			m, err := Open(t.Context(), &linked, zap.NewNop())
			require.NoError(t, err, "it is the same log")
			ready(t, m)
			propose(t, m, "a", "3")
			stop(t, m)
			_, err = Open(t.Context(), &elsewhere, zap.NewNop())
			require.Error(t, err, "a copy that is older than the data")
			t.Log(err)

			eng := filepath.Join(memberDirectory(cfg), engineDir)
			kept := filepath.Join(t.TempDir(), "engine")
			for range 2 { // before the log has entries, and then
				require.NoError(t, os.Rename(eng, kept))
				_, err = Open(t.Context(), cfg, zap.NewNop())
				require.ErrorIs(t, err, wal.ErrNoCheckpoint)
				require.ErrorContains(t, err, "put it back")
				require.NoError(t, os.RemoveAll(eng))
				require.NoError(t, os.Rename(kept, eng))
				m := serve(t, cfg)
				propose(t, m, "a", "3")
				stop(t, m)
			}
			require.NoError(t, os.RemoveAll(elsewhere.WALDir))
			require.NoError(t, os.CopyFS(elsewhere.WALDir, os.DirFS(filepath.Join(memberDirectory(cfg), walDir))))
			m, err = Open(t.Context(), &elsewhere, zap.NewNop())
			require.NoError(t, err, "a log that was moved by copying it")
			stop(t, m)
		})
	}
}
