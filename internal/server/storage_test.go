package server

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// write makes a file and the directories above it.
func write(t *testing.T, content string, path ...string) {
	t.Helper()
	name := filepath.Join(path...)
	require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
	require.NoError(t, os.WriteFile(name, []byte(content), 0o600))
}

// used makes a data directory that a member has used.
func used(t *testing.T, cfg *config.Config) {
	t.Helper()
	m := serve(t, cfg)
	stop(t, m)
}

func TestDataDirectoriesThatCannotBeUsed(t *testing.T) {
	slowtest.Skip(t)
	tests := []struct {
		name    string
		prepare func(t *testing.T, cfg *config.Config)
		is      error
		want    string // of the error
	}{
		{
			"a damaged etcd member's",
			func(t *testing.T, cfg *config.Config) { write(t, "bolt", cfg.DataDir, "member", "snap", "db") },
			etcdfile.ErrDamaged, "convert the directory of an etcd member, which is unchanged",
		},
		{
			"a log without a format",
			func(t *testing.T, cfg *config.Config) {
				used(t, cfg)
				require.NoError(t, os.Remove(filepath.Join(cfg.DataDir, "member", formatFile)))
			},
			datadir.ErrForeign, "restore the missing files",
		},
		{
			"an engine without a format",
			func(t *testing.T, cfg *config.Config) { write(t, "", cfg.DataDir, "member", engineDir, "000004.sst") },
			datadir.ErrForeign, "has no FORMAT file",
		},
		{
			"an etcd proxy's",
			func(t *testing.T, cfg *config.Config) { write(t, "", cfg.DataDir, "proxy", "cluster") },
			datadir.ErrForeign, "holds the data of an etcd v2 proxy",
		},
		{
			"a newer format",
			func(t *testing.T, cfg *config.Config) {
				write(t, `{"product":"dolmen","format":99,"engine":"memory"}`, cfg.DataDir, "member", formatFile)
			},
			datadir.ErrForeign, "has format 99, but this version supports formats up to 3",
		},
		{
			"garbage for a format",
			func(t *testing.T, cfg *config.Config) { write(t, "\x00\x01", cfg.DataDir, "member", formatFile) },
			datadir.ErrForeign, `was not written by dolmen; it contains "\x00\x01"`,
		},
		{
			"another product's format",
			func(t *testing.T, cfg *config.Config) {
				write(t, `{"product":"menhir","format":1}`, cfg.DataDir, "member", formatFile)
			},
			datadir.ErrForeign, "was not written by dolmen",
		},
		{
			"a directory for a format",
			func(t *testing.T, cfg *config.Config) { write(t, "", cfg.DataDir, "member", formatFile, "x") },
			nil, "read the format of the data directory",
		},
		{
			"another engine",
			func(t *testing.T, cfg *config.Config) {
				other := *cfg
				other.StorageEngine = config.EnginePebble
				used(t, &other)
			},
			datadir.ErrMismatch, "was written by the pebble engine; start with --storage-engine=pebble",
		},
		{
			"no log",
			func(t *testing.T, cfg *config.Config) {
				used(t, cfg)
				require.NoError(t, os.RemoveAll(filepath.Join(cfg.DataDir, "member", walDir)))
			},
			datadir.ErrMismatch, "there is no raft log in",
		},
		{
			"no engine",
			func(t *testing.T, cfg *config.Config) {
				cfg.SnapshotCount = 1
				used(t, cfg)
				used(t, cfg)
				require.NoError(t, os.RemoveAll(filepath.Join(cfg.DataDir, "member", engineDir)))
				// The log of so short a life still reaches back to its beginning: it is all that is
				// needed.
			},
			nil, "",
		},
		{
			"a file in the place of the engine",
			func(t *testing.T, cfg *config.Config) {
				used(t, cfg)
				require.NoError(t, os.RemoveAll(filepath.Join(cfg.DataDir, "member", engineDir)))
				write(t, "", cfg.DataDir, "member", engineDir)
			},
			nil, "open the memory engine in",
		},
		{
			"a file in its place",
			func(t *testing.T, cfg *config.Config) {
				cfg.DataDir = filepath.Join(cfg.DataDir, "f")
				write(t, "", cfg.DataDir)
			},
			nil, "member: not a directory",
		},
		{
			"a directory for a lock",
			func(t *testing.T, cfg *config.Config) { write(t, "", cfg.DataDir, "member", lockFile, "x") },
			nil, "lock the data directory",
		},
		{
			"a damaged log",
			func(t *testing.T, cfg *config.Config) {
				used(t, cfg)
				all, err := wal.SegmentFiles(files.OS(), walDirectory(cfg))
				require.NoError(t, err)
				write(t, "damaged!", all[0].Path)
			},
			nil, "the raft log is damaged",
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			cfg := quietConfig(t, config.EngineMemory)
			tt.prepare(t, cfg)
			m, err := Open(t.Context(), cfg, zap.NewNop())
			if tt.want == "" {
				require.NoError(t, err)
				ready(t, m)
				stop(t, m)
				return
			}
			require.ErrorContains(t, err, tt.want)
			require.NotContains(t, err.Error(), "\n", "one failure is told once")
			if tt.is != nil {
				require.ErrorIs(t, err, tt.is)
			}
			require.Nil(t, m)
			noGoroutines(t)
		})
	}
}

// TestLock starts a member on the data directory of one that runs.
func TestLock(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	cfg := quietConfig(t, config.EngineMemory)
	first := serve(t, cfg)

	waits := make(chan struct{})
	lg := zap.New(zapcore.NewNopCore(), zap.Hooks()).WithOptions(zap.WrapCore(func(zapcore.Core) zapcore.Core {
		core, _ := observer.New(zapcore.InfoLevel)
		return zapcore.RegisterHooks(core, func(e zapcore.Entry) error {
			if e.Message == "waiting for another process to release the data directory" {
				close(waits)
			}
			return nil
		})
	}))
	type opened struct {
		m   *Member
		err error
	}
	result := make(chan opened, 1)
	go func() {
		m, err := Open(context.Background(), cfg, lg)
		result <- opened{m, err}
	}()
	<-waits
	stop(t, first)
	second := <-result
	require.NoError(t, second.err)
	ready(t, second.m)

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := Open(ctx, cfg, zap.NewNop())
	require.ErrorIs(t, err, context.Canceled)
	require.ErrorContains(t, err, "which another process uses")
	stop(t, second.m)
}

// TestOpenEndsWithItsContext ends a context that nothing waits on: what was opened is closed again.
func TestOpenEndsWithItsContext(t *testing.T) {
	cfg := quietConfig(t, config.EnginePebble)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := Open(ctx, cfg, zap.NewNop())
	require.ErrorIs(t, err, context.Canceled)
	noGoroutines(t)
	used(t, cfg)
}

// TestRunParallel: each task runs once and has ended on return.
func TestRunParallel(t *testing.T) {
	for _, n := range []int{0, 1, 7, 100} {
		ran := make([]atomic.Int64, n)
		tasks := make([]func(), n)
		for i := range tasks {
			tasks[i] = func() { ran[i].Add(1) }
		}
		runParallel(tasks)
		for i := range ran {
			require.EqualValues(t, 1, ran[i].Load(), "task %d of %d", i, n)
		}
	}
}

// Names in the directory of a member, as released versions write them.
const (
	formatFile    = "FORMAT"
	givenBackFile = "FORMAT.back"
	lockFile      = "LOCK"
	progressFile  = "PROGRESS"
	engineDir     = "engine"
	importDir     = "engine.import"
	indexSuffix   = ".index"
	exportDir     = "export"
	walDir        = "wal"
	snapDir       = "snap"
	oldSnapDir    = "snap.etcd"
	restoringDir  = "member.restoring"
	restoreFile   = "RESTORE"
)

func databaseOf(cfg *config.Config) string { return filepath.Join(memberDirectory(cfg), snapDir, "db") }

func giveBack(t *testing.T, cfg *config.Config) (*datadir.EtcdData, error) {
	o := dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)
	return datadir.ConvertToEtcd(t.Context(), o, datadir.ConvertOptions{})
}

var errCutOff = errors.New("the process was killed")

// killedFiles is the file system of a process that is killed after some changes: later ones are not
// made. Writes of engines and logs do not count.
type killedFiles struct {
	files.System
	mu   sync.Mutex
	left int
}

func (k *killedFiles) change(do func() error) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.left == 0 {
		return errCutOff
	}
	k.left--
	return do()
}

// OpenFile implements files.System.
func (k *killedFiles) OpenFile(name string, flag int, perm os.FileMode) (f files.File, err error) {
	if flag&os.O_CREATE == 0 {
		return k.System.OpenFile(name, flag, perm)
	}
	err = k.change(func() (err error) {
		f, err = k.System.OpenFile(name, flag, perm)
		return err
	})
	return f, err
}

// Rename implements files.System.
func (k *killedFiles) Rename(from, to string) error {
	return k.change(func() error { return k.System.Rename(from, to) })
}

// Remove implements files.System.
func (k *killedFiles) Remove(name string) error {
	return k.change(func() error { return k.System.Remove(name) })
}

// RemoveAll implements files.System.
func (k *killedFiles) RemoveAll(name string) error {
	if !files.Exists(k.System, name) {
		return nil
	}
	return k.change(func() error { return k.System.RemoveAll(name) })
}

// maxKilled is more than anything changes that is killed.
const maxKilled = 100

// killEach calls do on a directory that prepare has made, and kills it after each change that it
// makes to files, one more each time, until it succeeds. then looks at what is left.
func killEach(
	t *testing.T, engine string, prepare func(*testing.T, *config.Config), do func(*config.Config, files.System) error,
	then func(*testing.T, *config.Config),
) {
	t.Helper()
	for changes := range maxKilled {
		cfg := quietConfig(t, engine)
		prepare(t, cfg)
		err := do(cfg, &killedFiles{System: files.OS(), left: changes})
		if err != nil {
			require.ErrorIs(t, err, errCutOff)
		}
		then(t, cfg)
		if t.Failed() {
			t.Fatal("killed after", changes, "changes")
		}
		if err == nil {
			require.Greater(t, changes, 2)
			return
		}
	}
	t.Fatal("it does not end after", maxKilled, "changes")
}

// restoreOn restores a snapshot on a file system.
func restoreOn(t *testing.T, fsys files.System, cfg *config.Config, snapshot string) error {
	t.Helper()
	told, err := config.ReadInitialCluster(cfg)
	require.NoError(t, err)
	o := dataDirOptions(cfg, machine.Budget{}, zap.NewNop(), nil)
	o.Files = fsys
	_, err = datadir.Restore(t.Context(), o,
		datadir.RestoreOptions{Snapshot: snapshot, Members: told.Members, Self: told.Self})
	return err
}

// A member that starts again reads the key index that it has saved, and does without one that it
// cannot use.
func TestStartFromIndex(t *testing.T) {
	cfg := quietConfig(t, config.EnginePebble)
	path := filepath.Join(cfg.DataDir, "member", engineDir+indexSuffix)
	const unusable = "the saved key index cannot be used; reading all revisions instead"
	begin := func() (*Member, *observer.ObservedLogs) {
		core, logs := observer.New(zapcore.InfoLevel)
		m, err := openOn(t, cfg, zap.New(core), directoryOf(t, cfg))
		require.NoError(t, err)
		ready(t, m)
		return m, logs
	}
	holds := func(m *Member, revision int64, value string) {
		t.Helper()
		v := m.storage.state.AcquireView()
		defer v.Release()
		require.Equal(t, revision, v.KV.CurrentRevision())
		res, err := v.Range(mvcc.RangeOptions{Key: []byte("k")})
		require.NoError(t, err)
		kv, err := mvcc.DecodeKeyValue(res.KVs[0])
		require.NoError(t, err)
		require.Equal(t, value, string(kv.Value))
	}
	m, _ := begin()
	propose(t, m, "k", "1")
	stop(t, m)
	require.FileExists(t, path)

	m, logs := begin()
	require.Zero(t, logs.FilterMessage(unusable).Len())
	v := m.storage.state.AcquireView()
	resident, _ := v.KV.ResidentBytes()
	v.Release()
	require.Zero(t, resident, "values were read, though there is an index")
	require.EqualValues(t, 2, m.storage.keyIndexRevision)
	holds(m, 2, "1")
	propose(t, m, "k", "2")
	old, err := os.ReadFile(path)
	require.NoError(t, err)
	stop(t, m)

	require.NoError(t, os.WriteFile(path, old, 0o600)) // as after a crash
	m, logs = begin()
	require.Zero(t, logs.FilterMessage(unusable).Len())
	holds(m, 3, "2")
	stop(t, m)

	old[len(old)/2] ^= 1
	require.NoError(t, os.WriteFile(path, old, 0o600))
	m, logs = begin()
	require.Equal(t, 1, logs.FilterMessage(unusable).Len())
	holds(m, 3, "2")
	stop(t, m)
}
