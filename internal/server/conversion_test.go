package server

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// etcdDirectory makes what a killed etcd member leaves: a log, and a database that is some entries
// behind it. The keys before and after are in it, the latter only in the log.
func etcdDirectory(t *testing.T, cfg *config.Config) {
	t.Helper()
	m := serve(t, cfg)
	grant(t, m, 7, 600)
	propose(t, m, "before", "1")
	db := filepath.Join(t.TempDir(), "db")
	require.NoError(t, os.WriteFile(db, backupOf(t, m), 0o600))
	propose(t, m, "after", "2")
	stop(t, m)
	member := memberDirectory(cfg)
	for _, name := range []string{engineDir, formatFile, lockFile, exportDir} {
		require.NoError(t, os.RemoveAll(filepath.Join(member, name)))
	}
	require.NoError(t, os.Remove(filepath.Join(walDirectory(cfg), "ID")))
	require.NoError(t, os.MkdirAll(filepath.Join(member, snapDir), 0o700))
	require.NoError(t, os.Rename(db, databaseOf(cfg)))
	write(t, "etcd's membership", member, snapDir, "0000000000000002-0000000000000004.snap")
}

// requireConverted opens a member on a directory of etcdDirectory's, and once more.
func requireConverted(t *testing.T, cfg *config.Config, lg *zap.Logger) {
	t.Helper()
	for i := range int64(2) {
		m, err := Open(t.Context(), cfg, lg)
		require.NoError(t, err)
		ready(t, m)
		for _, key := range []string{"before", "after"} {
			require.Equal(t, int64(1), versionOf(t, m, key), key)
		}
		require.Equal(t, []int64{7}, m.lessor.Expiry.IDsByExpiry())
		propose(t, m, "new", "3")
		require.Equal(t, i+1, versionOf(t, m, "new"))
		stop(t, m)
		member := memberDirectory(cfg)
		require.NoFileExists(t, databaseOf(cfg))
		require.NoDirExists(t, filepath.Join(member, importDir))
		require.FileExists(t, filepath.Join(member, oldSnapDir, "db"))
		require.FileExists(t, filepath.Join(member, oldSnapDir, "0000000000000002-0000000000000004.snap"))
		require.FileExists(t, filepath.Join(member, snapDir, "0000000000000002-0000000000000004.snap"),
			"without this file, etcd 3.6 would start and build its database from the log alone")
	}
}

func TestConversion(t *testing.T) {
	for _, engine := range linked.Engines() {
		t.Run(engine, func(t *testing.T) {
			cfg := quietConfig(t, engine)
			etcdDirectory(t, cfg)
			core, logs := observer.New(zapcore.InfoLevel)
			requireConverted(t, cfg, zap.New(core))
			said := logs.FilterMessage("converted the directory of an etcd member").All()
			require.Len(t, said, 1)
			fields := said[0].ContextMap()
			require.Equal(t, int64(2), fields["keys"]) // "before", and that of the lease
			require.Equal(t, int64(1), fields["leases"])
			require.Equal(t, int64(1), fields["members"])
			require.Len(t, logs.FilterMessageSnippet("etcd's files were put aside").All(), 1)
		})
	}
}

func TestConversionWithAnotherLogDirectory(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.WALDir = filepath.Join(t.TempDir(), "wal")
	etcdDirectory(t, cfg)
	elsewhere := *cfg
	elsewhere.WALDir = ""
	before := filesIn(t, cfg.DataDir)
	_, err := Open(t.Context(), &elsewhere, zap.NewNop())
	require.ErrorIs(t, err, datadir.ErrMismatch)
	require.ErrorContains(t, err, "give the --wal-dir that the etcd member had")
	require.Equal(t, before, filesIn(t, cfg.DataDir))
	requireConverted(t, cfg, zap.NewNop())
}

// filesIn returns what is in a directory, but for the lock.
func filesIn(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.Name() == lockFile {
			return err
		}
		all[path] = ""
		if d.Type().IsRegular() {
			b, err := os.ReadFile(path)
			all[path] = fmt.Sprintf("%x", sha256.Sum256(b))
			return err
		}
		return nil
	}))
	return all
}

// TestConversionAfterCrash begins at each state that a crash in the middle of converting leaves.
func TestConversionAfterCrash(t *testing.T) {
	slowtest.Skip(t)
	killEach(t, config.EngineMemory, etcdDirectory, func(cfg *config.Config, fsys files.System) error {
		o := dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)
		o.Files, o.DeferConversion = fsys, true
		d, err := datadir.Open(t.Context(), o)
		if err != nil {
			return err
		}
		return errors.Join(d.CommitConversion(), d.Close())
	}, func(t *testing.T, cfg *config.Config) { requireConverted(t, cfg, zap.NewNop()) })
	t.Run("half of an import", func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		etcdDirectory(t, cfg)
		write(t, "half", memberDirectory(cfg), importDir, "checkpoint-1")
		requireConverted(t, cfg, zap.NewNop())
	})
	t.Run("an older one put aside", func(t *testing.T) {
		cfg := quietConfig(t, config.EngineMemory)
		etcdDirectory(t, cfg)
		older := filepath.Join(memberDirectory(cfg), oldSnapDir)
		write(t, "older", older, "db")
		m := serve(t, cfg)
		stop(t, m)
		b, err := os.ReadFile(filepath.Join(older, "db"))
		require.NoError(t, err)
		require.Equal(t, "older", string(b))
		require.FileExists(t, filepath.Join(older+".2", "db"))
	})
}

// TestDirectoriesNotConverted: each is left as it was.
func TestDirectoriesNotConverted(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for name, tc := range map[string]struct {
		spoil func(t *testing.T, cfg *config.Config)
		is    error
		want  string
	}{
		"damaged": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.Truncate(databaseOf(cfg), 20_000))
		}, etcdfile.ErrDamaged, "it is cut off"},
		"a bad record": {func(t *testing.T, cfg *config.Config) {
			db, err := bbolt.Open(databaseOf(cfg), 0o600, nil)
			require.NoError(t, err)
			require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
				return tx.Bucket([]byte("key")).Put([]byte("k"), nil)
			}))
			require.NoError(t, db.Close())
		}, etcdfile.ErrDamaged, `bucket "key": key "k"`},
		"a newer cluster": {func(t *testing.T, cfg *config.Config) {
			db, err := bbolt.Open(databaseOf(cfg), 0o600, nil)
			require.NoError(t, err)
			require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
				return tx.Bucket([]byte("cluster")).Put([]byte("clusterVersion"), []byte("3.8.0"))
			}))
			require.NoError(t, db.Close())
		}, etcdfile.ErrVersion, "etcdctl downgrade enable 3.7"},
		"no log": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.RemoveAll(walDirectory(cfg)))
		}, datadir.ErrMismatch, "dolmen snapshot restore --skip-hash-check"},
		"another log": {func(t *testing.T, cfg *config.Config) {
			require.NoError(t, os.RemoveAll(walDirectory(cfg)))
			log, err := wal.Create(zap.NewNop(), walDirectory(cfg), wal.Metadata{NodeID: 1, ClusterID: 2},
				wal.Options{})
			require.NoError(t, err)
			require.NoError(t, log.Close())
		}, wal.ErrNoCheckpoint, "the log ends at 0"},
		"a snapshot of the leader": {func(t *testing.T, cfg *config.Config) {
			write(t, "", memberDirectory(cfg), snapDir, "00000000000fffff.snap.db")
		}, datadir.ErrMismatch, "start etcd once more and stop it"},
		"a lost format": {func(t *testing.T, cfg *config.Config) {
			write(t, "", memberDirectory(cfg), engineDir, "x")
		}, datadir.ErrForeign, "has no FORMAT file"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			etcdDirectory(t, cfg)
			tc.spoil(t, cfg)
			before := filesIn(t, cfg.DataDir)
			_, err := Open(t.Context(), cfg, zap.NewNop())
			require.ErrorIs(t, err, tc.is)
			require.ErrorContains(t, err, tc.want)
			require.Equal(t, before, filesIn(t, cfg.DataDir))
		})
	}
}

// TestConversionWaits: an etcd that still runs holds its database; a member waits until it has
// gone.
func TestConversionWaits(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	etcdDirectory(t, cfg)
	db, err := bbolt.Open(databaseOf(cfg), 0o600, nil)
	require.NoError(t, err)
	core, logs := observer.New(zapcore.InfoLevel)
	waits := func() bool { return logs.FilterMessageSnippet("waiting for an etcd member to release").Len() > 0 }

	ctx, cancel := context.WithCancel(t.Context())
	failed := make(chan error, 1)
	go func() {
		_, err := Open(ctx, cfg, zap.New(core))
		failed <- err
	}()
	require.Eventually(t, waits, testPatience, time.Millisecond)
	cancel()
	require.ErrorIs(t, <-failed, etcdfile.ErrLocked)

	logs.TakeAll()
	opened := make(chan *Member, 1)
	go func() {
		m, err := Open(t.Context(), cfg, zap.New(core))
		if err != nil {
			t.Error(err)
		}
		opened <- m
	}()
	require.Eventually(t, waits, testPatience, time.Millisecond)
	require.NoError(t, db.Close())
	m := <-opened
	require.NotNil(t, m)
	ready(t, m)
	stop(t, m)
	requireConvertedOnce(t, cfg)
}

func requireConvertedOnce(t *testing.T, cfg *config.Config) {
	t.Helper()
	d, err := datadir.Open(t.Context(), dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil))
	require.NoError(t, err)
	eng, err := d.OpenEngine(nil)
	require.NoError(t, err)
	at, err := state.DurableApplied(eng)
	require.NoError(t, err)
	require.NotZero(t, at.Index)
	require.NoError(t, errors.Join(eng.Close(), d.Close()))
}

// unpackReleased writes a data directory that a program built from commit 5869719 has left, by the
// name of its archive: of a killed member, and in "restored" that of a restore. An archive
// "etcd-..." has several directories, see versionsOf35. The zeros at the end of segments are not in
// the archive.
func unpackReleased(t *testing.T, name, dataDir string) {
	t.Helper()
	f, err := os.Open(filepath.Join("testdata", "released", name+".tar.gz"))
	require.NoError(t, err)
	defer f.Close()
	unpacked, err := gzip.NewReader(f)
	require.NoError(t, err)
	archive := tar.NewReader(unpacked)
	for {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		require.NoError(t, err)
		b, err := io.ReadAll(archive)
		require.NoError(t, err)
		write(t, string(b), dataDir, h.Name)
		if strings.HasSuffix(h.Name, ".wal") {
			require.NoError(t, os.Truncate(filepath.Join(dataDir, h.Name), 64e6))
		}
	}
}

// TestReleasedDirectories opens what released versions have written, and opens it again.
func TestReleasedDirectories(t *testing.T) {
	for name, tc := range map[string]struct {
		engine string
		keys   []string // that were written last
	}{
		"format1":  {config.EnginePebble, []string{"k1", "k8", "last"}},
		"format2":  {config.EnginePebble, []string{"k1", "j12", "after"}},
		"memory":   {config.EngineMemory, []string{"k1", "k8", "last"}},
		"format3":  {config.EngineMemory, []string{"k1", "leased", "last"}}, // killed in a drill
		"restored": {config.EnginePebble, []string{"k1", "k8", "last"}},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := quietConfig(t, tc.engine)
			unpackReleased(t, name, cfg.DataDir)
			for i := range int64(2) {
				m := serve(t, cfg)
				for _, key := range tc.keys {
					require.Equal(t, int64(1), versionOf(t, m, key), key)
				}
				propose(t, m, "new", "1")
				require.Equal(t, i+1, versionOf(t, m, "new"))
				stop(t, m)
			}
		})
	}
}
