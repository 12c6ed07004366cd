package server

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestQueuedEventsKeepPreviousValues: previous values that are only on disk are read before their
// events are queued. So a compaction does not take them from events that wait for the client.
func TestQueuedEventsKeepPreviousValues(t *testing.T) {
	// The events exceed the window and the transport's buffer, but fit into the stream's queue.
	const keys, window = 24, 64 << 10
	padding := strings.Repeat("x", window)
	cfg := quietConfig(t, config.EnginePebble)
	cfg.ListenClientURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	m := serve(t, cfg)
	for i := range keys {
		propose(t, m, fmt.Sprint("k", i), fmt.Sprint(padding, i))
	}
	stop(t, m)
	m = serve(t, cfg) // a start loads no values
	defer stop(t, m)

	conn, err := grpc.NewClient(clientAddress(m), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(window))
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	stream, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	create := &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true}
	require.NoError(t,
		stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	created, err := stream.Recv()
	require.NoError(t, err)

	for i := range keys {
		propose(t, m, fmt.Sprint("k", i), "new")
	}
	_, err = pb.NewKVClient(conn).Compact(t.Context(),
		&pb.CompactionRequest{Revision: created.GetHeader().GetRevision() + keys, Physical: true})
	require.NoError(t, err)

	for i := range keys {
		res, err := stream.Recv()
		require.NoError(t, err)
		require.Len(t, res.GetEvents(), 1)
		previous := res.GetEvents()[0].GetPrevKv()
		require.NotNil(t, previous, "event %d", i)
		require.Equal(t, fmt.Sprint(padding, i), string(previous.GetValue()))
	}
}
