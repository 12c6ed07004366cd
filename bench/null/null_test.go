package null

import (
	"bytes"
	"context"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// gRPC's own client understands the answers, and an answered put is in the file.
func TestServe(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	path, ended := filepath.Join(t.TempDir(), "log"), make(chan error, 1)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	go func() { ended <- Serve(ctx, l, path, 20_000) }()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	kv := pb.NewKVClient(conn)

	for i, value := range [][]byte{[]byte("small"), bytes.Repeat([]byte("large"), maxFrame)} {
		put, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("a"), Value: value})
		require.NoError(t, err)
		require.EqualValues(t, i+1, put.Header.Revision)
		log, err := os.ReadFile(path)
		require.NoError(t, err)
		require.True(t, bytes.Contains(log, value))
	}

	got, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("b")})
	require.NoError(t, err)
	require.EqualValues(t, 2, got.Header.Revision)
	require.Equal(t, "b", string(got.Kvs[0].Key))
	require.Len(t, got.Kvs[0].Value, 20_000)

	_, err = kv.Txn(ctx, &pb.TxnRequest{})
	require.Error(t, err)
	stop()
	require.ErrorIs(t, <-ended, context.Canceled)
}
