package server

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// BenchmarkAllocations is what the server allocates for frequent requests. Their client allocates
// nothing:
//
//	go test -run '^$' -bench Allocations -benchtime 50000x ./internal/server
func BenchmarkAllocations(b *testing.B) {
	m := benchMember(b, config.EnginePebble)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(b, err)
	go m.frontend.rpc.Serve(rpc.Endpoint{Listener: ln, Plain: true, GRPC: true})
	key, value := []byte("k"), make([]byte, 256)
	put := &pb.PutRequest{Key: key, Value: value}
	require.NoError(b, proposed(m.Member, &pb.InternalRaftRequest{Put: put}))
	guard := []*pb.Compare{{Key: key, Target: pb.Compare_VERSION, Result: pb.Compare_GREATER}}
	for _, tc := range []struct {
		name, method string
		request      proto.Message
	}{
		{"put", pb.KV_Put_FullMethodName, put},
		{"get", pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: key}},
		{"txn", pb.KV_Txn_FullMethodName, &pb.TxnRequest{
			Compare: guard,
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}},
		}},
	} {
		b.Run(tc.name, func(b *testing.B) {
			c := newPipeline(b, ln.Addr().String(), tc.method, tc.request)
			b.ReportAllocs()
			b.ResetTimer()
			for left := b.N; left > 0; left -= requestsInFlight {
				c.ask(b, min(left, requestsInFlight))
			}
		})
	}
	stop(b, m.Member)
}

// requestsInFlight is the number of requests that a pipeline sends at once: about as many as share
// a turn at a common load.
const requestsInFlight = 16

// pipeline is a client that sends the same request many times and allocates no memory for it.
type pipeline struct {
	conn   net.Conn
	in     *bufio.Reader
	frames []byte // of requestsInFlight requests
	size   int    // of the frames of a request, a HEADERS and a DATA frame
	data   int    // offset of the DATA frame
	next   uint32 // ID of the next stream
}

const frameHeader = 9

func newPipeline(tb testing.TB, address, method string, request proto.Message) *pipeline {
	conn, err := net.Dial("tcp", address)
	require.NoError(tb, err)
	tb.Cleanup(func() { conn.Close() })
	p := &pipeline{conn: conn, in: bufio.NewReader(conn), next: 3}
	var block, hello, one bytes.Buffer
	enc := hpack.NewEncoder(&block)
	header := func() http2.HeadersFrameParam {
		block.Reset()
		for _, f := range [][2]string{
			{":method", "POST"},
			{":scheme", "http"},
			{":path", method},
			{":authority", "a"},
			{"content-type", "application/grpc"},
			{"te", "trailers"},
		} {
			require.NoError(tb, enc.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
		}
		return http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true}
	}
	hello.WriteString(http2.ClientPreface)
	fr := http2.NewFramer(&hello, nil)
	require.NoError(tb, fr.WriteSettings())
	require.NoError(tb, fr.WriteWindowUpdate(0, 1<<30))
	require.NoError(tb, fr.WriteHeaders(header())) // it adds the fields to the HPACK table
	require.NoError(tb, fr.WriteRSTStream(1, http2.ErrCodeCancel))
	_, err = conn.Write(hello.Bytes())
	require.NoError(tb, err)
	body, err := proto.Marshal(request)
	require.NoError(tb, err)
	fr = http2.NewFramer(&one, nil)
	require.NoError(tb, fr.WriteHeaders(header()))
	p.data = one.Len()
	require.NoError(tb, fr.WriteData(1, true,
		append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)))
	p.frames, p.size = bytes.Repeat(one.Bytes(), requestsInFlight), one.Len()
	return p
}

// ask sends n requests at once and reads their responses.
func (p *pipeline) ask(tb testing.TB, n int) {
	for at := 0; at < n*p.size; at += p.size {
		binary.BigEndian.PutUint32(p.frames[at+5:], p.next)
		binary.BigEndian.PutUint32(p.frames[at+p.data+5:], p.next)
		p.next += 2
	}
	if _, err := p.conn.Write(p.frames[:n*p.size]); err != nil {
		tb.Fatal(err)
	}
	for messages, ended := 0, 0; ended < n; {
		frame, err := p.in.Peek(frameHeader)
		if err != nil {
			tb.Fatal(err)
		}
		size, kind, flags := int(binary.BigEndian.Uint32(frame)>>8), http2.FrameType(frame[3]), http2.Flags(frame[4])
		if kind == http2.FrameData {
			messages++
		}
		if kind == http2.FrameHeaders && flags.Has(http2.FlagHeadersEndStream) {
			if ended++; ended > messages {
				tb.Fatal("a request has failed")
			}
		}
		if _, err := p.in.Discard(frameHeader + size); err != nil {
			tb.Fatal(err)
		}
	}
}
