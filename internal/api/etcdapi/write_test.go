package etcdapi

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
)

// nonBlockingWrites are requests, and whether they begin on the connection's reader.
var nonBlockingWrites = []struct {
	request proto.Message
	direct  bool
}{
	{&pb.PutRequest{Key: []byte("a"), Value: []byte("1")}, true},
	{&pb.PutRequest{Key: []byte("a"), PrevKv: true}, true},
	{&pb.PutRequest{Key: []byte("a"), IgnoreValue: true}, true},
	{&pb.PutRequest{Key: []byte("none"), IgnoreLease: true, Value: []byte("2")}, true},
	{&pb.PutRequest{Key: []byte("a"), Lease: 99}, true},
	{&pb.PutRequest{Value: []byte("1")}, false},
	{&pb.PutRequest{Key: []byte("a"), Value: []byte("1"), IgnoreValue: true}, false},
	{&pb.PutRequest{Key: []byte("large"), Value: make([]byte, rpc.MaxNonBlockingMessage)}, false},
	{&pb.LeaseGrantRequest{ID: 7, TTL: 60}, true},
	{&pb.LeaseGrantRequest{ID: 7, TTL: 60}, true},
	{&pb.LeaseGrantRequest{ID: 8, TTL: math.MaxInt64}, true},
	{&pb.PutRequest{Key: []byte("b"), Lease: 7}, true},
	{txnOf(pb.Compare_MOD, putOp("c", "1")), true},
	{&pb.TxnRequest{Success: []*pb.RequestOp{putOp("d", "1")}, Failure: []*pb.RequestOp{rangeOp("d")}}, true},
	{&pb.TxnRequest{Success: []*pb.RequestOp{putOp("d", "1"), putOp("d", "2")}}, false},
	{&pb.TxnRequest{Success: []*pb.RequestOp{putOp("d", "1"), putOp("e", "2")}}, false},
	{&pb.TxnRequest{Success: []*pb.RequestOp{rangeOp("d")}}, false},
	{&pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{
		RequestTxn: &pb.TxnRequest{Success: []*pb.RequestOp{putOp("d", "1"), putOp("d", "2")}},
	}}}}, false},
	{&pb.TxnRequest{Success: []*pb.RequestOp{{}}}, false},
	{&pb.TxnRequest{}, false},
	{&pb.DeleteRangeRequest{Key: []byte("a"), PrevKv: true}, true},
	{&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("c")}, true},
	{&pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte{0}, PrevKv: true}, false},
	{&pb.DeleteRangeRequest{}, false},
}

func putOp(key, value string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}},
	}
}

func rangeOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
}

// txnOf returns a transaction with one operation, whose condition is true while the key does not
// exist.
func txnOf(target pb.Compare_CompareTarget, op *pb.RequestOp) *pb.TxnRequest {
	return &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("none"), Target: target}}, Success: []*pb.RequestOp{op}}
}

// do sends a request to the service that has a method for it.
func do(ctx context.Context, conn grpc.ClientConnInterface, req proto.Message) (proto.Message, error) {
	switch r := req.(type) {
	case *pb.PutRequest:
		return pb.NewKVClient(conn).Put(ctx, r)
	case *pb.DeleteRangeRequest:
		return pb.NewKVClient(conn).DeleteRange(ctx, r)
	case *pb.TxnRequest:
		return pb.NewKVClient(conn).Txn(ctx, r)
	default:
		return pb.NewLeaseClient(conn).LeaseGrant(ctx, r.(*pb.LeaseGrantRequest))
	}
}

// TestNonBlockingWrites: writes that begin on the connection's reader have the same responses and
// effects as those of the handler.
func TestNonBlockingWrites(t *testing.T) {
	direct, handled := newFixture(t), newFixture(t)
	fast, member := direct.connected()
	slow, other := handled.connected()
	other.busy.Store(true)
	for _, tc := range nonBlockingWrites {
		t.Run(fmt.Sprintf("%T %.60v", tc.request, tc.request), func(t *testing.T) {
			want, wantErr := do(t.Context(), slow, tc.request)
			before := member.writes.Load()
			got, err := do(t.Context(), fast, tc.request)
			require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
			requireEqual(t, want, got)
			require.Equal(t, tc.direct, member.writes.Load() > before)
		})
	}
	require.Zero(t, other.writes.Load())
	a, b := direct.member.state.AcquireView(), handled.member.state.AcquireView()
	defer a.Release()
	defer b.Release()
	want, err := b.HashKV(t.Context(), 0)
	require.NoError(t, err)
	got, err := a.HashKV(t.Context(), 0)
	require.NoError(t, err)
	require.Equal(t, want, got)
	member.late = request.ErrTimeoutLeaderFail
	_, err = do(t.Context(), fast, &pb.PutRequest{Key: []byte("a")})
	require.Equal(t, rpctypes.ErrGRPCTimeoutDueToLeaderFail.Error(), fmt.Sprint(err))
}

// TestNonBlockingWritesAuth: writes that begin on the connection's reader are made in their
// callers' names.
func TestNonBlockingWritesAuth(t *testing.T) {
	f := newSecured(t)
	conn, member := f.connected()
	for _, tc := range nonBlockingWrites { // what they meet is there
		_, _ = do(f.root, conn, tc.request)
	}
	for name, ctx := range map[string]context.Context{"root": f.root, "a reader": f.u, "nobody": f.ctx} {
		t.Run(name, func(t *testing.T) {
			for _, tc := range nonBlockingWrites {
				member.busy.Store(true)
				_, want := do(ctx, conn, tc.request)
				member.busy.Store(false)
				_, got := do(ctx, conn, tc.request)
				require.Equal(t, fmt.Sprint(want), fmt.Sprint(got), "%v", tc.request)
			}
		})
	}
	require.NotZero(t, member.writes.Load())
}

// decodersByHand has the decoders that are written by hand. decode returns the request, or nil if
// protobuf must decode the message.
var decodersByHand = []struct {
	request proto.Message
	decode  func(message []byte) proto.Message
}{
	{&pb.PutRequest{}, decodeWrite(pb.KV_Put_FullMethodName)},
	{&pb.DeleteRangeRequest{}, decodeWrite(pb.KV_DeleteRange_FullMethodName)},
	{&pb.TxnRequest{}, decodeWrite(pb.KV_Txn_FullMethodName)},
	{&pb.LeaseGrantRequest{}, decodeWrite(pb.Lease_LeaseGrant_FullMethodName)},
	{&pb.RangeRequest{}, func(message []byte) proto.Message {
		r := &pb.RangeRequest{}
		if !state.DecodeRange(message, r) {
			return nil
		}
		return r
	}},
}

func decodeWrite(method string) func(message []byte) proto.Message {
	decode := writeDecoders()[method]
	return func(message []byte) proto.Message {
		w := decode(message)
		if w == nil {
			return nil
		}
		return w.protoRequest().(proto.Message)
	}
}

// isFrequent reports whether the decoders written by hand know all that a request has.
func isFrequent(m proto.Message) bool {
	if len(m.ProtoReflect().GetUnknown()) > 0 {
		return false
	}
	switch r := m.(type) {
	case *pb.RangeRequest:
		return r.GetSortOrder() == 0 && r.GetSortTarget() == 0 &&
			r.GetMinModRevision()|r.GetMaxModRevision()|r.GetMinCreateRevision()|r.GetMaxCreateRevision() == 0
	case *pb.Compare:
		return r.GetResult().Descriptor().Values().ByNumber(r.GetResult().Number()) != nil &&
			r.GetTarget().Descriptor().Values().ByNumber(r.GetTarget().Number()) != nil && len(r.GetRangeEnd()) == 0
	case *pb.RequestOp:
		return r.GetRequestRange() != nil && isFrequent(r.GetRequestRange()) ||
			r.GetRequestPut() != nil && isFrequent(r.GetRequestPut()) ||
			r.GetRequestDeleteRange() != nil && isFrequent(r.GetRequestDeleteRange())
	case *pb.TxnRequest:
		return !IsReadOnly(r) && !slices.ContainsFunc(r.GetCompare(), func(c *pb.Compare) bool {
			return !isFrequent(c)
		}) &&
			!slices.ContainsFunc(slices.Concat(r.GetSuccess(), r.GetFailure()), func(op *pb.RequestOp) bool {
				return !isFrequent(op)
			})
	}
	return true
}

// FuzzDecode: a message is decoded by hand if and only if it is what protobuf makes of a frequent
// request, and then the result is protobuf's. So the bytes of the message can become a part of the
// log's entry, and the member that proposes a request applies the same request as all others.
func FuzzDecode(f *testing.F) {
	add := func(m proto.Message) {
		b, err := proto.Marshal(m)
		require.NoError(f, err)
		for kind := range decodersByHand {
			f.Add(byte(kind), b, "", uint64(0))
		}
	}
	for _, tc := range nonBlockingWrites {
		add(tc.request)
	}
	for _, tc := range ranges {
		add(tc.request)
	}
	add(&pb.LeaseGrantRequest{TTL: -1, ID: 7})
	f.Add(byte(4), []byte{0x0a, 1, 'a', 0x0a, 1, 'b'}, "", uint64(0))
	f.Add(byte(4), protowire.AppendVarint([]byte{0x0a, 1, 'a', 0x38}, 1<<40), "", uint64(0))
	f.Add(byte(0), []byte{0x0a, 0x81, 0x00, 'a'}, "u", uint64(3))
	f.Add(byte(0), protowire.AppendVarint([]byte{0x0a, 1, 'a', 0x20}, 2), "u", uint64(1)<<40)
	f.Add(byte(0), []byte{0x0a, 1, 'a'}, "\xff", uint64(1))
	f.Add(byte(0), []byte{0x0a, 1, 'a', 0x78, 1}, "u", uint64(1)) // an unknown field
	f.Add(byte(2), []byte{0x0a, 5, 0x1a, 1, 'k', 0x30, 0}, "u", uint64(1))
	f.Add(byte(2), []byte{0x0a, 7, 0x1a, 1, 'k', 0x30, 0, 0x40, 0}, "u", uint64(1))
	f.Fuzz(func(t *testing.T, kind byte, b []byte, user string, revision uint64) {
		decoder := decodersByHand[int(kind)%len(decodersByHand)]
		want := proto.Clone(decoder.request)
		var canonical []byte
		err := proto.Unmarshal(b, want)
		if err == nil {
			canonical, err = proto.Marshal(want)
			require.NoError(t, err)
		}
		got := decoder.decode(b)
		require.Equal(t, err == nil && bytes.Equal(canonical, b) && isFrequent(want), got != nil, "%v", want)
		if got == nil {
			return
		}
		require.True(t, proto.Equal(want, got), "%v is %v", got, want)
		req := &pb.InternalRaftRequest{Header: &pb.RequestHeader{ID: 7, Username: user, AuthRevision: revision}}
		switch r := got.(type) {
		case *pb.PutRequest:
			req.Put = r
		case *pb.DeleteRangeRequest:
			req.DeleteRange = r
		case *pb.TxnRequest:
			req.Txn = r
		case *pb.LeaseGrantRequest:
			req.LeaseGrant = r
		default:
			return // a read has no entry
		}
		entry, err := proto.Marshal(req)
		if err != nil { // the name is not UTF-8
			_, err = state.EncodeEntry(req, request.Body{Buffer: b, To: len(b)})
			require.Error(t, err)
			return
		}
		around := bytes.Repeat([]byte{0xee}, state.BodyHeadroom+len(b)+state.BodyTailroom)
		from := state.BodyHeadroom
		for _, body := range []request.Body{
			{Buffer: b, To: len(b)},
			{Buffer: around, From: from, To: from + copy(around[from:], b)},
		} {
			encoded, err := state.EncodeEntry(req, body)
			require.NoError(t, err)
			require.Equal(t, entry, encoded)
			require.Equal(t, b, body.Buffer[body.From:body.To], "a request is never changed")
		}
	})
}

// TestRefusedGrants: a lease that was not granted does not count towards its client's limit.
func TestRefusedGrants(t *testing.T) {
	f := newFixture(t)
	settings := *f.services.options.Live.Load()
	settings.ClientLimits[limit.ClientLeases].Default = 1
	f.services.options.Live.Store(&settings)
	f.services.options.LeaseOwners = NewLeaseOwners(f.member.state, time.Minute)
	for _, f.member.proposals = range []error{consensus.ErrBusy, request.ErrTooLarge, nil} {
		_, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{TTL: 60})
		require.Equal(t, fmt.Sprint(toStatus(f.member.proposals)), fmt.Sprint(err))
	}
	_, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{TTL: 60})
	require.ErrorContains(t, err, "leases of one client")
}

// TestNoSpaceComesFirst: an invalid request that would add data gets the error about space, and is
// not proposed. Requests that add no data are executed.
func TestNoSpaceComesFirst(t *testing.T) {
	f := newFixture(t)
	f.member.full = true
	putOp := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{}}}
	delOp := &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("a")}},
	}
	_, err := f.kv.Put(f.ctx, &pb.PutRequest{})
	require.Equal(t, rpctypes.ErrGRPCNoSpace.Error(), fmt.Sprint(err))
	_, err = f.kv.Txn(f.ctx, &pb.TxnRequest{Failure: []*pb.RequestOp{putOp}})
	require.Equal(t, rpctypes.ErrGRPCNoSpace.Error(), fmt.Sprint(err))
	_, err = f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{TTL: 1 << 50})
	require.Equal(t, rpctypes.ErrGRPCNoSpace.Error(), fmt.Sprint(err))
	require.Zero(t, f.member.proposed)
	_, err = f.kv.Txn(f.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{delOp}})
	require.NoError(t, err)
	_, err = f.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte("a")})
	require.NoError(t, err)
	require.Equal(t, 2, f.member.proposed)
}
