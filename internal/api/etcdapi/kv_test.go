package etcdapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
)

func requireEqual(t *testing.T, want, got proto.Message) {
	t.Helper()
	require.True(t, proto.Equal(want, got), "want %v\ngot  %v", want, got)
}

func TestKV(t *testing.T) {
	f := newFixture(t)
	f.put("a", "1", "b", "2")
	put, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a"), Value: []byte("3"), PrevKv: true})
	require.NoError(t, err)
	first := &mvccpb.KeyValue{Key: []byte("a"), Value: []byte("1"), CreateRevision: 2, ModRevision: 2, Version: 1}
	a := &mvccpb.KeyValue{Key: []byte("a"), Value: []byte("3"), CreateRevision: 2, ModRevision: 4, Version: 2}
	b := &mvccpb.KeyValue{Key: []byte("b"), Value: []byte("2"), CreateRevision: 3, ModRevision: 3, Version: 1}
	requireEqual(t, &pb.PutResponse{Header: f.header(4), PrevKv: first}, put)

	got, err := f.kv.Range(f.ctx,
		&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c"), Limit: 1, SortTarget: pb.RangeRequest_MOD})
	require.NoError(t, err)
	requireEqual(t, &pb.RangeResponse{Header: f.header(4), Kvs: []*mvccpb.KeyValue{b}, More: true, Count: 2}, got)
	_, err = f.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("a"), Serializable: true})
	require.NoError(t, err)
	require.Equal(t, []bool{true, false}, f.member.reads)

	proposed := f.member.proposed
	txn, err := f.kv.Txn(f.ctx,
		parse(t, &pb.TxnRequest{}, expand(`compare:{key:"a" target:VERSION version:2} success:R("b")`)))
	require.NoError(t, err)
	requireEqual(t, &pb.TxnResponse{Header: f.header(4), Succeeded: true, Responses: []*pb.ResponseOp{{
		Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 4}, Kvs: []*mvccpb.KeyValue{b}, Count: 1,
		}},
	}}}, txn)
	require.Equal(t, proposed, f.member.proposed, "a transaction that only reads went through the log")
	txn, err = f.kv.Txn(f.ctx,
		parse(t, &pb.TxnRequest{}, expand(`success:D("a" prev_kv:true) success:{request_txn:{}}`)))
	require.NoError(t, err)
	requireEqual(t, &pb.TxnResponse{Header: f.header(5), Succeeded: true, Responses: []*pb.ResponseOp{
		{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: &pb.DeleteRangeResponse{
			Header: &pb.ResponseHeader{Revision: 5}, Deleted: 1, PrevKvs: []*mvccpb.KeyValue{a},
		}}},
		{Response: &pb.ResponseOp_ResponseTxn{
			ResponseTxn: &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: true},
		}},
	}}, txn)

	del, err := f.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte("b"), PrevKv: true})
	require.NoError(t, err)
	requireEqual(t, &pb.DeleteRangeResponse{Header: f.header(6), Deleted: 1, PrevKvs: []*mvccpb.KeyValue{b}}, del)

	compact, err := f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 5})
	require.NoError(t, err)
	requireEqual(t, &pb.CompactionResponse{Header: f.header(6)}, compact)
	require.Empty(t, f.member.compacted)
	_, err = f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 6, Physical: true})
	require.NoError(t, err)
	require.Equal(t, []int64{6}, f.member.compacted)
}

func TestKVErrors(t *testing.T) {
	f := newFixture(t)
	f.put("a", "1", "a", "2")
	_, err := f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 3})
	require.NoError(t, err)
	calls := []struct {
		name string
		want error
		call func() error
	}{
		{"range without key", rpctypes.ErrGRPCEmptyKey, func() error {
			return errorOf(f.kv.Range(f.ctx, &pb.RangeRequest{}))
		}},
		{"range of old", rpctypes.ErrGRPCCompacted, func() error {
			return errorOf(f.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("a"), Revision: 2}))
		}},
		{"range ahead", rpctypes.ErrGRPCFutureRev, func() error {
			return errorOf(f.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("a"), Revision: 9}))
		}},
		{"put without key", rpctypes.ErrGRPCEmptyKey, func() error {
			return errorOf(f.kv.Put(f.ctx, &pb.PutRequest{}))
		}},
		{"put to no lease", rpctypes.ErrGRPCLeaseNotFound, func() error {
			return errorOf(f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a"), Lease: 5}))
		}},
		{"delete without key", rpctypes.ErrGRPCEmptyKey, func() error {
			return errorOf(f.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{}))
		}},
		{"txn twice", rpctypes.ErrGRPCDuplicateKey, func() error {
			return errorOf(f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, expand(`success:P("a") success:P("a")`))))
		}},
		{"txn without op", rpctypes.ErrGRPCKeyNotFound, func() error {
			return errorOf(f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, `success:{}`)))
		}},
		{"read-only txn of old", rpctypes.ErrGRPCCompacted, func() error {
			return errorOf(f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, expand(`success:R("a" revision:2)`))))
		}},
		{"compact again", rpctypes.ErrGRPCCompacted, func() error {
			return errorOf(f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 3}))
		}},
		{"compact ahead", rpctypes.ErrGRPCFutureRev, func() error {
			return errorOf(f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 9}))
		}},
	}
	for _, c := range calls {
		require.Equal(t, c.want.Error(), fmt.Sprint(c.call()), c.name)
	}
	f.member.proposals, f.member.readErr = request.ErrTooLarge, request.ErrTimeout
	for name, call := range map[string]func() error{
		"put":    func() error { return errorOf(f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a")})) },
		"delete": func() error { return errorOf(f.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte("a")})) },
		"write": func() error {
			return errorOf(f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, expand(`success:P("a")`))))
		},
		"compact":  func() error { return errorOf(f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: 3})) },
		"grant":    func() error { return errorOf(f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{TTL: 1})) },
		"revoke":   func() error { return errorOf(f.lease.LeaseRevoke(f.ctx, &pb.LeaseRevokeRequest{ID: 1})) },
		"alarm":    func() error { return errorOf(pb.NewMaintenanceClient(f.conn).Alarm(f.ctx, &pb.AlarmRequest{})) },
		"range":    func() error { return errorOf(f.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("a")})) },
		"readonly": func() error { return errorOf(f.kv.Txn(f.ctx, &pb.TxnRequest{})) },
		"status":   func() error { return errorOf(pb.NewMaintenanceClient(f.conn).Status(f.ctx, &pb.StatusRequest{})) },
		"members": func() error {
			return errorOf(pb.NewClusterClient(f.conn).MemberList(f.ctx, &pb.MemberListRequest{}))
		},
		"leases": func() error { return errorOf(f.lease.LeaseLeases(f.ctx, &pb.LeaseLeasesRequest{})) },
		"ttl":    func() error { return errorOf(f.lease.LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{})) },
		"stream": func() error { return errorOf(f.stream(&pb.RangeRequest{Key: []byte("a")})) },
	} {
		want := rpctypes.ErrGRPCRequestTooLarge
		switch name {
		case "range", "readonly", "status", "members", "leases", "ttl", "stream":
			want = rpctypes.ErrGRPCTimeout
		}
		require.Equal(t, want.Error(), fmt.Sprint(call()), name)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// TestUnaryInterceptor: an interceptor gets the decoded request and the method's name, and may
// refuse the request.
func TestUnaryInterceptor(t *testing.T) {
	var seen []string
	refuse := errors.New("no")
	f := newFixture(t, grpc.UnaryInterceptor(func(
		ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
	) (any, error) {
		seen = append(seen, fmt.Sprintf("%s %T %v", info.FullMethod, req, info.Server != nil))
		if r, ok := req.(*pb.RangeRequest); ok && string(r.GetKey()) == "secret" {
			return nil, refuse
		}
		return next(ctx, req)
	}))
	f.put("a", "1")
	_, err := f.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("secret")})
	require.ErrorContains(t, err, "no")
	require.Equal(t, []string{
		"/etcdserverpb.KV/Put *etcdserverpb.PutRequest true", "/etcdserverpb.KV/Range *etcdserverpb.RangeRequest true",
	}, seen)
	err = f.conn.Invoke(f.ctx, "/etcdserverpb.KV/Range",
		&pb.PutRequest{Lease: 1, IgnoreValue: true, Value: []byte("\xff")}, &pb.RangeResponse{})
	require.Error(t, err, "a message of another kind")
}

// stream collects the messages of a RangeStream, and returns them and their merged response.
func (f *fixture) stream(r *pb.RangeRequest) (pieces []*pb.RangeResponse, err error) {
	s, err := f.kv.RangeStream(f.ctx, r)
	if err != nil {
		return nil, err
	}
	for {
		res, err := s.Recv()
		if errors.Is(err, io.EOF) {
			return pieces, nil
		}
		if err != nil {
			return pieces, err
		}
		pieces = append(pieces, res.GetRangeResponse())
	}
}

// fill puts n keys of about size bytes.
func (f *fixture) fill(n, size int) {
	for i := range n {
		f.put(fmt.Sprintf("k%04d", i), strings.Repeat("v", size))
	}
}

func TestRangeStreamEqualsRange(t *testing.T) {
	f := newFixture(t)
	f.fill(100, 10)
	for _, text := range []string{
		`key:"k" range_end:"l"`, `key:"k" range_end:"\0"`, `key:"k0005"`, `key:"none"`, `key:"l" range_end:"k"`,
		`key:"k" range_end:"l" limit:5`, `key:"k" range_end:"l" limit:10`, `key:"k" range_end:"l" limit:11`,
		`key:"k" range_end:"l" limit:35`, `key:"k" range_end:"l" limit:100`, `key:"k" range_end:"l" limit:500`,
		`key:"k" range_end:"l" keys_only:true`, `key:"k" range_end:"l" count_only:true`,
		`key:"k" range_end:"l" limit:7 count_only:true`,
		`key:"k" range_end:"l" revision:50`, `key:"k" range_end:"l" revision:50 limit:20`,
		`key:"k" range_end:"l" revision:-1`,
		`key:"k" range_end:"l" sort_order:ASCEND`, `key:"k0050" range_end:"l" limit:-3`,
	} {
		t.Run(text, func(t *testing.T) {
			r := parse(t, &pb.RangeRequest{}, text)
			want, err := f.kv.Range(f.ctx, r)
			require.NoError(t, err)
			pieces, err := f.stream(r)
			require.NoError(t, err)
			merged := &pb.RangeResponse{}
			for i, p := range pieces {
				proto.Merge(merged, p)
				if i < len(pieces)-1 {
					require.Nil(t, p.GetHeader(), "only the last piece has a header")
					require.NotEmpty(t, p.GetKvs())
					require.Zero(t, p.GetCount())
					require.False(t, p.GetMore())
				}
			}
			requireEqual(t, want, merged)
		})
	}
}

// TestRangeStreamKeepsTheLimitOfResponses: that limit holds also if requests may be larger.
func TestRangeStreamKeepsTheLimitOfResponses(t *testing.T) {
	f := newFixture(t)
	f.fill(200, 1000)
	const limit = 20_000
	f.services.options.Live.Store(&live.Settings{MaxRequestBytes: 1 << 20, MaxResponseBytes: limit})

	pieces, err := f.stream(parse(t, &pb.RangeRequest{}, `key:"k" range_end:"l"`))
	require.NoError(t, err)
	keys := 0
	for _, p := range pieces {
		require.LessOrEqual(t, proto.Size(p), limit)
		keys += len(p.GetKvs())
	}
	require.Equal(t, 200, keys)
}

// TestRangeStreamSorts: a range that fits into one piece is sorted as requested. A longer one is
// complete, in the order of its keys.
func TestRangeStreamSorts(t *testing.T) {
	f := newFixture(t)
	for i := range 30 {
		f.put(fmt.Sprintf("k%02d", i), fmt.Sprintf("v%02d", 99-i))
	}
	keys := func(text string) (all []string) {
		pieces, err := f.stream(parse(t, &pb.RangeRequest{}, text))
		require.NoError(t, err)
		for _, p := range pieces {
			for _, kv := range p.GetKvs() {
				all = append(all, string(kv.GetKey()))
			}
		}
		return all
	}
	require.Equal(t, []string{"k03", "k02", "k01", "k00"}, keys(`key:"k" range_end:"k04" sort_target:VALUE`))
	require.Equal(t, []string{"k03", "k02", "k01", "k00"},
		keys(`key:"k" range_end:"k04" sort_target:VALUE keys_only:true`))
	require.Equal(t, []string{"k29", "k28"}, keys(`key:"k" range_end:"l" limit:2 sort_target:VALUE`))
	require.Len(t, keys(`key:"k" range_end:"k10" sort_target:VALUE`), firstChunkKeys)
	require.Equal(t, keys(`key:"k" range_end:"l"`), keys(`key:"k" range_end:"l" sort_target:VALUE`))
	require.Equal(t, keys(`key:"k" range_end:"l" limit:20`), keys(`key:"k" range_end:"l" limit:20 sort_target:VALUE`))
	limited, err := f.kv.Range(f.ctx, parse(t, &pb.RangeRequest{}, `key:"k" range_end:"l" limit:3 sort_target:VALUE`))
	require.NoError(t, err)
	pieces, err := f.stream(parse(t, &pb.RangeRequest{}, `key:"k" range_end:"l" limit:3 sort_target:VALUE`))
	require.NoError(t, err)
	require.Len(t, pieces, 1)
	requireEqual(t, limited, pieces[0])
}

func TestRangeStreamPieces(t *testing.T) {
	f := newFixture(t)
	f.services.options.Live.Store(&live.Settings{MaxRequestBytes: 2000, MaxTxnOps: 128})
	f.fill(200, 40)
	pieces, err := f.stream(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	require.Len(t, pieces[0].GetKvs(), firstChunkKeys)
	for _, p := range pieces[1 : len(pieces)-1] {
		require.Less(t, proto.Size(p), 2*2000, "messages aim at the size of a request")
	}
	require.Less(t, len(pieces), 12, "messages do not stay as small as the first")
	require.Equal(t, false, f.member.reads[len(f.member.reads)-1])
	require.True(t, f.member.reads[len(f.member.reads)-len(pieces)],
		"the first read is linearizable, the others are at its revision")
}

func TestRangeStreamShrinks(t *testing.T) {
	require.EqualValues(t, 20, nextChunkKeys(10, 10, 1000))
	require.EqualValues(t, 10, nextChunkKeys(10, 700, 1000))
	require.EqualValues(t, 5, nextChunkKeys(10, 3000, 1000))
	require.EqualValues(t, 1, nextChunkKeys(1, 3000, 1000))
}

// TestRangeStreamIsOneRevision: writes between two pieces are not in the stream, and a compaction
// past its revision ends it.
func TestRangeStreamIsOneRevision(t *testing.T) {
	f := newFixture(t)
	f.fill(40, 10)
	reads := 0
	f.member.readAlso = func() {
		if reads++; reads == 2 {
			_, err := f.member.Propose(f.ctx, &pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("k9999")}})
			require.NoError(t, err)
		}
	}
	pieces, err := f.stream(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	last := pieces[len(pieces)-1]
	require.EqualValues(t, 40, last.GetCount())
	requireEqual(t, f.header(41), last.GetHeader())

	reads = 0
	f.member.readAlso = func() {
		if reads++; reads == 2 {
			for _, req := range []*pb.InternalRaftRequest{
				{Put: &pb.PutRequest{Key: []byte("k0001")}}, {Compaction: &pb.CompactionRequest{Revision: 43}},
			} {
				_, err := f.member.Propose(f.ctx, req)
				require.NoError(t, err)
			}
		}
	}
	pieces, err = f.stream(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.Equal(t, rpctypes.ErrGRPCCompacted.Error(), fmt.Sprint(err))
	require.Len(t, pieces, 1)
}

func TestRangeStreamRefuses(t *testing.T) {
	f := newFixture(t)
	for text, want := range map[string]error{
		``:                     rpctypes.ErrGRPCEmptyKey,
		`key:"a" sort_order:5`: rpctypes.ErrGRPCInvalidSortOption,
		`key:"a" sort_order:DESCEND`: status.Error(codes.Unimplemented,
			"RangeStream does not support custom sort orders"),
		`key:"a" min_mod_revision:1`: status.Error(codes.Unimplemented,
			"RangeStream does not support revision filters"),
		`key:"a" revision:99`: rpctypes.ErrGRPCFutureRev,
		`key:"a" sort_order:ASCEND sort_target:MOD`: status.Error(codes.Unimplemented,
			"RangeStream does not support custom sort orders"),
	} {
		_, err := f.stream(parse(t, &pb.RangeRequest{}, text))
		require.Equal(t, want.Error(), fmt.Sprint(err), text)
	}
}

func parse[M proto.Message](t testing.TB, m M, text string) M {
	require.NoError(t, prototext.Unmarshal([]byte(text), m), text)
	return m
}

// validate calls checkTxn with a limit of operations.
func validate(r *pb.TxnRequest, budget int) error {
	s := &Services{options: Options{Live: live.New(live.Settings{MaxTxnOps: budget})}}
	return s.checkTxn(context.Background(), r)
}

func TestCheckRequests(t *testing.T) {
	require.NoError(t, checkRange(parse(t, &pb.RangeRequest{}, `key:"a" sort_order:DESCEND sort_target:VALUE`)))
	require.ErrorIs(t, checkRange(parse(t, &pb.RangeRequest{}, `range_end:"a"`)), rpctypes.ErrGRPCEmptyKey)
	require.ErrorIs(t, checkRange(parse(t, &pb.RangeRequest{}, `sort_order:9`)), rpctypes.ErrGRPCEmptyKey)
	require.ErrorIs(t, checkRange(parse(t, &pb.RangeRequest{}, `key:"a" sort_order:3`)),
		rpctypes.ErrGRPCInvalidSortOption)
	require.ErrorIs(t, checkRange(parse(t, &pb.RangeRequest{}, `key:"a" sort_target:-1`)),
		rpctypes.ErrGRPCInvalidSortOption)
	require.NoError(t, checkPut(parse(t, &pb.PutRequest{}, `key:"a" ignore_value:true ignore_lease:true`)))
	require.ErrorIs(t, checkPut(parse(t, &pb.PutRequest{}, `ignore_value:true value:"x"`)), rpctypes.ErrGRPCEmptyKey)
	require.ErrorIs(t,
		checkPut(parse(t, &pb.PutRequest{}, `key:"a" ignore_value:true value:"x" ignore_lease:true lease:1`)),
		rpctypes.ErrGRPCValueProvided)
	require.ErrorIs(t, checkPut(parse(t, &pb.PutRequest{}, `key:"a" value:"x" ignore_lease:true lease:1`)),
		rpctypes.ErrGRPCLeaseProvided)
	require.NoError(t, checkDelete(parse(t, &pb.DeleteRangeRequest{}, `key:"a"`)))
	require.ErrorIs(t, checkDelete(parse(t, &pb.DeleteRangeRequest{}, `range_end:"a"`)), rpctypes.ErrGRPCEmptyKey)
}

// expand converts the short form of a transaction to prototext; P, D and R stand for operations.
func expand(text string) string {
	for short, long := range map[string]string{
		"P(": "{request_put:{key:",
		"D(": "{request_delete_range:{key:",
		"R(": "{request_range:{key:",
	} {
		text = strings.ReplaceAll(text, short, long)
	}
	return strings.ReplaceAll(strings.ReplaceAll(text, "T(", "{request_txn:{"), ")", "}}")
}

func TestCheckTxn(t *testing.T) {
	for text, want := range map[string]error{
		``: nil,
		`success:P("a") success:P("b") failure:P("a")`: nil,
		`compare:{key:"a"} compare:{}`:                 rpctypes.ErrGRPCEmptyKey,
		`compare:{} success:{}`:                        rpctypes.ErrGRPCEmptyKey, // compares come first
		`success:{}`:                                   rpctypes.ErrGRPCKeyNotFound,
		`failure:{}`:                                   rpctypes.ErrGRPCKeyNotFound,
		`success:P("") `:                               rpctypes.ErrGRPCEmptyKey,
		`success:D("")`:                                rpctypes.ErrGRPCEmptyKey,
		`failure:R("a" sort_order:7)`:                  rpctypes.ErrGRPCInvalidSortOption,
		`success:T(failure:P("a" ignore_value:true value:"x"))`:                                                rpctypes.ErrGRPCValueProvided,
		`success:T(compare:{})`:                                                                                rpctypes.ErrGRPCEmptyKey,
		`success:R("a") success:R("a") success:R("a") success:R("a")`:                                          nil,
		`success:P("a") success:P("b") success:P("c") success:P("d") failure:P("e") failure:P("f")`:            nil,
		`success:P("a") success:P("b") success:P("c") success:P("d") success:P("e")`:                           rpctypes.ErrGRPCTooManyOps,
		`compare:{key:"a"} compare:{key:"a"} compare:{key:"a"} compare:{key:"a"} compare:{key:"a"} success:{}`: rpctypes.ErrGRPCTooManyOps,
		// Each level reduces the budget of the levels below by its longest list.
		`success:T(success:P("a") success:P("b") success:P("c"))`:                                 nil,
		`success:T(success:P("a") success:P("b") success:P("c") success:P("d"))`:                  rpctypes.ErrGRPCTooManyOps,
		`compare:{key:"a"} compare:{key:"b"} success:T(success:P("a") success:P("b"))`:            nil,
		`compare:{key:"a"} compare:{key:"b"} success:T(success:P("a") success:P("b") success:{})`: rpctypes.ErrGRPCTooManyOps,
		`success:T(success:T(success:T(success:P("a"))))`:                                         nil,
		`success:T(success:T(success:T(success:T())))`:                                            nil,
		`success:T(success:T(success:T(success:T(success:P("a")))))`:                              rpctypes.ErrGRPCTooManyOps,

		// A key may be written only once.
		`success:P("a") success:P("a")`:                              rpctypes.ErrGRPCDuplicateKey,
		`failure:P("a") failure:P("a")`:                              rpctypes.ErrGRPCDuplicateKey,
		`success:P("a") success:D("a")`:                              rpctypes.ErrGRPCDuplicateKey,
		`success:D("a") success:P("a")`:                              rpctypes.ErrGRPCDuplicateKey,
		`success:D("a" range_end:"c") success:P("b")`:                rpctypes.ErrGRPCDuplicateKey,
		`success:D("a" range_end:"c") success:P("c")`:                nil,
		`success:D("a") success:D("a") success:D("a" range_end:"c")`: nil,
		`success:P("a") failure:D("a")`:                              nil,
		`success:P("a") success:R("a")`:                              nil,
		// As in etcd, a delete up to the end of the key space is not detected, nor is one whose end
		// is before its key.
		`success:D("a" range_end:"\0") success:P("b")`: nil,
		`success:D("c" range_end:"a") success:P("b")`:  nil,

		// Puts of nested transactions count for the outer one. The two branches of a nested
		// transaction may put the same key.
		`success:P("a") success:T(success:P("a"))`:                rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:P("a") failure:P("a"))`:                nil,
		`success:T(success:P("a") failure:P("a")) success:P("a")`: rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:P("a")) success:T(success:P("a"))`:     rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:P("a")) success:T(failure:P("a"))`:     rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:P("a")) success:D("a")`:                rpctypes.ErrGRPCDuplicateKey,
		`success:D("a") success:T(failure:P("a"))`:                rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:D("a" range_end:"c")) success:P("b")`:  rpctypes.ErrGRPCDuplicateKey,
		`success:T(failure:D("a" range_end:"c")) success:P("b")`:  rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:D("a")) success:T(success:P("a"))`:     rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:D("a") failure:P("a"))`:                nil,
		`success:T(success:T(success:P("a"))) success:P("a")`:     rpctypes.ErrGRPCDuplicateKey,
		`success:T(success:T(success:P("a") success:P("a")))`:     rpctypes.ErrGRPCDuplicateKey,
		`success:T(failure:T(success:P("a") success:D("a")))`:     rpctypes.ErrGRPCDuplicateKey,
		// As in etcd, a put in a nested transaction does not conflict with a delete in a later one.
		`success:T(success:P("a")) success:T(success:D("a"))`: nil,
	} {
		t.Run(text, func(t *testing.T) {
			require.Equal(t, want, validate(parse(t, &pb.TxnRequest{}, expand(text)), 4))
		})
	}
}

func TestReadOnly(t *testing.T) {
	for text, want := range map[string][2]bool{
		``:                              {true, true},
		`compare:{key:"a"}`:             {true, true},
		`success:R("a")`:                {true, false},
		`success:R("a") failure:P("a")`: {false, false},
		`success:R("a" serializable:true) failure:R("a" serializable:true)`: {true, true},
		`success:R("a" serializable:true) failure:R("a")`:                   {true, false},
		`success:T(success:R("a" serializable:true))`:                       {false, false},
	} {
		r := parse(t, &pb.TxnRequest{}, expand(text))
		require.Equal(t, want, [2]bool{IsReadOnly(r), isSerializable(r)}, text)
	}
}

func FuzzTxnValidation(f *testing.F) {
	for _, text := range []string{
		`success:P("a") success:D("a" range_end:"c")`,
		`success:T(success:D("a" range_end:"\0") failure:P("a")) failure:T(success:P("b"))`,
	} {
		b, err := proto.Marshal(parse(f, &pb.TxnRequest{}, expand(text)))
		require.NoError(f, err)
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &pb.TxnRequest{}
		if proto.Unmarshal(b, r) != nil {
			return
		}
		err := validate(r, 128)
		if _, ok := status.FromError(err); !ok {
			t.Fatalf("not a status: %v", err)
		}
		if err == nil && len(r.GetSuccess()) > 128 {
			t.Fatal("over the limit")
		}
	})
}
