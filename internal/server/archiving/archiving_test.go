package archiving

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

const reserve = 1 << 20

// diskWith is a disk with this many free bytes.
type diskWith int64

func (diskWith) FileSystem() files.System { return files.Unsynced() }

func (d diskWith) Space() (files.Space, error) {
	return files.Space{Free: int64(d), Reserve: reserve}, nil
}

// newConfig returns the configuration of a member with a target, and its state.
func newConfig(t *testing.T) (SpoolerConfig, *statetest.Store) {
	store, flags := statetest.New(t), config.Default()
	flags.DataDir, flags.Backup.To = t.TempDir(), t.TempDir()
	require.NoError(t, os.Mkdir(datadir.MemberDir(flags.DataDir), 0o700))
	return SpoolerConfig{
		Logger: zap.NewNop(), State: store.State, Disk: diskWith(1 << 30), Clock: archive.NewLocalClock(),
		Flags: flags, Settings: func() *live.Backup { return &flags.Backup },
	}, store
}

// recordPut applies a write, and passes its turn to the spooler.
func recordPut(t *testing.T, s *Spooler, store *statetest.Store) {
	turn, err := store.Apply(statetest.Put("k"))
	require.NoError(t, err)
	entry := &raftpb.Entry{Index: new(store.AppliedIndex()), Term: new(uint64(1)), Data: []byte("a put")}
	s.RecordTurn([]*raftpb.Entry{entry}, turn, time.Now(), func(*raftpb.Entry) bool { return true })
}

// truncatedLog records the index up to which it was truncated.
type truncatedLog struct{ index uint64 }

func (l *truncatedLog) Checkpoint(index, _ uint64, _ *raftpb.ConfState, _ uint64) { l.index = index }
func (l *truncatedLog) Release(_, _ uint64)                                       {}

func TestLogWaitsForSpool(t *testing.T) { synctest.Test(t, testLogWaitsForSpool) }

func testLogWaitsForSpool(t *testing.T) {
	c, store := newConfig(t)
	s, log := OpenSpooler(c, nil), &truncatedLog{}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	go s.Spool().Run(ctx)
	synctest.Wait()

	recordPut(t, s, store)
	s.CutLog(log, 1, 1, nil, 0)
	require.Zero(t, log.index)
	s.Spool().Sync()
	require.EqualValues(t, 1, log.index)
	stop()
	synctest.Wait()
	require.NoError(t, s.Close())

	// Without a target, the log does not wait, and the entries of the earlier run are dropped.
	target := c.Flags.Backup.To
	c.Flags.Backup.To = ""
	s = OpenSpooler(c, nil)
	recordPut(t, s, store)
	s.CutLog(log, 2, 1, nil, 0)
	require.EqualValues(t, 2, log.index)

	c.Flags.Backup.To = target
	s = OpenSpooler(c, nil)
	require.True(t, s.Spool().Extent().IsEmpty())
	require.NoError(t, s.Close())
}

// TestRestoreTesterGivesWayToSpool: on a disk that becomes full, a test restore ends before the
// changes that wait for the archive are dropped.
func TestRestoreTesterGivesWayToSpool(t *testing.T) {
	s := &Spooler{SpoolerConfig: SpoolerConfig{
		Disk: diskWith(5 * reserve / 2), Settings: func() *live.Backup { return &live.Backup{Backlog: 1} },
	}}
	require.Positive(t, s.spoolLimit())
	require.Negative(t, NewJob(s, Config{}).roomForTestRestore())

	s.Disk = diskWith(reserve)
	require.Zero(t, s.spoolLimit())
}

// follower is a member that does not lead. Its other methods must not be called.
type follower struct{ writer.Member }

func (follower) IsLeader() bool { return false }

func TestJobFollowsSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := newConfig(t)
		var (
			settings atomic.Pointer[live.Backup]
			running  atomic.Int64
		)
		settings.Store(&live.Backup{})
		c.Settings = settings.Load
		s := OpenSpooler(c, nil)
		runPart := func(ctx context.Context, _ string, _ func(context.Context) error) {
			running.Add(1)
			<-ctx.Done()
			running.Add(-1)
		}
		j := NewJob(s, Config{Member: follower{}, RunPart: runPart})
		go j.Run(t.Context())

		for _, next := range []*live.Backup{&c.Flags.Backup, {}, &c.Flags.Backup, {}} {
			settings.Store(next)
			j.Reload()
			synctest.Wait()
			require.Equal(t, next.To != "", running.Load() > 0)
			require.Equal(t, next.To != "", s.Spool() != nil)
		}
		_, err := j.TakeFull(t.Context())
		require.ErrorIs(t, err, ErrNoTarget)
	})
}

func TestTarget(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")
	require.NoError(t, CheckTarget(&live.Backup{To: "s3://bucket/prefix", S3: live.S3{CAFile: missing}}),
		"a member starts without the files of its backup")
	require.Error(t, CheckTarget(&live.Backup{To: "s3://bucket:80"}))

	found, err := HasBackup(t.Context(), &live.Backup{To: missing}, storage.NewCalls(1, func() {}))
	require.NoError(t, err)
	require.False(t, found)
	require.DirExists(t, missing)
}
