package main

import (
	"bytes"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/bench/load"
)

var smallDataset = dataset{keys: 1000, valueSize: 20}

func newCallerState() callerState {
	return callerState{revisionCheck: revisionCheck{witness: &witness{}}, random: newRandom(1), number: 3}
}

// nextRequest returns the decoded next request of a caller.
func nextRequest[M proto.Message](t *testing.T, c load.Caller, method *load.Method, request M) M {
	got, b := c.NextRequest([]byte("before"))
	require.Equal(t, method, got)
	rest, found := bytes.CutPrefix(b, []byte("before"))
	require.True(t, found)
	proto.Reset(request)
	require.NoError(t, proto.Unmarshal(rest, request))
	again, err := proto.Marshal(request)
	require.NoError(t, err)
	require.Equal(t, again, rest, "as clients encode it")
	return request
}

func encode(t *testing.T, m proto.Message) []byte {
	b, err := proto.Marshal(m)
	require.NoError(t, err)
	return b
}

func header(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: 1 << 63, MemberId: 1<<63 + 1, Revision: revision, RaftTerm: 2}
}

func TestPutter(t *testing.T) {
	p := newPutter(smallDataset, newCallerState())
	seen := map[string]bool{}
	for i := range int64(200) {
		r := nextRequest(t, p, methodPut, &pb.PutRequest{})
		require.Len(t, r.Key, keySize)
		require.Len(t, r.Value, smallDataset.valueSize)
		require.Equal(t, pods.key(0)[:keySize-3], r.Key[:keySize-3])
		seen[string(r.Key)], seen[string(r.Value)] = true, true
		require.NoError(t, p.CheckResponse(encode(t, &pb.PutResponse{Header: header(i + 2)})))
	}
	require.Greater(t, len(seen), 370) // of 1000 keys, and no value is repeated
	nextRequest(t, p, methodPut, &pb.PutRequest{})
	require.EqualError(t, p.CheckResponse(encode(t, &pb.PutResponse{Header: header(201)})),
		"revision 201, want at least 202")
	require.ErrorIs(t, p.CheckResponse(encode(t, &pb.PutResponse{})), errNoHeader)
	require.ErrorContains(t, p.CheckResponse(encode(t, &pb.PutResponse{Header: &pb.ResponseHeader{RaftTerm: 1}})),
		"no revision")
	require.ErrorContains(t, p.CheckResponse([]byte{0x0a, 7, 1}), "no message")
}

// Concurrent requests may be answered in any order, but no response may be older than one that
// arrived before its request was sent.
func TestRevisions(t *testing.T) {
	first := newCallerState()
	second := first
	a, b := newPutter(smallDataset, first), newGetter(false)(smallDataset, second)
	nextRequest(t, a, methodPut, &pb.PutRequest{})
	key := nextRequest(t, b, methodRange, &pb.RangeRequest{}).Key
	get := func(revision int64) []byte {
		return encode(t, &pb.RangeResponse{Header: header(revision), Count: 1,
			Kvs: []*mvccpb.KeyValue{{Key: key, Value: make([]byte, smallDataset.valueSize)}}})
	}
	require.NoError(t, a.CheckResponse(encode(t, &pb.PutResponse{Header: header(10)})))
	require.NoError(t, b.CheckResponse(get(9)))
	key = nextRequest(t, b, methodRange, &pb.RangeRequest{}).Key
	require.EqualError(t, b.CheckResponse(get(9)), "revision 9, want at least 10")
	require.NoError(t, b.CheckResponse(get(10)))
}

func TestReaders(t *testing.T) {
	value := make([]byte, smallDataset.valueSize)
	for _, serializable := range []bool{false, true} {
		g := newGetter(serializable)(smallDataset, newCallerState())
		r := nextRequest(t, g, methodRange, &pb.RangeRequest{})
		require.Equal(t, serializable, r.Serializable)
		require.Empty(t, r.RangeEnd)
		right := &mvccpb.KeyValue{Key: r.Key, Value: value}
		for want, answer := range map[string]*pb.RangeResponse{
			"":                {Header: header(5), Kvs: []*mvccpb.KeyValue{right}, Count: 1},
			"0 keys, want 1":  {Header: header(5), Count: 1},
			"count 2, want 1": {Header: header(5), Kvs: []*mvccpb.KeyValue{right}, Count: 2},
			"no header":       {Kvs: []*mvccpb.KeyValue{right}, Count: 1},
			"want \"/registry": {
				Header: header(5),
				Kvs:    []*mvccpb.KeyValue{{Key: []byte("k"), Value: value}},
				Count:  1,
			},
			"a value of 1 bytes of": {
				Header: header(5),
				Kvs:    []*mvccpb.KeyValue{{Key: r.Key, Value: []byte("v")}},
				Count:  1,
			},
		} {
			requireAnswer(t, g, encode(t, answer), want)
		}
	}
	pairs := make([]*mvccpb.KeyValue, 500)
	for i := range pairs {
		pairs[i] = &mvccpb.KeyValue{Key: pods.key(i), Value: value}
	}
	p := newPager(500)(smallDataset, newCallerState())
	r := nextRequest(t, p, methodRange, &pb.RangeRequest{})
	require.EqualValues(t, 500, r.Limit)
	for _, n := range []int{0, smallDataset.keys - 1} {
		require.Negative(t, bytes.Compare(r.Key, pods.key(n)))
		require.Positive(t, bytes.Compare(r.RangeEnd, pods.key(n)))
	}
	requireAnswer(t, p, encode(t, &pb.RangeResponse{Header: header(5), Kvs: pairs, Count: 1000, More: true}), "")
	requireAnswer(t, p, encode(t, &pb.RangeResponse{Header: header(5), Kvs: pairs[1:], Count: 1000, More: true}),
		"499 keys, want 500")
	c := newCounter(smallDataset, newCallerState())
	require.True(t, nextRequest(t, c, methodRange, &pb.RangeRequest{}).CountOnly)
	requireAnswer(t, c, encode(t, &pb.RangeResponse{Header: header(5), Count: 1000}), "")
	requireAnswer(t, c, encode(t, &pb.RangeResponse{Header: header(5), Count: 999}), "count 999, want 1000")
}

func requireAnswer(t *testing.T, c load.Caller, answer []byte, want string) {
	t.Helper()
	if err := c.CheckResponse(answer); want == "" {
		require.NoError(t, err)
	} else {
		require.ErrorContains(t, err, want)
	}
}

func TestMixer(t *testing.T) {
	m := newMixer(smallDataset, newCallerState())
	parts := map[string]int{}
	for range 1000 {
		method, b := m.NextRequest(nil)
		kind := "put"
		if method == methodRange {
			var r pb.RangeRequest
			require.NoError(t, proto.Unmarshal(b, &r))
			kind = map[int64]string{0: "get", 50: "page"}[r.Limit]
		}
		parts[kind]++
	}
	require.InDelta(t, 700, parts["get"], 60)
	require.InDelta(t, 200, parts["put"], 50)
	require.InDelta(t, 100, parts["page"], 40)
	require.Error(t, m.CheckResponse(nil))

	m, puts := newPutGetMixer(15, 80)(smallDataset, newCallerState()), 0
	for range 1900 {
		if method, _ := m.NextRequest(nil); method == methodPut {
			puts++
		}
	}
	require.InDelta(t, 300, puts, 60)
}

// An update has the revision of the last response, whatever its encoded length. Only the first
// update of a key may fail, and returns the revision.
func TestUpdater(t *testing.T) {
	u := newUpdater(smallDataset, newCallerState())
	known := map[string]int64{}
	for _, revision := range []int64{0, 1000, 20_000, 1 << 40} {
		for range 4 * ownKeys {
			r := nextRequest(t, u, methodTxn, &pb.TxnRequest{})
			key := r.Compare[0].Key
			require.Equal(t, pb.Compare_MOD, r.Compare[0].Target)
			require.Equal(t, pb.Compare_EQUAL, r.Compare[0].Result)
			require.Equal(t, known[string(key)], r.Compare[0].GetModRevision())
			require.Equal(t, key, r.Success[0].GetRequestPut().Key)
			require.Len(t, r.Success[0].GetRequestPut().Value, smallDataset.valueSize)
			require.Equal(t, key, r.Failure[0].GetRequestRange().Key)
			revision++
			learned := revision
			if _, ok := known[string(key)]; ok {
				requireAnswer(t, u, encode(t, &pb.TxnResponse{Header: header(revision), Succeeded: true}), "")
			} else {
				got := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Key: key, CreateRevision: 1, ModRevision: revision}}}
				revision++ // a change of another key
				requireAnswer(t, u, encode(t, &pb.TxnResponse{Header: header(revision), Responses: []*pb.ResponseOp{{
					Response: &pb.ResponseOp_ResponseRange{ResponseRange: got}}}}), "")
			}
			known[string(key)] = learned
		}
	}
	require.Len(t, known, ownKeys)
	require.Contains(t, known, string(leases.key(3*ownKeys)))
	nextRequest(t, u, methodTxn, &pb.TxnRequest{})
	requireAnswer(t, u, encode(t, &pb.TxnResponse{Header: header(1 << 50)}), "failed")
	requireAnswer(t, u, encode(t, &pb.TxnResponse{Header: header(3), Succeeded: true}), "want at least")
	requireAnswer(t, u, nil, "no header")
	requireAnswer(t, newUpdater(smallDataset, newCallerState()), nil, "no header")
}

func TestLeases(t *testing.T) {
	k := newKeeper(smallDataset, newCallerState())
	require.EqualValues(t, leaseTTL, nextRequest(t, k, methodGrant, &pb.LeaseGrantRequest{}).TTL)
	requireAnswer(t, k, encode(t, &pb.LeaseGrantResponse{Header: header(5), ID: 9, TTL: 7}), "lease 9 of 7 s")
	requireAnswer(t, k, encode(t, &pb.LeaseGrantResponse{Header: header(5), TTL: leaseTTL}), "lease 0 of")
	requireAnswer(t, k, encode(t, &pb.LeaseGrantResponse{ID: 9, TTL: leaseTTL}), "no header")
	requireAnswer(t, k, encode(t, &pb.LeaseGrantResponse{Header: header(5), ID: 9, TTL: leaseTTL}), "")
	for range 2 {
		require.EqualValues(t, 9, nextRequest(t, k, methodKeepAlive, &pb.LeaseKeepAliveRequest{}).ID)
		requireAnswer(t, k, encode(t, &pb.LeaseKeepAliveResponse{Header: header(5), ID: 9, TTL: leaseTTL}), "")
		requireAnswer(t, k, encode(t, &pb.LeaseKeepAliveResponse{Header: header(5), ID: 8, TTL: leaseTTL}),
			"lease 8, want 9")
	}
	g := newGranter(smallDataset, newCallerState())
	nextRequest(t, g, methodGrant, &pb.LeaseGrantRequest{})
	requireAnswer(t, g, encode(t, &pb.LeaseGrantResponse{Header: header(5), ID: 9, TTL: leaseTTL}), "")
	requireAnswer(t, g, encode(t, &pb.LeaseGrantResponse{Header: header(5), ID: 9, TTL: leaseTTL}), "granted again")
}

func TestRemover(t *testing.T) {
	r := &remover{newCallerState(), newTemplate(&pb.DeleteRangeRequest{Key: events.key(0)}, events, nil), &keyPool{}}
	r.end.Store(2)
	for n := range 2 {
		require.Equal(t, events.key(n), nextRequest(t, r, methodDelete, &pb.DeleteRangeRequest{}).Key)
	}
	requireAnswer(t, r, encode(t, &pb.DeleteRangeResponse{Header: header(5), Deleted: 1}), "")
	requireAnswer(t, r, encode(t, &pb.DeleteRangeResponse{Header: header(6)}), "0 keys deleted")
	requireAnswer(t, r, nil, "no header")
	method, _ := r.NextRequest(nil)
	require.Nil(t, method)
}

func TestWatcher(t *testing.T) {
	f := &fanOut{all: make(chan struct{}, 1), value: make([]byte, 20), each: 10}
	w := &watcher{fanOut: f}
	for range f.each {
		r := nextRequest(t, w, methodWatch, &pb.WatchRequest{}).GetCreateRequest()
		require.Equal(t, []byte(events), r.Key)
		require.Equal(t, events.rangeEnd(), r.RangeEnd)
		requireAnswer(t, w, encode(t, &pb.WatchResponse{Header: header(5), Created: true}), "")
	}
	method, _ := w.NextRequest(nil)
	require.Nil(t, method)
	event := func(revision int64, size int) *mvccpb.Event {
		return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: events.key(0), ModRevision: revision, Value: make([]byte, size)}}
	}
	f.left.Store(2)
	one := encode(t, &pb.WatchResponse{Header: header(6), Events: []*mvccpb.Event{event(6, 20)}})
	requireAnswer(t, w, one, "")
	require.Empty(t, f.all)
	requireAnswer(t, w, one, "")
	require.Len(t, f.all, 1)
	requireAnswer(t, w, one, "an event has come twice")
	require.EqualValues(t, 6, f.revision.Load())
	requireAnswer(t, w, encode(t, &pb.WatchResponse{Events: []*mvccpb.Event{event(7, 20)}}),
		"revision 7 among those of 6")
	requireAnswer(t, w, encode(t, &pb.WatchResponse{Events: []*mvccpb.Event{event(6, 21)}}), "a value of 21 bytes")
	requireAnswer(t, w, encode(t, &pb.WatchResponse{Events: []*mvccpb.Event{event(6, 20), event(6, 20)}}), "2 events")
	requireAnswer(t, w, encode(t, &pb.WatchResponse{}), "0 events")
	requireAnswer(t, w, encode(t, &pb.WatchResponse{Canceled: true}), "canceled")
}

// All callers together read each cold key once before any is read again.
func TestColdReader(t *testing.T) {
	order, next := []int{2, 0, 1}, &atomic.Int64{}
	seen := map[string]int{}
	for range 2 {
		request := newTemplate(&pb.RangeRequest{Key: unused.key(0)}, unused, nil)
		r := &coldReader{&reader{newCallerState(), request, 3, 20, 1, 1}, order, next}
		for range 3 {
			seen[string(nextRequest(t, r, methodRange, &pb.RangeRequest{}).Key)]++
		}
	}
	require.Equal(t, map[string]int{string(unused.key(0)): 2, string(unused.key(1)): 2, string(unused.key(2)): 2}, seen)
}
