package lockqueue_test

import (
	"context"
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
)

// start returns a client of a member, and a context that bounds the test.
func start(t *testing.T) (context.Context, *lockqueue.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = filepath.Join(t.TempDir(), "data"), embed.EngineMemory
	m, err := embed.Start(ctx, cfg)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Close(ctx)) })
	client, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints(), Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return ctx, lockqueue.NewClient(client)
}

func put(ctx context.Context, t *testing.T, client *lockqueue.Client, key string) lockqueue.QueueKey {
	resp, err := client.Put(ctx, key, "")
	require.NoError(t, err)
	return lockqueue.QueueKey{Key: key, Revision: resp.Header.Revision}
}

func TestLine(t *testing.T) {
	ctx, client := start(t)
	first, second, third := put(ctx, t, client, "l/c"), put(ctx, t, client, "l/b"), put(ctx, t, client, "l/a")
	_, err := first.AwaitFirst(ctx, client, "l/")
	require.NoError(t, err)
	waits := make(chan error, 3)
	go func() { waits <- errorOf(third.AwaitFirst(ctx, client, "l/")) }()
	go func() { waits <- lockqueue.AwaitDeletes(ctx, client, "l/", 0, second.Revision) }()
	go func() { waits <- lockqueue.AwaitDeletes(ctx, client, "l/", first.Revision, second.Revision) }()
	for _, p := range []lockqueue.QueueKey{second, first} {
		found, err := p.Remove(ctx, client)
		require.NoError(t, err)
		require.True(t, found)
	}
	for range 3 {
		require.NoError(t, <-waits)
	}
	found, err := first.Remove(ctx, client)
	require.NoError(t, err)
	require.False(t, found)
	_, err = second.AwaitFirst(ctx, client, "l/")
	require.ErrorIs(t, err, lockqueue.ErrGone)

	ended, cancel := context.WithCancel(ctx)
	go func() { waits <- lockqueue.AwaitDeletes(ended, client, "l/", 0, 0) }()
	cancel()
	require.ErrorIs(t, <-waits, context.Canceled)
	require.NoError(t, errorOf(client.Compact(ctx, third.Revision)))
	require.NoError(t, lockqueue.NewWatches(client).AwaitEvent(ctx, "l/", 1), "what was compacted has to be read")
	require.NoError(t, client.Close())
	require.Error(t, lockqueue.NewWatches(client).AwaitEvent(ctx, "l/", 0))
}

// leaderless is a watch service whose member has no leader. It counts the streams.
type leaderless struct {
	pb.WatchClient
	streams atomic.Int64
}

func (l *leaderless) Watch(context.Context, ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	l.streams.Add(1)
	return endedWatch{}, nil
}

type endedWatch struct{ pb.Watch_WatchClient }

func (endedWatch) Send(*pb.WatchRequest) error { return nil }

func (endedWatch) CloseSend() error { return nil }

func (endedWatch) Recv() (*pb.WatchResponse, error) { return nil, rpctypes.ErrGRPCNoLeader }

// TestWithoutLeader: waiters do not load a member that has no leader.
func TestWithoutLeader(t *testing.T) {
	ctx, client := start(t)
	p := put(ctx, t, client, "l/a")
	watches := &leaderless{}
	client.Watcher = clientv3.NewWatchFromWatchClient(watches, client.Client)
	short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	require.Error(t, lockqueue.AwaitDeletes(short, client, "l/", 0, p.Revision))
	require.Less(t, watches.streams.Load(), int64(10))
}

// expired refuses the watches of the first stream, as a member does when the stream's token has
// expired.
type expired struct {
	clientv3.Watcher
	first string
}

func (e *expired) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	md, _ := metadata.FromOutgoingContext(ctx)
	stream := fmt.Sprint(md)
	if e.first == "" {
		e.first = stream
	}
	if stream != e.first {
		return e.Watcher.Watch(ctx, key, opts...)
	}
	refused := make(chan clientv3.WatchResponse, 1)
	refused <- clientv3.WatchResponse{Canceled: true, CancelReason: rpctypes.ErrGRPCInvalidAuthToken.Error()}
	return refused
}

// TestExpiredToken: a waiter keeps its place when the token of its watch has expired.
func TestExpiredToken(t *testing.T) {
	ctx, client := start(t)
	p := put(ctx, t, client, "l/a")
	client.Watcher = &expired{Watcher: client.Watcher}
	require.NoError(t, errorOf(client.Delete(ctx, "l/a")))
	require.NoError(t, lockqueue.AwaitDeletes(ctx, client, "l/", 0, p.Revision))
}

func errorOf[T any](_ T, err error) error { return err }

func TestRetry(t *testing.T) {
	for _, tt := range []struct {
		err     error
		passing bool
	}{
		{nil, false},
		{context.Canceled, false},
		{rpctypes.ErrTimeout, true},
		{rpctypes.ErrPermissionDenied, false},
	} {
		n := 0
		got, err := lockqueue.Retry(t.Context(), func() (int, error) {
			if n++; n == 3 {
				return n, nil
			}
			return n, tt.err
		})
		if tt.passing {
			require.NoError(t, err)
			require.Equal(t, 3, got)
		} else {
			require.Equal(t, tt.err, err)
			require.Equal(t, 1, got)
		}
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := lockqueue.Retry(ended, func() (int, error) { return 0, rpctypes.ErrTimeout })
	require.ErrorIs(t, err, rpctypes.ErrTimeout)
}

// silent is a watcher whose server never sends an event.
type silent struct{ clientv3.Watcher }

func (silent) Watch(ctx context.Context, _ string, _ ...clientv3.OpOption) clientv3.WatchChan {
	responses := make(chan clientv3.WatchResponse, 1)
	responses <- clientv3.WatchResponse{Created: true}
	context.AfterFunc(ctx, func() { close(responses) })
	return responses
}

// vanishing is a store whose only key is gone after some time.
type vanishing struct {
	clientv3.KV
	at    time.Time
	reads int
}

func (v *vanishing) Get(context.Context, string, ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	v.reads++
	if time.Now().After(v.at) {
		return &clientv3.GetResponse{Header: &pb.ResponseHeader{}}, nil
	}
	return &clientv3.GetResponse{Header: &pb.ResponseHeader{}, Kvs: []*mvccpb.KeyValue{{Key: []byte("l/a")}}}, nil
}

// TestReadsAgain: a waiter whose watch stays silent reads the store again after a time, but not
// often.
func TestReadsAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 24*time.Hour)
		defer cancel()
		client, store := lockqueue.NewClient(clientv3.NewCtxClient(ctx)), &vanishing{at: time.Now().Add(time.Hour)}
		client.KV, client.Watcher = store, silent{}
		require.NoError(t, lockqueue.AwaitDeletes(ctx, client, "l/", 0, 1))
		require.WithinDuration(t, store.at, time.Now(), 2*time.Minute)
		require.LessOrEqual(t, store.reads, 61)
	})
}
