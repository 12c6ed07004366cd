package server

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// undone is a member with its raft log in a directory of its own, in which a change was made that a
// restore of the returned snapshot is to undo.
func undone(t *testing.T, engine string) (cfg *config.Config, snapshot string) {
	t.Helper()
	cfg = quietConfig(t, engine)
	cfg.WALDir = filepath.Join(t.TempDir(), "wal")
	m := serve(t, cfg)
	propose(t, m, "a", "good")
	snapshot = saveFrom(t, m)
	propose(t, m, "a", "bad")
	stop(t, m)
	return cfg, snapshot
}

// TestOldLogDoesNotUndoRestore starts a restored member with the --wal-dir that it had before.
func TestOldLogDoesNotUndoRestore(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for name, walDir := range map[string]string{
		"log in the data directory": "", "log elsewhere": filepath.Join(t.TempDir(), "new"),
	} {
		t.Run(name, func(t *testing.T) {
			cfg, snapshot := undone(t, config.EngineMemory)
			restored, wrong := *cfg, *cfg
			restored.DataDir, restored.WALDir = filepath.Join(t.TempDir(), "new"), walDir
			wrong.DataDir = restored.DataDir
			_, err := restoreSnapshot(t.Context(), &restored, datadir.RestoreOptions{Snapshot: snapshot})
			require.NoError(t, err)
			for range 2 { // before it has run, and after
				before := filesIn(t, restored.DataDir)
				_, err = Open(t.Context(), &wrong, zap.NewNop())
				require.ErrorIs(t, err, datadir.ErrMismatch)
				require.ErrorContains(t, err, "belongs to other data")
				require.Equal(t, before, filesIn(t, restored.DataDir))
				m := serve(t, &restored)
				require.Equal(t, int64(1), versionOf(t, m, "a"))
				stop(t, m)
			}
		})
	}
}

// TestOldLogDoesNotUndoReleasedRestore: what a released version has restored does not say which log
// it belongs to.
func TestOldLogDoesNotUndoReleasedRestore(t *testing.T) {
	old, restored := quietConfig(t, config.EnginePebble), quietConfig(t, config.EnginePebble)
	unpackReleased(t, "format1", old.DataDir)
	unpackReleased(t, "restored", restored.DataDir)
	wrong := *restored
	wrong.WALDir = walDirectory(old)
	require.NoError(t, os.Rename(walDirectory(restored), filepath.Join(t.TempDir(), "wal")))
	_, err := Open(t.Context(), &wrong, zap.NewNop())
	require.ErrorIs(t, err, datadir.ErrMismatch)
}

// TestMissingLog starts a member while the disk of its raft log is not mounted.
func TestMissingLog(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.WALDir = filepath.Join(t.TempDir(), "wal")
	m := serve(t, cfg)
	propose(t, m, "a", "1")
	killed, mounted := filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "mounted")
	require.NoError(t, os.CopyFS(killed, os.DirFS(cfg.DataDir))) // all is in the log
	require.NoError(t, os.CopyFS(mounted, os.DirFS(cfg.WALDir)))
	stop(t, m)
	cfg.DataDir, cfg.WALDir = killed, filepath.Join(t.TempDir(), "wal")
	for range 2 {
		before := filesIn(t, cfg.DataDir)
		_, err := Open(t.Context(), cfg, zap.NewNop())
		t.Log(err)
		require.ErrorIs(t, err, datadir.ErrMismatch, "it would begin a cluster anew")
		_, err = giveBack(t, cfg)
		require.ErrorIs(t, err, datadir.ErrMismatch)
		require.Equal(t, before, filesIn(t, cfg.DataDir))
		require.NoError(t, os.MkdirAll(cfg.WALDir, 0o700))
	}
	require.NoError(t, os.Remove(cfg.WALDir))
	require.NoError(t, os.Rename(mounted, cfg.WALDir))
	m = serve(t, cfg)
	require.Equal(t, int64(1), versionOf(t, m, "a"))
	stop(t, m)
}

// TestNewerEtcdDatabase: etcd has run on a directory that Dolmen had converted, and the log does
// not reach back to what Dolmen's engine holds.
func TestNewerEtcdDatabase(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.SnapshotCount = 1
	writtenMember(t, cfg)
	ours := filepath.Join(t.TempDir(), "ours")
	require.NoError(t, os.CopyFS(ours, os.DirFS(memberDirectory(cfg))))
	m := serve(t, cfg)
	propose(t, m, "after", "2")
	stop(t, m)
	given, err := giveBack(t, cfg)
	require.NoError(t, err)
	log, restored, err := wal.Open(zap.NewNop(), walDirectory(cfg), given.Index, wal.Options{})
	require.NoError(t, err)
	require.NoError(t, log.Close())
	require.NoError(t, os.RemoveAll(walDirectory(cfg)))
	log, err = wal.Create(zap.NewNop(), walDirectory(cfg), restored.Metadata, wal.Options{})
	require.NoError(t, err)
	require.NoError(t, log.Append(restored.HardState, nil))
	require.NoError(t, log.Install(given.Index, given.Term, given.Conf))
	require.NoError(t, log.Close())
	for _, name := range []string{formatFile, progressFile, engineDir, filepath.Join(walDir, "ID")} {
		require.NoError(t, os.Rename(filepath.Join(ours, name), filepath.Join(memberDirectory(cfg), name)))
	}
	for range 2 {
		m = serve(t, cfg)
		require.Equal(t, int64(1), versionOf(t, m, "after"))
		stop(t, m)
	}
}

// TestBlankEtcdDirectory starts on what an etcd leaves that has found no cluster: a database
// without a record, and no log.
func TestBlankEtcdDirectory(t *testing.T) {
	for name, create := range map[string]func(t *testing.T, path string){
		"empty file": func(t *testing.T, path string) { write(t, "", path) },
		"an empty bucket": func(t *testing.T, path string) {
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			db, err := bbolt.Open(path, 0o600, nil)
			require.NoError(t, err)
			require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
				_, err := tx.CreateBucket([]byte("meta"))
				return err
			}))
			require.NoError(t, db.Close())
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			create(t, databaseOf(cfg))
			requireNewMember(t, cfg)
		})
	}
}

func requireNewMember(t *testing.T, cfg *config.Config) {
	t.Helper()
	for i := range int64(2) {
		m := serve(t, cfg)
		propose(t, m, "a", "1")
		require.Equal(t, i+1, versionOf(t, m, "a"))
		stop(t, m)
	}
}

// TestKilledRestore kills a restore after each of its changes: no start founds an empty cluster
// then, and a restore that is repeated makes a whole member.
func TestKilledRestore(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	_, snapshot := undone(t, config.EngineMemory)
	for name, walDir := range map[string]func(cfg *config.Config) string{
		"log in the data directory": func(*config.Config) string { return "" },
		"the default, written out": func(cfg *config.Config) string {
			return filepath.Join(memberDirectory(cfg), walDir)
		},
		"beside the member": func(cfg *config.Config) string { return filepath.Join(cfg.DataDir, "wal") },
		"log elsewhere": func(cfg *config.Config) string {
			return filepath.Join(filepath.Dir(cfg.DataDir), "wal", "new")
		},
	} {
		t.Run(name, func(t *testing.T) {
			place := func(t *testing.T, cfg *config.Config) {
				cfg.DataDir = filepath.Join(cfg.DataDir, "data")
				cfg.WALDir = walDir(cfg)
			}
			restore := func(cfg *config.Config, fsys files.System) error { return restoreOn(t, fsys, cfg, snapshot) }
			killEach(t, config.EngineMemory, place, restore, func(t *testing.T, cfg *config.Config) {
				m, err := Open(t.Context(), cfg, zap.NewNop())
				if err != nil {
					require.ErrorIs(t, err, datadir.ErrForeign)
					require.NoError(t, restore(cfg, files.OS()))
					m, err = Open(t.Context(), cfg, zap.NewNop())
					require.NoError(t, err)
				}
				ready(t, m)
				require.Equal(t, int64(1), versionOf(t, m, "a"))
				stop(t, m)
			})
		})
	}
}

// TestRestoreRemovesOnlyItsOwn repeats an interrupted restore where, by now, its --wal-dir is
// another's.
func TestRestoreRemovesOnlyItsOwn(t *testing.T) {
	slowtest.Skip(t)
	_, snapshot := undone(t, config.EngineMemory)
	t.Run("the log of another member", func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		cfg.DataDir, cfg.WALDir = filepath.Join(cfg.DataDir, "data"), filepath.Join(t.TempDir(), "wal")
		other := *cfg
		other.DataDir = filepath.Join(t.TempDir(), "other")
		require.ErrorIs(t, restoreOn(t, &killedFiles{System: files.OS(), left: 2}, cfg, snapshot), errCutOff)
		_, err := restoreSnapshot(t.Context(), &other, datadir.RestoreOptions{Snapshot: snapshot})
		require.NoError(t, err)
		before := filesIn(t, cfg.WALDir)
		_, err = restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: snapshot})
		require.ErrorContains(t, err, "wal-dir")
		require.Subset(t, before, filesIn(t, cfg.WALDir))
		m := serve(t, &other)
		stop(t, m)
	})
	t.Run("a relative path, elsewhere", func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		cfg.DataDir, cfg.WALDir = filepath.Join(cfg.DataDir, "data"), "wal"
		t.Chdir(t.TempDir())
		require.ErrorIs(t, restoreOn(t, &killedFiles{System: files.OS(), left: 2}, cfg, snapshot), errCutOff)
		t.Chdir(t.TempDir())
		write(t, "precious", "wal", "file")
		_, err := restoreSnapshot(t.Context(), cfg, datadir.RestoreOptions{Snapshot: snapshot})
		require.ErrorContains(t, err, "wal-dir")
		require.FileExists(t, filepath.Join("wal", "file"))
	})
}
