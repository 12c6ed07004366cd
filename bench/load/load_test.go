package load

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/bench/server"
)

// service responds to a put with its value and to a keep-alive with the lease's ID, and counts
// puts.
type service struct {
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	puts  atomic.Int64
	fails error
	hold  func()
	token atomic.Value
}

func (s *service) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	if s.hold != nil {
		s.hold()
	}
	md, _ := metadata.FromIncomingContext(ctx)
	s.token.Store(fmt.Sprint(md["token"]))
	s.puts.Add(1)
	return &pb.PutResponse{PrevKv: &mvccpb.KeyValue{Value: r.Value}}, s.fails
}

func (s *service) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		r, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.LeaseKeepAliveResponse{ID: r.ID}); err != nil {
			return err
		}
	}
}

// serve runs a service on a grpc-go server.
func serve(t *testing.T, s *service, options ...grpc.ServerOption) (*grpc.Server, string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer(options...)
	pb.RegisterKVServer(server, s)
	pb.RegisterLeaseServer(server, s)
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(l) }()
	t.Cleanup(func() {
		server.Stop()
		require.NoError(t, <-ended)
	})
	return server, l.Addr().String()
}

// echoCaller is a caller that expects its value back. It has a limited number of requests.
type echoCaller struct {
	request, answer []byte
	method          *Method
	left, got       int
}

var (
	put       = &Method{Path: "/etcdserverpb.KV/Put"}
	keepAlive = &Method{Path: "/etcdserverpb.Lease/LeaseKeepAlive", Stream: true}
)

func newEcho(t *testing.T, size, left int) *echoCaller {
	value := bytes.Repeat([]byte{'v'}, size)
	request, err := proto.Marshal(&pb.PutRequest{Key: []byte("k"), Value: value})
	require.NoError(t, err)
	answer, err := proto.Marshal(&pb.PutResponse{PrevKv: &mvccpb.KeyValue{Value: value}})
	require.NoError(t, err)
	return &echoCaller{request: request, answer: answer, method: put, left: left}
}

func (e *echoCaller) NextRequest(b []byte) (*Method, []byte) {
	if e.left == 0 {
		return nil, b
	}
	e.left--
	return e.method, append(b, e.request...)
}

func (e *echoCaller) CheckResponse(answer []byte) error {
	e.got++
	if !bytes.Equal(answer, e.answer) {
		return errors.New("that is something else")
	}
	return nil
}

// unlimited is a number of requests that no test reaches.
const unlimited = 1 << 40

// dial opens connections with some callers on each.
func dial(t *testing.T, config Config, connections, callers int, caller func() Caller) *Load {
	for range connections {
		var all []Caller
		for range callers {
			all = append(all, caller())
		}
		config.Callers = append(config.Callers, all)
	}
	l, err := Dial(t.Context(), config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, l.Close()) })
	return l
}

// A connection sends its preface before there is a request, since servers close silent connections.
func TestHello(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { require.NoError(t, listener.Close()) }()
	dial(t, Config{Addresses: []string{listener.Addr().String()}}, 1, 1, func() Caller { return newEcho(t, 1, 1) })
	nc, err := listener.Accept()
	require.NoError(t, err)
	defer func() { require.NoError(t, nc.Close()) }()
	require.NoError(t, nc.SetReadDeadline(time.Now().Add(time.Minute)))
	hello := make([]byte, len(http2.ClientPreface))
	_, err = io.ReadFull(nc, hello)
	require.NoError(t, err)
	require.Equal(t, http2.ClientPreface, string(hello))
}

// All responses are counted, separately for each run.
func TestClosedLoop(t *testing.T) {
	s := &service{}
	_, address := serve(t, s)
	config := Config{Addresses: []string{address}, Header: []hpack.HeaderField{{Name: "token", Value: "secret"}}}
	l := dial(t, config, 3, 20, func() Caller { return newEcho(t, 300, unlimited) })
	for range 3 {
		s.puts.Store(0)
		r, err := l.Run(30*time.Millisecond, 0)
		require.NoError(t, err)
		require.EqualValues(t, s.puts.Load(), r.Latencies.Count())
		require.Positive(t, r.Rate)
		require.LessOrEqual(t, r.Rate*0.03, float64(r.Latencies.Count()))
	}
	require.Equal(t, "[secret]", s.token.Load())
}

// A request that takes longer than the run counts for the fraction of its duration within the run.
func TestSlowRequests(t *testing.T) {
	s := &service{hold: func() { time.Sleep(100 * time.Millisecond) }}
	_, address := serve(t, s)
	l := dial(t, Config{Addresses: []string{address}}, 2, 10, func() Caller { return newEcho(t, 10, unlimited) })
	r, err := l.Run(50*time.Millisecond, 0)
	require.NoError(t, err)
	require.Equal(t, 20, r.Latencies.Count())
	require.Positive(t, r.Rate) // on a busy machine they take longer
	require.Less(t, r.Rate, 201.)
}

// A run ends when no caller has more requests.
func TestNothingLeft(t *testing.T) {
	s := &service{}
	_, address := serve(t, s)
	l := dial(t, Config{Addresses: []string{address}}, 2, 5, func() Caller { return newEcho(t, 10, 7) })
	r, err := l.Run(time.Hour, 0)
	require.NoError(t, err)
	require.Equal(t, 2*5*7, r.Latencies.Count())
	r, err = l.Run(time.Hour, 0)
	require.NoError(t, err)
	require.Zero(t, r.Latencies.Count())
}

// At a given rate exactly that many requests are made. A slow request delays those behind it, whose
// latencies count from their due times.
func TestRate(t *testing.T) {
	var first atomic.Bool
	first.Store(true)
	s := &service{hold: func() {
		if first.Swap(false) {
			time.Sleep(50 * time.Millisecond)
		}
	}}
	_, address := serve(t, s)
	l := dial(t, Config{Addresses: []string{address}}, 1, 1, func() Caller { return newEcho(t, 10, unlimited) })
	r, err := l.Run(100*time.Millisecond, 1000)
	require.NoError(t, err)
	require.Equal(t, 100, r.Latencies.Count())
	require.EqualValues(t, 100, s.puts.Load())
	require.Greater(t, r.Latencies.Quantile(1), 49_000.)
	require.Greater(t, r.Latencies.Quantile(0.75), 20_000.) // those that were due in the first 30 ms

	l = dial(t, Config{Addresses: []string{address}}, 4, 50, func() Caller { return newEcho(t, 10, unlimited) })
	r, err = l.Run(50*time.Millisecond, 10_001)
	require.NoError(t, err)
	require.InDelta(t, 500, r.Latencies.Count(), 3) // several at a time
}

// Messages that exceed the frame size and the windows arrive complete, in both directions.
func TestFlowControl(t *testing.T) {
	s := &service{}
	_, address := serve(t, s, grpc.InitialWindowSize(64<<10), grpc.InitialConnWindowSize(64<<10))
	for _, window := range []uint32{0, 5000, 70_000} {
		s.puts.Store(0)
		l := dial(t, Config{Addresses: []string{address}, Window: window}, 2, 5, func() Caller {
			return newEcho(t, 70_000, 4)
		})
		r, err := l.Run(time.Minute, 0)
		require.NoError(t, err)
		require.Equal(t, 2*5*4, r.Latencies.Count())
	}
}

// A caller with a stream sends its next request when the message with the response has arrived.
func TestStream(t *testing.T) {
	_, address := serve(t, &service{})
	message, err := proto.Marshal(&pb.LeaseKeepAliveRequest{ID: 7})
	require.NoError(t, err)
	answer, err := proto.Marshal(&pb.LeaseKeepAliveResponse{ID: 7})
	require.NoError(t, err)
	callers := []*echoCaller{}
	l := dial(t, Config{Addresses: []string{address}, Window: 1000}, 2, 3, func() Caller {
		callers = append(callers, &echoCaller{request: message, answer: answer, method: keepAlive, left: 1000})
		return callers[len(callers)-1]
	})
	r, err := l.Run(time.Minute, 0)
	require.NoError(t, err)
	require.Equal(t, 2*3*1000, r.Latencies.Count())
	for _, c := range callers {
		require.Equal(t, 1000, c.got)
	}
}

// A wrong response ends the run with an error that has the reason.
func TestWrongAnswers(t *testing.T) {
	_, address := serve(t, &service{fails: status.Error(codes.Unavailable, "come back")})
	caller := func() Caller { return newEcho(t, 10, unlimited) }
	run := func(caller func() Caller, rate float64) error {
		l := dial(t, Config{Addresses: []string{address}}, 2, 2, caller)
		_, err := l.Run(time.Minute, rate)
		require.Error(t, err)
		require.Equal(t, err, context.Cause(l.Context()))
		_, again := l.Run(time.Minute, rate)
		require.Equal(t, err, again)
		return err
	}
	require.ErrorContains(t, run(caller, 0), `/etcdserverpb.KV/Put: grpc-status "14", want 0: come back`)
	require.ErrorContains(t, run(caller, 500), `/etcdserverpb.KV/Put: grpc-status "14", want 0: come back`)

	// Requests of the runs above may still arrive at their server, so the next ones get another.
	_, address = serve(t, &service{})
	require.ErrorContains(t, run(func() Caller {
		e := newEcho(t, 10, unlimited)
		e.answer = nil
		return e
	}, 0), "KV/Put: that is something else")
	require.ErrorContains(t, run(func() Caller {
		e := newEcho(t, 10, unlimited)
		e.method = &Method{Path: "/no/method"}
		return e
	}, 0), `grpc-status "12"`)
}

// A server that stops ends the run with its reason, and accepts no further connection.
func TestServerStops(t *testing.T) {
	// The first request stops the server, and stays open so that the connection outlives the
	// server's GOAWAY frame.
	arrived, finish := make(chan struct{}), make(chan struct{})
	defer close(finish)
	server, address := serve(t, &service{hold: func() {
		close(arrived)
		<-finish
	}})
	go func() {
		<-arrived
		server.GracefulStop()
	}()

	l := dial(t, Config{Addresses: []string{address}}, 1, 1, func() Caller { return newEcho(t, 10, unlimited) })
	_, err := l.Run(time.Minute, 0)
	require.ErrorContains(t, err, "the server ends it: NO_ERROR")

	_, err = Dial(t.Context(), Config{Addresses: []string{address}, Callers: make([][]Caller, 1)})
	require.ErrorContains(t, err, "refused")
}

// Requests of independent clients are due at random times, which are the same in every run.
func TestIndependentRequests(t *testing.T) {
	all := slices.Collect(independentRequests(time.Second, 10_000, 64, 0))
	require.Equal(t, all, slices.Collect(independentRequests(time.Second, 10_000, 64, 0)))
	require.InDelta(t, 10_000, len(all), 400)
	alone, perConnection := 0, map[int]int{}
	for i, r := range all[1:] {
		require.GreaterOrEqual(t, r.at, all[i].at)
		require.Less(t, r.at, time.Second)
		require.Zero(t, r.at%slot)
		if r.at > all[i].at+slot {
			alone++
		}
		perConnection[r.connection]++
	}
	require.InDelta(t, 10_000*math.Exp(-1.5), alone, 700, "as often as with exponential intervals")
	require.Len(t, perConnection, 64)
}

// Independent clients and closed loops work with and without TLS, and a wrong response ends them.
func TestTransports(t *testing.T) {
	certificate, err := server.NewCertificate(t.TempDir())
	require.NoError(t, err)
	encrypted, err := credentials.NewServerTLSFromFile(certificate.File, certificate.KeyFile)
	require.NoError(t, err)
	for _, test := range []struct {
		name   string
		config Config
		option grpc.ServerOption
	}{{"plain", Config{}, grpc.EmptyServerOption{}}, {"TLS", Config{Roots: certificate.Roots}, grpc.Creds(encrypted)}} {
		t.Run(test.name, func(t *testing.T) {
			s := &service{}
			_, address := serve(t, s, test.option)
			test.config.Addresses = []string{address}
			l := dial(t, test.config, 2, 5, func() Caller { return newEcho(t, 300, 20) })
			r, err := l.Run(time.Minute, 0)
			require.NoError(t, err)
			require.Equal(t, 2*5*20, r.Latencies.Count())
			if runtime.GOOS != "linux" {
				t.Skip("the rest needs independent callers, which only Linux has")
			}
			test.config.Independent = true
			l = dial(t, test.config, 8, 4, func() Caller { return newEcho(t, 20_000, unlimited) })
			want := len(slices.Collect(independentRequests(100*time.Millisecond, 2000, 8, 0)))
			for range 2 {
				s.puts.Store(0)
				r, err = l.Run(100*time.Millisecond, 2000)
				require.NoError(t, err)
				require.EqualValues(t, want, s.puts.Load())
				require.Equal(t, want, r.MethodLatencies[put].Count())
				require.Equal(t, want, r.Late.Count())
				require.Positive(t, r.Latencies.Quantile(0.5))
			}
			l = dial(t, test.config, 2, 2, func() Caller { return &fixedCaller{unlimited, "answer"} })
			_, err = l.Run(time.Minute, 1000)
			require.ErrorContains(t, err, "to "+address+": /etcdserverpb.KV/Put: ")
			require.Equal(t, err, context.Cause(l.Context()))
		})
	}
}

func TestPool(t *testing.T) {
	var calls atomic.Int64
	call := func(context.Context) error {
		calls.Add(1)
		return nil
	}
	p := NewPool(t.Context(), call, call)
	r, err := p.Run(10*time.Millisecond, 0)
	require.NoError(t, err)
	require.EqualValues(t, calls.Load(), r.Latencies.Count())
	require.Positive(t, r.Rate)
	r, err = p.Run(20*time.Millisecond, 1000)
	require.NoError(t, err)
	require.Equal(t, 20, r.Latencies.Count())

	failure := errors.New("no")
	p = NewPool(t.Context(), call, func(context.Context) error { return failure })
	for _, rate := range []float64{0, 1000, 100_000} {
		_, err = p.Run(time.Second, rate)
		require.ErrorIs(t, err, failure)
	}
}

// tolerantCaller counts its failures.
type tolerantCaller struct {
	*echoCaller
	failures int
}

func (c *tolerantCaller) RecordFailure() { c.failures++ }

// Requests without a free caller are shed, and the failure of a tolerant caller does not end a run.
func TestOverload(t *testing.T) {
	_, address := serve(t, &service{fails: errors.New("timed out")})
	caller := &tolerantCaller{echoCaller: newEcho(t, 1, unlimited)}
	l := dial(t, Config{Addresses: []string{address}, Sheds: true}, 1, 1, func() Caller { return caller })
	for run := range 2 {
		_, err := l.Run(leastInterval, 10/leastInterval.Seconds()) // ten requests at once
		require.NoError(t, err)
		require.Equal(t, run+1, caller.failures)
	}
}
