package console

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestReplayIsBounded: a replay skips the compacted changes, and those beyond its bytes, and says
// so.
func TestReplayIsBounded(t *testing.T) {
	t.Parallel()
	resumed := make(chan struct{})
	close(resumed)
	changes := &liveChanges{
		reader: newReader(slowCluster{resumed: resumed}, nil, english),
		now:    20, replayBytes: 25, view: openView(t, &liveViews{}, ""),
	}
	var begun []int64
	changes.collect(t.Context(), 2, func(_ context.Context, from int64) clientv3.WatchChan {
		begun = append(begun, from)
		watch := make(chan clientv3.WatchResponse, 30)
		defer close(watch)
		if from < 5 {
			watch <- clientv3.WatchResponse{CompactRevision: 5}
			return watch
		}
		for ; from <= 30; from++ {
			kv := &mvccpb.KeyValue{Value: make([]byte, 10), ModRevision: from}
			watch <- clientv3.WatchResponse{Events: []*mvccpb.Event{{Kv: kv}}}
		}
		return watch
	})

	message := changes.take()
	require.Equal(t, []int64{2, 5, 21}, begun)
	require.Len(t, message.Events, 3+10)
	require.True(t, message.IsCut)
	require.EqualValues(t, 31, message.Resume)
}

// TestBurstKeepsNewest: a message has the newest changes of a burst, and counts the earlier ones.
func TestBurstKeepsNewest(t *testing.T) {
	t.Parallel()
	resumed := make(chan struct{})
	close(resumed)
	for filter, room := range map[string]int{"": liveEvents, "a": filteredEvents} {
		changes := &liveChanges{reader: newReader(slowCluster{resumed: resumed}, nil, english), filter: filter}
		var revision int64
		for _, size := range []int{10, 1500, 10} {
			var batch []*mvccpb.Event
			for range size {
				revision++
				batch = append(batch, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("a"), ModRevision: revision}})
			}
			changes.add(batch)
		}

		message := changes.take()
		require.Len(t, message.Events, room)
		require.EqualValues(t, revision, message.More+room)
		require.EqualValues(t, message.More+1, message.Events[0].Revision)
		require.Equal(t, revision, message.Events[room-1].Revision)
	}
}

// slowCluster identifies no value until resumed is closed.
type slowCluster struct {
	Cluster
	resumed chan struct{}
}

func (c slowCluster) IdentifyObject([]byte) (kind, label string) {
	<-c.resumed
	return "", ""
}

// TestLagIsBounded: a live view reads its watch while its filter is slow. It skips the events
// beyond the backlog, and says so.
func TestLagIsBounded(t *testing.T) {
	t.Parallel()
	const sent, size = 10, maxBacklogBytes / 4
	kv := &mvccpb.KeyValue{Key: []byte("a"), Value: make([]byte, size)}
	for _, filter := range []string{"", "a"} {
		slow := slowCluster{resumed: make(chan struct{})}
		changes := &liveChanges{
			reader: newReader(slow, nil, english), filter: filter, view: openView(t, &liveViews{}, ""),
		}
		watch := make(chan clientv3.WatchResponse)
		go func() {
			for range sent {
				watch <- clientv3.WatchResponse{Events: []*mvccpb.Event{{Kv: kv}}}
			}
			watch <- clientv3.WatchResponse{} // it is received after the last event was handled
			close(watch)
			close(slow.resumed)
		}()
		changes.collect(t.Context(), 1, func(context.Context, int64) clientv3.WatchChan { return watch })

		message := changes.take()
		require.Len(t, message.Events, 3)
		require.Equal(t, filter != "", message.IsCut)
		require.Equal(t, filter == "", message.More == sent-3)
		require.Zero(t, changes.view.views.backlogBytes)
	}
}

// TestManyLiveViews: a console refuses a further live view until another one has ended.
func TestManyLiveViews(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &Server{}
		watch := func(ctx context.Context) int {
			w := httptest.NewRecorder()
			s.serveEvents(w, httptest.NewRequestWithContext(ctx, http.MethodGet, "/events", nil),
				&session{cluster: quietCluster{}})
			return w.Code
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var views sync.WaitGroup
		for range maxLiveViews {
			views.Go(func() { watch(ctx) })
		}
		synctest.Wait()
		require.Equal(t, http.StatusTooManyRequests, watch(ctx))

		cancel()
		views.Wait()
		require.Equal(t, http.StatusOK, watch(ctx))
	})
}
