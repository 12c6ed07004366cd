package server

import (
	"fmt"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/config"
)

// TestCatchUpFitsDefaultClients: a gRPC client with default limits gets a large history in several
// responses of whole revisions. clientv3 gets one response, as from etcd.
func TestCatchUpFitsDefaultClients(t *testing.T) {
	const revisions, putsInRevision, valueBytes = 4, 4, 300_000
	cfg := quietConfig(t, config.EngineMemory)
	cfg.ListenClientURLs = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	m := serve(t, cfg)
	defer stop(t, m)
	c, err := clientv3.New(clientv3.Config{Endpoints: m.ClientURLs(), Logger: zap.NewNop()})
	require.NoError(t, err)
	defer func() { _ = c.Close() }()

	var puts []clientv3.Op
	for i := range putsInRevision {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("k", i), string(make([]byte, valueBytes))))
	}
	for range revisions {
		_, err := c.Txn(t.Context()).Then(puts...).Commit()
		require.NoError(t, err)
	}

	whole := <-c.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithRev(1))
	require.Len(t, whole.Events, revisions*putsInRevision)

	conn, err := grpc.NewClient(clientAddress(m), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()
	for prevKV, want := range map[bool][]int{false: {3, 1}, true: {2, 1, 1}} { // revisions in each response
		stream, err := pb.NewWatchClient(conn).Watch(t.Context())
		require.NoError(t, err)
		create := &pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 1, PrevKv: prevKV}
		require.NoError(t,
			stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		_, err = stream.Recv()
		require.NoError(t, err)

		next := int64(2)
		for _, n := range want {
			res, err := stream.Recv()
			require.NoError(t, err)
			require.False(t, res.GetFragment())
			require.Len(t, res.GetEvents(), n*putsInRevision)
			require.Equal(t, next, res.GetEvents()[0].GetKv().GetModRevision())
			next += int64(n)
			require.Equal(t, next-1, res.GetHeader().GetRevision(), "clients resume after the header's revision")
		}
	}
}

// TestCatchUpOfSmallRevisions: etcd's tests expect the store's revision in the header, and other
// clients resume after it. One response satisfies both.
func TestCatchUpOfSmallRevisions(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	cfg.ListenClientURLs, cfg.UnsafeNoFsync = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}, true
	m := serve(t, cfg)
	defer stop(t, m)
	c, err := clientv3.New(clientv3.Config{Endpoints: m.ClientURLs(), Logger: zap.NewNop()})
	require.NoError(t, err)
	defer func() { _ = c.Close() }()

	const revisions = 1001
	for range revisions {
		propose(t, m, "k", "v")
	}
	res := <-c.Watch(t.Context(), "k", clientv3.WithRev(1))
	require.Len(t, res.Events, revisions)
	require.EqualValues(t, revisions+1, res.Header.Revision)
}
