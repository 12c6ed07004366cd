package server

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc/transport"
)

// proposer takes the answer to a write.
type proposer chan answer

type answer struct {
	result request.Result
	err    error
}

func (p proposer) Done(res request.Result, err error, _ *request.ResponseBatch) {
	p <- answer{res, err}
}

func (proposer) IsCanceled() bool { return false }

// TestTryPropose: a write is proposed on a connection's reader if it has nothing to wait for.
func TestTryPropose(t *testing.T) {
	cfg := quietConfig(t, config.EngineMemory)
	const room = 256 << 20 // must be left of the quota
	cfg.QuotaBackendBytes = 2 * room
	d := &fillingDisk{crashDisk: newCrashDisk(config.EngineMemory)}
	d.left.Store(reserve)
	m, err := openOn(t, cfg, zap.NewNop(), d)
	require.NoError(t, err)
	ready(t, m)
	ended := make(proposer, 1)
	onReader := new(transport.Call)
	write := func(value int) error {
		req := put("k", string(make([]byte, value)))
		req.Header = &pb.RequestHeader{}
		if err := m.requests.quota.Admit(onReader, req); err != nil {
			return err
		}
		return m.requests.proposer.TryPropose(request.Proposal{Request: req, Receiver: ended})
	}
	begun := time.Now()
	require.NoError(t, write(10))
	got := <-ended
	require.NoError(t, errors.Join(got.err, got.result.Err))
	s, took := m.requests.proposer.WriteStages(got.result.Index, begun), time.Since(begun)
	require.Positive(t, s.Queue)
	require.Positive(t, s.Fsync)
	require.Positive(t, s.Apply)
	require.LessOrEqual(t, s.Queue+s.Fsync+s.Raft+s.Apply, took)
	require.Positive(t, m.requests.proposer.WriteStages(0, begun).Raft, "a request that is not decided")
	require.EqualValues(t, 2, got.result.Revision)
	require.ErrorIs(t, write(m.settings.live.Load().MaxRequestBytes), request.ErrTooLarge)
	d.left.Store(0)
	awaitRefusal(t, m, true)
	require.ErrorIs(t, write(1), request.ErrWouldBlock, "the disk is nearly full")
	d.left.Store(reserve)
	awaitRefusal(t, m, false)
	settings := *m.settings.live.Load()
	settings.QuotaBytes = room
	m.settings.live.Store(&settings)
	require.ErrorIs(t, write(1), request.ErrWouldBlock, "it might be the one that finds no room")
	m.settings.live.Store(&live.Settings{
		MaxRequestBytes: settings.MaxRequestBytes,
		QuotaBytes:      -1,
		Audit:           settings.Audit,
	})
	stop(t, m)
	require.Error(t, write(1), "stopped")
	require.Empty(t, ended)
}

// BenchmarkRequests is what frequent requests take from client to client, with the client's own
// allocations:
//
//	go test -run '^$' -bench Requests -benchtime 50000x ./internal/server
//
// Requests whose names begin with "worker" run on a worker. The others begin on the reader of their
// connection.
func BenchmarkRequests(b *testing.B) {
	m := benchMember(b, config.EngineMemory)
	conn, err := m.frontend.rpc.DialLoopback()
	require.NoError(b, err)
	kv, lease := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	key, value := []byte("k"), make([]byte, 256)
	put := func(key string) *pb.RequestOp {
		return &pb.RequestOp{
			Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}},
		}
	}
	guard := []*pb.Compare{{Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER}}
	for _, tc := range []struct {
		name string
		ask  func(ctx context.Context) error
	}{
		{"put", func(ctx context.Context) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: value})
			return err
		}},
		{"get", func(ctx context.Context) error { _, err := kv.Range(ctx, &pb.RangeRequest{Key: key}); return err }},
		{"txn", func(ctx context.Context) error {
			_, err := kv.Txn(ctx, &pb.TxnRequest{Compare: guard, Success: []*pb.RequestOp{put("k")}})
			return err
		}},
		{"grant", func(ctx context.Context) error {
			_, err := lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
			return err
		}},
		{"worker-range", func(ctx context.Context) error {
			_, err := kv.Range(ctx, &pb.RangeRequest{Key: key, RangeEnd: []byte("l")})
			return err
		}},
		{"worker-txn", func(ctx context.Context) error {
			_, err := kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{put("k"), put("l")}})
			return err
		}},
	} {
		b.Run(tc.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if err := tc.ask(b.Context()); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
	require.NoError(b, conn.Close())
	stop(b, m.Member)
}
