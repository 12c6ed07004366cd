package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// raw is an encoded RangeResponse that may lie about its size.
type raw struct {
	bytes []byte
	size  int
}

func (r raw) Size() int { return r.size }

func (r raw) AppendTo(b []byte) []byte { return append(b, r.bytes...) }

func (r raw) GetCount() int64 { return 7 }

// rawService answers test.Raw/Get with a Marshaler.
var rawService = grpc.ServiceDesc{
	ServiceName: "test.Raw",
	HandlerType: (*any)(nil),
	Methods: []grpc.MethodDesc{{
		MethodName: "Get",
		Handler: func(
			_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
		) (any, error) {
			req := new(pb.RangeRequest)
			if err := decode(req); err != nil {
				return nil, err
			}
			return intercept(ctx, req, &grpc.UnaryServerInfo{FullMethod: "/test.Raw/Get"},
				func(context.Context, any) (any, error) {
					b, err := proto.Marshal(&pb.RangeResponse{Count: req.GetLimit()})
					return raw{b, len(b)}, err
				})
		},
	}},
}

func TestRawAnswer(t *testing.T) {
	f := startBoth(t, nil)
	resp := new(pb.RangeResponse)
	require.NoError(t, f.conn.Invoke(t.Context(), "/test.Raw/Get", &pb.RangeRequest{Limit: 42}, resp))
	require.Equal(t, int64(42), resp.GetCount())
	require.Equal(t, float64(2), f.metric(t, "etcd_network_client_grpc_sent_bytes_total"))
	require.Equal(t, float64(2), f.metric(t, "etcd_network_client_grpc_received_bytes_total"))
}

// sumService implements test.Sum/Keys, which counts the messages and the bytes of their keys until
// the client closes its side.
var sumService = grpc.ServiceDesc{
	ServiceName: "test.Sum",
	HandlerType: (*any)(nil),
	Streams: []grpc.StreamDesc{{
		StreamName: "Keys", ClientStreams: true, ServerStreams: true,
		Handler: func(_ any, stream grpc.ServerStream) error {
			sum := &pb.RangeRequest{}
			for {
				var m pb.RangeRequest
				if err := stream.RecvMsg(&m); errors.Is(err, io.EOF) {
					return stream.SendMsg(sum)
				} else if err != nil {
					return err
				}
				sum.Limit++
				sum.MaxCreateRevision += int64(len(m.GetKey()))
			}
		},
	}},
}

// inBubble connects a client to a TLS server, in a synctest bubble.
func inBubble(t *testing.T, handler http.Handler, f func(t *testing.T, conn *grpc.ClientConn)) {
	synctest.Test(t, func(t *testing.T) {
		ca := servertest.NewAuthority(t, "authority")
		p := newPipes()
		ep := Endpoint{Listener: p, GRPC: true, Handler: handler, TLS: &tls.Config{
			MinVersion:   tls.VersionTLS12,
			NextProtos:   []string{"h2"},
			Certificates: []tls.Certificate{ca.Issue("s", []string{"s"}).TLSCertificate()},
		}}
		start(t, p, nil, func(s *Server, _ net.Listener) error {
			s.RegisterService(&sumService, nil)
			return s.Serve(ep)
		})
		cfg := ca.ClientConfig(nil)
		cfg.ServerName = "s"
		conn, err := grpc.NewClient("passthrough:///s", grpc.WithTransportCredentials(credentials.NewTLS(cfg)),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return p.dial(), nil }))
		require.NoError(t, err)
		defer func() { require.NoError(t, conn.Close()) }()
		f(t, conn)
	})
}

// TestUnreadMessagesAreBounded: a client that sends more than its handler receives is blocked by
// flow control.
func TestUnreadMessagesAreBounded(t *testing.T) {
	for name, handler := range map[string]http.Handler{"gRPC alone": nil, "with HTTP": web} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, handler, func(t *testing.T, conn *grpc.ClientConn) {
				w, err := pb.NewWatchClient(conn).Watch(t.Context()) // its handler receives no messages
				require.NoError(t, err)
				_, err = w.Recv()
				require.NoError(t, err)
				message := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
					CreateRequest: &pb.WatchCreateRequest{Key: make([]byte, 100_000)},
				}}
				var sent atomic.Int64
				go func() {
					for w.Send(message) == nil && sent.Add(1) < 1000 {
					}
				}()
				synctest.Wait()
				require.Less(t, sent.Load(), int64(20), "what HTTP/2's windows hold, and one message")
			})
		})
	}
}

// TestStreamedMessages: messages of all sizes arrive, and then the end of the stream.
func TestStreamedMessages(t *testing.T) {
	for name, options := range map[string][]grpc.CallOption{
		"plain":      nil,
		"compressed": {grpc.UseCompressor(gzip.Name)},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, web, func(t *testing.T, conn *grpc.ClientConn) {
				stream, err := conn.NewStream(t.Context(), &sumService.Streams[0], "/test.Sum/Keys", options...)
				require.NoError(t, err)
				var count, bytes int64
				for _, size := range []int{0, 1, 500_000, 0, 0, 16384, 16379, 100} {
					for range 20 {
						require.NoError(t, stream.SendMsg(&pb.RangeRequest{Key: make([]byte, size)}))
						count, bytes = count+1, bytes+int64(size)
					}
				}
				require.NoError(t, stream.CloseSend())
				var sum pb.RangeRequest
				require.NoError(t, stream.RecvMsg(&sum))
				require.Equal(t, []int64{count, bytes}, []int64{sum.GetLimit(), sum.GetMaxCreateRevision()})
			})
		})
	}
}
