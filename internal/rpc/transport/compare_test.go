package transport

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// outcome has everything that a client sees of a call.
func outcome(err error, header, trailer metadata.MD, answer string) string {
	s := status.Convert(err)
	delete(header, "content-type")
	delete(trailer, "content-type") // present if the response consists only of a status
	return fmt.Sprintf("%v %q header %v trailer %v answer %s", s.Code(), s.Message(), header, trailer, answer)
}

// calls are made by the test to both servers.
var calls = map[string]func(context.Context, testpb.TestServiceClient) string{
	"empty":           unary(&testpb.SimpleRequest{}),
	"large answer":    unary(&testpb.SimpleRequest{ResponseSize: 3 << 20}),
	"answer of frame": unary(&testpb.SimpleRequest{ResponseSize: 16384 - 30}),
	"large request":   unary(&testpb.SimpleRequest{Payload: &testpb.Payload{Body: make([]byte, maxReceived-100)}}),
	"too large":       unary(&testpb.SimpleRequest{Payload: &testpb.Payload{Body: make([]byte, maxReceived)}}),
	"compressed": unary(&testpb.SimpleRequest{
		Payload:      &testpb.Payload{Body: make([]byte, 100_000)},
		ResponseSize: 100_000,
	}, grpc.UseCompressor(gzip.Name)),
	"bomb": unary(&testpb.SimpleRequest{Payload: &testpb.Payload{Body: make([]byte, 2*maxReceived)}},
		grpc.UseCompressor(gzip.Name)),
	"status": unary(&testpb.SimpleRequest{
		ResponseStatus: &testpb.EchoStatus{Code: 9, Message: "etcdserver: not so"},
	}),
	"odd status": unary(&testpb.SimpleRequest{
		ResponseStatus: &testpb.EchoStatus{Code: 5, Message: "\t\nünïcode 100% 😈\x00 "},
	}),
	"no status": unary(&testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Message: "plain"}}),
	"long status": unary(&testpb.SimpleRequest{
		ResponseStatus: &testpb.EchoStatus{Code: 5, Message: strings.Repeat("long ", 8000)},
	}),
	"metadata": func(ctx context.Context, c testpb.TestServiceClient) string {
		ctx = metadata.AppendToOutgoingContext(ctx, "x-text", "a", "x-text", "b", "x-binary-bin", "\x00\xff\x10",
			"x-binary-bin", "")
		return unary(&testpb.SimpleRequest{})(ctx, c)
	},
	"deadline": func(ctx context.Context, c testpb.TestServiceClient) string {
		ctx, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
		defer cancel()
		_, err := c.UnaryCall(ctx, &testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Message: "wait"}})
		return status.Code(err).String()
	},
	"unimplemented": func(ctx context.Context, c testpb.TestServiceClient) string {
		_, err := c.UnimplementedCall(ctx, &testpb.Empty{})
		return outcome(err, nil, nil, "")
	},
	"server streams": func(ctx context.Context, c testpb.TestServiceClient) string {
		return streamed(ctx, c, &testpb.EchoStatus{}, 10, 100_000, 3_000_000, 0, 70_000)
	},
	"server streams, then fails": func(ctx context.Context, c testpb.TestServiceClient) string {
		return streamed(ctx, c, &testpb.EchoStatus{Code: 8, Message: "no more"}, 10)
	},
	"server fails": func(ctx context.Context, c testpb.TestServiceClient) string {
		return streamed(ctx, c, &testpb.EchoStatus{Code: 8, Message: "no more"})
	},
	"client streams": func(ctx context.Context, c testpb.TestServiceClient) string {
		ss, err := c.StreamingInputCall(ctx)
		if err != nil {
			return err.Error()
		}
		for _, n := range []int{1, 0, 200_000, maxReceived - 100, 70_000} {
			if err := ss.Send(
				&testpb.StreamingInputCallRequest{Payload: &testpb.Payload{Body: make([]byte, n)}}); err != nil {
				return err.Error()
			}
		}
		resp, err := ss.CloseAndRecv()
		return outcome(err, nil, ss.Trailer(), fmt.Sprint(resp.GetAggregatedPayloadSize()))
	},
	"both stream": func(ctx context.Context, c testpb.TestServiceClient) string {
		ss, err := c.FullDuplexCall(ctx)
		if err != nil {
			return err.Error()
		}
		sum := 0
		for i := range 20 {
			r := &testpb.StreamingOutputCallRequest{
				ResponseParameters: []*testpb.ResponseParameters{{Size: int32(i * 10_000)}},
				Payload:            &testpb.Payload{Body: make([]byte, i*5_000)},
			}
			if err := ss.Send(r); err != nil {
				return err.Error()
			}
			m, err := ss.Recv()
			if err != nil {
				return err.Error()
			}
			sum += len(m.GetPayload().GetBody())
		}
		_ = ss.CloseSend()
		_, err = ss.Recv()
		return fmt.Sprint(sum, err)
	},
}

func unary(r *testpb.SimpleRequest, opts ...grpc.CallOption) func(context.Context, testpb.TestServiceClient) string {
	return func(ctx context.Context, c testpb.TestServiceClient) string {
		var header, trailer metadata.MD
		opts := append([]grpc.CallOption{grpc.Header(&header), grpc.Trailer(&trailer)}, opts...)
		resp, err := c.UnaryCall(ctx, r, opts...)
		return outcome(err, header, trailer, fmt.Sprint(len(resp.GetPayload().GetBody()), resp.GetUsername()))
	}
}

func streamed(ctx context.Context, c testpb.TestServiceClient, end *testpb.EchoStatus, sizes ...int32) string {
	r := &testpb.StreamingOutputCallRequest{ResponseStatus: end}
	for _, n := range sizes {
		r.ResponseParameters = append(r.ResponseParameters, &testpb.ResponseParameters{Size: n})
	}
	ss, err := c.StreamingOutputCall(ctx, r)
	if err != nil {
		return err.Error()
	}
	var got []int
	for {
		m, err := ss.Recv()
		if errors.Is(err, io.EOF) {
			err = nil
		} else if err == nil {
			got = append(got, len(m.GetPayload().GetBody()))
			continue
		}
		header, _ := ss.Header()
		return outcome(err, header, ss.Trailer(), fmt.Sprint(got))
	}
}

// TestAsGRPCGo: grpc-go's client gets the same results from this server as from grpc-go's.
func TestAsGRPCGo(t *testing.T) {
	sizes := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30))
	small := []grpc.DialOption{grpc.WithInitialWindowSize(1 << 16), grpc.WithInitialConnWindowSize(1 << 16)}
	for name, opts := range map[string][]grpc.DialOption{"windows grow": nil, "windows stay": small} {
		t.Run(name, func(t *testing.T) {
			opts := append(opts, sizes)
			ours, theirs := dial(t, start(t, nil).address, opts...), dial(t, startReference(t), opts...)
			for name, call := range calls {
				t.Run(name, func(t *testing.T) {
					require.Equal(t, call(testContext(t), theirs), call(testContext(t), ours))
				})
			}
		})
	}
}

// odd is a request that grpc-go's client would not make.
type odd struct {
	fields []string // names and values that replace the usual ones; the value "" removes a field
	more   []string // further fields
	data   []byte   // nil for a request without DATA
	open   bool     // the client does not close its side
}

var ordinary = framed(&testpb.SimpleRequest{})

// oddities are unusual requests to which the response must equal grpc-go's. They exclude requests
// that grpc-go does not answer, such as one that ends with its header, and those for which this
// server is stricter, such as unknown pseudo-header fields.
var oddities = map[string]odd{
	"none":                      {data: ordinary},
	"sub-type":                  {fields: []string{"content-type", "application/grpc+proto"}, data: ordinary},
	"unknown sub-type":          {fields: []string{"content-type", "application/grpc+thrift"}, data: ordinary},
	"no content type":           {fields: []string{"content-type", ""}, data: ordinary},
	"other content type":        {fields: []string{"content-type", "application/json"}, data: ordinary},
	"grpc-web":                  {fields: []string{"content-type", "application/grpc-web"}, data: ordinary},
	"no te":                     {fields: []string{"te", ""}, data: ordinary},
	"get":                       {fields: []string{":method", "GET"}, data: ordinary},
	"no method of that name":    {fields: []string{":path", "/grpc.testing.TestService/No"}, data: ordinary},
	"no service of that name":   {fields: []string{":path", "/no.Service/No"}, data: ordinary},
	"path without a method":     {fields: []string{":path", "/UnaryCall"}, data: ordinary},
	"path without a slash":      {fields: []string{":path", "grpc.testing.TestService/UnaryCall"}, data: ordinary},
	"host alone":                {fields: []string{":authority", ""}, more: []string{"host", "b"}, data: ordinary},
	"no authority":              {fields: []string{":authority", ""}, data: ordinary},
	"host and authority":        {more: []string{"host", "b"}, data: ordinary},
	"two hosts":                 {more: []string{"host", "b", "host", "b"}, data: ordinary},
	"connection":                {more: []string{"connection", "close"}, data: ordinary},
	"timeout of zero":           {more: []string{"grpc-timeout", "0S"}, data: ordinary},
	"malformed binary metadata": {more: []string{"x-binary-bin", "*"}, data: ordinary},
	"padded binary metadata":    {more: []string{"x-binary-bin", "AP8QAA=="}, data: ordinary},
	"binary metadata twice":     {more: []string{"x-binary-bin", "AP8", "x-binary-bin", ""}, data: ordinary},
	"unknown encoding":          {more: []string{"grpc-encoding", "zstd"}, data: ordinary},
	"identity":                  {more: []string{"grpc-encoding", "identity"}, data: ordinary},
	"gzip, not compressed":      {more: []string{"grpc-encoding", "gzip"}, data: ordinary},
	"gzip of garbage":           {more: []string{"grpc-encoding", "gzip"}, data: []byte{1, 0, 0, 0, 2, 5, 5}},
	"compressed, no encoding":   {data: []byte{1, 0, 0, 0, 0}},
	"unknown flag":              {data: []byte{2, 0, 0, 0, 0}},
	"empty body":                {data: []byte{}},
	"part of a message":         {data: []byte{0, 0, 0, 0, 9, 1}},
	"not protobuf":              {data: []byte{0, 0, 0, 0, 1, 0xff}},
	"too large":                 {data: binary.BigEndian.AppendUint32([]byte{0}, 1<<31), open: true},
	"not ended":                 {data: ordinary, open: true},
	"fails, not ended": {
		data: framed(&testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Code: 3, Message: "no"}}),
		open: true,
	},
	"message that is not UTF-8": {
		more: []string{"x-say-bin", "//4u"},
		data: framed(&testpb.SimpleRequest{ResponseStatus: &testpb.EchoStatus{Code: 3, Message: "say"}}),
	},
	"unknown method, not ended": {
		fields: []string{":path", "/grpc.testing.TestService/No"},
		data:   ordinary,
		open:   true,
	},
	"fields of HTTP/1": {
		more: []string{"keep-alive", "5", "proxy-connection", "close", "transfer-encoding", "chunked", "upgrade", "h2c"},
		data: ordinary,
	},
	"other te":   {fields: []string{"te", "trailers, deflate"}, data: ordinary},
	"no scheme":  {fields: []string{":scheme", ""}, data: ordinary},
	"upper case": {more: []string{"X-Text", "a"}, data: ordinary},
	"transport's own fields": {
		more: []string{"grpc-status", "3", "grpc-message", "m", "user-agent", "u", "x-text", "a"},
		data: ordinary,
	},
	"stream with half a message": {
		fields: []string{":path", "/grpc.testing.TestService/FullDuplexCall"},
		data:   []byte{0, 0, 0, 0, 9, 1},
	},
	"stream of not protobuf": {
		fields: []string{":path", "/grpc.testing.TestService/FullDuplexCall"},
		data:   []byte{0, 0, 0, 0, 1, 0xff},
	},
	"none for a server stream": {
		fields: []string{":path", "/grpc.testing.TestService/StreamingOutputCall"},
		data:   []byte{},
	},
	"one for a server stream": {
		fields: []string{":path", "/grpc.testing.TestService/StreamingOutputCall"},
		data:   ordinary,
	},
	"two for a server stream": {
		fields: []string{":path", "/grpc.testing.TestService/StreamingOutputCall"},
		data:   slices.Concat(ordinary, ordinary),
	},
	"one and a half": {
		fields: []string{":path", "/grpc.testing.TestService/StreamingOutputCall"},
		data:   append(slices.Clone(ordinary), 0, 0, 0, 0, 9, 1),
	},
	"empty stream of requests": {
		fields: []string{":path", "/grpc.testing.TestService/StreamingInputCall"},
		data:   []byte{},
	},
}

// TestOddRequests: unusual requests get the same response as from grpc-go.
func TestOddRequests(t *testing.T) {
	ours, theirs := startBare(t), startReference(t)
	for name, o := range oddities {
		t.Run(name, func(t *testing.T) {
			want := o.ask(t, theirs)
			t.Log(want)
			require.Equal(t, want, o.ask(t, ours))
		})
	}
}

// ask sends the request on a new connection and returns a description of the response.
func (o *odd) ask(t *testing.T, address string) string {
	r := dialRaw(t, &place{address: address})
	fields := []string{
		":method", "POST", ":scheme", "http", ":path", "/grpc.testing.TestService/UnaryCall", ":authority", "a",
		"content-type", "application/grpc", "te", "trailers",
	}
	for i := 0; i < len(o.fields); i += 2 {
		at := slices.Index(fields, o.fields[i])
		switch {
		case at < 0:
			fields = append(slices.Clone(o.fields[i:i+2]), fields...)
		case o.fields[i+1] == "":
			fields = slices.Delete(fields, at, at+2)
		default:
			fields[at+1] = o.fields[i+1]
		}
	}
	require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{
		StreamID: 1, BlockFragment: r.block(append(fields, o.more...)...), EndHeaders: true, EndStream: o.data == nil,
	}))
	if o.data != nil {
		require.NoError(t, r.WriteData(1, !o.open, o.data))
	}
	return r.answer(1, o.open)
}

// answer reads until a stream has ended. If the client has not closed its side, it continues to
// send after the response until the server resets the stream.
func (r *raw) answer(id uint32, open bool) string {
	var said strings.Builder
	ended, more := false, open
	for !ended || open {
		if ended && more {
			more = false
			// an error means that the connection has ended, which reading reports too
			_ = r.WriteData(id, false, []byte{0})
		}
		frame, err := r.ReadFrame()
		if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
			return said.String() + "closed"
		}
		require.NoError(r.t, err)
		switch f := frame.(type) {
		case *http2.PingFrame:
			require.NoError(r.t, r.WritePing(true, f.Data))
		case *http2.GoAwayFrame:
			fmt.Fprintf(&said, "goaway %v\n", f.ErrCode)
		case *http2.RSTStreamFrame:
			require.Equal(r.t, id, f.StreamID)
			fmt.Fprintf(&said, "reset %v\n", f.ErrCode)
			return said.String()
		case *http2.MetaHeadersFrame:
			var fields []string
			for _, h := range f.Fields {
				if h.Name != "grpc-message" || h.Value != "" { // grpc-go sends an empty grpc-message, this server none
					fields = append(fields, h.Name+": "+h.Value)
				}
			}
			slices.Sort(fields)
			fmt.Fprintf(&said, "headers %q\n", fields)
			ended = f.StreamEnded()
		case *http2.DataFrame:
			fmt.Fprintf(&said, "data %x\n", f.Data())
			ended = f.StreamEnded()
		}
	}
	return said.String()
}

// startBare is start without a handler for requests that are not gRPC.
func startBare(t *testing.T) string {
	t.Helper()
	s := New(Config{MaxRecvBytes: func() int { return maxReceived }})
	testpb.RegisterTestServiceServer(s, &service{})
	return serve(t, s, nil)
}

// TestUnopenedStreams: as in grpc-go, a frame for a stream whose header the client has never sent
// harms no other call.
func TestUnopenedStreams(t *testing.T) {
	const open, unopened, later = 1, 3, 5
	servers := map[string]string{"ours": startBare(t), "grpc-go": startReference(t)}
	for name, send := range map[string]func(*raw) error{
		"reset":         func(r *raw) error { return r.WriteRSTStream(unopened, http2.ErrCodeCancel) },
		"window update": func(r *raw) error { return r.WriteWindowUpdate(unopened, 1<<20) },
		"data":          func(r *raw) error { return r.WriteData(unopened, true, ordinary) },
		"empty window update": func(r *raw) error {
			return r.WriteRawFrame(http2.FrameWindowUpdate, 0, unopened, make([]byte, 4))
		},
		"priority on itself": func(r *raw) error {
			return r.WritePriority(unopened, http2.PriorityParam{StreamDep: unopened})
		},
	} {
		for server, address := range servers {
			t.Run(name+"/"+server, func(t *testing.T) {
				r := dialRaw(t, &place{address: address})
				require.NoError(t, send(r), "before the first request too")
				r.call(open, "UnaryCall")
				require.NoError(t, send(r))
				require.NoError(t, r.WriteData(open, true, ordinary))
				r.ask(later, "UnaryCall", &testpb.SimpleRequest{})

				succeeded := 0
				r.until(func(f http2.Frame) bool {
					require.NotEqual(t, http2.FrameGoAway, f.Header().Type)
					if h, ok := f.(*http2.MetaHeadersFrame); ok && h.StreamEnded() {
						require.Contains(t, h.Fields, hpack.HeaderField{Name: "grpc-status", Value: "0"})
						succeeded++
					}
					return succeeded == 2
				})
			})
		}
	}
}

// TestClientSaysGoAway: after a GOAWAY from the client, which concerns streams of the server, the
// client can still open streams.
func TestClientSaysGoAway(t *testing.T) {
	r := dialRaw(t, start(t, nil))
	require.NoError(t, r.WriteGoAway(0, http2.ErrCodeNo, nil))
	require.NoError(t, r.WriteGoAway(0, 99, nil))
	r.ask(1, "UnaryCall", &testpb.SimpleRequest{})
	r.until(func(f http2.Frame) bool {
		require.NotEqual(t, http2.FrameRSTStream, f.Header().Type)
		return f.Header().Flags.Has(http2.FlagHeadersEndStream) && f.Header().StreamID == 1
	})
}

// TestDrainReason: the GOAWAY of a stopping server has grpc-go's text.
func TestDrainReason(t *testing.T) {
	slowtest.Skip(t)
	p := start(t, nil)
	r := dialRaw(t, p)
	p.only(t)
	stopped := make(chan error, 1)
	go func() { stopped <- p.Shutdown(context.Background()) }()
	code, debug := r.goAway()
	require.Equal(t, http2.ErrCodeNo, code)
	require.Equal(t, "graceful_stop", debug)
	require.NoError(t, r.conn.Close())
	require.NoError(t, <-stopped)
}

// pingers are clients that ping without regard to the server's limit.
var pingers = map[string]func(*raw){
	"without a stream": func(r *raw) { r.pings(10) },
	"with a stream": func(r *raw) {
		r.call(1, "FullDuplexCall")
		r.pings(10)
	},
	"after answers": func(r *raw) {
		for id := uint32(1); id < 20; id += 2 {
			r.ask(id, "UnaryCall", &testpb.SimpleRequest{})
			r.ends(id)
			r.pings(2)
		}
		r.pings(1)
	},
}

// pings sends pings. It ignores write errors, because reading reports the end of the connection.
func (r *raw) pings(n int) {
	for range n {
		_ = r.WritePing(false, [8]byte{7})
	}
}

// TestPingers: clients may ping as often as grpc-go allows, and after too many pings get grpc-go's
// error.
func TestPingers(t *testing.T) {
	ours, theirs := startBare(t), startReference(t)
	for name, talk := range pingers {
		t.Run(name, func(t *testing.T) {
			want := pingsUntilEnd(t, theirs, talk)
			t.Log(want)
			require.Equal(t, want, pingsUntilEnd(t, ours, talk))
		})
	}
}

// pingsUntilEnd returns how the connection ends after the client's frames and one more ping.
func pingsUntilEnd(t *testing.T, address string, talk func(*raw)) string {
	r := dialRaw(t, &place{address: address})
	talk(r)
	last := [8]byte{9}
	_ = r.WritePing(false, last)
	for {
		frame, err := r.ReadFrame()
		require.NoError(t, err)
		switch f := frame.(type) {
		case *http2.PingFrame:
			if f.IsAck() && f.Data == last {
				return "it goes on"
			}
		case *http2.GoAwayFrame:
			return fmt.Sprintf("%v %s, last stream %d", f.ErrCode, f.DebugData(), f.LastStreamID)
		}
	}
}
