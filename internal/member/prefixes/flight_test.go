package prefixes

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// admission is a call of Admit that may still wait.
type admission struct {
	flight   *Flight
	err      error
	hasEnded bool
}

// admit calls Admit, and returns when the call has ended or waits. It needs a synctest bubble.
func (m *testMember) admit(ctx context.Context, req *pb.InternalRaftRequest) *admission {
	return m.admitReserved(ctx, req, 0)
}

// admitReserved is admit for a request that holds memory for its response.
func (m *testMember) admitReserved(ctx context.Context, req *pb.InternalRaftRequest, reserved int64) *admission {
	a := &admission{}
	go func() {
		a.flight, a.err = m.Admit(ctx, req, auth.Identity{}, m.state.Users(), reserved)
		a.hasEnded = true
	}()
	synctest.Wait()
	return a
}

// TestWritesInFlight: writes beyond the window wait in order, and are judged by the data that the
// earlier ones have left.
func TestWritesInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, large := newMember(t, "/*/=80KiB"), put("/a/1", 50<<10)
		first := m.admit(t.Context(), large)
		second := m.admit(t.Context(), txn(ops(put("/0/k", 1), put("/a/2", 50<<10)), nil))
		third := m.admit(t.Context(), put("/a/3", 1))
		require.NotNil(t, first.flight)
		require.False(t, second.hasEnded || third.hasEnded)
		require.ErrorIs(t, m.write(put("/a/4", 1)), request.ErrWouldBlock)
		require.NoError(t, m.write(put("/b/k", 1)))

		m.apply(large)
		first.flight.End(Settled)
		synctest.Wait()
		require.ErrorContains(t, second.err, "no room for new keys")
		require.NotNil(t, third.flight)
		third.flight.End(Settled)
		require.Empty(t, m.flights.mu.lanes)
	})
}

// TestCopiedValueWaits: a put with ignore_value may copy a value that is still in flight.
func TestCopiedValueWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, copying := newMember(t, "/a/=1MiB"), put("/a/k", 0)
		copying.Put.IgnoreValue = true
		require.NoError(t, m.write(copying))
		m.admit(t.Context(), put("/a/k", 10<<10))
		require.ErrorIs(t, m.write(copying), request.ErrWouldBlock)
	})
}

// TestResponsesOfWaitersCount: small requests cannot hold the memory of other clients' responses.
func TestResponsesOfWaitersCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMember(t, "/a/=2MiB")
		m.admit(t.Context(), put("/a/k", 1<<20))
		require.False(t, m.admitReserved(t.Context(), put("/a/k", 1), maxLaneWaiting).hasEnded)
		require.ErrorIs(t, m.admit(t.Context(), put("/a/k", 1)).err, consensus.ErrBusy)
	})
}

func TestWaitingEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, large := newMember(t, "/a/=2MiB"), put("/a/k", 1<<20)
		first := m.admit(t.Context(), large)
		ctx, cancel := context.WithCancel(t.Context())
		canceled := m.admit(ctx, large)
		last := canceled
		for range maxLaneWaiting >> 20 {
			last = m.admit(t.Context(), large)
		}
		require.ErrorIs(t, last.err, consensus.ErrBusy)

		cancel()
		synctest.Wait()
		require.ErrorIs(t, canceled.err, context.Canceled)
		last = m.admit(t.Context(), large)
		time.Sleep(m.flights.timeout)
		synctest.Wait()
		require.ErrorIs(t, last.err, request.ErrTimeout)

		first.flight.End(Settled)
		require.Empty(t, m.flights.mu.lanes)
		require.Zero(t, m.flights.mu.waiting)
	})
}

// TestUnknownOutcome: a canceled write keeps its room until a later entry is applied.
func TestUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m, barriers := newMember(t, "/a/=8KiB"), make(chan error)
		go m.RunSettler(t.Context(), func(context.Context) error { return <-barriers })
		m.admit(t.Context(), put("/a/1", 2<<10)).flight.End(Unknown)

		barriers <- errors.New("no leader")
		synctest.Wait()
		require.ErrorIs(t, m.write(put("/a/2", 1)), request.ErrWouldBlock)
		barriers <- nil
		synctest.Wait()
		require.NoError(t, m.write(put("/a/2", 1)))
	})
}

// TestWritesWaitForTheCount: after a snapshot or a start, only limited sizes have to wait.
func TestWritesWaitForTheCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMember(t, "/a/=1keys, /rate/=5/s")
		m.apply(put("/a/1", 1))
		m.StateReplaced()
		waiting := m.admit(t.Context(), put("/a/2", 1))
		require.False(t, waiting.hasEnded)
		require.NoError(t, m.write(txn(ops(put("/rate/k", 1), put("/other/k", 1), remove("/a/0")), nil)))

		m.finishCount()
		synctest.Wait()
		require.ErrorContains(t, waiting.err, "no room for new keys")
	})
}
