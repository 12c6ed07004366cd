package transport

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// task is a call with a payload of some size. It returns nil, or an error that the end of its
// context explains.
type task func(ctx context.Context, c testpb.TestServiceClient, r *rand.Rand) error

var tasks = []task{
	func(ctx context.Context, c testpb.TestServiceClient, r *rand.Rand) error {
		size := r.Int32N(200_000)
		resp, err := c.UnaryCall(ctx, &testpb.SimpleRequest{ResponseSize: size, Payload: sized(r)})
		if err == nil && len(resp.GetPayload().GetBody()) != int(size) {
			return errors.New("an answer of another size")
		}
		return err
	},
	func(ctx context.Context, c testpb.TestServiceClient, r *rand.Rand) error {
		_, err := c.UnaryCall(ctx, &testpb.SimpleRequest{ResponseSize: 10, Payload: sized(r)},
			grpc.UseCompressor(gzip.Name))
		return err
	},
	func(ctx context.Context, c testpb.TestServiceClient, r *rand.Rand) error {
		ss, err := c.StreamingInputCall(ctx)
		if err != nil {
			return err
		}
		sum := 0
		for range r.IntN(5) {
			p := sized(r)
			if err := ss.Send(&testpb.StreamingInputCallRequest{Payload: p}); err != nil {
				break // CloseAndRecv returns the error
			}
			sum += len(p.GetBody())
		}
		resp, err := ss.CloseAndRecv()
		if err == nil && int(resp.GetAggregatedPayloadSize()) != sum {
			return errors.New("another sum than was sent")
		}
		return err
	},
	func(ctx context.Context, c testpb.TestServiceClient, r *rand.Rand) error {
		ss, err := c.FullDuplexCall(ctx)
		if err != nil {
			return err
		}
		for range r.IntN(5) {
			want := []*testpb.ResponseParameters{{Size: r.Int32N(100_000)}, {Size: r.Int32N(10)}}
			_ = ss.Send(&testpb.StreamingOutputCallRequest{ResponseParameters: want}) // Recv returns the error
			for range want {
				if _, err = ss.Recv(); err != nil {
					return err
				}
			}
		}
		_ = ss.CloseSend() // it cannot fail
		if _, err = ss.Recv(); errors.Is(err, io.EOF) {
			return nil
		}
		return err
	},
}

// sized returns a payload. Most are small, some exceed the window of a stream.
func sized(r *rand.Rand) *testpb.Payload {
	n := r.IntN(1000)
	if r.IntN(8) == 0 {
		n = r.IntN(maxReceived - 1000)
	}
	return &testpb.Payload{Body: make([]byte, n)}
}

// TestLoad: many concurrent calls of all kinds, some of them cancelled, all end and leave no state
// on the server.
func TestLoad(t *testing.T) {
	p := start(t, nil)
	small := []grpc.DialOption{grpc.WithInitialWindowSize(1 << 16), grpc.WithInitialConnWindowSize(1 << 16)}
	clients := []testpb.TestServiceClient{dial(t, p.address), dial(t, p.address, small...)}
	var calling sync.WaitGroup
	for i := range 20 {
		calling.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(i)))
			for n := range 30 {
				assert.NoError(t, try(t, clients[i%len(clients)], r), "call %d of %d", n, i)
			}
		})
	}
	calling.Wait()
	for _, c := range p.all() {
		require.Eventually(t, func() bool { return c.left() == "" }, time.Minute, time.Millisecond, "%s", c.left())
	}
	require.Eventually(t, func() bool { return p.service.running.Load() == 0 }, time.Minute, time.Millisecond)
}

// try runs a task, and may cancel it.
func try(t *testing.T, c testpb.TestServiceClient, r *rand.Rand) error {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	cancelled := r.IntN(4) == 0
	if cancelled {
		timer := time.AfterFunc(time.Duration(r.IntN(2000))*time.Microsecond, cancel)
		defer timer.Stop()
	}
	err := tasks[r.IntN(len(tasks))](ctx, c, r)
	if cancelled && status.Code(err) == codes.Canceled {
		return nil
	}
	return err
}

// all returns the server's connections.
func (p *place) all() (all []*conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.mu.conns {
		all = append(all, c)
	}
	return all
}

// left describes the state that a connection still has of requests, "" for none.
func (c *conn) left() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	held := []int64{
		int64(len(c.mu.streams)), c.mu.headerBytes, c.mu.out.queue.held,
		int64(len(c.mu.out.queue.streams) - c.mu.out.queue.closed),
		c.mu.partialBytes, c.mu.bodyGrants, c.intake.Waiting(),
	}
	if !slices.ContainsFunc(held, func(n int64) bool { return n != 0 }) {
		return ""
	}
	return fmt.Sprint(
		"streams, their headers, answers, streams that wait, parts of messages, windows for large ones, who waits for those: ", held)
}

// habit describes the frames that a client library sends in reply to the server's, besides its
// requests.
type habit struct {
	ownEnd  bool // requests end with an empty DATA frame
	lateEnd bool // that frame follows the response
	resets  bool // the client resets a stream if the response arrives before the end of its request
	// each DATA frame is acknowledged on both windows; otherwise a window is updated when half of
	// it is used
	each    bool
	probes  bool // the client answers DATA with a ping that measures the round trip, unless one is pending
	flushes bool // before such a ping the client updates the connection's window by the data received
}

var habits = map[string]habit{
	"grpc-go":   {probes: true, flushes: true},
	"C core":    {each: true, probes: true},
	"grpc-java": {probes: true},
	".NET":      {ownEnd: true, probes: true},
	"grpc-js":   {},
	"Rust's h2": {probes: true, resets: true},
	"Dart":      {ownEnd: true, lateEnd: true, each: true},
	"Envoy":     {ownEnd: true, each: true, resets: true},
}

// mimic is a client that behaves like a library.
type mimic struct {
	*raw
	habit
	in  *bufio.Reader
	out *bufio.Writer

	last    uint32 // newest stream ID
	unread  int    // bytes received since the last window update
	pinging bool
}

func newMimic(t *testing.T, p *place, h habit) *mimic {
	m := &mimic{raw: dialRaw(t, p), habit: h}
	m.in, m.out = bufio.NewReaderSize(m.conn, 64<<10), bufio.NewWriterSize(m.conn, 64<<10)
	m.Framer = http2.NewFramer(m.out, m.in)
	return m
}

// ask sends a unary request.
func (m *mimic) ask(id uint32) {
	m.call(id, "EmptyCall")
	alone := !m.ownEnd && !m.resets
	require.NoError(m.t, m.WriteData(id, alone, framed(&testpb.Empty{})))
	if m.ownEnd && !m.lateEnd && !m.resets {
		require.NoError(m.t, m.WriteData(id, true, nil))
	}
}

// read processes a frame and replies as the library does. It reports whether the frame ended a
// stream.
func (m *mimic) read() (ended bool) {
	if m.in.Buffered() == 0 {
		require.NoError(m.t, m.out.Flush())
	}
	frame, err := m.ReadFrame()
	require.NoError(m.t, err)
	switch f := frame.(type) {
	case *http2.GoAwayFrame:
		require.Fail(m.t, "the connection was ended", "%v %s", f.ErrCode, f.DebugData())
	case *http2.RSTStreamFrame:
		require.Fail(m.t, "a stream was reset", "%v", f.ErrCode)
	case *http2.SettingsFrame:
		if !f.IsAck() {
			require.NoError(m.t, m.WriteSettingsAck())
		}
	case *http2.PingFrame:
		if m.pinging = m.pinging && !f.IsAck(); !f.IsAck() {
			require.NoError(m.t, m.WritePing(true, f.Data))
		}
	case *http2.DataFrame:
		m.acknowledge(f)
	case *http2.HeadersFrame:
		if !f.StreamEnded() {
			return false
		}
		switch {
		case m.resets:
			require.NoError(m.t, m.WriteRSTStream(f.StreamID, http2.ErrCodeNo))
		case m.lateEnd:
			require.NoError(m.t, m.WriteData(f.StreamID, true, nil))
		}
		return true
	}
	return false
}

// acknowledge sends window updates for received data.
func (m *mimic) acknowledge(f *http2.DataFrame) {
	m.unread += int(f.Length)
	if m.each || m.unread > initialWindow/2 || m.flushes && !m.pinging {
		require.NoError(m.t, m.WriteWindowUpdate(0, uint32(m.unread)))
		m.unread = 0
	}
	if m.each {
		require.NoError(m.t, m.WriteWindowUpdate(f.StreamID, f.Length))
	}
	if m.probes && !m.pinging {
		m.pinging = true
		require.NoError(m.t, m.WritePing(false, [8]byte{2}))
	}
}

// TestHabits: no client library loses its connection or a response because of the frames that it
// sends in reply, however many requests it makes.
func TestHabits(t *testing.T) {
	slowtest.Skip(t)
	for name, h := range habits {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := start(t, func(cfg *Config) {
				stopTheClock(cfg)
				cfg.KeepAlive.MinTime = time.Hour
			})
			m := newMimic(t, p, h)
			// The number of requests exceeds the allowance, so the replies must be covered by what
			// the client gets.
			for _, atOnce := range []int{1, 100, 3000} {
				m.talk(t, 4*maxAllowance/10, atOnce)
			}
			require.Zero(t, p.Floods())
		})
	}
}

// talk makes a number of requests, some of them concurrently, and reads the responses.
func (m *mimic) talk(t *testing.T, requests, atOnce int) {
	t.Helper()
	asked, answered := 0, 0
	for answered < requests {
		for asked < requests && asked-answered < atOnce {
			m.last += 2
			m.ask(m.last - 1)
			asked++
		}
		if m.read() {
			answered++
		}
	}
}

// caller is a connection whose client sends unary requests, one batch per read, and discards the
// responses.
type caller struct {
	tape
	batch  []byte
	ids    []int // offsets of the stream IDs in a batch
	left   int   // number of requests left
	next   uint32
	rest   []byte
	length int // number of requests in a batch
}

// newCaller returns the client of n requests. Each request has a HEADERS frame and the frames that
// data writes.
func newCaller(n, length int, data func(fr *http2.Framer, id uint32)) *caller {
	var block, first, frames bytes.Buffer
	enc := hpack.NewEncoder(&block)
	encode := func() []byte {
		block.Reset()
		for i := 0; i < len(unaryFields); i += 2 {
			// writing to a buffer cannot fail
			_ = enc.WriteField(hpack.HeaderField{Name: unaryFields[i], Value: unaryFields[i+1]})
		}
		return bytes.Clone(block.Bytes())
	}
	first.WriteString(http2.ClientPreface)
	fr := http2.NewFramer(&first, nil)
	_ = fr.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
	_ = fr.WriteWindowUpdate(0, maxWindow-initialWindow)
	// adds the fields to the HPACK table
	_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: encode(), EndHeaders: true})
	_ = fr.WriteRSTStream(1, http2.ErrCodeCancel)
	c := &caller{left: n, next: 3, length: length}
	c.said.Write(first.Bytes())
	indexed := encode()
	fr = http2.NewFramer(&frames, nil)
	for range length {
		_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: indexed, EndHeaders: true})
		data(fr, 1)
	}
	c.batch = frames.Bytes()
	for at := 0; at < len(c.batch); {
		c.ids = append(c.ids, at+5)
		at += frameHeader + int(binary.BigEndian.Uint32(c.batch[at:])>>8)
	}
	return c
}

func (c *caller) Read(p []byte) (int, error) {
	if c.said.Len() > 0 {
		return c.said.Read(p)
	}
	if len(c.rest) == 0 {
		if c.left <= 0 {
			return 0, io.EOF
		}
		each := len(c.ids) / c.length
		for i, at := range c.ids {
			binary.BigEndian.PutUint32(c.batch[at:], c.next+2*uint32(i/each))
		}
		c.next += 2 * uint32(c.length)
		c.left -= c.length
		c.rest = c.batch
	}
	n := copy(p, c.rest)
	c.rest = c.rest[n:]
	return n, nil
}

func (c *caller) Write(p []byte) (int, error) { return len(p), nil }

// BenchmarkUnary measures a request that is answered on the reader, without the cost of sockets.
func BenchmarkUnary(b *testing.B) {
	request := framed(&testpb.SimpleRequest{})
	for name, data := range map[string]func(*http2.Framer, uint32){
		"end with the message": func(fr *http2.Framer, id uint32) { _ = fr.WriteData(id, true, request) },
		"end in its own frame": func(fr *http2.Framer, id uint32) {
			_ = fr.WriteData(id, false, request)
			_ = fr.WriteData(id, true, nil)
		},
	} {
		b.Run(name, func(b *testing.B) {
			s := newFuzzed(b)
			answer := constant(make([]byte, 200))
			s.HandleNonBlocking("/grpc.testing.TestService/UnaryCall", Room{Headroom: 5, Tailroom: 64},
				func(c *Call) bool {
					c.Respond(answer)
					c.Release()
					return true
				})
			s.cfg.clock = func() time.Time { return time.Now() }
			b.ReportAllocs()
			var nc net.Conn = newCaller(b.N, 32, data)
			newConn(s, nc, nil, http.HandlerFunc(web)).serve("")
			if n := s.Floods(); n > 0 {
				b.Fatal("the client was taken for a flood")
			}
		})
	}
}

// constant is a Marshaler with fixed contents.
type constant []byte

func (c constant) Size() int { return len(c) }

func (c constant) AppendTo(b []byte) []byte { return append(b, c...) }
