package etcdapi

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
)

func TestLease(t *testing.T) {
	f := newFixture(t)
	grant, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	requireEqual(t, &pb.LeaseGrantResponse{Header: f.header(1), ID: 7, TTL: 60}, grant)
	_, err = f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.Equal(t, rpctypes.ErrGRPCLeaseExist.Error(), fmt.Sprint(err))
	_, err = f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 8, TTL: math.MaxInt64})
	require.Equal(t, rpctypes.ErrGRPCLeaseTTLTooLarge.Error(), fmt.Sprint(err))
	_, err = f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 9, TTL: 1})
	require.NoError(t, err)
	for _, key := range []string{"b", "a"} {
		_, err = f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte(key), Lease: 7})
		require.NoError(t, err)
	}

	list, err := f.lease.LeaseLeases(f.ctx, &pb.LeaseLeasesRequest{})
	require.NoError(t, err)
	requireEqual(t, &pb.LeaseLeasesResponse{Header: f.header(3), Leases: []*pb.LeaseStatus{{ID: 9}, {ID: 7}}}, list)

	revoke, err := f.lease.LeaseRevoke(f.ctx, &pb.LeaseRevokeRequest{ID: 7})
	require.NoError(t, err)
	requireEqual(t, &pb.LeaseRevokeResponse{Header: f.header(4)}, revoke)
	_, err = f.lease.LeaseRevoke(f.ctx, &pb.LeaseRevokeRequest{ID: 7})
	require.Equal(t, rpctypes.ErrGRPCLeaseNotFound.Error(), fmt.Sprint(err))

	chosen, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{TTL: 60})
	require.NoError(t, err)
	require.Positive(t, chosen.GetID())
}

func TestLeaseTimeToLive(t *testing.T) {
	f := newFixture(t)
	_, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	_, err = f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte("a"), Lease: 7})
	require.NoError(t, err)
	for _, tc := range []struct {
		left time.Duration
		ttl  int64
	}{
		{60 * time.Second, 60}, {59*time.Second + 999*time.Millisecond, 59}, {time.Millisecond, 0},
		{-time.Millisecond, 0}, {-1500 * time.Millisecond, -1}, {math.MaxInt64, 60},
	} {
		f.clock.left = tc.left
		got, err := f.lease.LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{ID: 7})
		require.NoError(t, err)
		requireEqual(t, &pb.LeaseTimeToLiveResponse{Header: f.header(2), ID: 7, TTL: tc.ttl, GrantedTTL: 60}, got)
	}
	got, err := f.lease.LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
	require.NoError(t, err)
	require.Equal(t, [][]byte{[]byte("a")}, got.GetKeys())
	got, err = f.lease.LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{ID: 8, Keys: true})
	require.NoError(t, err)
	requireEqual(t, &pb.LeaseTimeToLiveResponse{Header: f.header(2), ID: 8, TTL: -1}, got)
	f.clock.fail = lease.ErrNotPrimary
	_, err = f.lease.LeaseTimeToLive(f.ctx, &pb.LeaseTimeToLiveRequest{ID: 7})
	require.ErrorContains(t, err, "not a primary lessor")
}

func TestLeaseKeepAlive(t *testing.T) {
	f := newFixture(t)
	_, err := f.lease.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	f.put("a", "1")
	s, err := f.lease.LeaseKeepAlive(f.ctx)
	require.NoError(t, err)
	for id, ttl := range map[int64]int64{7: 60, 8: 0} { // a lease that is not there has no time, which is no error
		require.NoError(t, s.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		got, err := s.Recv()
		require.NoError(t, err)
		requireEqual(t, &pb.LeaseKeepAliveResponse{Header: f.header(2), ID: id, TTL: ttl}, got)
	}
	require.NoError(t, s.CloseSend())
	_, err = s.Recv()
	require.EqualError(t, err, "EOF")

	for name, fail := range map[string]func(){
		rpctypes.ErrGRPCTimeout.Error(): func() { f.clock.fail = request.ErrTimeout },
		rpctypes.ErrGRPCStopped.Error(): func() { f.member.readErr = rpctypes.ErrGRPCStopped },
	} {
		fail()
		s, err = f.lease.LeaseKeepAlive(f.ctx)
		require.NoError(t, err)
		require.NoError(t, s.Send(&pb.LeaseKeepAliveRequest{ID: 7}))
		_, err = s.Recv()
		require.Equal(t, name, fmt.Sprint(err))
		f.clock.fail, f.member.readErr = nil, nil
	}
	ctx, cancel := context.WithCancel(f.ctx)
	s, err = f.lease.LeaseKeepAlive(ctx)
	require.NoError(t, err)
	cancel()
	_, err = s.Recv()
	require.ErrorContains(t, err, "canceled")
}

// TestLeaseOwners: a client at its limit may have another lease after its lease has ended, for any
// cause.
func TestLeaseOwners(t *testing.T) {
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	s, err := state.Open(eng, state.Config{MinTTL: 1})
	require.NoError(t, err)
	o := NewLeaseOwners(s, time.Second)
	apply := func(req *pb.InternalRaftRequest) {
		turn, err := s.Apply([]state.Entry{{Index: s.Applied().Index + 1, Term: 1, Request: req}})
		require.NoError(t, err)
		o.RecordTurn(turn.LeaseChanges)
	}
	apply(&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: 1, TTL: 1000}})
	require.Equal(t, 1, o.LeaseCount())
	own := func(id int64, client string) (refused func()) {
		refused, ok := o.SetOwner(id, client, 1)
		require.Equal(t, ok, refused != nil)
		return refused
	}
	require.NotNil(t, own(1, "a"))
	own(1, "b")() // The lease keeps its first owner.
	require.Nil(t, own(2, "a"))
	apply(&pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 1}})
	own(2, "a")() // the other one was revoked, and this one is not granted
	require.NotNil(t, own(3, "a"))
	require.Nil(t, own(4, "a"))
	o.mu.pending[3], o.mu.swept = time.Now().Add(-time.Hour), time.Time{}
	require.NotNil(t, own(4, "a"), "nothing came of the other one")
	require.Equal(t, 1, o.countOf("a"))
	require.Equal(t, 1, o.count())

	// A snapshot removes the leases that it lacks, except those whose grants may be in flight.
	require.NotNil(t, own(5, "b"))
	o.RecordTurn([]lease.Change{{Kind: lease.Granted, Lease: lease.Lease{ID: 5}}})
	o.StateReplaced()
	require.Equal(t, map[string]int{"a": 1}, o.Counts())
}

// keepAliveClient is the server's side of a stream of keep-alives whose client is the test.
type keepAliveClient struct {
	grpc.ServerStream
	ctx      context.Context
	requests chan int64 // closed when the client ends the stream
	answers  chan *grantResponse
	ended    chan error // has the handler's result
	broken   error      // the result of SendMsg
}

func (c *keepAliveClient) Context() context.Context { return c.ctx }

func (c *keepAliveClient) RecvMsg(v any) error {
	select {
	case id, ok := <-c.requests:
		if !ok {
			return io.EOF
		}
		v.(*pb.LeaseKeepAliveRequest).ID = id
		return nil
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
}

func (c *keepAliveClient) SendMsg(v any) error {
	c.answers <- v.(*grantResponse)
	return c.broken
}

// send sends keep-alives and waits until the server has queued them.
func (c *keepAliveClient) send(ids ...int64) {
	for _, id := range ids {
		c.requests <- id
	}
	synctest.Wait()
}

// requireAnswers checks all answers that were sent, as pairs of a lease and its time to live.
func (c *keepAliveClient) requireAnswers(t *testing.T, want ...int64) {
	t.Helper()
	synctest.Wait()
	var got []int64
	for len(c.answers) > 0 {
		a := <-c.answers
		got = append(got, a.GetID(), a.GetTTL())
	}
	require.Equal(t, want, got)
}

// withKeepAlives runs a test in a bubble with a stream of keep-alives, the renewals that it leads
// to, and the text of the audit log.
func withKeepAlives(
	t *testing.T, perSecond int, test func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string),
) {
	f := newFixture(t)
	synctest.Test(t, func(t *testing.T) {
		rules, err := audit.ParseRules("all", nil)
		require.NoError(t, err)
		var out bytes.Buffer
		settings := live.Settings{}
		settings.ClientLimits[limit.Requests].Default = perSecond
		calls := make(chan renewals, 1)
		s := &Services{
			member: f.member, leases: &clock{state: f.member.state, renewals: calls}, metrics: newMetrics(),
			options: Options{Live: live.New(settings), Clients: &limit.Clients{}},
			audit: audit.New(audit.Config{
				Rules:  func() *audit.Rules { return rules },
				Out:    &out,
				Logger: zap.NewNop(),
			}),
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		c := &keepAliveClient{
			ctx:      ctx,
			requests: make(chan int64),
			answers:  make(chan *grantResponse, 100),
			ended:    make(chan error, 1),
		}
		go func() {
			c.ended <- leaseServer{Services: s}.LeaseKeepAlive(
				&grpc.GenericServerStream[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]{ServerStream: c})
		}()
		test(t, c, calls, func() string {
			require.NoError(t, s.audit.Close(t.Context()))
			return out.String()
		})
	})
}

// TestKeepAlivesTogether: keep-alives that arrive during a renewal are renewed together, each lease
// once. Each gets an answer and an audit line, and a lease that must wait does not hold up the
// others.
func TestKeepAlivesTogether(t *testing.T) {
	withKeepAlives(t, 0, func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string) {
		begun := time.Now()
		c.send(1)
		first := <-calls
		require.Equal(t, []int64{1}, first.ids)
		c.send(2, 1, 3, 2)
		first.ttls <- []int64{10}
		second := <-calls
		require.Equal(t, []int64{2, 1, 3}, second.ids)
		c.requireAnswers(t, 1, 10)
		second.ttls <- []int64{lease.RenewLater, 11, 0}
		c.requireAnswers(t, 1, 11, 3, 0)
		third := <-calls
		require.Equal(t, lease.RenewalRetry, time.Since(begun))
		require.Equal(t, []int64{2}, third.ids)
		close(c.requests)
		third.ttls <- []int64{20}
		c.requireAnswers(t, 2, 20, 2, 20)
		require.NoError(t, <-c.ended)
		text := lines()
		require.Equal(t, 5, strings.Count(text, `"code":"OK"`), text)
		require.Equal(t, 5, strings.Count(text, "\n"), text)
	})
}

// TestKeepAlivesFail: the stream ends with the error of a renewal, and each keep-alive that was
// begun has an audit line.
func TestKeepAlivesFail(t *testing.T) {
	withKeepAlives(t, 0, func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string) {
		c.send(1)
		(<-calls).ttls <- nil // fails
		require.Equal(t, rpctypes.ErrGRPCTimeout, <-c.ended)
		require.Equal(t, 1, strings.Count(lines(), `"code":"Unavailable"`))
	})
}

// TestKeepAlivesOfALostClient: if a response cannot be sent, the other keep-alives of its lease
// still get their audit lines.
func TestKeepAlivesOfALostClient(t *testing.T) {
	withKeepAlives(t, 0, func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string) {
		c.send(1)
		first := <-calls
		c.send(2, 2, 2)
		first.ttls <- []int64{10}
		second := <-calls

		c.broken = status.Error(codes.Unavailable, "the connection is lost")
		second.ttls <- []int64{10}
		require.Error(t, <-c.ended)
		require.Equal(t, 4, strings.Count(lines(), "\n"))
	})
}

// TestKeepAlivesAfterTheLast: a client that has ended its side gets the answers that are still
// missing.
func TestKeepAlivesAfterTheLast(t *testing.T) {
	withKeepAlives(t, 0, func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string) {
		c.send(1)
		(<-calls).ttls <- []int64{lease.RenewLater}
		close(c.requests)
		(<-calls).ttls <- []int64{lease.RenewLater}
		(<-calls).ttls <- []int64{0}
		c.requireAnswers(t, 1, 0)
		require.Equal(t, codes.OK, status.Code(<-c.ended))
		require.Equal(t, 1, strings.Count(lines(), "\n"))
	})
}

// TestKeepAlivesAreLimited: while the client's requests are limited, its keep-alives wait for their
// rate.
func TestKeepAlivesAreLimited(t *testing.T) {
	withKeepAlives(t, 1, func(t *testing.T, c *keepAliveClient, calls chan renewals, lines func() string) {
		for range 2 {
			c.send(1)
			(<-calls).ttls <- []int64{60}
			c.requireAnswers(t, 1, 60)
		}
		begun := time.Now()
		c.send(1, 1)
		(<-calls).ttls <- []int64{60}
		c.requireAnswers(t, 1, 60, 1, 60)
		require.Equal(t, time.Second, time.Since(begun))
		close(c.requests)
		require.NoError(t, <-c.ended)
		require.Equal(t, 4, strings.Count(lines(), "\n"))
	})
}
