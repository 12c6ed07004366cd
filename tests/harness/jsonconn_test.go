package harness

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// TestJSONWatchAfterCompaction: if a stream fails right after its watch was compacted, clientv3 may
// send that watch again on a new stream. The next watch is then the stream's second request.
func TestJSONWatchAfterCompaction(t *testing.T) {
	var isCompacted atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		request, _ := io.ReadAll(r.Body) // after an error, nobody reads the response
		fmt.Fprintln(w, `{"result":{"header":{},"created":true}}`)
		switch {
		case strings.Contains(string(request), `"startRevision":"9"`):
			fmt.Fprintln(w, `{"result":{"header":{},"events":[{"kv":{"mod_revision":"9"}}]}}`)
		case !isCompacted.Swap(true):
			fmt.Fprintln(w, `{"result":{"header":{},"canceled":true,"compact_revision":"9"}}`)
			return
		}
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}))
	defer server.Close()
	defer server.CloseClientConnections() // Close waits for open streams

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	conn := JSONConn{Client: server.Client(), URL: func() string { return server.URL }}
	for range 50 { // the order of clientv3's steps is random
		isCompacted.Store(false)
		watcher := clientv3.NewWatchFromWatchClient(pb.NewWatchClient(conn), clientv3.NewCtxClient(ctx))

		response := <-watcher.Watch(ctx, "a", clientv3.WithRev(1))
		require.ErrorIs(t, response.Err(), rpctypes.ErrCompacted)

		deadline.Sleep(ctx, 5*time.Millisecond) // the watcher lists the keys meanwhile
		response = <-watcher.Watch(ctx, "a", clientv3.WithRev(9))
		require.Len(t, response.Events, 1)
		_ = watcher.Close() // it only repeats the stream's last error
	}
}
