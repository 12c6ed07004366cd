package load

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// peer is a server whose frames the test controls.
type peer struct {
	*http2.Framer
	t       *testing.T
	encoder *hpack.Encoder
	block   bytes.Buffer
	acks    []http2.FrameType
}

// serveScript accepts a connection and calls answer for each request. An invalid frame of the
// client fails the test.
func serveScript(t *testing.T, settings []http2.Setting, answer func(p *peer, id uint32)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan struct{})
	t.Cleanup(func() {
		require.NoError(t, l.Close())
		<-done
	})
	go func() {
		defer close(done)
		nc, err := l.Accept()
		if err != nil {
			return
		}
		defer func() { _ = nc.Close() }()
		preface := make([]byte, len(http2.ClientPreface))
		if _, err := io.ReadFull(nc, preface); err != nil || string(preface) != http2.ClientPreface {
			t.Errorf("the client begins with %q: %v", preface, err)
		}
		p := &peer{Framer: http2.NewFramer(nc, nc), t: t}
		p.encoder = hpack.NewEncoder(&p.block)
		p.AllowIllegalWrites = true
		p.check(p.WriteSettings(settings...))
		p.serve(answer)
	}()
	return l.Addr().String()
}

func (p *peer) serve(answer func(p *peer, id uint32)) {
	for {
		f, err := p.ReadFrame()
		if err != nil {
			return // the client has all responses and has closed the connection
		}
		switch f := f.(type) {
		case *http2.DataFrame:
			if f.StreamEnded() {
				answer(p, f.StreamID)
			} else {
				p.check(p.WriteWindowUpdate(f.StreamID, 2))
			}
		case *http2.SettingsFrame:
			if f.IsAck() {
				p.acks = append(p.acks, http2.FrameSettings)
			}
		case *http2.PingFrame:
			if f.IsAck() && f.Data == [8]byte{7} {
				p.acks = append(p.acks, http2.FramePing)
			}
		}
	}
}

// check is for errors of writes, which are expected after the client has closed the connection.
func (p *peer) check(err error) {
	if err != nil && !strings.Contains(err.Error(), "closed") && !strings.Contains(err.Error(), "reset") &&
		!strings.Contains(err.Error(), "pipe") {
		p.t.Error(err)
	}
}

// fields encodes a header block from alternating names and values.
func (p *peer) fields(pairs ...string) []byte {
	p.block.Reset()
	for i := 0; i < len(pairs); i += 2 {
		p.check(p.encoder.WriteField(hpack.HeaderField{Name: pairs[i], Value: pairs[i+1]}))
	}
	return bytes.Clone(p.block.Bytes())
}

func (p *peer) headers(id uint32, end bool, pairs ...string) {
	p.check(p.WriteHeaders(http2.HeadersFrameParam{
		StreamID:      id,
		BlockFragment: p.fields(pairs...),
		EndHeaders:    true,
		EndStream:     end,
	}))
}

// message returns a message with its gRPC prefix.
func message(text string) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(text))), text...)
}

// fixedCaller is a caller that expects a fixed response.
type fixedCaller struct {
	left int
	want string
}

func (c *fixedCaller) NextRequest(b []byte) (*Method, []byte) {
	if c.left == 0 {
		return nil, b
	}
	c.left--
	return put, append(b, "ask"...)
}

func (c *fixedCaller) CheckResponse(answer []byte) error {
	if string(answer) != c.want {
		return io.ErrUnexpectedEOF
	}
	return nil
}

func runScript(t *testing.T, callers int, settings []http2.Setting, answer func(p *peer, id uint32)) (Result, error) {
	l := dial(t, Config{Addresses: []string{serveScript(t, settings, answer)}}, 1, callers, func() Caller {
		return &fixedCaller{100, "answer"}
	})
	return l.Run(time.Minute, 0)
}

// The client accepts all frames that a server may send between and within responses.
func TestFrames(t *testing.T) {
	turn := 0
	small := []http2.Setting{{ID: http2.SettingInitialWindowSize, Val: 3}, {ID: http2.SettingHeaderTableSize, Val: 64}}
	r, err := runScript(t, 1, small, func(p *peer, id uint32) {
		block := p.fields(":status", "200", "content-type", "application/grpc", "turn", strings.Repeat("x", turn))
		switch turn++; turn % 3 {
		case 0: // in one frame
			p.check(p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block, EndHeaders: true}))
			p.check(p.WriteData(id, false, message("answer")))
		case 1: // in many, with padding
			p.check(p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:2], PadLength: 9,
				Priority: http2.PriorityParam{Weight: 3}}))
			p.check(p.WriteContinuation(id, false, block[2:3]))
			p.check(p.WriteContinuation(id, true, block[3:]))
			for _, b := range message("answer") {
				p.check(p.WriteDataPadded(id, false, []byte{b}, make([]byte, turn)))
			}
		case 2: // with others between them
			p.check(p.WritePing(false, [8]byte{7}))
			p.check(p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block, EndHeaders: true}))
			p.check(p.WriteRawFrame(0xbe, 0, id, []byte("unknown")))
			p.check(p.WriteData(id, false, message("answer")[:7]))
			p.check(p.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(turn)}))
			p.check(p.WriteData(id, false, message("answer")[7:]))
		}
		p.headers(id, true, "grpc-status", "0", "grpc-message", "")
		p.check(p.WriteRSTStream(id, http2.ErrCodeNo))
		p.check(p.WriteWindowUpdate(0, 8))
		if turn == 100 {
			require.Equal(p.t, 33, bytes.Count([]byte(string(frameTypes(p.acks))), []byte{byte(http2.FramePing)}))
		}
	})
	require.NoError(t, err)
	require.Equal(t, 100, r.Latencies.Count())
}

// A refused request is not counted, and ends the run unless its method is Config.Refusable.
func TestRefusedRequests(t *testing.T) {
	refuseHalf := func(p *peer, id uint32) {
		if id%4 == 1 {
			p.headers(id, true, ":status", "200", "grpc-status", "2", "grpc-message", tooManyRequests)
			return
		}
		p.headers(id, false, ":status", "200")
		p.check(p.WriteData(id, false, message("answer")))
		p.headers(id, true, "grpc-status", "0")
	}
	l := dial(t, Config{Addresses: []string{serveScript(t, nil, refuseHalf)}, Refusable: put}, 1, 1, func() Caller {
		return &fixedCaller{100, "answer"}
	})
	r, err := l.Run(time.Minute, 0)
	require.NoError(t, err)
	require.Equal(t, 50, r.Latencies.Count())
	_, err = runScript(t, 1, nil, refuseHalf)
	require.ErrorContains(t, err, tooManyRequests)
}

func frameTypes(all []http2.FrameType) (b []byte) {
	for _, t := range all {
		b = append(b, byte(t))
	}
	return b
}

// Protocol violations, resets and a GOAWAY of the server end the run with an error.
func TestBrokenServers(t *testing.T) {
	begin := func(p *peer, id uint32) { p.headers(id, false, ":status", "200") }
	for want, answer := range map[string]func(p *peer, id uint32){
		`HTTP status "503", want 200`: func(p *peer, id uint32) { p.headers(id, true, ":status", "503") },
		"has reset the stream: REFUSED_STREAM": func(p *peer, id uint32) {
			p.check(p.WriteRSTStream(id, http2.ErrCodeRefusedStream))
		},
		"the server ends it: ENHANCE_YOUR_CALM enough": func(p *peer, _ uint32) {
			p.check(p.WriteGoAway(0, http2.ErrCodeEnhanceYourCalm, []byte("enough")))
		},
		"no answer under way": func(p *peer, id uint32) { p.check(p.WriteData(id, false, message("answer"))) },
		"which is not open":   func(p *peer, id uint32) { p.headers(id+2, false, ":status", "200") },
		"0 messages and 0 bytes of another, want one": func(p *peer, id uint32) {
			begin(p, id)
			p.headers(id, true, "grpc-status", "0")
		},
		"1 messages and 3 bytes of another, want one": func(p *peer, id uint32) {
			begin(p, id)
			p.check(p.WriteData(id, false, append(message("answer"), 0, 0, 0)))
			p.headers(id, true, "grpc-status", "0")
		},
		"more than one message": func(p *peer, id uint32) {
			begin(p, id)
			p.check(p.WriteData(id, false, append(message("answer"), message("answer")...)))
		},
		"is compressed": func(p *peer, id uint32) {
			begin(p, id)
			p.check(p.WriteData(id, false, []byte{1, 0, 0, 0, 0}))
		},
		"ended without a status": func(p *peer, id uint32) {
			begin(p, id)
			p.check(p.WriteData(id, true, message("answer")))
		},
		`grpc-status "", want 0`: func(p *peer, id uint32) { p.headers(id, true, ":status", "200") },
		"within a header block": func(p *peer, id uint32) {
			p.check(p.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: []byte{0x88}}))
			p.check(p.WritePing(false, [8]byte{}))
		},
		"CONTINUATION without HEADERS": func(p *peer, id uint32) {
			p.check(p.WriteContinuation(id, true, []byte{0x88}))
		},
		"decode a header block": func(p *peer, id uint32) {
			p.check(p.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      id,
				BlockFragment: []byte{0xc0},
				EndHeaders:    true,
			}))
		},
		"more padding than": func(p *peer, id uint32) {
			begin(p, id)
			p.check(p.WriteRawFrame(http2.FrameData, http2.FlagDataPadded, id, []byte{9, 1}))
		},
		"a frame of 16385 bytes": func(p *peer, id uint32) {
			p.check(p.WriteRawFrame(0xbe, 0, id, make([]byte, maxFrame+1)))
		},
		"the server pushes": func(p *peer, id uint32) {
			p.check(p.WritePushPromise(http2.PushPromiseParam{
				StreamID:      id,
				PromiseID:     2,
				BlockFragment: []byte{0x88},
				EndHeaders:    true,
			}))
		},
		"a frame is too short": func(p *peer, id uint32) {
			p.check(p.WriteRawFrame(http2.FrameWindowUpdate, 0, 0, []byte{1}))
		},
	} {
		_, err := runScript(t, 1, nil, answer)
		require.ErrorContains(t, err, want)
	}
	_, err := runScript(t, 3, []http2.Setting{{ID: http2.SettingMaxConcurrentStreams, Val: 2}}, func(*peer, uint32) {})
	require.ErrorContains(t, err, "takes 2 streams on a connection, not 3")
}

// sink is a connection that discards all writes.
type sink struct{ net.Conn }

func (sink) Write(b []byte) (int, error) { return len(b), nil }

// answered returns a connection with callers, and a function that delivers the responses to all
// their requests in one read.
func answered(callers int) (*conn, func() error) {
	var all []Caller
	for range callers {
		all = append(all, &fixedCaller{unlimited, "answer"})
	}
	c := newConn(sink{}, all, Config{Addresses: []string{"localhost"}})
	var b []byte
	for range callers {
		b = append(appendHeader(b, 1, http2.FrameHeaders, http2.FlagHeadersEndHeaders, 0), 0x88)
		b = append(appendHeader(b, 11, http2.FrameData, 0, 0), message("answer")...)
		b = append(appendHeader(b, 1, http2.FrameHeaders, http2.FlagHeadersEndHeaders|http2.FlagHeadersEndStream, 0),
			0xbe)
	}
	// The first response adds its status to the HPACK table, and the others refer to that entry.
	if _, err := c.mu.answers.decode(append([]byte{0x40, 11}, "grpc-status\x010"...)); err != nil {
		panic(err)
	}
	c.startRun(true)
	id := uint32(1)
	return c, func() error {
		c.mu.quota.connection = initialWindow
		for at := 0; at < len(b); id += 2 {
			for range 3 {
				binary.BigEndian.PutUint32(b[at+5:], id)
				at += frameHeader + int(b[at+2])
			}
		}
		_, err := c.processFrames(b)
		return err
	}
}

// A request allocates no memory.
func TestAllocations(t *testing.T) {
	c, answer := answered(64)
	require.NoError(t, answer())
	require.Zero(t, testing.AllocsPerRun(100, func() { require.NoError(t, answer()) }))
	require.Equal(t, 64.*102, c.mu.answered)
}

func BenchmarkRequest(b *testing.B) {
	_, answer := answered(64)
	b.ReportAllocs()
	for i := 0; i < b.N; i += 64 {
		if err := answer(); err != nil {
			b.Fatal(err)
		}
	}
}
