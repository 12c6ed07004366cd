package server

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestStoppedLeaderHandsOver: there is a leader before the old one is missed.
func TestStoppedLeaderHandsOver(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	at := f.leader()
	require.NoError(t, f.members[at].Stop(context.Background()))
	require.Equal(t, 1, f.lines[at].FilterMessage("leadership transfer finished").Len())
	f.members[at] = nil
	f.put((at+1)%3, "k", "after")
	f.require("k", "after")
	next := f.leader()
	require.NoError(t, f.members[(3-at-next)%3].Stop(context.Background()))
	require.Equal(t, 1,
		f.lines[3-at-next].FilterMessage("skipped leadership transfer; local server is not leader").Len())
	f.members[3-at-next] = nil
}

// TestRenewalsWhileLeadershipMoves renews leases with the leader itself while it hands over: the
// clients hear of the renewals and not of the move.
func TestRenewalsWhileLeadershipMoves(t *testing.T) {
	slowtest.Skip(t)
	const clients, leases = 8, 100 // of each
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	m := f.members[at]
	for id := range int64(clients * leases) {
		_, err := m.requests.proposer.Propose(t.Context(),
			&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id + 1, TTL: 60}})
		require.NoError(t, err)
	}
	require.Eventually(t, m.lessor.IsPrimary, fleetPatience, time.Millisecond)
	m.lessor.Expiry.Promote(time.Now().Add(-30*time.Second), 0) // half of their time has passed, which the stop notes
	var renewing sync.WaitGroup
	for client := range int64(clients) {
		renewing.Go(func() {
			for i := int64(0); ; i++ {
				ttl, err := renew(context.Background(), m, 1+client*leases+i%leases)
				if errors.Is(err, consensus.ErrStopped) || !assert.NoError(t, err) || !assert.EqualValues(t, 60, ttl) {
					return
				}
			}
		})
	}
	require.NoError(t, m.Stop(context.Background()))
	f.members[at] = nil
	renewing.Wait()
}

// TestLostCheckpointsAreForgotten: no renewal takes back a remaining time that never entered the
// log.
func TestLostCheckpointsAreForgotten(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	m := f.members[at]
	for id := range int64(10) {
		_, err := m.requests.proposer.Propose(t.Context(),
			&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id + 1, TTL: 60}})
		require.NoError(t, err)
	}
	require.Eventually(t, m.lessor.IsPrimary, fleetPatience, time.Millisecond)
	require.Eventually(t, m.lessor.AllDolmen, fleetPatience, time.Millisecond)
	m.lessor.Expiry.Promote(time.Now().Add(-30*time.Second), 0)
	gone := f.members[(at+1)%3].id.Member
	f.crash((at + 1) % 3)
	m.cons.TransferLeader(gone) // until it is given up, raft takes no proposal of this term
	m.lessor.CheckpointAll()
	require.Empty(t, m.lessor.Expiry.ClearingCheckpoints(10), "they count as on their way")
}

// TestWritesWhileLeadershipMoves writes through the leader alone while it stops. No write is
// dropped because of the transfer.
func TestWritesWhileLeadershipMoves(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	at := f.leader()
	m := f.members[at]
	var writing sync.WaitGroup
	for client := range 32 {
		writing.Go(func() {
			for i := 0; ; i++ {
				_, err := m.requests.proposer.Propose(context.Background(),
					put(fmt.Sprintf("k%d", client), fmt.Sprint(i)))
				if err != nil {
					assert.NotErrorIs(t, err, raft.ErrProposalDropped)
					return
				}
			}
		})
	}
	require.NoError(t, m.Stop(context.Background()))
	f.members[at] = nil
	writing.Wait()
}

// TestAllStopAtOnce: a leader does not wait for members that have stopped.
func TestAllStopAtOnce(t *testing.T) {
	f := newFleet(t, config.EngineMemory, 3)
	f.put(0, "k", "v")
	f.leader()
	var stopping sync.WaitGroup
	for i, m := range f.members {
		f.members[i] = nil
		stopping.Go(func() { assert.NoError(t, m.Stop(context.Background())) })
	}
	stopping.Wait()
	for i := range f.members {
		for _, line := range f.lines[i].FilterMessage("leadership transfer failed").All() {
			require.NotContains(t, line.ContextMap()["error"], request.ErrTransferTimeout.Error())
		}
	}
}

// TestPanics makes parts of a member that serves panic. The member stops, names the part and the
// place, and leaves no request waiting. The process goes on.
func TestPanics(t *testing.T) {
	broken := errPanic
	for _, test := range []struct {
		part, want string
		act        func(*brokenDisk, *Member)
	}{
		{"the applier", "applier: panic: by the test", func(d *brokenDisk, _ *Member) { d.commit.Store(&broken) }},
		{"flushing", "flush applied data: panic: by the test",
			func(d *brokenDisk, _ *Member) { d.flush.Store(&broken) }},
		{"the log writer", "consensus: consensus: impossible state: by the test", func(d *brokenDisk, _ *Member) {
			d.write.Store(&broken)
		}},
		{"the consensus loop", "consensus: consensus: impossible state: by the test", func(_ *brokenDisk, m *Member) {
			m.cons.ReadIndex(func(uint64, error) { panic(errPanic) })
		}},
		{"watches", "dispatch watch events: panic: by the test", func(_ *brokenDisk, m *Member) {
			startPanic(m, &m.life.background, "dispatch watch events")
		}},
		{"any part of the core", "any: panic: by the test", func(_ *brokenDisk, m *Member) {
			startPanic(m, &m.life.core, "any")
		}},
	} {
		t.Run(test.part, func(t *testing.T) {
			d := newBrokenDisk(t)
			core, logs := observer.New(zapcore.ErrorLevel)
			m, err := openOn(t, crashConfig(t, config.EngineMemory), zap.New(core), d)
			require.NoError(t, err)
			ready(t, m)
			test.act(d, m)
			for n := 0; err == nil; n++ {
				_, err = m.requests.proposer.Propose(context.Background(), put("k", fmt.Sprint(n)))
			}
			require.ErrorIs(t, err, consensus.ErrStopped)
			<-m.Done()
			require.ErrorContains(t, m.Err(), test.want)
			found := false
			for _, line := range logs.All() {
				stack := fmt.Sprint(line.ContextMap()["stack"])
				found = found || len(stack) > 100
			}
			require.True(t, found, "no line has the stack: %v", logs.All())
			noGoroutines(t)
		})
	}
}

// startPanic starts a part as startParts does, that panics.
func startPanic(m *Member, g *group, name string) {
	m.life.startPart(g, name, func(context.Context) error { panic(errPanic) })
}
