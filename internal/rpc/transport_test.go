package rpc

import (
	"bytes"
	"context"
	"log"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
)

// TestHeaderFieldLogger: with GODEBUG=http2debug=2 header fields are logged in the format of Go's
// HTTP/2.
func TestHeaderFieldLogger(t *testing.T) {
	require.Nil(t, headerFieldLogger("http2debug=1,gctrace=1"))
	var said bytes.Buffer
	before := log.Writer()
	log.SetOutput(&said)
	defer log.SetOutput(before)
	headerFieldLogger("gctrace=1,http2debug=2")(hpack.HeaderField{Name: ":authority", Value: "a:1"})
	require.Contains(t, said.String(), `http2: decoded hpack field header field ":authority" = "a:1"`)
}

// encodedRange is a response that encodes itself.
type encodedRange struct{ *pb.RangeResponse }

func (e encodedRange) Size() int { return proto.Size(e.RangeResponse) }

func (e encodedRange) AppendTo(b []byte) []byte {
	b, _ = proto.MarshalOptions{}.MarshalAppend(b, e.RangeResponse)
	return b
}

// unencodable is a response that holds a reservation of a budget and panics when it is encoded.
type unencodable struct {
	size  int
	share *request.Reservation
}

func (u unencodable) Size() int { return u.size }

func (u unencodable) AppendTo([]byte) []byte { panic("by request") }

func (u unencodable) Reservation() *request.Reservation { return u.share }

// TestPanicReleasesResponse: a response that cannot be encoded fails its request and releases its
// reservation, with and without a handler.
func TestPanicReleasesResponse(t *testing.T) {
	for _, size := range []int{2 * request.SmallResponse, 1 << 20} {
		budget := request.NewBudget(0)
		answer := func() unencodable {
			share, err := budget.Grow(nil, int64(size))
			require.NoError(t, err)
			return unencodable{size, share}
		}
		f := start(t, listen(t), func(c *Config) {
			c.Unary = append(c.Unary,
				func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
					return answer(), nil
				})
		}, func(s *Server, ln net.Listener) error {
			s.HandleNonBlocking(pb.KV_Range_FullMethodName, Room{}, func(c NonBlockingCall) bool {
				if len(c.Message()) == 0 {
					return false
				}
				go func() {
					defer c.RecoverPanic()
					c.Respond(answer(), rangeOf{})
				}()
				return true
			})
			return s.Serve(Endpoint{Listener: ln, Plain: true, GRPC: true})
		})
		for _, key := range []string{"", "k"} {
			_, err := pb.NewKVClient(f.conn).Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
			require.Equal(t, codes.Internal, status.Code(err), err)
			require.Eventually(t, func() bool { return budget.Used() == 0 }, 10*time.Second, time.Millisecond)
		}
		require.Equal(t, 2.0, f.metric(t, "dolmen_server_handler_panics_total"))
	}
}

// rangeOf is a CallDescriber.
type rangeOf struct{ *pb.RangeRequest }

func (r rangeOf) Describe(NonBlockingCall) (req, resp any) { return r.RangeRequest, nil }

func (r rangeOf) Stages(time.Time) request.Stages { return request.Stages{Raft: time.Nanosecond} }

// TestNonBlockingCall: requests answered on the connection's reader pass the same checks, counters
// and log as others.
func TestNonBlockingCall(t *testing.T) {
	taken := 0
	var failed atomic.Int64
	f := start(t, listen(t), func(c *Config) {
		c.Live = live.New(live.Settings{MaxRequestBytes: 1000})
		c.OnFinish = func(r FinishedRequest) {
			if r.Failed {
				failed.Add(1)
			}
		}
	}, func(s *Server, ln net.Listener) error {
		s.HandleNonBlocking(pb.KV_Range_FullMethodName, Room{}, func(c NonBlockingCall) bool {
			var r pb.RangeRequest
			require.NoError(t, proto.Unmarshal(c.Message(), &r))
			about := rangeOf{&r}
			switch string(r.GetKey()) {
			case "handler":
				return false
			case "fail":
				c.Fail(rpctypes.ErrGRPCCompacted, about)
			case "panic":
				panic("by request")
			case "later", "panic later":
				go func() {
					c := c.WithBatch(nil)
					defer c.RecoverPanic()
					if string(r.GetKey()) == "panic later" {
						panic("by request")
					}
					c.Respond(encodedRange{&pb.RangeResponse{Count: 8}}, about)
				}()
			default:
				require.NotNil(t, c.Peer().Addr)
				c.Respond(encodedRange{&pb.RangeResponse{Count: 7}}, about)
			}
			taken++
			return true
		})
		return s.Serve(Endpoint{Listener: ln, Plain: true, GRPC: true})
	})
	kv := pb.NewKVClient(f.conn)
	ask := func(ctx context.Context, key string) (int64, error) {
		resp, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		return resp.GetCount(), err
	}
	count, err := ask(t.Context(), "k")
	require.NoError(t, err)
	require.Equal(t, int64(7), count)
	count, err = ask(t.Context(), "handler")
	require.NoError(t, err)
	require.Equal(t, int64(3), count)
	_, err = ask(t.Context(), "fail")
	require.Equal(t, rpctypes.ErrGRPCCompacted.Error(), err.Error())
	_, err = ask(t.Context(), "panic")
	require.Equal(t, codes.Internal, status.Code(err))
	require.Equal(t, 2, taken)
	count, err = ask(t.Context(), "later")
	require.NoError(t, err)
	require.Equal(t, int64(8), count)
	_, err = ask(t.Context(), "panic later")
	require.Equal(t, codes.Internal, status.Code(err))
	require.Eventually(t, func() bool { return f.logs.FilterMessage("request stats").Len() == 6 }, time.Minute,
		time.Millisecond)
	require.Len(t, f.logs.FilterMessageSnippet("a request failed because its handler panicked").All(), 2)
	require.Equal(t, 2.0, f.metric(t, "grpc_server_handled_total", "grpc_method=Range", "grpc_code=Internal"))
	require.EqualValues(t, 3, failed.Load())
	taken = 2

	f.member.learner.Store(true)
	_, err = ask(t.Context(), "k")
	require.Equal(t, rpctypes.ErrGRPCNotSupportedForLearner.Error(), err.Error())
	f.member.learner.Store(false)
	f.member.leaderless.Store(true)
	_, err = ask(metadata.AppendToOutgoingContext(t.Context(), rpctypes.MetadataRequireLeaderKey,
		rpctypes.MetadataHasLeader), "k")
	require.Equal(t, rpctypes.ErrGRPCNoLeader.Error(), err.Error())
	require.Equal(t, 2, taken)
}
