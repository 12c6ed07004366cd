package mirror

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/feed"
)

// store is a model of the keys of a cluster. It applies transactions as a member does.
type store struct {
	revision int64
	keys     map[string]*mvccpb.KeyValue
}

func newStore() *store { return &store{revision: 1, keys: map[string]*mvccpb.KeyValue{}} }

// txn applies a transaction and returns its events; false if a condition does not hold.
func (s *store) txn(t *pb.TxnRequest) ([]*mvccpb.Event, bool) {
	for _, c := range t.Compare {
		kv := s.keys[string(c.Key)]
		holds := false
		switch c.Target {
		case pb.Compare_VERSION:
			holds = c.Result == pb.Compare_EQUAL && kv.GetVersion() == c.GetVersion() ||
				c.Result == pb.Compare_GREATER && kv.GetVersion() > c.GetVersion()
		case pb.Compare_MOD:
			holds = c.Result == pb.Compare_EQUAL && kv.GetModRevision() == c.GetModRevision() ||
				c.Result == pb.Compare_LESS && kv.GetModRevision() < c.GetModRevision()
		}
		if !holds {
			return nil, false
		}
	}
	events := s.apply(t.Success, s.revision+1)
	if len(events) > 0 {
		s.revision++
	}
	return events, true
}

func (s *store) apply(ops []*pb.RequestOp, revision int64) (events []*mvccpb.Event) {
	for _, op := range ops {
		switch {
		case op.GetRequestTxn() != nil:
			events = append(events, s.apply(op.GetRequestTxn().Success, revision)...)
		case op.GetRequestPut() != nil:
			put := op.GetRequestPut()
			kv := &mvccpb.KeyValue{
				Key:            put.Key,
				Value:          put.Value,
				Lease:          put.Lease,
				CreateRevision: revision,
				ModRevision:    revision,
				Version:        1,
			}
			if old := s.keys[string(put.Key)]; old != nil {
				kv.CreateRevision, kv.Version = old.CreateRevision, old.Version+1
			}
			s.keys[string(put.Key)] = kv
			events = append(events, &mvccpb.Event{Kv: kv})
		default:
			for _, key := range s.within(op.GetRequestDeleteRange()) {
				delete(s.keys, key)
				events = append(events, &mvccpb.Event{
					Type: mvccpb.Event_DELETE,
					Kv:   &mvccpb.KeyValue{Key: []byte(key), ModRevision: revision},
				})
			}
		}
	}
	return events
}

func (s *store) within(d *pb.DeleteRangeRequest) (keys []string) {
	for key := range s.keys {
		if key == string(d.Key) || key > string(d.Key) && key < string(d.RangeEnd) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

func (s *store) count(first, last []byte) (int64, error) {
	return int64(len(s.within(&pb.DeleteRangeRequest{Key: first, RangeEnd: nextKey(last)}))), nil
}

func (s *store) clone() *store { return &store{s.revision, maps.Clone(s.keys)} }

func (s *store) requireEqual(t *testing.T, want *store) {
	t.Helper()
	if s.revision != want.revision || len(s.keys) != len(want.keys) {
		t.Fatalf("%d keys at revision %d, and %d at %d", len(s.keys), s.revision, len(want.keys), want.revision)
	}
	for key, kv := range want.keys {
		got := s.keys[key]
		if got.GetModRevision() != kv.ModRevision || got.CreateRevision != kv.CreateRevision ||
			got.Version != kv.Version || !bytes.Equal(got.Value, kv.Value) {
			t.Fatalf("%v and %v", kv, got)
		}
	}
}

// randomChange is a transaction as clients make them: mostly one put, seldom many operations. No
// key is written twice.
func randomChange(r *rand.Rand) *pb.TxnRequest {
	key := func() []byte { return fmt.Appendf(nil, "%02d", r.IntN(60)) }
	t := &pb.TxnRequest{}
	switch r.IntN(10) {
	case 0:
		first, last := key(), key()
		t.Success = append(t.Success, deleteOp(first, last))
	case 1, 2:
		t.Success = append(t.Success, deleteOp(key(), nil))
	case 3:
		for _, i := range r.Perm(60)[:r.IntN(50)] {
			key := fmt.Appendf(nil, "%02d", i)
			if r.IntN(3) == 0 {
				t.Success = append(t.Success, deleteOp(key, nil))
				continue
			}
			t.Success = append(t.Success, put(key, "many"))
		}
	default:
		t.Success = append(t.Success, put(key(), "one"))
	}
	return t
}

func put(key []byte, value string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: []byte(value)}}}
}

// history makes changes and returns the revisions, and the store after each.
func history(t *testing.T, r *rand.Rand, changes int) (revisions []feed.Revision, after map[int64]*store) {
	source := newStore()
	g := feed.Gatherer{Next: 2}
	after = map[int64]*store{1: source.clone()}
	for range changes {
		events, _ := source.txn(randomChange(r))
		cut := 0
		if len(events) > 0 {
			cut = r.IntN(len(events))
		}
		part, err := g.Add(events[:cut], true)
		require.NoError(t, err)
		rest, err := g.Add(events[cut:], false)
		require.NoError(t, err)
		revisions = append(revisions, append(part, rest...)...)
		after[source.revision] = source.clone()
	}
	require.Len(t, revisions, int(source.revision)-1)
	return revisions, after
}

// TestTransactionsRepeatHistory: after each transaction, in both forms, the copy has the same keys
// with the same revisions. A transaction that arrives twice is applied once.
func TestTransactionsRepeatHistory(t *testing.T) {
	for seed := range uint64(5) {
		revisions, after := history(t, rand.New(rand.NewPCG(seed, 0)), 200)
		long, short := newStore(), newStore()
		for _, r := range revisions {
			events, done := long.txn(newTransaction(r))
			require.True(t, done)
			require.Len(t, events, len(r.Events))
			for i, e := range events {
				require.True(t, proto.Equal(r.Events[i], e), "the order is part of the revision")
			}
			long.requireEqual(t, after[r.Number])
			_, again := long.txn(newTransaction(r))
			require.False(t, again, "revision %d applied twice", r.Number)
			few, err := shortTransaction(r, short.count)
			require.NoError(t, err)
			events, done = short.txn(few)
			require.True(t, done)
			require.True(t, slices.EqualFunc(r.Events, events, func(a, b *mvccpb.Event) bool {
				return proto.Equal(a, b)
			}))
			short.requireEqual(t, after[r.Number])
		}
	}
}

// TestManyDeletionsOnce: a transaction with more changes than conditions is applied once, also when
// its keys are there again.
func TestManyDeletionsOnce(t *testing.T) {
	s := newStore()
	r := feed.Revision{Number: 102}
	for i := range 100 {
		key := fmt.Appendf(nil, "%02d", i)
		s.txn(&pb.TxnRequest{Success: []*pb.RequestOp{put(key, "")}})
		r.Events = append(r.Events,
			&mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: key, ModRevision: r.Number}})
	}
	r.Events = append(r.Events,
		&mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("put"), ModRevision: r.Number, Version: 1}})
	once := newTransaction(r)
	require.LessOrEqual(t, len(once.Compare), fanOut)
	_, done := s.txn(once)
	require.True(t, done)
	for _, key := range []string{"99", "00"} {
		_, done = s.txn(once)
		require.False(t, done)
		s.txn(&pb.TxnRequest{Success: []*pb.RequestOp{put([]byte(key), "")}})
	}
	_, done = s.txn(once)
	require.False(t, done)
}

// TestChainInAnyOrder: in whatever order the transactions of a chain arrive, the copy is always
// equal to an earlier state of the old cluster.
func TestChainInAnyOrder(t *testing.T) {
	longest := 0
	for seed := range uint64(5) {
		r := rand.New(rand.NewPCG(seed, 1))
		revisions, after := history(t, r, 100)
		copied := newStore()
		for len(revisions) > 0 {
			all := pipelineTransactions(revisions[:min(len(revisions), 20)])
			longest = max(longest, len(all))
			if len(all) == 0 {
				_, done := copied.txn(newTransaction(revisions[0]))
				require.True(t, done)
				revisions = revisions[1:]
				continue
			}
			start := copied.revision
			for copied.revision < start+int64(len(all)) {
				copied.txn(all[r.IntN(len(all))])
				copied.requireEqual(t, after[copied.revision])
			}
			revisions = revisions[len(all):]
		}
	}
	require.Equal(t, 20, longest)
}

func TestShortTransactionOfAdjacentKeys(t *testing.T) {
	s := newStore()
	var events []*mvccpb.Event
	for i := range 1000 {
		key := fmt.Appendf(nil, "%04d", i)
		s.txn(&pb.TxnRequest{Success: []*pb.RequestOp{put(key, "")}})
		if i != 500 {
			events = append(events,
				&mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: key, ModRevision: 1002}})
		}
	}
	few, err := shortTransaction(feed.Revision{Number: 1002, Events: events}, s.count)
	require.NoError(t, err)
	require.Len(t, few.Success, 2)
	require.Less(t, proto.Size(few), 100)
	_, done := s.txn(few)
	require.True(t, done)
	require.Len(t, s.keys, 1)

	_, err = shortTransaction(feed.Revision{Number: 1003, Events: events},
		func([]byte, []byte) (int64, error) { return 0, errSilent })
	require.ErrorIs(t, err, errSilent)
}

// TestNest: very many operations fit into what a member allows by default.
func TestNest(t *testing.T) {
	var budget func(ops []*pb.RequestOp) int
	budget = func(ops []*pb.RequestOp) int {
		most := 0
		for _, op := range ops {
			if inner := op.GetRequestTxn(); inner != nil {
				most = max(most, budget(inner.Success))
			}
		}
		return len(ops) + most
	}
	one := deleteOp([]byte("a"), nil)
	require.LessOrEqual(t, budget(nestOps(slices.Repeat([]*pb.RequestOp{one}, 1<<18))), 128)
	require.Equal(t, []*pb.RequestOp{one}, nestOps([]*pb.RequestOp{one}))
}

// slowLog lets the first put time out, but applies it before the next request that goes through the
// log. It refuses requests with conditions as too large, so that conditions cannot keep the put
// from being applied twice.
type slowLog struct {
	sync.Mutex
	slow bool // whether the put has come
	late func() error
}

func (s *slowLog) intercept(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	s.Lock()
	defer s.Unlock()
	switch r := req.(type) {
	case *pb.TxnRequest:
		if len(r.GetCompare()) > 0 {
			return rpctypes.ErrGRPCRequestTooLarge
		}
	case *pb.PutRequest:
		if !s.slow {
			s.slow = true
			s.late = func() error { return invoke(context.WithoutCancel(ctx), method, r, new(pb.PutResponse), cc) }
			return rpctypes.ErrGRPCTimeout
		}
	case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest:
	default:
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	if s.late != nil {
		if err := s.late(); err != nil {
			return err
		}
		s.late = nil
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// TestTimeoutWithoutConditions: a put that is applied after its time was over is not sent again.
func TestTimeoutWithoutConditions(t *testing.T) {
	t.Parallel()
	from, to := startCluster(t), startCluster(t)
	var log slowLog
	mirrorOf(t, from, to, func(o *Options) {
		o.To.DialOptions = []grpc.DialOption{grpc.WithChainUnaryInterceptor(log.intercept)}
	})
	from.put("a", "1")
	awaitCopy(t, from, to)
	from.put("a", "2")
	awaitCopy(t, from, to)
	require.True(t, log.slow)
}
