package rpc

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/request"
)

// heldWrites is a server that answers no write until proceed is closed.
type heldWrites struct {
	server  *Server
	pipes   *pipes
	intake  *request.Intake
	serving atomic.Int64
	proceed chan struct{}
}

func startHeldWrites(t *testing.T, budget machine.Budget, isNonBlocking bool) *heldWrites {
	h := &heldWrites{pipes: newPipes(), intake: request.NewIntake(budget), proceed: make(chan struct{})}
	hold := func() {
		h.serving.Add(1)
		<-h.proceed
	}

	start(t, h.pipes, func(c *Config) {
		c.Intake, c.ElectionTimeout = h.intake, time.Minute
		c.Live = live.New(live.Settings{MaxTxnOps: 128, SlowRequest: time.Hour})
		c.Unary = append(c.Unary, func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
			hold()
			return raw{}, nil
		})
	}, func(s *Server, ln net.Listener) error {
		h.server = s
		if isNonBlocking {
			s.HandleNonBlocking(pb.KV_Put_FullMethodName, Room{}, func(c NonBlockingCall) bool {
				go func() {
					hold()
					c.Respond(raw{}, unknownRequest{})
				}()
				return true
			})
		}
		return s.Serve(Endpoint{Listener: ln, Plain: true, GRPC: true})
	})
	synctest.Wait()
	return h
}

func (h *heldWrites) dial(t *testing.T, isDirect bool) (conn *grpc.ClientConn) {
	var err error
	if isDirect {
		conn, err = h.server.DialDirect()
	} else {
		conn, err = grpc.NewClient("passthrough:///s", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return h.pipes.dial(), nil }))
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// TestWritesAreCounted: a connection has only as many writes in progress as fit the memory. Its
// gets go on, and so do the writes of another connection.
func TestWritesAreCounted(t *testing.T) {
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}
	inner := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{read}, 20)}
	nested := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: inner}}
	txn := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{nested}, 20)}
	putOf := func(size int) *pb.PutRequest { return &pb.PutRequest{Value: make([]byte, size)} }

	const put, burst = pb.KV_Put_FullMethodName, 60
	for name, test := range map[string]struct {
		method                  string
		request                 proto.Message
		isNonBlocking, isDirect bool
		served                  int64
		othersWait              bool // they are not refused
	}{
		"on the reader":       {method: put, request: putOf(15_000), isNonBlocking: true, served: 28},
		"in handlers":         {method: put, request: putOf(1000), served: 43},
		"called directly":     {method: put, request: putOf(1000), isDirect: true, served: 43},
		"nested transactions": {method: pb.KV_Txn_FullMethodName, request: txn, served: 3},
		"just below a window": {method: put, request: putOf(60_000), served: 4, othersWait: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				budget := machine.DivideMemory(16<<20, machine.Memory{})
				budget.Writes = 1 << 20
				h := startHeldWrites(t, budget, test.isNonBlocking)
				results := make(chan error, burst+2)
				send := func(conn *grpc.ClientConn, method string, req proto.Message) {
					go func() { results <- conn.Invoke(t.Context(), method, req, &emptypb.Empty{}) }()
					synctest.Wait()
				}

				busy := h.dial(t, test.isDirect)
				for range burst {
					send(busy, test.method, test.request)
				}
				require.Equal(t, test.served, h.serving.Load())
				accepted := test.served
				if test.othersWait {
					accepted = burst
				}
				for range burst - accepted {
					require.ErrorIs(t, <-results, rpctypes.ErrGRPCRequestTooManyRequests)
				}

				send(busy, pb.KV_Range_FullMethodName, &pb.RangeRequest{})
				send(h.dial(t, test.isDirect), put, putOf(1000))
				require.Equal(t, test.served+2, h.serving.Load())

				close(h.proceed)
				for range accepted + 2 {
					require.NoError(t, <-results)
				}
				require.Zero(t, h.intake.Writes())
			})
		})
	}
}

// TestManyTransactions: a small member admits the load of etcd's `benchmark txn-put`.
func TestManyTransactions(t *testing.T) {
	const count = 1000
	put := &pb.PutRequest{Key: make([]byte, 8), Value: make([]byte, 95)}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	txn := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{op}, 128)}

	synctest.Test(t, func(t *testing.T) {
		h := startHeldWrites(t, machine.DivideMemory(256<<20, machine.Memory{}), false)
		conn, results := h.dial(t, false), make(chan error, count)
		for range count {
			go func() { results <- conn.Invoke(t.Context(), pb.KV_Txn_FullMethodName, txn, &emptypb.Empty{}) }()
		}
		synctest.Wait()
		served := h.serving.Load()
		close(h.proceed)

		require.EqualValues(t, count, served)
		for range count {
			require.NoError(t, <-results)
		}
	})
}

// TestExactBuffers: grpc-go's own codec would take 1 MiB for this message.
func TestExactBuffers(t *testing.T) {
	put := &pb.PutRequest{Value: make([]byte, maxPooledMessage)}
	codec := WithExactBuffers().(grpc.ForceCodecV2CallOption).CodecV2
	data, err := codec.Marshal(put)
	require.NoError(t, err)
	require.Less(t, cap(data[0].ReadOnlyData()), 2*maxPooledMessage)

	var got pb.PutRequest
	require.NoError(t, codec.Unmarshal(data, &got))
	require.True(t, proto.Equal(put, &got))
}
