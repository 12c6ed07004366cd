package proxy_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/tools/proxy"
)

// operations has a request for each way to specify keys.
func operations() map[string]clientv3.Op {
	compared := []clientv3.Cmp{
		clientv3.Compare(clientv3.Value("k"), "=", "v"), clientv3.Compare(clientv3.Version("k").WithPrefix(), ">", 0),
		clientv3.Compare(clientv3.CreateRevision("k").WithRange("z"), ">", 0),
	}
	inner := clientv3.OpTxn(compared, []clientv3.Op{clientv3.OpPut("k", "v")},
		[]clientv3.Op{clientv3.OpDelete("k", clientv3.WithPrefix())})
	return map[string]clientv3.Op{
		"get":             clientv3.OpGet("k"),
		"get range":       clientv3.OpGet("k", clientv3.WithRange("z")),
		"get prefix":      clientv3.OpGet("k", clientv3.WithPrefix()),
		"get all":         clientv3.OpGet("", clientv3.WithPrefix()),
		"get from a key":  clientv3.OpGet("k", clientv3.WithFromKey()),
		"get a high byte": clientv3.OpGet("\xff", clientv3.WithPrefix()),
		"put":             clientv3.OpPut("k", "v", clientv3.WithPrevKV()),
		"delete":          clientv3.OpDelete("k"),
		"delete all":      clientv3.OpDelete("\x00", clientv3.WithFromKey()),
		"txn": clientv3.OpTxn(compared, []clientv3.Op{clientv3.OpGet("k"), inner},
			[]clientv3.Op{clientv3.OpPut("k", "v")}),
	}
}

// TestNamespace: a member gets the same requests from the proxy with a namespace as from clientv3
// with that namespace.
func TestNamespace(t *testing.T) {
	m := startMember(t)
	for _, prefix := range []string{"ns/", "\xff"} {
		direct := newClient(t, m.address)
		direct.KV = namespace.NewKV(direct.KV, prefix)
		proxied := newClient(t, startProxy(t, m, proxy.GRPCConfig{Namespace: prefix}))
		for name, op := range operations() {
			t.Run(name, func(t *testing.T) {
				_, err := direct.Do(t.Context(), op)
				require.NoError(t, err)
				want := m.taken()
				_, err = proxied.Do(t.Context(), op)
				require.NoError(t, err)
				got := m.taken()
				require.Len(t, want, 1)
				require.Len(t, got, 1)
				require.True(t, proto.Equal(want[0], got[0]), "%q: %v instead of %v", prefix, got[0], want[0])
			})
		}
	}
}

// TestEndOfNamespace: a range without an end reaches no key outside the namespace. With etcd's
// client it does after a prefix that ends in 0xff: the end for "a\xff" is "b\x00" there, which
// includes the key "b".
func TestEndOfNamespace(t *testing.T) {
	m := startMember(t)
	for prefix, want := range map[string]string{"ns/": "ns0", "a\xff": "b", "a\xff\xff": "b", "\xff\xff": "\x00"} {
		kvs := pb.NewKVClient(dial(t, startProxy(t, m, proxy.GRPCConfig{Namespace: prefix})))
		_, err := kvs.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.NoError(t, err)
		require.Equal(t, want, string(m.taken()[0].(*pb.DeleteRangeRequest).RangeEnd), "%q", prefix)
	}
}

func TestNamespaceOfWatches(t *testing.T) {
	m := startMember(t)
	watches := pb.NewWatchClient(dial(t, startProxy(t, m, proxy.GRPCConfig{Namespace: "ns/"})))
	for _, tt := range []struct{ key, end, wantKey, wantEnd string }{
		{"k", "", "ns/k", ""},
		{"k", "l", "ns/k", "ns/l"},
		{"\x00", "\x00", "ns/\x00", "ns0"},
		{"", "\x00", "ns/", "ns0"},
	} {
		stream, err := watches.Watch(t.Context())
		require.NoError(t, err)
		require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte(tt.key), RangeEnd: []byte(tt.end)}}}))
		_, err = stream.Recv()
		require.NoError(t, err)
		got := m.taken()[0].(*pb.WatchRequest).GetCreateRequest()
		require.Equal(t, tt.wantKey, string(got.Key))
		require.Equal(t, tt.wantEnd, string(got.RangeEnd))
	}
}

// TestNamespaceOfAnswers: the namespace is removed from the keys of all responses.
func TestNamespaceOfAnswers(t *testing.T) {
	m := startMember(t)
	kv := func() *mvccpb.KeyValue { return &mvccpb.KeyValue{Key: []byte("ns/k")} }
	read := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{kv()}}
	put := &pb.PutResponse{PrevKv: kv()}
	deleted := &pb.DeleteRangeResponse{PrevKvs: []*mvccpb.KeyValue{kv(), kv()}}
	written := &pb.TxnResponse{Responses: []*pb.ResponseOp{
		{Response: &pb.ResponseOp_ResponsePut{ResponsePut: put}},
		{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: deleted}},
	}}
	m.setAnswer(func(_ context.Context, req proto.Message) (proto.Message, error) {
		switch req.(type) {
		case *pb.RangeRequest:
			return read, nil
		case *pb.PutRequest:
			return put, nil
		case *pb.DeleteRangeRequest:
			return deleted, nil
		case *pb.TxnRequest:
			return &pb.TxnResponse{Responses: []*pb.ResponseOp{
				{Response: &pb.ResponseOp_ResponseRange{ResponseRange: read}},
				{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: written}},
			}}, nil
		}
		return &pb.LeaseTimeToLiveResponse{Keys: [][]byte{[]byte("ns/k"), []byte("other/k"), []byte("n")}}, nil
	})
	m.watch = func(stream pb.Watch_WatchServer) error {
		return stream.Send(&pb.WatchResponse{Events: []*mvccpb.Event{{Kv: kv(), PrevKv: kv()}}})
	}
	conn := dial(t, startProxy(t, m, proxy.GRPCConfig{Namespace: "ns/"}))
	kvs := pb.NewKVClient(conn)
	check := func(keys int, resp fmt.Stringer, err error) {
		t.Helper()
		require.NoError(t, err)
		require.NotContains(t, resp.String(), "ns/")
		require.Equal(t, keys, strings.Count(resp.String(), `"k"`), resp)
	}
	got, err := kvs.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
	check(1, got, err)
	gotPut, err := kvs.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	check(1, gotPut, err)
	gotDeleted, err := kvs.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("k")})
	check(2, gotDeleted, err)
	gotTxn, err := kvs.Txn(t.Context(), &pb.TxnRequest{})
	check(4, gotTxn, err)
	lease, err := pb.NewLeaseClient(conn).LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true})
	check(1, lease, err)
	stream, err := pb.NewWatchClient(conn).Watch(t.Context())
	require.NoError(t, err)
	events, err := stream.Recv()
	check(2, events, err)
}
