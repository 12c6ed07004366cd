package transport

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"net"
	"net/http"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	testpb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/protobuf/proto"
)

// tape is a connection whose client has sent all of its data and reads everything.
type tape struct {
	mu        sync.Mutex
	said, got bytes.Buffer
	closed    bool
}

func (c *tape) Read(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.said.Read(p)
}

func (c *tape) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return 0, net.ErrClosed
	}
	return c.got.Write(p)
}

func (c *tape) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	return nil
}

func (*tape) LocalAddr() net.Addr { return &net.TCPAddr{} }

func (*tape) RemoteAddr() net.Addr { return &net.TCPAddr{} }

func (*tape) SetDeadline(time.Time) error { return nil }

func (*tape) SetReadDeadline(time.Time) error { return nil }

func (*tape) SetWriteDeadline(time.Time) error { return nil }

// echoes is a service whose responses have a bounded size.
type echoes struct {
	testpb.UnimplementedTestServiceServer
}

// answer returns a response with the checksum of the request's payload and as many bytes as
// requested, up to a limit.
func (echoes) answer(r *testpb.SimpleRequest) *testpb.SimpleResponse {
	size := min(max(r.GetResponseSize(), 0), 100_000)
	return &testpb.SimpleResponse{
		Username: checksum(r.GetPayload().GetBody()),
		Payload:  &testpb.Payload{Body: make([]byte, size)},
	}
}

func checksum(b []byte) string { return strconv.Itoa(int(crc32.ChecksumIEEE(b))) }

func (e echoes) UnaryCall(_ context.Context, r *testpb.SimpleRequest) (*testpb.SimpleResponse, error) {
	return e.answer(r), nil
}

func (echoes) FullDuplexCall(
	ss grpc.BidiStreamingServer[testpb.StreamingOutputCallRequest, testpb.StreamingOutputCallResponse],
) error {
	for {
		r, err := ss.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := ss.Send(&testpb.StreamingOutputCallResponse{Payload: r.GetPayload()}); err != nil {
			return err
		}
	}
}

// newFuzzed returns a server for fuzz tests. Unary requests are answered on the reader, so that
// they are complete before the connection ends.
func newFuzzed(tb testing.TB) *Server {
	s := New(Config{MaxRecvBytes: func() int { return maxReceived }, MaxConcurrentStreams: 100})
	testpb.RegisterTestServiceServer(s, echoes{})
	s.HandleNonBlocking("/grpc.testing.TestService/UnaryCall", Room{Headroom: 5, Tailroom: 64}, func(c *Call) bool {
		var r testpb.SimpleRequest
		if proto.Unmarshal(c.Message(), &r) != nil {
			return false // the handler returns the error
		}
		c.Respond(inPlaceAnswer{echoes{}.answer(&r)})
		c.Release()
		return true
	})
	tb.Cleanup(func() { close(s.stopped) })
	return s
}

// converse serves a connection whose client sends the given bytes, and calls each for every frame
// that the client gets.
func converse(t *testing.T, s *Server, said []byte, each func(http2.Frame)) {
	nc := &tape{}
	nc.said.Write(said)
	c := newConn(s, nc, nil, http.HandlerFunc(web))
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		c.serve("")
	}()
	timeout := time.NewTimer(time.Minute)
	defer timeout.Stop()
	select {
	case <-ended:
	case <-timeout.C:
		require.Fail(t, "the connection does not end")
	}
	require.Empty(t, c.left())
	parse(t, nc.got.Bytes(), each)
}

// parse reads the server's frames as a client does, and fails the test if one is invalid.
func parse(t *testing.T, sent []byte, each func(http2.Frame)) {
	fr := http2.NewFramer(io.Discard, bytes.NewReader(sent))
	fr.SetMaxReadFrameSize(1<<24 - 1)
	fr.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	for {
		f, err := fr.ReadFrame()
		if errors.Is(err, io.EOF) {
			return
		}
		require.NoError(t, err)
		each(f)
	}
}

// script builds the client's data for the seeds of fuzz tests.
func script(write func(*http2.Framer, func(fields ...string) []byte)) []byte {
	var out, block bytes.Buffer
	enc := hpack.NewEncoder(&block)
	write(http2.NewFramer(&out, nil), func(fields ...string) []byte {
		block.Reset()
		for i := 0; i < len(fields); i += 2 {
			// writing to a buffer cannot fail
			_ = enc.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]})
		}
		return bytes.Clone(block.Bytes())
	})
	return out.Bytes()
}

var unaryFields = []string{
	":method", "POST", ":scheme", "http", ":path", "/grpc.testing.TestService/UnaryCall", ":authority", "a",
	"content-type", "application/grpc", "te", "trailers",
}

// FuzzBytes: after any bytes that follow the client's preface, the connection ends, its resources
// are released, and the server's frames are valid.
func FuzzBytes(f *testing.F) {
	request := framed(&testpb.SimpleRequest{ResponseSize: 70_000})
	f.Add(script(func(fr *http2.Framer, block func(...string) []byte) {
		_ = fr.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 10})
		for id := uint32(1); id < 6; id += 2 {
			_ = fr.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      id,
				BlockFragment: block(unaryFields...),
				EndHeaders:    true,
			})
			_ = fr.WriteData(id, id > 1, request)
		}
		_ = fr.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 65535},
			http2.Setting{ID: http2.SettingHeaderTableSize})
		_ = fr.WriteWindowUpdate(0, 1<<20)
		_ = fr.WriteWindowUpdate(1, 1<<20)
		_ = fr.WriteRSTStream(3, http2.ErrCodeCancel)
		_ = fr.WritePing(false, [8]byte{1})
	}))
	f.Add(script(func(fr *http2.Framer, block func(...string) []byte) {
		_ = fr.WriteSettings()
		_ = fr.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      1,
			BlockFragment: block(":method", "POST", ":scheme", "http", ":path", "/echo"),
			Priority:      http2.PriorityParam{StreamDep: 5, Weight: 3},
		})
		_ = fr.WriteContinuation(1, true, block(":authority", "a", "content-length", "6"))
		_ = fr.WriteDataPadded(1, false, []byte("abc"), make([]byte, 200))
		_ = fr.WriteData(1, false, []byte("def"))
		_ = fr.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      1,
			BlockFragment: block("x-last", "v"),
			EndHeaders:    true,
			EndStream:     true,
		})
		_ = fr.WritePriority(7, http2.PriorityParam{StreamDep: 1})
		_ = fr.WriteGoAway(0, http2.ErrCodeNo, nil)
	}))
	f.Add(script(func(fr *http2.Framer, block func(...string) []byte) {
		_ = fr.WriteSettings()
		streamed := append([]string{":path", "/grpc.testing.TestService/FullDuplexCall"}, unaryFields[:4]...)
		_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true,
			BlockFragment: block(append(streamed, unaryFields[6:]...)...)})
		_ = fr.WriteData(1, false, binary.BigEndian.AppendUint32([]byte{0}, maxReceived))
		_ = fr.WriteData(1, false, make([]byte, 16_000))
		_ = fr.WriteRawFrame(0x55, 0xff, 1, []byte("unknown"))
	}))
	s := newFuzzed(f)
	f.Fuzz(func(t *testing.T, said []byte) {
		converse(t, s, append([]byte(http2.ClientPreface), said...), func(http2.Frame) {})
	})
}

// steps are the possible next frames of a client on a stream. n is a size or a choice, and rest the
// remaining fuzz data.
var steps = []func(fr *http2.Framer, block func(...string) []byte, id uint32, n int, rest []byte){
	func(fr *http2.Framer, block func(...string) []byte, id uint32, n int, _ []byte) {
		fields := append(unaryFields[:len(unaryFields):len(unaryFields)], "grpc-timeout", "1M")
		_ = fr.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      id,
			BlockFragment: block(fields...),
			EndHeaders:    true,
			EndStream:     n == 0,
		})
	},
	func(fr *http2.Framer, block func(...string) []byte, id uint32, n int, _ []byte) {
		fields := append([]string{":path", "/grpc.testing.TestService/FullDuplexCall"}, unaryFields[:4]...)
		encoded := block(append(fields, unaryFields[6:]...)...)
		cut := min(n, len(encoded))
		_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: encoded[:cut]})
		_ = fr.WriteContinuation(id, true, encoded[cut:])
	},
	func(fr *http2.Framer, block func(...string) []byte, id uint32, n int, _ []byte) {
		fields := []string{":method", "POST", ":scheme", "http", ":path", "/echo", "content-length", strconv.Itoa(n)}
		_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block(fields...), EndHeaders: true})
	},
	func(fr *http2.Framer, block func(...string) []byte, id uint32, n int, _ []byte) {
		_ = fr.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      id,
			BlockFragment: block("x-last", "v"),
			EndHeaders:    true,
			EndStream:     n > 0,
		})
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, _ []byte) {
		_ = fr.WriteData(id, n%2 == 0, framed(&testpb.SimpleRequest{ResponseSize: int32(n) << 9}))
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, _ []byte) {
		// the prefix of a message that may follow
		_ = fr.WriteData(id, false, binary.BigEndian.AppendUint32([]byte{0}, uint32(n)<<10))
		_ = fr.WriteData(id, false, make([]byte, n<<5))
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, rest []byte) {
		_ = fr.WriteDataPadded(id, n%2 == 0, rest[:min(n, len(rest))], make([]byte, n))
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, _ []byte) {
		_ = fr.WriteWindowUpdate(id, uint32(n)<<10)
		_ = fr.WriteWindowUpdate(0, uint32(n)<<10)
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, _ int, _ []byte) {
		_ = fr.WriteRSTStream(id, http2.ErrCodeCancel)
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, _ []byte) {
		_ = fr.WriteSettings(http2.Setting{ID: http2.SettingID(id), Val: uint32(n) << 7},
			http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(n)})
	},
	func(fr *http2.Framer, _ func(...string) []byte, id uint32, n int, rest []byte) {
		_ = fr.WriteRawFrame(http2.FrameType(n), http2.Flags(n>>3), id, rest[:min(n, len(rest))])
	},
}

// FuzzFrames is FuzzBytes for a client that sends valid frames in any order. Each step is encoded
// in three bytes: the step, the stream and n.
func FuzzFrames(f *testing.F) {
	f.Add([]byte{0, 1, 1, 4, 1, 200, 7, 1, 255, 0, 3, 1, 4, 3, 2})
	f.Add([]byte{1, 1, 9, 5, 1, 100, 5, 1, 3, 8, 1, 0, 0, 3, 1, 4, 3, 7})
	f.Add([]byte{9, 4, 0, 0, 1, 1, 4, 1, 9, 9, 4, 200, 7, 1, 1, 2, 3, 7, 6, 3, 7, 3, 3, 1, 10, 5, 9})
	s := newFuzzed(f)
	f.Fuzz(func(t *testing.T, said []byte) {
		frames := script(func(fr *http2.Framer, block func(...string) []byte) {
			fr.AllowIllegalWrites = true
			_ = fr.WriteSettings()
			for ; len(said) >= 3 && len(said) < 3000; said = said[3:] {
				steps[int(said[0])%len(steps)](fr, block, uint32(said[1]%16), int(said[2]), said[3:])
			}
		})
		converse(t, s, append([]byte(http2.ClientPreface), frames...), func(http2.Frame) {})
	})
}

// FuzzHeaders: after any header block, either its request ends once or the connection ends, and a
// following request is answered.
func FuzzHeaders(f *testing.F) {
	for _, fields := range [][]string{
		unaryFields,
		append([]string{":path", "/"}, unaryFields...),
		append(unaryFields[:len(unaryFields):len(unaryFields)], "grpc-timeout", "1S", "grpc-encoding", "gzip", "x-bin",
			"AAE=", "host", "b"),
		{":method", "GET", ":scheme", "http", ":path", "/", ":authority", "a", "cookie", "a=b", "cookie", "c=d"},
		{":method", "CONNECT", ":authority", "a"},
	} {
		f.Add(script(func(fr *http2.Framer, block func(...string) []byte) {
			_ = fr.WriteRawFrame(http2.FrameData, 0, 0, block(fields...))
		})[frameHeader:], uint16(7))
	}
	s := newFuzzed(f)
	f.Fuzz(func(t *testing.T, block []byte, cut uint16) {
		if len(block) > maxFrame {
			return
		}
		first := min(int(cut), len(block))
		said := script(func(fr *http2.Framer, encode func(...string) []byte) {
			_ = fr.WriteSettings()
			_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndStream: true, BlockFragment: block[:first]})
			_ = fr.WriteContinuation(1, true, block[first:])
			_ = fr.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      3,
				EndHeaders:    true,
				BlockFragment: encode(unaryFields...),
			})
			_ = fr.WriteData(3, true, framed(&testpb.SimpleRequest{ResponseSize: 1}))
		})
		ends := map[uint32]int{}
		gone := false
		converse(t, s, append([]byte(http2.ClientPreface), said...), func(frame http2.Frame) {
			h := frame.Header()
			switch frame := frame.(type) {
			case *http2.GoAwayFrame:
				gone = true
			case *http2.RSTStreamFrame:
				if frame.ErrCode != http2.ErrCodeNo {
					ends[h.StreamID]++
				}
			case *http2.MetaHeadersFrame, *http2.DataFrame:
				if h.Flags.Has(http2.FlagDataEndStream) {
					ends[h.StreamID]++
				}
			}
		})
		require.LessOrEqual(t, ends[1], 1)
		require.True(t, gone || ends[3] == 1, "the next request was not answered")
	})
}

// FuzzMessages: the handler gets complete messages, however they are split into frames and padded.
func FuzzMessages(f *testing.F) {
	f.Add([]byte("0123456789"), []byte{1, 0, 200})
	f.Add(make([]byte, 70_000), []byte{255, 7})
	s := newFuzzed(f)
	f.Fuzz(func(t *testing.T, body, cuts []byte) {
		if len(body) > initialWindow-1000 || len(cuts) == 0 {
			return // a tape ignores flow-control windows
		}
		want := framed(&testpb.SimpleRequest{ResponseSize: 12, Payload: &testpb.Payload{Body: body}})
		said := script(func(fr *http2.Framer, block func(...string) []byte) {
			_ = fr.WriteSettings()
			_ = fr.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      1,
				EndHeaders:    true,
				BlockFragment: block(unaryFields...),
			})
			for i, rest := 0, want; len(rest) > 0; i++ {
				cut := int(cuts[i%len(cuts)])
				n := min(len(rest), 1+cut*cut, maxFrame-256)
				var pad []byte
				if n >= smallUpdate {
					pad = make([]byte, cut)
				}
				_ = fr.WriteDataPadded(1, n == len(rest), rest[:n], pad)
				rest = rest[n:]
			}
		})
		var answer testpb.SimpleResponse
		converse(t, s, append([]byte(http2.ClientPreface), said...), func(frame http2.Frame) {
			if data, ok := frame.(*http2.DataFrame); ok {
				require.NoError(t, proto.Unmarshal(data.Data()[prefixSize:], &answer))
			}
		})
		require.Equal(t, checksum(body), answer.GetUsername())
	})
}

// FuzzRepeated: a request has exactly the fields that its client has sent, however often header
// blocks repeat and however the HPACK table changes between them. A token of another request would
// be that of another user.
func FuzzRepeated(f *testing.F) {
	f.Add([]byte{1, 1, 1, 2, 2, 1, 1, 250, 1, 1, 2, 2, 251, 1, 1, 1, 3, 4, 5, 6, 7, 8, 9, 1, 1})
	// the table is emptied, so that the bytes of the third block mean another token
	f.Add([]byte{1, 1, 1, 250, 255, 5, 5})
	f.Add(bytes.Repeat([]byte{11, 11, 70, 70, 130, 130, 130, 200}, 10))
	s := newFuzzed(f)
	s.HandleNonBlocking("/grpc.testing.TestService/UnaryCall", Room{Headroom: 5, Tailroom: 64}, func(c *Call) bool {
		token, _ := c.Field("token")
		c.Respond(inPlaceAnswer{&testpb.SimpleResponse{Username: token}})
		return true
	})
	f.Fuzz(func(t *testing.T, said []byte) {
		said = said[:min(len(said), 200)]
		var want, got []string
		var block bytes.Buffer
		enc := hpack.NewEncoder(&block)
		frames := script(func(fr *http2.Framer, _ func(...string) []byte) {
			_ = fr.WriteSettings()
			for i, b := range said {
				if b >= 250 { // the HPACK table changes before the next blocks
					enc.SetMaxDynamicTableSize(uint32(b-250) * 100)
				}
				want = append(want, "token "+strconv.Itoa(int(b%10)))
				block.Reset()
				for i := 0; i < len(unaryFields); i += 2 {
					_ = enc.WriteField(hpack.HeaderField{Name: unaryFields[i], Value: unaryFields[i+1]})
				}
				_ = enc.WriteField(hpack.HeaderField{Name: "token", Value: want[i], Sensitive: b >= 200 && b < 250})
				id := uint32(2*i + 1)
				if cut := int(b); cut >= 100 && cut < 100+block.Len() {
					_ = fr.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes()[:cut-100]})
					_ = fr.WriteContinuation(id, true, block.Bytes()[cut-100:])
				} else {
					_ = fr.WriteHeaders(http2.HeadersFrameParam{
						StreamID:      id,
						BlockFragment: block.Bytes(),
						EndHeaders:    true,
					})
				}
				_ = fr.WriteData(id, true, framed(&testpb.SimpleRequest{}))
			}
		})
		converse(t, s, append([]byte(http2.ClientPreface), frames...), func(frame http2.Frame) {
			if data, ok := frame.(*http2.DataFrame); ok {
				var answer testpb.SimpleResponse
				require.NoError(t, proto.Unmarshal(data.Data()[prefixSize:], &answer))
				got = append(got, answer.GetUsername())
			}
		})
		require.Equal(t, want, got)
	})
}
