package etcdapi

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// reader is a client that can stop reading from its connection.
type reader struct {
	*grpc.ClientConn
	kv   pb.KVClient
	conn net.Conn
	mu   struct {
		sync.Mutex
		paused chan struct{} // until it is closed; nil while it reads
	}
}

func (r *reader) pause() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.paused = make(chan struct{})
}

func (r *reader) resume() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.paused != nil {
		close(r.mu.paused)
		r.mu.paused = nil
	}
}

type pausedConn struct {
	net.Conn
	r *reader
}

func (c *pausedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.r.mu.Lock()
	paused := c.r.mu.paused
	c.r.mu.Unlock()
	if paused != nil {
		<-paused
	}
	return n, err
}

// served serves the fixture, and returns a function that connects to it.
func (f *fixture) served() (dial func() *reader) {
	f.t.Helper()
	server, _, _ := f.newServer()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(f.t, err)
	served := make(chan error, 1)
	go func() { served <- server.Serve(rpc.Endpoint{Listener: ln, Plain: true, GRPC: true}) }()
	f.t.Cleanup(func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel() // some tests leave responses unread
		_ = server.Shutdown(ctx)
		require.NoError(f.t, <-served)
	})
	return func() *reader {
		r := &reader{}
		r.ClientConn, err = grpc.NewClient("passthrough:///"+ln.Addr().String(),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				c, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
				r.conn = c
				return &pausedConn{c, r}, err
			}))
		require.NoError(f.t, err)
		r.kv = pb.NewKVClient(r.ClientConn)
		f.t.Cleanup(func() {
			r.resume()
			_ = r.Close()
		})
		return r
	}
}

// everything is a request for all keys.
var everything = &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}

// putLargeValues puts n keys of size bytes and limits the memory of responses in flight to limit
// bytes.
func (f *fixture) putLargeValues(n, size int, limit int64) *request.Budget {
	f.t.Helper()
	f.services.options.ResponseBudget = request.NewBudget(limit)
	for i := range n {
		f.put(fmt.Sprintf("k%04d", i), string(bytes.Repeat([]byte{'v'}, size)))
	}
	return f.services.options.ResponseBudget
}

// limitResponse sets --max-response-bytes.
func (f *fixture) limitResponse(bytes int64) {
	settings := *f.services.options.Live.Load()
	settings.MaxResponseBytes = bytes
	f.services.options.Live.Store(&settings)
}

// TestResponseLimitAboveGRPCs: --max-response-bytes does not allow more than a message of gRPC can
// hold.
func TestResponseLimitAboveGRPCs(t *testing.T) {
	f := newFixture(t)
	f.limitResponse(8 << 30)
	reserved := f.services.makeReserver()
	require.ErrorContains(t, reserved.Reserve(0, 2<<30), "trying to send message larger than max")
}

// awaitUsed waits until used accepts the memory in use, while the transport finishes its work.
func awaitUsed(t *testing.T, b *request.Budget, used func(int64) bool) {
	t.Helper()
	for !used(b.Used()) {
		require.NoError(t, t.Context().Err())
		runtime.Gosched()
	}
}

func isZero(n int64) bool { return n == 0 }

// requireWaits makes a request, requires that it waits for memory, and cancels it.
func requireWaits(ctx context.Context, t *testing.T, b *request.Budget, name string, ask func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- ask(ctx) }()
	require.Eventually(t, func() bool { return b.Waiting() == 1 || len(done) > 0 }, time.Minute, time.Millisecond)

	cancel()
	require.Equal(t, codes.Canceled, status.Code(<-done), name)
	awaitWaiting(t, b, 0)
}

func awaitWaiting(t *testing.T, b *request.Budget, n int) {
	t.Helper()
	require.Eventually(t, func() bool { return b.Waiting() == int64(n) }, time.Minute, time.Millisecond)
}

// TestWaitingRequests: each kind of request is answered after its wait, with the permissions that
// its user has by then.
func TestWaitingRequests(t *testing.T) {
	all := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}
	txn := func(text string) func(*secured) error {
		return func(s *secured) error { return errorOf(s.kv.Txn(s.u, parse(t, &pb.TxnRequest{}, expand(text)))) }
	}
	for name, ask := range map[string]func(*secured) error{
		"range": func(s *secured) error { return errorOf(s.kv.Range(s.u, all)) },
		"read":  txn(`success:R("a" range_end:"b")`),
		"write": txn(`success:P("a") success:R("a" range_end:"b")`),
		"delete": func(s *secured) error {
			return errorOf(s.kv.DeleteRange(s.u,
				&pb.DeleteRangeRequest{Key: all.Key, RangeEnd: all.RangeEnd, PrevKv: true}))
		},
		"lease": func(s *secured) error {
			return errorOf(s.lease.LeaseTimeToLive(s.u, &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true}))
		},
		"stream": func(s *secured) error {
			stream, err := s.kv.RangeStream(s.u, all)
			if err != nil {
				return err
			}
			return errorOf(stream.Recv())
		},
	} {
		for _, want := range []codes.Code{codes.OK, codes.PermissionDenied} {
			t.Run(fmt.Sprint(name, " ", want), func(t *testing.T) {
				s := newSecured(t)
				b := s.putLargeValues(0, 0, 1<<20)
				require.NoError(t, errorOf(s.lease.LeaseGrant(s.root, &pb.LeaseGrantRequest{ID: 7, TTL: 60})))
				long := &pb.PutRequest{Key: bytes.Repeat([]byte("a"), 300<<10), Lease: 7}
				require.NoError(t, errorOf(s.kv.Put(s.root, long)))

				held, done := b.Resize(nil, 1<<20), make(chan error, 1)
				go func() { done <- ask(s) }()
				awaitWaiting(t, b, 1)
				require.Equal(t, held.Bytes(), b.Used(), "a waiting request holds memory")
				if want == codes.PermissionDenied {
					require.NoError(t, errorOf(s.auth.RoleDelete(s.root, &pb.AuthRoleDeleteRequest{Role: "r"})))
				}

				held.Release()
				require.Equal(t, want, status.Code(<-done))
				awaitUsed(t, b, isZero)
			})
		}
	}
}

// TestResponsesInProgress: responses to clients that do not read keep their memory reserved, and
// further requests wait when the budget is exhausted.
func TestResponsesInProgress(t *testing.T) {
	f := newFixture(t)
	const answer = 64 * 32 << 10 // and a little
	b := f.putLargeValues(64, 32<<10, 3*answer+answer/2)
	dial := f.served()
	idle := make([]*reader, 3)
	var asked sync.WaitGroup
	for i := range idle {
		r := dial()
		_, err := r.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k")})
		require.NoError(t, err)
		r.pause()
		idle[i] = r
		asked.Go(func() { _, _ = r.kv.Range(f.ctx, everything) })
	}
	awaitUsed(t, b, func(n int64) bool { return n >= 3*answer })
	require.Less(t, b.Used(), int64(3*answer+answer/4))

	busy := dial()
	requests := map[string]func(ctx context.Context) error{
		"range": func(ctx context.Context) error { return errorOf(busy.kv.Range(ctx, everything)) },
		"transaction": func(ctx context.Context) error {
			return errorOf(busy.kv.Txn(ctx, parse(t, &pb.TxnRequest{}, expand(`success:R("k" range_end:"l")`))))
		},
		"transaction that writes": func(ctx context.Context) error {
			return errorOf(busy.kv.Txn(ctx,
				parse(t, &pb.TxnRequest{}, expand(`success:P("x" "1") success:R("k" range_end:"l")`))))
		},
		"delete": func(ctx context.Context) error {
			return errorOf(busy.kv.DeleteRange(ctx,
				&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true}))
		},
	}
	for name, ask := range requests {
		requireWaits(f.ctx, t, b, name, ask)
	}
	require.Less(t, b.Used(), int64(3*answer+answer/4), "a canceled request is counted")
	count, err := busy.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	require.NoError(t, err)
	require.EqualValues(t, 64, count.GetCount(), "a canceled request changed something")
	_, err = busy.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k0001")})
	require.NoError(t, err, "what fits is answered")

	require.NoError(t, idle[0].conn.Close(), "a client that goes gives back what it held")
	awaitUsed(t, b, func(n int64) bool { return n < 3*answer })
	res, err := busy.kv.Range(f.ctx, everything)
	require.NoError(t, err)
	require.Len(t, res.GetKvs(), 64)
	for _, r := range idle {
		r.resume()
	}
	asked.Wait()
	awaitUsed(t, b, isZero)
}

// TestLoneResponseFits: a response larger than the budget is sent if no other one is in flight.
func TestLoneResponseFits(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(10, 10<<10, 50<<10)
	r := f.served()()
	for _, o := range []*pb.RangeRequest{
		everything, {Key: []byte{0}, RangeEnd: []byte{0}, SortTarget: pb.RangeRequest_VALUE, Limit: 1},
	} {
		res, err := r.kv.Range(f.ctx, o)
		require.NoError(t, err)
		require.NotEmpty(t, res.GetKvs())
		awaitUsed(t, b, isZero)
	}
	del, err := r.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	require.NoError(t, err)
	require.Len(t, del.GetPrevKvs(), 10)
	awaitUsed(t, b, isZero)
}

// TestResponseTooLong: a request whose response would be too long is refused before it is executed.
func TestResponseTooLong(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(10, 10<<10, 1<<30)
	f.limitResponse(50 << 10)
	r := f.served()()
	_, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	for i := range 6 {
		_, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: bytes.Repeat([]byte{'a' + byte(i)}, 10<<10), Lease: 7})
		require.NoError(t, err)
	}
	before := f.member.state.AcquireView().KV.CurrentRevision()
	for name, ask := range map[string]func() error{
		"range": func() error { return errorOf(r.kv.Range(f.ctx, everything)) },
		"sorted": func() error {
			return errorOf(r.kv.Range(f.ctx,
				&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte{0}, SortTarget: 1, SortOrder: 2}))
		},
		"keys": func() error {
			return errorOf(r.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true}))
		},
		"read": func() error {
			return errorOf(r.kv.Txn(f.ctx,
				parse(t, &pb.TxnRequest{},
					expand(`success:R("k0" range_end:"k0003") success:R("k0003" range_end:"l")`))))
		},
		"write": func() error {
			return errorOf(r.kv.Txn(f.ctx,
				parse(t, &pb.TxnRequest{},
					expand(`success:P("x" "1") success:{request_txn:{failure:R("k" range_end:"l")}}`))))
		},
		"delete": func() error {
			return errorOf(r.kv.DeleteRange(f.ctx,
				&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true}))
		},
		"lease keys": func() error {
			return errorOf(pb.NewLeaseClient(r).LeaseTimeToLive(f.ctx,
				&pb.LeaseTimeToLiveRequest{ID: 7, Keys: true}))
		},
	} {
		err := ask()
		require.Equal(t, codes.ResourceExhausted, status.Code(err), "%s: %v", name, err)
		require.Regexp(t, `dolmen: the answer is longer than 51200 bytes: \d+; ask for pages`, err.Error(), name)
	}
	require.Equal(t, before, f.member.state.AcquireView().KV.CurrentRevision(),
		"what was refused changed something")
	awaitUsed(t, b, isZero)
	_, err = pb.NewLeaseClient(r).LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{ID: 7})
	require.NoError(t, err)
	res, err := r.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 3})
	require.NoError(t, err)
	require.Len(t, res.GetKvs(), 3)
	del, err := r.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	require.NoError(t, err)
	require.EqualValues(t, 16, del.GetDeleted(), "an answer without the key-values is short")
}

// TestLongResponseAfterWrite: a write that returns at most one key-value is not measured before its
// proposal, so its response is sent even if it exceeds the limit.
func TestLongResponseAfterWrite(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(3, 10<<10, 1<<30)
	f.limitResponse(5 << 10)
	r := f.served()()
	put, err := r.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("k0000"), PrevKv: true})
	require.NoError(t, err)
	require.Len(t, put.GetPrevKv().GetValue(), 10<<10)
	txn, err := r.kv.Txn(f.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k0001")}}},
		{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("new")}}},
	}})
	require.NoError(t, err)
	require.Len(t, txn.GetResponses()[0].GetResponseRange().GetKvs()[0].GetValue(), 10<<10)
	del, err := r.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte("k0002"), PrevKv: true})
	require.NoError(t, err)
	require.Len(t, del.GetPrevKvs()[0].GetValue(), 10<<10)
	awaitUsed(t, b, isZero)
}

// TestStreamIsBounded: a client that reads a long range slowly occupies memory for a few pieces,
// and for smaller ones while the budget is short. When the budget is exhausted, a stream that has
// begun continues.
func TestStreamIsBounded(t *testing.T) {
	f := newFixture(t)
	const piece = 256 << 10
	b := f.putLargeValues(300, 16<<10, 4*piece)
	f.services.options.Live.Store(&live.Settings{MaxRequestBytes: piece, MaxTxnOps: 128})
	dial := f.served()
	slow := dial()
	stream, err := slow.kv.RangeStream(f.ctx, everything)
	require.NoError(t, err)
	_, err = stream.Recv()
	require.NoError(t, err)
	slow.pause()
	awaitUsed(t, b, func(n int64) bool { return n == piece })

	// Another client takes so much of the budget that a third one gets small pieces.
	hog := dial()
	_, err = hog.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k")})
	require.NoError(t, err)
	hog.pause()
	gone := make(chan error, 1)
	go func() {
		_, err := hog.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 30})
		gone <- err
	}()
	awaitUsed(t, b, func(n int64) bool { return n > 2*piece })
	third, err := dial().kv.RangeStream(f.ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	keys := 0
	for err == nil {
		var res *pb.RangeStreamResponse
		if res, err = third.Recv(); err == nil {
			keys += len(res.GetRangeResponse().GetKvs())
			require.LessOrEqual(t, b.Used(), b.Limit())
		}
	}
	require.ErrorIs(t, err, io.EOF)
	require.Equal(t, 300, keys)
	slow.resume()
	sum := 10
	for err = nil; err == nil; {
		var res *pb.RangeStreamResponse
		if res, err = stream.Recv(); err == nil {
			sum += len(res.GetRangeResponse().GetKvs())
			require.LessOrEqual(t, b.Used(), b.Limit())
		}
	}
	require.ErrorIs(t, err, io.EOF)
	require.Equal(t, 300, sum)
	hog.resume()
	require.NoError(t, <-gone)
	awaitUsed(t, b, isZero)
}

// TestStreamOfUnequalValues: the length of a piece is limited regardless of the size of earlier
// values.
func TestStreamOfUnequalValues(t *testing.T) {
	f := newFixture(t)
	f.services.options.Live.Store(&live.Settings{MaxRequestBytes: 64 << 10, MaxTxnOps: 128})
	f.putLargeValues(400, 10, 1<<30)
	for i := range 40 {
		f.put(fmt.Sprintf("l%02d", i), string(make([]byte, 40<<10)))
	}
	pieces, err := f.stream(everything)
	require.NoError(t, err)
	keys := 0
	for _, p := range pieces {
		size := 0
		for _, kv := range p.GetKvs() {
			size += len(kv.GetValue())
		}
		require.Less(t, size, 80<<10)
		keys += len(p.GetKvs())
	}
	require.Equal(t, 440, keys)
}

// TestPutsAndWatchesAreCounted: responses that cannot be refused are counted while their client
// does not read.
func TestPutsAndWatchesAreCounted(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(8, 512<<10, 1<<20)
	r := f.served()()
	w := openWatch(t, r)
	r.pause()
	for range 4 {
		f.put("k0000", string(make([]byte, 600<<10)))
	}
	awaitUsed(t, b, func(n int64) bool { return n > 600<<10 })
	r.resume()
	for seen := 0; seen < 4; {
		res, err := w.Recv()
		require.NoError(t, err)
		seen += len(res.GetEvents())
	}
	awaitUsed(t, b, isZero)
	put, err := r.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("k0001"), PrevKv: true})
	require.NoError(t, err)
	require.Len(t, put.GetPrevKv().GetValue(), 512<<10)
	awaitUsed(t, b, isZero)
}

// TestSmallResponsesAreFree: the budget adds no allocations to a read of a single key.
func TestSmallResponsesAreFree(t *testing.T) {
	f := newFixture(t)
	f.put("k", "v")
	v := f.member.state.AcquireView()
	defer v.Release()
	o := mvcc.RangeOptions{Key: []byte("k")}
	bare := testing.AllocsPerRun(100, func() { _, _ = v.KV.Range(o) })
	counted := testing.AllocsPerRun(100, func() {
		a := &rangeResponse{reserver: f.services.makeReserver()}
		if err := a.readRange(v, o); err != nil {
			t.Error(err)
		}
	})
	require.LessOrEqual(t, counted, bare+1, "one for the answer itself, which there was before")
	require.Zero(t, f.services.options.ResponseBudget.Used())
}

// repeatNumbered repeats a text n times, with the number of the repetition in place of %d.
func repeatNumbered(n int, text string) string {
	var b strings.Builder
	for i := range n {
		b.WriteString(" " + strings.ReplaceAll(text, "%d", fmt.Sprintf("%04d", i)))
	}
	return b.String()
}

// TestWritesAreMeasured: a transaction waits before it enters the log if there is no memory
// for the values that it loads or returns.
func TestWritesAreMeasured(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(64, 32<<10, 2<<20)
	share, err := b.Grow(nil, 1<<20)
	require.NoError(t, err)
	before := f.member.proposed
	for name, text := range map[string]string{
		"a range":              `success:P("x") success:R("k" range_end:"l")`,
		"sorted by value":      `success:P("x") success:R("k" range_end:"l" limit:1 sort_target:VALUE sort_order:ASCEND)`,
		"by value in a branch": `success:P("x") failure:T(success:R("k" range_end:"l" limit:1 sort_target:VALUE sort_order:DESCEND))`,
		"points":               `success:P("x")` + repeatNumbered(40, `success:R("k%d")`),
		"previous of puts":     repeatNumbered(40, `success:P("k%d" prev_kv:true)`),
		"previous of deletes":  repeatNumbered(40, `success:D("k%d" prev_kv:true)`),
		"a third and two thirds": `success:P("x")` + repeatNumbered(20, `success:R("k%d")`) +
			`success:T(failure:{request_range:{key:"k" range_end:"k0020"}})`,
		"what it has written": `success:P("x" value:"` + strings.Repeat("v", 32<<10) + `")` +
			repeatNumbered(40, `success:R("x")`),
		"ranges of what it writes": `success:P("x" value:"` + strings.Repeat("v", 32<<10) + `")` +
			repeatNumbered(40, `success:R("x" range_end:"y")`),
	} {
		txn := parse(t, &pb.TxnRequest{}, expand(text))
		requireWaits(f.ctx, t, b, name, func(ctx context.Context) error { return errorOf(f.kv.Txn(ctx, txn)) })
		require.EqualValues(t, 1<<20, b.Used(), name)
	}
	require.Equal(t, before, f.member.proposed)
	for name, text := range map[string]string{
		"little": `success:P("x")` + repeatNumbered(10, `success:R("k%d")`),
		"one of two branches": `success:P("x")` + repeatNumbered(20, `success:R("k%d")`) +
			repeatNumbered(20, `failure:R("k%d")`),
		"keys, and a count": `success:P("x") success:R("k" range_end:"l" keys_only:true) success:R("k" range_end:"l" count_only:true)`,
		"few":               `success:P("x") success:R("k0001") success:R("k" range_end:"l" limit:3)`,
		"what it writes, once": `success:P("y" value:"` + strings.Repeat("v", 32<<10) +
			`") success:R("y") success:R("x")`,
		"writes without answers": repeatNumbered(40, `success:P("z%d")`),
	} {
		_, err := f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, expand(text)))
		require.NoError(t, err, name)
		require.EqualValues(t, 1<<20, b.Used(), name)
	}
	share.Release()
	res, err := f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{},
		expand(`success:P("x") success:R("k" range_end:"l" limit:1 sort_target:VALUE sort_order:ASCEND)`)))
	require.NoError(t, err)
	require.Len(t, res.GetResponses()[1].GetResponseRange().GetKvs(), 1)
	require.Zero(t, b.Used())

	// No memory is reserved for a single key-value, because it is no longer than a request.
	share = b.Resize(nil, 3<<20)
	_, err = f.kv.Txn(f.ctx, parse(t, &pb.TxnRequest{}, expand(`success:P("x") failure:R("k0001")`)))
	require.NoError(t, err)
	share.Release()
}

// TestMeasuringComesAfterPermission: a request without permission is refused for that reason, even
// if the budget has no room.
func TestMeasuringComesAfterPermission(t *testing.T) {
	s := newSecured(t)
	for i := range 64 {
		require.NoError(t,
			errorOf(s.kv.Put(s.root, &pb.PutRequest{Key: fmt.Appendf(nil, "k%04d", i), Value: make([]byte, 32<<10)})))
	}
	b := s.putLargeValues(0, 0, 1<<20)
	share := b.Resize(nil, 1<<20)
	defer share.Release()
	ask := map[string]func(context.Context) error{
		"delete": func(ctx context.Context) error {
			return errorOf(s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{
				Key:      []byte("k"),
				RangeEnd: []byte("l"),
				PrevKv:   true,
			}))
		},
		"transaction": func(ctx context.Context) error {
			return errorOf(
				s.kv.Txn(ctx, parse(t, &pb.TxnRequest{}, expand(`success:P("x") success:R("k" range_end:"l")`))))
		},
	}
	for name, call := range ask {
		require.Equal(t, rpctypes.ErrGRPCUserEmpty.Error(), fmt.Sprint(call(s.ctx)), name)
		require.Equal(t, rpctypes.ErrGRPCInvalidAuthToken.Error(),
			fmt.Sprint(call(metadata.AppendToOutgoingContext(s.ctx, rpctypes.TokenFieldNameGRPC, "nonsense"))), name)
		require.Equal(t, rpctypes.ErrGRPCPermissionDenied.Error(), fmt.Sprint(call(s.u)), name)
		requireWaits(s.root, t, b, name, call)
	}
	// Permissions for the keys of a lease are only checked when the transaction is applied.
	require.NoError(t, errorOf(s.lease.LeaseGrant(s.root, &pb.LeaseGrantRequest{ID: 7, TTL: 60})))
	require.NoError(t, errorOf(s.kv.Put(s.root, &pb.PutRequest{Key: []byte("k"), Lease: 7})))
	leased := parse(t, &pb.TxnRequest{}, expand(`success:P("a" lease:7) success:R("a") success:R("b")`))
	require.Equal(t, rpctypes.ErrGRPCPermissionDenied.Error(), fmt.Sprint(errorOf(s.kv.Txn(s.u, leased))))
	require.NoError(t, errorOf(s.kv.Txn(s.root, leased)))
}

// TestPanicsReleaseMemory: a request that panics releases the memory it has reserved.
func TestPanicsReleaseMemory(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(8, 32<<10, 1<<20)
	f.member.hub = nil // what is applied panics
	require.Panics(t, func() {
		_, _ = kvServer{f.services}.deleteRange(f.ctx,
			&pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), PrevKv: true})
	})
	require.Panics(t, func() {
		_, _ = kvServer{f.services}.txn(f.ctx,
			parse(t, &pb.TxnRequest{}, expand(`success:P("x") success:R("k" range_end:"l")`)))
	})
	require.Zero(t, b.Used())
}

// TestWatchResponsesCountOnce: while a response is sent in fragments, the budget counts the current
// message and the events that remain for later ones, and no event twice.
func TestWatchResponsesCountOnce(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(0, 0, 8<<20)
	res := &watch.Response{Fragment: true}
	for i := range 8 {
		kv := mvcc.KeyValue{Key: fmt.Appendf(nil, "k%d", i), Value: make([]byte, 600<<10)}
		res.Events = append(res.Events, watch.Event{KV: kv.Encode()})
	}
	for _, fragment := range []bool{false, true} {
		res.Fragment = fragment
		whole := eventsSize(res.Events, false)
		held, most, messages := b.ResizeChunk(nil, int64(whole)), int64(0), 0
		d := &callbackStream{sent: func(v any) {
			most = max(most, b.Used())
			messages++
			if h := rpc.ReservationOf(v); h != nil {
				h.Release()
			}
		}}
		require.NoError(t, watchServer{Services: f.services}.sendResponse(d, &watchMessage{response: res}, func(n int) {
			held = b.ResizeChunk(held, int64(n))
		}))
		require.Less(t, most, int64(whole)+1000)
		require.Equal(t, fragment, messages > 1)
		require.Zero(t, b.Used())
	}
}

// callbackStream is a stream that passes each sent message to a function.
type callbackStream struct {
	grpc.ServerStream
	sent func(any)
}

func (s *callbackStream) SendMsg(v any) error {
	s.sent(v)
	return nil
}

// TestStalledWatchesLeaveRoom: watches whose clients do not read, live or behind, do not cause
// other requests to be refused.
func TestStalledWatchesLeaveRoom(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(2, 400<<10, 4<<20)
	dial := f.served()
	const clients = 12
	for range clients {
		r := dial()
		openWatch(t, r)
		r.pause()
	}
	for range 3 {
		f.put("k0000", string(make([]byte, 600<<10)))
	}
	awaitUsed(t, b, func(n int64) bool { return n > clients*600<<10 })
	res, err := dial().kv.Range(f.ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	require.Len(t, res.GetKvs(), 2)
	require.Zero(t, b.Refused())
}

// TestResponseInParts: the parts of a response are its encoding, wherever they end.
func TestResponseInParts(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, keys := range []int{0, 1, 300} {
		res := mvcc.RangeResult{Revision: 1 << 40, Count: int64(keys) + 1<<40, More: keys > 1}
		for range keys {
			kv := make([]byte, 1+random.IntN(3000))
			for i := range kv {
				kv[i] = byte(random.Uint32())
			}
			res.KVs = append(res.KVs, kv)
		}
		for size := 1 << 10; size < 1<<10+70; size++ {
			a := &rangeResponse{header: request.Header{Cluster: 1 << 60, Member: 1 << 61, Term: 7}, result: res}
			want := a.AppendTo(nil)
			var got []byte
			for buf := make([]byte, 0, size); len(got) < len(want); {
				part := a.NextPart(buf)
				require.NotEmpty(t, part)
				require.LessOrEqual(t, len(part), size)
				got = append(got, part...)
			}
			require.True(t, bytes.Equal(want, got), "%d keys in parts of %d", keys, size)
		}
	}
}

// TestResponseFitsMemory: a response that does not fit into memory is refused before anything is
// read, and the error names pages. Garbage is collected only if there may be too little memory.
func TestResponseFitsMemory(t *testing.T) {
	f := newFixture(t)
	b := f.putLargeValues(300, 10<<10, 1<<20)
	free, collected := int64(0), 0
	f.services.options.FreeMemory = func(_ context.Context, collect bool) (int64, error) {
		if collect {
			collected++
			return free, nil
		}
		return free / 2, nil
	}
	r := f.served()()
	for _, test := range []struct {
		free      int64
		fits      bool
		collected int
	}{{2 << 20, false, 1}, {4 << 20, true, 1}, {100 << 20, true, 0}} {
		free, collected = test.free, 0
		_, err := r.kv.Range(f.ctx, everything)
		require.Equal(t, test.collected, collected)
		if test.fits {
			require.NoError(t, err)
		} else {
			require.Equal(t, codes.ResourceExhausted, status.Code(err))
			require.ErrorContains(t, err,
				fmt.Sprintf("this member has %d MiB left; ask for pages (--limit)", free>>20))
		}
		awaitUsed(t, b, isZero)
	}
	free = 0
	res, err := r.kv.Range(f.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 20})
	require.NoError(t, err, "a page")
	require.Len(t, res.GetKvs(), 20)
	_, err = r.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	require.ErrorContains(t, err, "ask for pages")
	require.EqualValues(t, 300, f.member.state.AcquireView().KV.KeyCount())
	require.EqualValues(t, 1<<18, request.NewBudget(1<<20).LargeResponse())
}
