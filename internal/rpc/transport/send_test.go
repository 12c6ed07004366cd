package transport

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestIdleWriterBuffers: a connection needs only two buffers, even if the writer is woken without
// data.
func TestIdleWriterBuffers(t *testing.T) {
	var o output
	send := func() {
		o.appendPing(pingAck, [8]byte{})
		b := o.takeFrames()
		o.appendPing(pingAck, [8]byte{})
		o.recycleBuffer(b)
		o.recycleBuffer(o.takeFrames())
		require.Nil(t, o.takeFrames())
		require.Nil(t, o.takeFrames())
	}
	send()
	require.Zero(t, testing.AllocsPerRun(100, send))
}

// TestSlowClient: a client that reads a large buffer slowly keeps its connection, and one that
// reads nothing loses it.
func TestSlowClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, client := net.Pipe()
		c := newConn(New(Config{}), server, nil, nil)
		c.mu.out.buf = make([]byte, 16*writeSize)
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			c.writeFrames()
		}()
		for range 15 {
			time.Sleep(writeTimeout / 3)
			_, err := io.ReadFull(client, make([]byte, writeSize))
			require.NoError(t, err)
		}
		stopped := time.Now()
		<-ended
		require.LessOrEqual(t, time.Since(stopped), writeTimeout)
		require.ErrorIs(t, c.sendState().failed, os.ErrDeadlineExceeded)
		require.EqualValues(t, 15*writeSize, c.nc.sent.Load())
	})
}

// TestSharedFrames: messages of a stream that are ready together share few frames, even if messages
// of other streams come between them.
func TestSharedFrames(t *testing.T) {
	const messages, streams = 300, 3
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	var all []*serverStream
	for i := range uint32(streams) {
		st := c.newStream(2*i+1, &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}, false)
		st.outbox.window = 20_000 // of the 65,535 bytes of the connection's window
		c.mu.streams[st.id] = st
		all = append(all, &serverStream{st: st, ctx: t.Context()})
	}
	want := map[uint32][]byte{}
	for i := range messages {
		for _, ss := range all {
			m := &testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, i%50)}}
			require.NoError(t, ss.SendMsg(inPlaceAnswer{m}))
			want[ss.st.id] = append(want[ss.st.id], framed(m)...)
		}
	}
	c.mu.Lock()
	c.fillOutput()
	sent := c.mu.out.takeFrames()
	c.mu.Unlock()
	got, frames := map[uint32][]byte{}, 0
	parse(t, sent, func(f http2.Frame) {
		if data, ok := f.(*http2.DataFrame); ok {
			got[data.StreamID] = append(got[data.StreamID], data.Data()...)
			frames++
		}
	})
	require.Equal(t, want, got)
	require.LessOrEqual(t, frames, 2*streams)
}

// TestSendWithoutWindow: messages that flow control holds back are taken without blocking up to the
// stream's quota, in few pieces, and are sent when the window grows.
func TestSendWithoutWindow(t *testing.T) {
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	st := c.newStream(1, &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}, false)
	c.mu.streams[st.id] = st
	ss := &serverStream{st: st, ctx: t.Context()}
	var want []byte
	m := &testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, 300)}}
	for ss.TrySend(inPlaceAnswer{m}) {
		want = append(want, framed(m)...)
	}
	require.LessOrEqual(t, len(want), streamQuota)
	require.Greater(t, len(want), streamQuota-400)
	require.EqualValues(t, len(want), st.outbox.pendingBytes)
	require.Less(t, len(st.outbox.pending), 12)
	c.mu.Lock()
	st.outbox.window = 1 << 20
	st.requeue()
	c.fillOutput()
	sent := c.mu.out.takeFrames()
	c.mu.Unlock()
	var got []byte
	parse(t, sent, func(f http2.Frame) {
		if data, ok := f.(*http2.DataFrame); ok {
			got = append(got, data.Data()...)
		}
	})
	require.Equal(t, want, got)
	require.Zero(t, c.sendState().held)
	require.True(t, ss.TrySend(inPlaceAnswer{m}))
}

// TestPooledPieces: a buffer is not reused while flow control holds back a part of its messages.
func TestPooledPieces(t *testing.T) {
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	c.mu.out.window = 1 << 30
	st := c.newStream(1, &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}, false)
	c.mu.streams[st.id] = st
	ss := &serverStream{st: st, ctx: t.Context()}

	var want, got []byte
	sendAllBut := func(rest int64) {
		c.mu.Lock()
		defer c.mu.Unlock()
		st.outbox.window = st.outbox.pendingBytes - rest
		st.requeue()
		c.fillOutput()
	}
	for i, size := range slices.Repeat([]int{20_000, 20_000, 300, 15_000, 15_000, 40_000}, 3) {
		m := &testpb.SimpleResponse{Payload: &testpb.Payload{Body: bytes.Repeat([]byte{byte(i)}, size)}}
		require.NoError(t, ss.SendMsg(inPlaceAnswer{m}))
		want = append(want, framed(m)...)
		sendAllBut(5000)
	}
	sendAllBut(0)

	parse(t, c.mu.out.takeFrames(), func(f http2.Frame) {
		if data, ok := f.(*http2.DataFrame); ok {
			got = append(got, data.Data()...)
		}
	})
	require.True(t, bytes.Equal(want, got))
}

// TestWaitingStreamsGoFirst: when the connection's window grows, streams that wait for it send
// before responses to requests that arrive with the update.
func TestWaitingStreamsGoFirst(t *testing.T) {
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	m := inPlaceAnswer{&testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, 1000)}}}
	send := func(id uint32) {
		st := c.newStream(id, &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}, false)
		st.outbox.window = 1 << 20
		c.mu.streams[id] = st
		require.True(t, (&serverStream{st: st, ctx: t.Context()}).TrySend(m))
	}
	c.mu.out.window = 0
	send(1)
	c.beginBatch()
	require.NoError(t, c.handleWindowUpdate(&http2.WindowUpdateFrame{Increment: 1500}))
	send(3)
	c.endBatch()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.fillOutput()
	var order []uint32
	parse(t, c.mu.out.takeFrames(), func(f http2.Frame) {
		if f.Header().Type == http2.FrameData {
			order = append(order, f.Header().StreamID)
		}
	})
	require.Equal(t, []uint32{1, 3}, order)
}

// TestTurnsOfStreams: streams get the same share of a connection's window, also if it grows by less
// than a frame of each.
func TestTurnsOfStreams(t *testing.T) {
	const streams, update = 10, 40_000
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range uint32(streams) {
		st := c.newStream(2*i+1, &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}, false)
		st.outbox.window = maxWindow
		c.mu.streams[st.id] = st
		st.queueData(piece{data: make([]byte, 1<<20)})
	}
	var frames []byte
	for range 50 {
		c.mu.out.window = update
		c.fillOutput()
		frames = append(frames, c.mu.out.takeFrames()...)
	}
	sent := map[uint32]int{}
	parse(t, frames, func(f http2.Frame) {
		if data, ok := f.(*http2.DataFrame); ok {
			sent[data.StreamID] += len(data.Data())
		}
	})
	require.Len(t, sent, streams)
	for id, n := range sent {
		require.InDelta(t, 50*update/streams, n, 2*maxFrame, "stream %d", id)
	}
}

// batchedAnswer is a message of a stream that leaves with a batch.
type batchedAnswer struct {
	inPlaceAnswer
	batch *request.ResponseBatch
}

func (batchedAnswer) MoreFollows() bool { return false }

func (b batchedAnswer) Batch() *request.ResponseBatch { return b.batch }

// TestBatchedMessages: the writer is woken once for the messages that a goroutine sends on several
// streams of a connection.
func TestBatchedMessages(t *testing.T) {
	c := newConn(newFuzzed(t), &tape{}, nil, nil)
	var batch request.ResponseBatch
	m := inPlaceAnswer{&testpb.SimpleResponse{Username: "x"}}
	for turn := range 2 {
		for i := range uint32(3) {
			header := &requestHeader{grpc: true, sharesFrames: true, contentType: grpcContentType}
			st := c.newStream(uint32(6*turn)+2*i+1, header, false)
			st.outbox.window = 1000
			require.True(t, (&serverStream{st: st, ctx: t.Context()}).TrySend(batchedAnswer{m, &batch}))
			require.Empty(t, c.wake)
		}
		batch.Send()
		require.Len(t, c.wake, 1)
		<-c.wake
		require.Zero(t, c.sendState().writeHolds)
	}
}

// heldAnswer is a response that holds a reservation.
type heldAnswer struct {
	Marshaler
	held *request.Reservation
}

func (a heldAnswer) Reservation() *request.Reservation { return a.held }

// blankAnswer is a response of so many bytes, which takes no memory.
type blankAnswer struct {
	heldAnswer
	size int
}

func (a blankAnswer) Size() int                { return a.size }
func (a blankAnswer) NextPart(b []byte) []byte { return b[:cap(b)] }

// TestAdmittedResponses: responses that the budget has admitted, however large, do not make their
// connection refuse other requests.
func TestAdmittedResponses(t *testing.T) {
	const size = 2 * maxHeld
	share, err := request.NewBudget(0).Grow(nil, size)
	require.NoError(t, err)
	p := start(t, func(cfg *Config) {
		cfg.Unary = func(
			ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
		) (any, error) {
			if info.FullMethod == "/grpc.testing.TestService/EmptyCall" {
				return next(ctx, req)
			}
			return blankAnswer{heldAnswer{held: share}, size}, nil
		}
	})
	r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1000})
	r.ask(1, "UnaryCall", &testpb.SimpleRequest{})
	r.until(func(f http2.Frame) bool { return f.Header().Type == http2.FrameData })

	r.ask(3, "EmptyCall", &testpb.Empty{})
	r.until(func(f http2.Frame) bool {
		require.NotEqual(t, http2.FrameRSTStream, f.Header().Type)
		return f.Header().StreamID == 3
	})
}

// TestDeliveries: a response tells what it waits for. Ending it resets its stream, or closes a
// connection that is stuck.
func TestDeliveries(t *testing.T) {
	slowtest.Skip(t)
	const size = 200_000
	for name, test := range map[string]struct {
		streamWindow, connectionWindow uint32
		awaitsConnection               bool
	}{
		"the window of the stream is closed":         {1000, 1 << 20, false},
		"the window of the connection is closed":     {1 << 20, 0, true},
		"the windows of both are closed":             {initialWindow, 0, true},
		"the window of the stream closed before all": {initialWindow - 1, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			budget, delivered := request.NewBudget(0), make(chan request.Delivery, 1)
			share, err := budget.Grow(nil, size)
			require.NoError(t, err)
			p := start(t, func(cfg *Config) {
				cfg.Unary = func(
					ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler,
				) (any, error) {
					if info.FullMethod == "/grpc.testing.TestService/EmptyCall" {
						return next(ctx, req)
					}
					delivered <- grpc.ServerTransportStreamFromContext(ctx).(request.Delivery)
					return heldAnswer{
						inPlaceAnswer{&testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, size)}}},
						share,
					}, nil
				}
			})
			r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: test.streamWindow})
			if test.connectionWindow > 0 {
				require.NoError(t, r.WriteWindowUpdate(0, test.connectionWindow))
			}
			r.ask(1, "UnaryCall", &testpb.SimpleRequest{})
			d := <-delivered
			want := int64(min(test.streamWindow, initialWindow+test.connectionWindow))
			require.Eventually(t, func() bool {
				return d.Progress().Sent == want && d.Progress().ConnectionSent >= want
			}, time.Minute, time.Millisecond)
			now := d.Progress()
			require.Greater(t, now.Sent+now.Unsent, int64(size))
			require.Equal(t, test.awaitsConnection, now.AwaitsConnection)

			d.Abort(test.awaitsConnection)
			require.Eventually(t, func() bool { return budget.Used() == 0 }, time.Minute, time.Millisecond)
			if test.awaitsConnection {
				code, debug := r.goAway()
				require.Equal(t, http2.ErrCodeEnhanceYourCalm, code)
				require.Equal(t, slowReaderReason, debug)
				return
			}
			r.until(func(f http2.Frame) bool {
				reset, ok := f.(*http2.RSTStreamFrame)
				return ok && reset.StreamID == 1 && reset.ErrCode == http2.ErrCodeEnhanceYourCalm
			})
			d.Abort(false) // it has ended
			require.NoError(t, r.WriteWindowUpdate(0, 1000))
			r.ask(3, "EmptyCall", &testpb.Empty{})
			r.ends(3)
		})
	}
}

// TestBuffers: get returns a buffer of at least the requested size, even after buffers of any size
// were returned with put.
func TestBuffers(t *testing.T) {
	var p bufferPool
	for _, n := range []int{
		0, 1, smallestBuffer / 2, smallestBuffer/2 + 1, smallestBuffer, smallestBuffer + 1, 100_000, largestBuffer - 1,
		largestBuffer, largestBuffer + 1,
	} {
		b := p.get(n)
		require.Empty(t, b)
		require.GreaterOrEqual(t, cap(b), n)
		require.LessOrEqual(t, cap(b), max(2*n, smallestBuffer), "no more than twice as much")
		p.put(b[:n])
		require.GreaterOrEqual(t, cap(p.get(n)), n)
	}
	for size := smallestBuffer / 2; size < 3*smallestBuffer; size += 1000 { // buffers that get has not created
		p.put(make([]byte, size))
		for n := range []int{smallestBuffer, 2 * smallestBuffer} {
			require.GreaterOrEqual(t, cap(p.get(n)), n)
		}
	}
}

// bomb is a Marshaler that panics when it is encoded.
type bomb int

func (b bomb) Size() int { return int(b) }

func (bomb) AppendTo([]byte) []byte { panic("as asked") }

// TestPanics: a panic outside of a handler fails only its request or its connection.
func TestPanics(t *testing.T) {
	var mu sync.Mutex
	var told []string
	budget, size := request.NewBudget(0), 0
	p := start(t, func(cfg *Config) {
		cfg.OnPanic = func(what string, p any) {
			mu.Lock()
			defer mu.Unlock()
			require.Equal(t, "as asked", p)
			told = append(told, what)
		}
		cfg.OnHeaderField = func(f hpack.HeaderField) {
			if f.Name == "bomb" {
				panic("as asked")
			}
		}
		cfg.Unary = func(
			ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
		) (any, error) {
			if size > 0 {
				share, err := budget.Grow(nil, int64(size))
				return heldAnswer{bomb(size), share}, err
			}
			return handler(ctx, req)
		}
	})
	c, ctx := dial(t, p.address), testContext(t)
	for _, size = range []int{8 << 10, 1 << 20} { // encoded in the output buffer, and in a separate one
		_, err := c.EmptyCall(ctx, &testpb.Empty{})
		require.Equal(t, codes.Internal, status.Code(err), err)
	}
	require.Zero(t, budget.Used(), "the reservation of a response that cannot be encoded is released")
	size = 0
	_, err := c.EmptyCall(ctx, &testpb.Empty{})
	require.NoError(t, err, "on the same connection")

	_, err = c.EmptyCall(metadata.AppendToOutgoingContext(ctx, "bomb", "1"), &testpb.Empty{})
	require.Error(t, err) // grpc-go may have retried
	_, err = c.EmptyCall(ctx, &testpb.Empty{}, grpc.WaitForReady(true))
	require.NoError(t, err, "on another")
	h2 := &http.Transport{Protocols: new(http.Protocols)}
	h2.Protocols.SetUnencryptedHTTP2(true)
	defer h2.CloseIdleConnections()
	_, err = (&http.Client{Transport: h2}).Get("http://" + p.address + "/panic") //nolint:bodyclose,noctx // it has none
	require.Error(t, err)
	mu.Lock()
	defer mu.Unlock()
	require.Equal(t, []string{"/grpc.testing.TestService/EmptyCall", "a connection", "/panic"},
		slices.Compact(told))
}
