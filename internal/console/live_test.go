package console

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestReplayIsBounded: a replay skips the compacted changes, and those beyond its bytes, and says
// so.
func TestReplayIsBounded(t *testing.T) {
	t.Parallel()
	// Further events are only counted.
	changes := &liveChanges{now: 20, replayBytes: 25, events: make([]keyRow, liveEvents)}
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
	require.Equal(t, 3+10, message.More)
	require.True(t, message.IsCut)
}
