package revisiontimes

import (
	"context"
	"encoding/json"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/statetest"
)

func newRecorder(store *statetest.Store, dir string) *Recorder {
	return New(Config{
		Logger: zap.NewNop(), State: store.State, Read: store.Read, Files: files.Unsynced(),
		Dir: func() string { return dir },
	})
}

// TestRestart: the time and the writer of a revision survive, also for a write just before the
// stop.
func TestRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, dir := statetest.New(t), t.TempDir()
		r := newRecorder(store, dir)
		ctx, stop := context.WithCancel(t.Context())
		go r.Run(ctx)
		time.Sleep(time.Minute + time.Second/2)

		put := statetest.Put("k")
		put.Header = &pb.RequestHeader{Username: "alice"}
		turn, err := store.Apply(put)
		require.NoError(t, err)
		r.RecordTurn(turn)
		written := time.Now()

		r.RefreshBeforeStop()
		stop()
		synctest.Wait()
		r.SaveWriters()
		_, err = r.TimeOf(2)
		require.ErrorIs(t, err, ErrNotRecorded)

		time.Sleep(time.Hour)
		r = newRecorder(store, dir)
		defer r.close()
		r.sample(t.Context(), 0)
		found, err := r.TimeOf(2)
		require.NoError(t, err)
		require.WithinDuration(t, written, found, revisionTimeInterval)
		require.Equal(t, "alice", r.WriterOf(2).User)
	})
}

// TestRevisionsDuringSample: requests do not wait for a sample, know the newest revision, and
// record nothing.
func TestRevisionsDuringSample(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := statetest.New(t)
		r := newRecorder(store, t.TempDir())
		r.sample(t.Context(), 0)
		_, recorded := r.file.Last()
		r.mu.Lock() // as a sample that waits for a leader
		require.NoError(t, store.Commit(t.Context(), statetest.Put("a")))
		r.RefreshRevisions(t.Context())
		_, err := r.TimeOf(recorded + 1)
		require.NoError(t, err)
		r.mu.Unlock()
		_, after := r.file.Last()
		require.Equal(t, recorded, after)
		r.close()
	})
}

// TestReplacedHistory: after a standby has copied another history, an earlier time must not lead to
// a revision of the new one.
func TestReplacedHistory(t *testing.T) {
	for name, restarts := range map[string]bool{"next sample": false, "restart before the next sample": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				store, dir := statetest.New(t), t.TempDir()
				r := newRecorder(store, dir)
				r.sample(t.Context(), 0)
				earlier := time.Now()
				time.Sleep(revisionTimeInterval)
				r.sample(t.Context(), 0)
				_, err := r.RevisionAt(earlier)
				require.NoError(t, err)

				time.Sleep(revisionTimeInterval)
				changeLineage(t, store)
				if restarts {
					r.close()
					r = newRecorder(store, dir)
				}
				defer r.close()
				r.sample(t.Context(), 0)
				_, err = r.RevisionAt(earlier)
				require.Error(t, err)
			})
		})
	}
}

// changeLineage records in the state that its data is of another history.
func changeLineage(t *testing.T, store *statetest.Store) {
	record, err := json.Marshal(site.Record{Version: 1, Role: site.Standby, Lineage: 1})
	require.NoError(t, err)
	index := store.AppliedIndex() + 1
	data := state.EncodeSiteEntry(&site.Entry{Kind: site.SetRecord, Body: record}, index)
	_, err = store.State.Apply([]state.Entry{{Index: index, Term: 1, Data: data}})
	require.NoError(t, err)
	require.EqualValues(t, 1, store.Site().Lineage)
}

func TestCaughtUp(t *testing.T) {
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	var c *CaughtUp
	require.False(t, c.IsTimely(5, at(0)), "after a start")
	c = c.confirm(at(0), 10)
	require.False(t, c.IsTimely(10, at(0)), "the read has waited for it")
	c = c.confirm(at(2), 20)
	require.True(t, c.IsTimely(20, at(2)))
	require.True(t, c.IsTimely(21, at(4)))
	require.False(t, c.IsTimely(22, at(30)), "after a partition")
	c = c.confirm(at(30), 90)
	require.False(t, c.IsTimely(90, at(30)))
	require.True(t, c.IsTimely(91, at(30)))
}
