package transport

import (
	"bytes"
	"encoding/binary"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	testpb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// floods are sequences of frames that cost a client almost nothing and can be repeated without end,
// by the name of the known attack. Each function sends the frames of one round.
var floods = map[string]func(r *raw, i int){
	"rapid reset, CVE-2023-44487": func(r *raw, i int) {
		id := uint32(2*i + 1)
		r.call(id, "EmptyCall")
		_ = r.WriteRSTStream(id, http2.ErrCodeCancel)
	},
	"made to reset by a window, CVE-2025-8671": func(r *raw, i int) {
		id := uint32(2*i + 1)
		r.call(id, "EmptyCall")
		_ = r.WriteRawFrame(http2.FrameWindowUpdate, 0, id, make([]byte, 4))
	},
	"made to reset by a header, CVE-2019-9514": func(r *raw, i int) {
		r.call(uint32(2*i+1), "EmptyCall", "connection", "close")
	},
	"made to reset by data": func(r *raw, i int) {
		id := uint32(2*i + 1)
		r.call(id, "StreamingInputCall", "content-length", "0")
		_ = r.WriteData(id, false, []byte{1})
	},
	"settings, CVE-2019-9515": func(r *raw, _ int) { _ = r.WriteSettings() },
	"priority, CVE-2019-9513": func(r *raw, _ int) { _ = r.WritePriority(1, http2.PriorityParam{StreamDep: 3}) },
	"small windows":           func(r *raw, _ int) { _ = r.WriteWindowUpdate(0, 1) },
	"unknown":                 func(r *raw, _ int) { _ = r.WriteRawFrame(0x99, 0, 0, nil) },
	"pings that are answers":  func(r *raw, _ int) { _ = r.WritePing(true, [8]byte{}) },
	"padding alone":           onStream(func(r *raw) { _ = r.WriteDataPadded(1, false, nil, make([]byte, 1)) }),
	"a byte in padding":       onStream(func(r *raw) { _ = r.WriteDataPadded(1, false, []byte{0}, make([]byte, 100)) }),
	"resets of an unopened stream": onStream(func(r *raw) {
		_ = r.WriteRSTStream(3, http2.ErrCodeCancel)
	}),
	"data of an unopened stream": onStream(func(r *raw) {
		_ = r.WriteData(3, false, []byte{0})
	}),
	"empty data, CVE-2019-9518": onStream(func(r *raw) {
		_ = r.WriteData(1, false, nil)
	}),
	"empty continuations, CVE-2024-27316": func(r *raw, i int) {
		if i == 0 {
			_ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: r.block(":method", "POST")})
		}
		_ = r.WriteContinuation(1, false, nil)
	},
	"full continuations, CVE-2024-27316": func(r *raw, i int) {
		if i == 0 {
			_ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: r.block(":method", "POST")})
		}
		_ = r.WriteContinuation(1, false, bytes.Repeat([]byte{0x82}, maxFrame)) // :method GET, encoded in one byte
	},
	"fields without names, CVE-2019-9516": func(r *raw, i int) {
		// Literals with an empty name and an empty value, three bytes each.
		_ = r.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      uint32(2*i + 1),
			BlockFragment: make([]byte, 3*100),
			EndHeaders:    true,
		})
	},
	"a field of the table over and over": func(r *raw, i int) {
		if i == 0 {
			r.call(1, "EmptyCall", "x", strings.Repeat("~", 4000))
		}
		_ = r.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      uint32(2*i + 3),
			BlockFragment: bytes.Repeat([]byte{0x80 | firstDynamic}, 100),
			EndHeaders:    true,
		})
	},
}

// onStream returns a flood on a single stream, whose handler reads all messages.
func onStream(frames func(*raw)) func(*raw, int) {
	return func(r *raw, i int) {
		if i == 0 {
			r.call(1, "StreamingInputCall")
		}
		frames(r)
	}
}

// stopTheClock keeps the budget from being refilled: on a busy machine a flood may be slower than
// the refill.
func stopTheClock(cfg *Config) {
	now := time.Now()
	cfg.clock = func() time.Time { return now }
}

// TestFloods: a flood ends the client's connection with ENHANCE_YOUR_CALM before it costs more than
// the budget.
func TestFloods(t *testing.T) {
	slowtest.Skip(t)
	for name, flood := range floods {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := dialRaw(t, start(t, stopTheClock))
			r.requireFloodEnds(func() {
				for i := range 3 * maxAllowance {
					flood(r, i)
				}
			})
		})
	}
}

// TestSavedReplies: data that a client has read allows a bounded number of useless frames, and no
// cancelled requests.
func TestSavedReplies(t *testing.T) {
	slowtest.Skip(t)
	for name, most := range map[string]int{
		"unknown":                     maxReplies,
		"rapid reset, CVE-2023-44487": 0,
		"made to reset by a header, CVE-2019-9514": 0,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := dialRaw(t, start(t, stopTheClock), http2.Setting{ID: http2.SettingInitialWindowSize, Val: maxWindow})
			require.NoError(t, r.WriteWindowUpdate(0, maxWindow-initialWindow))
			r.call(1, "StreamingOutputCall")
			output := &testpb.StreamingOutputCallRequest{}
			for earned := 0; earned < 2*maxReplies; earned += 1 << 20 / bytesPerReply {
				output.ResponseParameters = append(output.ResponseParameters, &testpb.ResponseParameters{Size: 1 << 20})
			}
			require.NoError(t, r.WriteData(1, true, framed(output)))
			r.ends(1)
			r.requireFloodEnds(func() {
				for i := range most + 3*maxAllowance {
					floods[name](r, i+1)
				}
				// fails if the server has closed the connection, which is expected
				_ = r.conn.(*net.TCPConn).CloseWrite()
			})
		})
	}
}

// only returns the single connection of a server.
func (p *place) only(t *testing.T) *conn {
	t.Helper()
	require.Eventually(t, func() bool { return len(p.all()) == 1 }, time.Minute, time.Millisecond)
	return p.all()[0]
}

// TestManyWindows: SETTINGS that change the windows of many streams use more of the client's budget
// than others.
func TestManyWindows(t *testing.T) {
	p := start(t, stopTheClock)
	r := dialRaw(t, p)
	const streams = 1600
	for i := range uint32(streams) {
		r.call(2*i+1, "FullDuplexCall")
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for i := range 2 * maxAllowance {
			// Only the last value in a frame is applied. Otherwise one frame would cost as much as
			// thousands.
			_ = r.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 7},
				http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(i % 2)})
		}
	}()
	taken := 0
	for {
		f, err := r.ReadFrame()
		require.NoError(t, err)
		if s, ok := f.(*http2.SettingsFrame); ok && s.IsAck() {
			taken++
		}
		if gone, ok := f.(*http2.GoAwayFrame); ok {
			require.Equal(t, http2.ErrCodeEnhanceYourCalm, gone.ErrCode)
			break
		}
	}
	require.Less(t, taken, maxAllowance/10)
	require.NoError(t, r.conn.Close())
	<-done
}

// TestShutWindows: responses without a window are not scanned until the window grows, and are sent
// then.
func TestShutWindows(t *testing.T) {
	p := start(t, nil)
	r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	const streams = 100
	held := int64(0)
	answer := framed(&testpb.SimpleResponse{
		Payload:  &testpb.Payload{Body: make([]byte, 1000)},
		Username: "/grpc.testing.TestService/UnaryCall",
	})
	for i := range uint32(streams) {
		r.ask(2*i+1, "UnaryCall", &testpb.SimpleRequest{ResponseSize: 1000})
		held += int64(len(answer))
	}
	c := p.only(t)
	state := func(want int64) func() bool {
		return func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return c.mu.out.queue.held == want && len(c.mu.out.queue.streams) == 0
		}
	}
	require.Eventually(t, state(held), time.Minute, time.Millisecond)
	require.NoError(t, r.WriteWindowUpdate(5, 5000))
	r.ends(5)
	require.Eventually(t, state(held-int64(len(answer))), time.Minute, time.Millisecond)
	require.NoError(t, r.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 5000}))
	require.NoError(t, r.WriteWindowUpdate(0, 1<<20))
	for range streams - 1 {
		r.ends(0)
	}
	require.Eventually(t, state(0), time.Minute, time.Millisecond)
}

// ends reads until a stream ends; 0 means any stream.
func (r *raw) ends(id uint32) {
	r.t.Helper()
	r.until(func(f http2.Frame) bool {
		h := f.Header()
		return h.Type == http2.FrameHeaders && h.Flags.Has(http2.FlagHeadersEndStream) && (id == 0 || h.StreamID == id)
	})
}

// TestShutConnection: responses that wait for the connection's window are dropped when their
// requests are reset.
func TestShutConnection(t *testing.T) {
	p := start(t, nil)
	r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
	const streams = 500
	for i := range uint32(streams) {
		r.ask(2*i+1, "UnaryCall", &testpb.SimpleRequest{ResponseSize: 2 * initialWindow})
	}
	c := p.only(t)
	waiting := func(most int) func() bool {
		return func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return len(c.mu.streams) == most && len(c.mu.out.queue.streams) <= 2*most+1 &&
				c.mu.out.queue.held <= int64(most)*(2*initialWindow+100)
		}
	}
	require.Eventually(t, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return len(c.mu.out.queue.streams) == streams
	}, time.Minute, time.Millisecond)
	for i := range uint32(streams - 1) {
		require.NoError(t, r.WriteRSTStream(2*i+1, http2.ErrCodeCancel))
	}
	require.NoError(t, r.WritePing(false, [8]byte{})) // wakes the writer
	require.Eventually(t, waiting(1), time.Minute, time.Millisecond)
	require.NoError(t, r.WriteWindowUpdate(0, 1<<20))
	r.ends(2*streams - 1)
}

// TestUnread: if a client with open windows does not read (CVE-2019-9517), responses are kept up to
// a limit, and further requests are refused.
func TestUnread(t *testing.T) {
	p := start(t, nil)
	r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: maxWindow})
	require.NoError(t, r.WriteWindowUpdate(0, maxWindow-initialWindow))
	const size = 8 << 20
	c := p.only(t)
	asked := uint32(0)
	full := func() bool {
		s := c.sendState()
		require.LessOrEqual(t, s.held, int64(maxHeld+2*size))
		require.LessOrEqual(t, s.unsent, maxUnsent)
		return s.held > maxHeld
	}
	answered := func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, st := range c.mu.streams {
			if !st.outbox.finished {
				return false
			}
		}
		return c.mu.out.lastStream+1 == 2*asked
	}
	ask := func() {
		r.ask(2*asked+1, "UnaryCall", &testpb.SimpleRequest{ResponseSize: size})
		asked++
	}
	for !full() {
		require.Less(t, asked, uint32(2*maxHeld/size), "all are taken")
		ask()
		// One request at a time, because responses in progress do not count as held yet.
		require.Eventually(t, answered, time.Minute, time.Millisecond)
	}
	// The socket still accepts some of the held data, so the next request may be accepted, but
	// never all of these.
	first := 2*asked + 1
	for range 4 {
		ask()
		require.Eventually(t, answered, time.Minute, time.Millisecond)
	}
	r.until(func(f http2.Frame) bool {
		reset, ok := f.(*http2.RSTStreamFrame)
		if ok {
			require.Equal(t, http2.ErrCodeRefusedStream, reset.ErrCode)
			require.GreaterOrEqual(t, reset.StreamID, first)
		}
		return ok
	})
}

// TestResetHandlers: handlers that continue after their streams were reset count towards the limit,
// so that a client cannot exceed it by resets.
func TestResetHandlers(t *testing.T) {
	const most = 10
	p := start(t, func(cfg *Config) { cfg.MaxConcurrentStreams = most })
	r := dialRaw(t, p)
	running := func(n int64) func() bool { return func() bool { return p.service.running.Load() == n } }
	id := uint32(1)
	for i := range int64(2 * most) {
		r.ask(id, "UnaryCall", &testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Message: "block"}})
		require.Eventually(t, running(i+1), time.Minute, time.Millisecond)
		require.NoError(t, r.WriteRSTStream(id, http2.ErrCodeCancel))
		id += 2
	}
	// ask reports whether the request was answered, not refused.
	ask := func() (answered bool) {
		r.ask(id, "EmptyCall", &testpb.Empty{})
		r.until(func(f http2.Frame) bool {
			reset, refused := f.(*http2.RSTStreamFrame)
			if refused {
				require.Equal(t, http2.ErrCodeRefusedStream, reset.ErrCode)
			}
			answered = !refused
			return f.Header().StreamID == id
		})
		id += 2
		return answered
	}
	require.False(t, ask())
	close(p.service.block)
	require.Eventually(t, ask, time.Minute, time.Millisecond)
}

// TestBodiesLeaveRoom: requests that are not gRPC leave room for large messages on their
// connection, however long they take and whether or not their bodies end.
func TestBodiesLeaveRoom(t *testing.T) {
	for name, c := range map[string]struct {
		ended bool
		size  uint32 // of the message
	}{
		"ended":                 {true, 400 << 10},
		"open":                  {false, 400 << 10},
		"open, a large message": {false, 40 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			r := dialRaw(t, start(t, func(cfg *Config) { cfg.MaxRecvBytes = func() int { return 48 << 20 } }))
			id := uint32(1)
			for range 4 * maxBodies / bodyWindow {
				fields := r.block(":method", "POST", ":scheme", "http", ":path", "/wait", ":authority", "a",
					"content-type", "application/json")
				require.NoError(t,
					r.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: fields, EndHeaders: true}))
				require.NoError(t, r.WriteData(id, c.ended, []byte("{}")))
				id += 2
			}
			r.call(id, "UnaryCall")
			require.NoError(t, r.WriteData(id, false, binary.BigEndian.AppendUint32([]byte{0}, c.size)))
			require.NoError(t, r.WritePing(false, [8]byte{1}))
			window := uint32(initialWindow)
			r.until(func(f http2.Frame) bool {
				if w, ok := f.(*http2.WindowUpdateFrame); ok && w.StreamID == id {
					window += w.Increment
				}
				ping, ok := f.(*http2.PingFrame)
				return ok && ping.IsAck()
			})
			require.GreaterOrEqual(t, window, c.size)
		})
	}
}
