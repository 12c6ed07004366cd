package locks

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
)

// contended is a key-value service in which another client holds every lock, or in which all locks
// are free. It applies its first transaction, and the caller gives up before the response arrives.
type contended struct {
	pb.UnimplementedKVServer
	free   bool
	held   bool // the caller's lease has the key already
	giveUp func()
	keys   map[string]bool
}

func (c *contended) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	res := &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 7}, Succeeded: true}
	if c.held && len(r.GetFailure()) > 0 {
		mine := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Key: []byte("a/b"), CreateRevision: 2}}}
		res.Succeeded = false
		for range r.GetFailure() {
			res.Responses = append(res.Responses,
				&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: mine}})
		}
		c.giveUp()
		return res, nil
	}
	for _, op := range r.GetSuccess() {
		switch {
		case op.GetRequestPut() != nil:
			c.keys[string(op.GetRequestPut().GetKey())] = true
			res.Responses = append(res.Responses,
				&pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}})
		case op.GetRequestRange() != nil:
			owner := &pb.RangeResponse{}
			if !c.free {
				owner.Kvs = []*mvccpb.KeyValue{{Key: []byte("other"), CreateRevision: 3}}
			}
			res.Responses = append(res.Responses,
				&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: owner}})
		case op.GetRequestDeleteRange() != nil:
			delete(c.keys, string(op.GetRequestDeleteRange().GetKey()))
		}
	}
	c.giveUp()
	return res, ctx.Err()
}

func (c *contended) commit(ctx context.Context, r *pb.TxnRequest) error {
	_, err := c.Txn(ctx, r)
	return err
}

func (c *contended) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	return nil, ctx.Err()
}

func (c *contended) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	delete(c.keys, string(r.GetKey()))
	return &pb.DeleteRangeResponse{}, nil
}

// silentWatch is a watch service that reports nothing.
type silentWatch struct{ pb.UnimplementedWatchServer }

func (silentWatch) Watch(stream pb.Watch_WatchServer) error {
	<-stream.Context().Done()
	return stream.Context().Err()
}

// waits has the calls that wait for a lock or an election.
func waits() map[string]func(context.Context, *Services) error {
	return map[string]func(context.Context, *Services) error{
		"lock": func(ctx context.Context, s *Services) error {
			_, err := locks{Services: s}.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("a"), Lease: 11})
			return err
		},
		"campaign": func(ctx context.Context, s *Services) error {
			_, err := elections{Services: s}.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("a"), Lease: 11})
			return err
		},
	}
}

// TestGivesUpDuringTheFirstWrite: if a caller gives up after its key was written and before the
// response arrives, the key is removed.
func TestGivesUpDuringTheFirstWrite(t *testing.T) {
	for name, wait := range waits() {
		for _, free := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/free=%v", name, free), func(t *testing.T) {
				ctx, cancel := context.WithCancel(t.Context())
				kv := &contended{free: free, giveUp: cancel, keys: map[string]bool{}}
				s := New(zap.NewNop(), kv.commit)
				s.RegisterService(&pb.KV_ServiceDesc, kv)
				s.RegisterService(&pb.Watch_ServiceDesc, silentWatch{})
				require.ErrorIs(t, wait(ctx, s), context.Canceled)
				require.Empty(t, kv.keys)
			})
		}
	}
}

// latecomer is a key-value service that loses the transaction which creates a key with its leader,
// and applies it after all once late is closed.
type latecomer struct {
	contended
	late    chan struct{}
	removed chan struct{} // closed when the key is removed
}

func (l *latecomer) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	consensus.LostSignal(ctx)()
	<-l.late
	return l.contended.Txn(ctx, r)
}

func (l *latecomer) commit(ctx context.Context, r *pb.TxnRequest) error {
	defer close(l.removed)
	return l.contended.commit(ctx, r)
}

// TestLateKey: a leader that was silent writes the key after the call has ended. The key is
// removed, because the caller does not know of it.
func TestLateKey(t *testing.T) {
	for name, wait := range waits() {
		t.Run(name, func(t *testing.T) {
			kv := &latecomer{
				contended{free: true, giveUp: func() {}, keys: map[string]bool{}},
				make(chan struct{}),
				make(chan struct{}),
			}
			s := New(zap.NewNop(), kv.commit)
			s.RegisterService(&pb.KV_ServiceDesc, kv)
			require.ErrorIs(t, wait(t.Context(), s), rpctypes.ErrTimeoutDueToLeaderFail)
			close(kv.late)
			<-kv.removed
			require.Empty(t, kv.keys)
		})
	}
}

// TestKeepsTheKeyOfAnEarlierCall: if a caller asks again for a lock that its lease already holds,
// and then gives up, it still holds the lock.
func TestKeepsTheKeyOfAnEarlierCall(t *testing.T) {
	for name, wait := range waits() {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			kv := &contended{held: true, giveUp: cancel, keys: map[string]bool{"a/b": true}}
			s := New(zap.NewNop(), kv.commit)
			s.RegisterService(&pb.KV_ServiceDesc, kv)
			require.ErrorIs(t, wait(ctx, s), context.Canceled)
			require.Contains(t, kv.keys, "a/b")
		})
	}
}

// TestPanicInRemoval: the panic ends only the call, and the next call for the key does not wait.
func TestPanicInRemoval(t *testing.T) {
	s := New(zap.NewNop(), nil)
	p, err := s.waitingKeys.addCall(t.Context(), "a")
	require.NoError(t, err)
	s.waitingKeys.recordWrite(p, 7, true)
	require.Panics(t, func() { s.waitingKeys.endCall("a", p, 0, func(int64, int64) { panic("a fault") }) })
	_, err = s.waitingKeys.addCall(t.Context(), "a")
	require.NoError(t, err)
}
