package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// raw is a client that sends arbitrary frames.
type raw struct {
	*http2.Framer
	t    *testing.T
	conn net.Conn
	enc  *hpack.Encoder
	buf  bytes.Buffer
}

func dialRaw(t *testing.T, p *place, settings ...http2.Setting) *raw {
	t.Helper()
	conn, err := net.Dial("tcp", p.address)
	require.NoError(t, err)
	require.NoError(t, conn.SetDeadline(time.Now().Add(3*time.Minute)))
	t.Cleanup(func() { _ = conn.Close() })
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	r := &raw{Framer: http2.NewFramer(conn, conn), t: t, conn: conn}
	r.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	r.enc = hpack.NewEncoder(&r.buf)
	require.NoError(t, r.WriteSettings(settings...))
	return r
}

func (r *raw) block(fields ...string) []byte {
	r.buf.Reset()
	for i := 0; i < len(fields); i += 2 {
		require.NoError(r.t, r.enc.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]}))
	}
	return bytes.Clone(r.buf.Bytes())
}

func (r *raw) call(id uint32, method string, more ...string) {
	block := r.block(
		append([]string{":method", "POST", ":scheme", "http", ":path", "/grpc.testing.TestService/" + method,
			":authority", "a", "content-type", "application/grpc", "te", "trailers"}, more...)...)
	// Write errors are ignored, because reading reports the end of the connection.
	_ = r.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block, EndHeaders: true})
}

// ask makes a unary call.
func (r *raw) ask(id uint32, method string, m proto.Message) {
	r.t.Helper()
	r.call(id, method)
	require.NoError(r.t, r.WriteData(id, true, framed(m)))
}

// requireFloodEnds sends frames until the server ends the connection because of a flood.
func (r *raw) requireFloodEnds(send func()) {
	r.t.Helper()
	done := make(chan struct{})
	go func() {
		defer close(done)
		send()
	}()
	code, debug := r.goAway()
	require.Equal(r.t, http2.ErrCodeEnhanceYourCalm, code)
	require.Equal(r.t, errFlood.debug, debug)
	require.NoError(r.t, r.conn.Close())
	<-done
}

func framed(m proto.Message) []byte {
	b, _ := proto.Marshal(m)
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(b))), b...)
}

// until reads frames until f returns true.
func (r *raw) until(f func(http2.Frame) bool) {
	r.t.Helper()
	for {
		frame, err := r.ReadFrame()
		require.NoError(r.t, err)
		if f(frame) {
			return
		}
	}
}

// goAway reads until the server has closed the connection, and returns the code and text of the
// GOAWAY.
func (r *raw) goAway() (code http2.ErrCode, debug string) {
	r.t.Helper()
	for {
		frame, err := r.ReadFrame()
		if err != nil {
			require.NotEmpty(r.t, debug, "no GOAWAY before %v", err)
			return code, debug
		}
		if g, ok := frame.(*http2.GoAwayFrame); ok {
			code, debug = g.ErrCode, string(g.DebugData())
		}
	}
}

// TestPings: a client may ping at the configured interval, and no more often.
func TestPings(t *testing.T) {
	r := dialRaw(t, start(t, func(c *Config) { c.KeepAlive.MinTime = time.Hour }))
	for range maxPingStrikes + 2 {
		require.NoError(t, r.WritePing(false, [8]byte{1}))
	}
	code, debug := r.goAway()
	require.Equal(t, http2.ErrCodeEnhanceYourCalm, code)
	require.Equal(t, "too_many_pings", debug)

	p := newPingPolicy(0, false)
	now := time.Now()
	require.True(t, p.allow(now, false))
	for range 100 {
		require.True(t, p.allow(now, true), "it has got something meanwhile")
	}
	for range 10 {
		now = now.Add(defaultPingMinTime)
		require.True(t, p.allow(now, false))
	}
	for range maxPingStrikes {
		require.True(t, p.allow(now, false))
	}
	require.False(t, p.allow(now, false))
}

// TestFreePings: on a port that serves gRPC and HTTP over TLS, pings are limited only by the budget
// against floods.
func TestFreePings(t *testing.T) {
	s := newFuzzed(t)
	s.cfg.KeepAlive.MinTime = time.Hour
	stopTheClock(&s.cfg)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if nc, err := ln.Accept(); err == nil {
			newConn(s, nc, &tls.ConnectionState{}, http.HandlerFunc(web)).serve("")
		}
	}()
	r := dialRaw(t, &place{address: ln.Addr().String()})
	for i := range byte(100) {
		if i == 50 {
			r.call(1, "FullDuplexCall")
		}
		require.NoError(t, r.WritePing(false, [8]byte{i}))
		r.until(func(f http2.Frame) bool {
			ping, ok := f.(*http2.PingFrame)
			return ok && ping.Data == [8]byte{i}
		})
	}
	r.requireFloodEnds(func() { r.pings(3 * maxAllowance) })
	<-ended
	require.NoError(t, ln.Close())
}

// TestHeaderList: a header list that is too large fails its request, but not the connection,
// whether it has many fields or a single large one.
func TestHeaderList(t *testing.T) {
	r := dialRaw(t, start(t, nil))
	for i, size := range []int{maxHeaderList - 100, maxHeaderList + 100} {
		id := uint32(4*i + 1)
		block := r.block(":method", "POST", ":scheme", "http", ":path", "/", ":authority", "a", "x",
			strings.Repeat("~", size))
		require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:10000]}))
		for block = block[10000:]; len(block) > 0; {
			n := min(len(block), 10000)
			require.NoError(t, r.WriteContinuation(id, n == len(block), block[:n]))
			block = block[n:]
		}
		r.until(func(f http2.Frame) bool {
			reset, ok := f.(*http2.RSTStreamFrame)
			if ok {
				require.Equal(t, http2.ErrCodeFrameSize, reset.ErrCode)
			}
			return ok
		})
		r.ask(id+2, "UnaryCall", &testpb.SimpleRequest{})
		r.ends(id + 2)
	}
}

// TestLargeMessages: messages that exceed their streams' windows take turns, and all of them arrive
// in any order of frames.
func TestLargeMessages(t *testing.T) {
	p := start(t, func(c *Config) { c.MaxRecvBytes = func() int { return 48 << 20 } })
	r := dialRaw(t, p, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
	const streams, size = 4, 40 << 20 // two of them exceed the intake
	full := framed(&testpb.SimpleRequest{Payload: &testpb.Payload{Body: make([]byte, size)}})
	windows, rest, whole := map[uint32]int{}, map[uint32][]byte{}, initialWindow
	for i := range uint32(streams) {
		r.call(2*i+1, "UnaryCall")
		windows[2*i+1], rest[2*i+1] = initialWindow, full
	}
	answered, granted := 0, map[uint32]bool{}
	for answered < streams {
		for id, b := range rest {
			for len(b) > 0 && windows[id] > 0 && whole > 0 {
				n := min(len(b), windows[id], whole, maxFrame)
				require.NoError(t, r.WriteData(id, n == len(b), b[:n]))
				windows[id] -= n
				whole -= n
				b = b[n:]
			}
			rest[id] = b
		}
		r.until(func(f http2.Frame) bool {
			switch f := f.(type) {
			case *http2.WindowUpdateFrame:
				if f.StreamID == 0 {
					whole += int(f.Increment)
				} else {
					windows[f.StreamID] += int(f.Increment)
					granted[f.StreamID] = granted[f.StreamID] || f.Increment > size/2
				}
				return true
			case *http2.SettingsFrame:
				v, ok := f.Value(http2.SettingInitialWindowSize)
				if ok {
					for id := range windows {
						windows[id] += int(v) - initialWindow
					}
				}
				return ok
			case *http2.MetaHeadersFrame:
				if f.StreamEnded() {
					answered++
					require.Empty(t, rest[f.StreamID])
					return true
				}
			case *http2.GoAwayFrame:
				require.Fail(t, "the connection was ended", "%v %s", f.ErrCode, f.DebugData())
			}
			return false
		})
	}
	require.Len(t, granted, streams)
}

// TestRefused: streams above the limit are refused, and the client may retry them.
func TestRefused(t *testing.T) {
	p := start(t, func(c *Config) { c.MaxConcurrentStreams = 2 })
	r := dialRaw(t, p)
	for id := uint32(1); id <= 5; id += 2 {
		r.call(id, "FullDuplexCall")
	}
	r.until(func(f http2.Frame) bool {
		reset, ok := f.(*http2.RSTStreamFrame)
		if ok {
			require.Equal(t, uint32(5), reset.StreamID)
			require.Equal(t, http2.ErrCodeRefusedStream, reset.ErrCode)
		}
		return ok
	})
}

// TestHandlersEnd: the contexts of handlers end when the client disconnects or resets a stream, and
// when the server is cut.
func TestHandlersEnd(t *testing.T) {
	for name, end := range map[string]func(r *raw, p *place){
		"reset":  func(r *raw, _ *place) { require.NoError(t, r.WriteRSTStream(1, http2.ErrCodeCancel)) },
		"closed": func(r *raw, _ *place) { require.NoError(t, r.conn.Close()) },
		"garbage": func(r *raw, _ *place) {
			require.NoError(t, r.WriteRawFrame(http2.FramePing, 0, 1, make([]byte, 8)))
		},
		"cut": func(_ *raw, p *place) {
			ctx, cancel := context.WithCancel(context.Background())
			cancel()
			require.ErrorIs(t, p.Shutdown(ctx), context.Canceled)
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := start(t, nil)
			r := dialRaw(t, p)
			r.call(1, "FullDuplexCall")
			require.Eventually(t, func() bool { return p.service.running.Load() == 1 }, time.Minute, time.Millisecond)
			end(r, p)
			require.Eventually(t, func() bool { return p.service.running.Load() == 0 }, time.Minute, time.Millisecond)
		})
	}
}

// TestShutdown: requests in progress are completed, new ones are refused, and the client learns
// which ones were served.
func TestShutdown(t *testing.T) {
	p := start(t, nil)
	c := dial(t, p.address)
	ctx := testContext(t)
	answered := make(chan error, 1)
	go func() {
		_, err := c.UnaryCall(ctx, &testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Message: "block"}})
		answered <- err
	}()
	require.Eventually(t, func() bool { return p.service.running.Load() == 1 }, time.Minute, time.Millisecond)
	stopped := make(chan error, 1)
	go func() { stopped <- p.Shutdown(ctx) }()
	require.ErrorIs(t, <-p.served, ErrStopped)
	p.served <- nil
	require.Empty(t, stopped)
	close(p.service.block)
	require.NoError(t, <-answered)
	require.NoError(t, <-stopped)
	_, err := c.EmptyCall(ctx, &testpb.Empty{})
	require.Error(t, err)
}

// TestKeepAlive: a client that does not answer pings loses its connection; one that does keeps it.
func TestKeepAlive(t *testing.T) {
	p := start(t, func(c *Config) {
		c.KeepAlive = KeepAlive{Interval: 20 * time.Millisecond, Timeout: 50 * time.Millisecond}
	})
	r := dialRaw(t, p)
	pings := 0
	for {
		f, err := r.ReadFrame()
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		if ping, ok := f.(*http2.PingFrame); ok {
			if pings++; pings < 4 {
				require.NoError(t, r.WritePing(true, ping.Data))
			}
		}
	}
	require.Equal(t, 4, pings)
}

// TestLateEnd: a client that ends its side after its message gets one response, of one handler
// call.
func TestLateEnd(t *testing.T) {
	for name, end := range map[string]func(r *raw){
		"data":        func(r *raw) { require.NoError(t, r.WriteData(1, true, nil)) },
		"another one": func(r *raw) { require.NoError(t, r.WriteData(1, true, framed(&testpb.SimpleRequest{}))) },
		"header and end": func(r *raw) {
			block := r.block("x-trailer", "v")
			require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      1,
				BlockFragment: block,
				EndHeaders:    true,
				EndStream:     true,
			}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := start(t, nil)
			r := dialRaw(t, p)
			r.call(1, "UnaryCall")
			require.NoError(t, r.WriteData(1, false,
				framed(&testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Message: "block"}})))
			require.Eventually(t, func() bool { return p.service.running.Load() == 1 }, time.Minute, time.Millisecond)
			end(r)
			require.NoError(t, r.WritePing(false, [8]byte{3}))
			r.until(func(f http2.Frame) bool { ping, ok := f.(*http2.PingFrame); return ok && ping.IsAck() })
			require.Equal(t, int64(1), p.service.running.Load())
			close(p.service.block)
			r.until(func(f http2.Frame) bool {
				h, ok := f.(*http2.MetaHeadersFrame)
				if ok && h.StreamEnded() {
					require.Equal(t, "0", statusOf(h))
				}
				return ok && h.StreamEnded()
			})
		})
	}
}

func statusOf(h *http2.MetaHeadersFrame) string {
	for _, f := range h.Fields {
		if f.Name == "grpc-status" {
			return f.Value
		}
	}
	return ""
}

// TestWeb: requests that are not gRPC get the response of the HTTP handler.
func TestWeb(t *testing.T) {
	p := start(t, nil)
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	transport := &http.Transport{Protocols: &protocols}
	t.Cleanup(transport.CloseIdleConnections)
	client := &http.Client{Transport: transport}
	get := func(method, path, body string) (int, string, http.Header, error) {
		r, err := http.NewRequestWithContext(testContext(t), method, "http://"+p.address+path, strings.NewReader(body))
		require.NoError(t, err)
		res, err := client.Do(r)
		if err != nil {
			return 0, "", nil, err
		}
		text, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		return res.StatusCode, string(text), res.Header, nil
	}
	code, text, header, err := get(http.MethodGet, "/", "")
	require.NoError(t, err)
	require.Equal(t, "hello "+p.address, text)
	require.Equal(t, http.StatusOK, code)
	require.Equal(t, "text/plain; charset=utf-8", header.Get("Content-Type"))
	large := strings.Repeat("0123456789", 100_000)
	code, text, _, err = get(http.MethodPost, "/echo", large)
	require.NoError(t, err)
	require.Equal(t, http.StatusAccepted, code)
	require.Equal(t, large, text)
	_, _, _, err = get(http.MethodGet, "/panic", "")
	require.Error(t, err)
	code, text, header, err = get(http.MethodHead, "/", "")
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, code)
	require.Empty(t, text)
	require.NotNil(t, header)
}

// inPlaceAnswer is a response that implements Marshaler.
type inPlaceAnswer struct{ proto.Message }

func (a inPlaceAnswer) Size() int { return proto.Size(a.Message) }

func (a inPlaceAnswer) AppendTo(b []byte) []byte {
	b, _ = proto.MarshalOptions{}.MarshalAppend(b, a.Message)
	return b
}

// TestNonBlocking: a method that is answered on the reader returns the same as its handler.
func TestNonBlocking(t *testing.T) {
	p := start(t, nil)
	direct := 0
	p.HandleNonBlocking("/grpc.testing.TestService/UnaryCall", Room{Headroom: 5, Tailroom: 64}, func(c *Call) bool {
		var r testpb.SimpleRequest
		require.NoError(t, proto.Unmarshal(c.Message(), &r))
		if r.GetResponseStatus().GetCode() != 0 {
			return false
		}
		direct++
		b, from := c.Buffer()
		require.Equal(t, c.Message(), b[from:])
		require.Equal(t, 5, from)
		require.GreaterOrEqual(t, cap(b)-len(b), 64)
		v, ok := c.Field("x-text")
		require.Equal(t, ok, v != "")
		c.Respond(inPlaceAnswer{
			&testpb.SimpleResponse{Payload: &testpb.Payload{Body: make([]byte, r.GetResponseSize())}, Username: v},
		})
		require.Equal(t, r.GetResponseSize() <= 16_000, c.Release(), "a longer response waits for its turn")
		return true
	})
	c := dial(t, p.address)
	ctx := testContext(t)
	for _, size := range []int32{0, 1, 16_000, 16_384, 100_000, 3_000_000} {
		resp, err := c.UnaryCall(ctx, &testpb.SimpleRequest{ResponseSize: size})
		require.NoError(t, err)
		require.Len(t, resp.GetPayload().GetBody(), int(size))
	}
	_, err := c.UnaryCall(ctx, &testpb.SimpleRequest{
		ResponseStatus: &testpb.EchoStatus{Code: 5, Message: "by the handler"},
	})
	require.ErrorContains(t, err, "by the handler")
	require.Equal(t, 6, direct)
}

// TestRefusedConnectionServesNothing: every kind of request on a refused connection gets the reason
// as its error.
func TestRefusedConnectionServesNothing(t *testing.T) {
	p := start(t, func(c *Config) { c.CountConnection = func(net.Addr) (func(), string) { return nil, "too many" } })
	message := framed(&testpb.StreamingOutputCallRequest{ResponseParameters: []*testpb.ResponseParameters{{Size: 1}}})
	for name, begin := range map[string]func(*raw){
		"unary": func(r *raw) {
			r.call(1, "UnaryCall")
			_ = r.WriteData(1, true, framed(&testpb.SimpleRequest{}))
		},
		"unary without a message": func(r *raw) { r.call(1, "UnaryCall"); _ = r.WriteData(1, true, nil) },
		"server stream":           func(r *raw) { r.call(1, "StreamingOutputCall"); _ = r.WriteData(1, true, message) },
		"client stream":           func(r *raw) { r.call(1, "StreamingInputCall"); _ = r.WriteData(1, true, message) },
		"both stream":             func(r *raw) { r.call(1, "FullDuplexCall"); _ = r.WriteData(1, false, message) },
	} {
		t.Run(name, func(t *testing.T) {
			r := dialRaw(t, p)
			begin(r)
			r.until(func(f http2.Frame) bool {
				_, data := f.(*http2.DataFrame)
				require.False(t, data, "it was served")
				head, ok := f.(*http2.MetaHeadersFrame)
				if ok {
					require.Equal(t, []string{"8", "too many"},
						[]string{field(head, "grpc-status"), field(head, "grpc-message")})
				}
				return ok
			})
		})
	}
	t.Run("HTTP", func(t *testing.T) {
		h2 := &http.Transport{Protocols: new(http.Protocols)}
		h2.Protocols.SetUnencryptedHTTP2(true)
		defer h2.CloseIdleConnections()
		resp, err := (&http.Client{Transport: h2}).Post("http://"+p.address+"/echo", "text/plain",
			strings.NewReader("served")) //nolint:noctx // it ends at once
		require.NoError(t, err)
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		require.NoError(t, resp.Body.Close())
		require.Equal(t, http.StatusTooManyRequests, resp.StatusCode)
		require.Equal(t, "1", resp.Header.Get("Retry-After"))
		require.Equal(t, "too many\n", string(body))
	})
}

// field returns the first value of a header field.
func field(head *http2.MetaHeadersFrame, name string) string {
	for _, f := range head.Fields {
		if f.Name == name {
			return f.Value
		}
	}
	return ""
}

// TestRefusedConnections: a refused client gets the reason, first the frames that HTTP/2 requires,
// and holds no place in the count.
func TestRefusedConnections(t *testing.T) {
	slowtest.Skip(t)
	var open atomic.Int64
	p := start(t, func(c *Config) {
		c.CountConnection = func(net.Addr) (func(), string) {
			if open.Add(1) > 1 {
				open.Add(-1)
				return nil, "too many"
			}
			return func() { open.Add(-1) }, ""
		}
	})
	first := dialRaw(t, p)
	ping := func(f http2.Frame) bool { return f.Header().Type == http2.FramePing }
	require.NoError(t, first.WritePing(false, [8]byte{}))
	first.until(ping)

	second := dialRaw(t, p)
	frame, err := second.ReadFrame()
	require.NoError(t, err)
	require.IsType(t, &http2.SettingsFrame{}, frame)
	second.call(1, "UnaryCall")
	_ = second.WriteData(1, true, framed(&testpb.SimpleRequest{}))
	second.until(func(f http2.Frame) bool {
		head, ok := f.(*http2.MetaHeadersFrame)
		if ok {
			require.Equal(t, []string{"8", "too many"},
				[]string{field(head, "grpc-status"), field(head, "grpc-message")})
		}
		return ok
	})
	code, debug := second.goAway()
	require.Equal(t, http2.ErrCodeEnhanceYourCalm, code)
	require.Equal(t, "too many", debug)
	require.Eventually(t, func() bool { return p.Connections() == 1 }, time.Minute, time.Millisecond,
		"it does not wait for the client")
	require.Zero(t, p.Floods())

	require.NoError(t, first.conn.Close())
	require.Eventually(t, func() bool { return open.Load() == 0 }, time.Minute, time.Millisecond)
	third := dialRaw(t, p)
	require.NoError(t, third.WritePing(false, [8]byte{}))
	third.until(ping)
}

// TestHeadersWithTooMuchPadding: the rest of such a header block must not reach the previous block,
// which a running handler reads.
func TestHeadersWithTooMuchPadding(t *testing.T) {
	t.Parallel()
	r := dialRaw(t, start(t, nil))
	r.call(1, "StreamingInputCall")

	const padLength = 200 // more than the frame has
	require.NoError(t, r.WriteRawFrame(http2.FrameHeaders, http2.FlagHeadersPadded, 1, []byte{padLength, 0}))

	r.until(func(f http2.Frame) bool {
		require.NotEqual(t, http2.FrameRSTStream, f.Header().Type, "only the stream has ended")
		goAway, ok := f.(*http2.GoAwayFrame)
		if ok {
			require.Equal(t, http2.ErrCodeProtocol, goAway.ErrCode)
		}
		return ok
	})
}
