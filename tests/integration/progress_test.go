package integration

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// checkEarlyProgress watches a directory through reader, and writes through writer. In each round,
// the watch must report the newest revision, and only after the round's event. If byRead is true,
// the read of the directory's name must cause that. Otherwise reads and watches take different
// connections to the member, and a compaction follows the read.
func checkEarlyProgress(t *testing.T, writer, reader *clientv3.Client, byRead bool) {
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	name := "/" + t.Name()
	watch := reader.Watch(ctx, name+"/", clientv3.WithPrefix(),
		clientv3.WithProgressNotify(), clientv3.WithCreatedNotify())
	require.True(t, (<-watch).Created)

	for range 5 {
		event, err := writer.Put(ctx, name+"/key", "v")
		require.NoError(t, err)
		other, err := writer.Put(ctx, "other", "v")
		require.NoError(t, err)
		_, err = reader.Get(ctx, name)
		require.NoError(t, err)
		if !byRead {
			_, err = writer.Compact(ctx, other.Header.Revision)
			require.NoError(t, err)
		}

		var lastEvent, reported int64
		for reported < other.Header.Revision {
			res, isOpen := <-watch
			require.True(t, isOpen, "the watch has not reported revision %d", other.Header.Revision)
			require.NoError(t, res.Err())
			for _, e := range res.Events {
				require.Greater(t, e.Kv.ModRevision, reported, "a notification was ahead of this event")
				lastEvent = e.Kv.ModRevision
			}
			if res.IsProgressNotify() {
				reported = res.Header.Revision
			}
		}
		require.Equal(t, event.Header.Revision, lastEvent)
	}
}

// TestEarlyProgress: early progress notifications are right on each way to a watch.
func TestEarlyProgress(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	const byRead, byCompaction = true, false
	c := harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{
		Options: harness.Options{NoFsync: true, Args: []string{"--max-learners=2"}},
	})
	first := c.Members[0]
	writer := clientOf(t, first.Endpoint())

	t.Run("voters", func(t *testing.T) {
		for _, m := range c.Members {
			checkEarlyProgress(t, writer, clientOf(t, m.Endpoint()), byRead)
		}
	})
	t.Run("read replica", func(t *testing.T) {
		i := c.PrepareReplica()
		c.Restart(i)
		checkEarlyProgress(t, writer, clientOf(t, c.Members[i].Endpoint()), byRead)
	})
	t.Run("proxy", func(t *testing.T) {
		proxy := startProxy(t, harness.Dolmen, grpcProxy, "--endpoints="+first.Endpoint(), "--namespace=tenant")
		checkEarlyProgress(t, clientOf(t, proxy.address), clientOf(t, proxy.address), byCompaction)
	})
	t.Run("JSON", func(t *testing.T) {
		conn, reader := harness.JSONConn{Client: first.HTTPClient(), URL: first.URL}, clientv3.NewCtxClient(t.Context())
		reader.KV = clientv3.NewKVFromKVClient(pb.NewKVClient(conn), reader)
		reader.Watcher = clientv3.NewWatchFromWatchClient(pb.NewWatchClient(conn), reader)
		checkEarlyProgress(t, writer, reader, byCompaction)
	})
	t.Run("standby", func(t *testing.T) {
		standby := harness.Start(t, harness.Dolmen,
			harness.Options{NoFsync: true, Args: []string{"--standby-of=" + first.Endpoint()}})
		reader := clientOf(t, standby.Endpoint())
		require.Eventually(t, func() bool {
			res, err := reader.Get(t.Context(), "other")
			return err == nil && res.Count == 1
		}, testDeadline, 10*time.Millisecond)
		checkEarlyProgress(t, writer, reader, byRead)
	})
	t.Run("embedded", func(t *testing.T) {
		cfg := embed.NewConfig()
		cfg.DataDir, cfg.Flags = t.TempDir(), []string{"--unsafe-no-fsync"}
		m, err := embed.Start(t.Context(), cfg)
		require.NoError(t, err)
		defer m.Close(context.Background())
		client, err := m.Client()
		require.NoError(t, err)
		checkEarlyProgress(t, client, client, byCompaction)
	})
}
