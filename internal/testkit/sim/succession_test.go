package sim

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/request"
)

// succession is a cluster in which nothing goes wrong but what the test does to its leader.
type succession struct {
	*world
	t    *testing.T
	asks []*askedRequest
}

// askedRequest is a read or a write at one member.
type askedRequest struct {
	asked, ended time.Duration
	write        bool
	err          error
}

func newSuccession(t *testing.T) *succession {
	w := newWorld(Options{Seed: 3}) // in which no member crashes at its start
	require.NoError(t, w.start())
	w.scenario.faults = []fault{-1}
	w.net.loss, w.net.slow, w.net.duplicate = 0, 0, 0
	w.runUntil(time.Minute, "a leader", func() bool { return w.leader() != nil })
	return &succession{world: w, t: t}
}

// askFor asks a member for a read and a write, again and again for a time.
func (s *succession) askFor(m *simMember, long time.Duration) {
	for at := time.Duration(0); at < long; at += 10 * time.Millisecond {
		s.afterFunc(at, func() { m.afterFunc(0, func() { s.ask(m) }) })
	}
}

func (s *succession) ask(m *simMember) {
	for _, write := range []bool{false, true} {
		r := &askedRequest{asked: s.now, write: write}
		s.asks = append(s.asks, r)
		end := func(err error) { r.ended, r.err = s.now, err }
		if !write {
			m.awaitReadIndex(true, end)
			continue
		}
		put := &pb.PutRequest{Key: fmt.Appendf(nil, "asked/%d", len(s.asks))}
		m.propose(&pb.InternalRaftRequest{Put: put}, func(_ request.Result, err error) { end(err) })
	}
}

// awaitAnswers waits until all requests have ended, and then until the cluster is at rest.
func (s *succession) awaitAnswers() {
	s.runUntil(10*electionTimeout, "an answer to each request", func() bool {
		return !slices.ContainsFunc(s.asks, func(r *askedRequest) bool { return r.ended == 0 })
	})
	s.quiesce()
	s.runFinalChecks()
	require.Nil(s.t, s.failure)
}

// TestSilentLeader has the leader stand still, or crash. Requests at the other members do not wait
// for it: the next leader answers reads and writes, and only writes that the old one may have
// received are given up.
func TestSilentLeader(t *testing.T) {
	t.Run("it stands still", func(t *testing.T) {
		testSilentLeader(t, electionTimeout/2, func(m *simMember) { m.paused = m.world.now + 20*electionTimeout })
	})
	t.Run("it crashes", func(t *testing.T) { // at once after a lost message others are held back
		testSilentLeader(t, 100*time.Millisecond, func(m *simMember) {
			m.crash = &plannedCrash{downtime: 20 * electionTimeout}
			m.crashNow()
		})
	})
}

func testSilentLeader(t *testing.T, noticed time.Duration, silence func(*simMember)) {
	defer replaceEntropy(1)()
	s := newSuccession(t)
	was, silent := s.leader(), s.now
	silence(was)
	for _, m := range s.members {
		if m != was {
			s.askFor(m, 3*electionTimeout)
		}
	}
	s.runUntil(10*electionTimeout, "another leader", func() bool { return s.leader() != nil && s.leader() != was })
	leads := s.now
	s.runUntil(3*electionTimeout, "all requests", func() bool { return s.now > silent+3*electionTimeout })
	s.awaitAnswers()
	lost := 0
	for _, r := range s.asks {
		require.Less(t, r.ended, max(leads, r.asked)+electionTimeout/2, "%+v", r)
		if errors.Is(r.err, errLost) {
			lost++
			require.True(t, r.write && r.asked <= silent+noticed, "%+v", r)
			continue
		}
		require.NoError(t, r.err, "%+v", r)
	}
	require.Positive(t, lost)
}

// TestHandOvers transfers leadership again and again. No request at a member that does not lead is
// lost.
func TestHandOvers(t *testing.T) {
	defer replaceEntropy(1)()
	s := newSuccession(t)
	for range 30 {
		s.runUntil(10*electionTimeout, "a leader", func() bool { return s.leader() != nil })
		was := s.leader()
		for _, m := range s.members {
			if m != was {
				s.askFor(m, 200*time.Millisecond)
			}
		}
		next := s.now + s.randomDuration(0, 200*time.Millisecond)
		s.runUntil(time.Second, "requests", func() bool { return s.now >= next })
		was.node.TransferLeader(s.members[(slices.Index(s.members, was)+1)%len(s.members)].id)
		was.scheduleSteps()
		s.runUntil(10*electionTimeout, "another leader", func() bool { return s.leader() != nil && s.leader() != was })
	}
	s.awaitAnswers()
	for _, r := range s.asks {
		require.NoError(t, r.err, "%+v", r)
	}
}

// TestLostQuorumEndsNoLease cuts all members off from each other, again and again. The client of a
// short lease can renew it only in between, so the lease is often over when the members reach each
// other again. Then the client must be able to renew it before a leader revokes it.
func TestLostQuorumEndsNoLease(t *testing.T) {
	defer replaceEntropy(1)()
	s := newSuccession(t)
	s.quiesce()
	id, granted, renewed := int64(s.newID()), false, 0
	grant := &pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: minTTL}}
	s.leader().propose(grant, func(r request.Result, err error) { granted = err == nil && r.Err == nil })
	s.runUntil(electionTimeout, "a lease", func() bool { return granted })
	s.leases.RecordRenewed(id)     // from now on its end is a violation
	m, next := s.members[0], s.now // the client's member, and the time of its next renewal
	var renew func()
	renew = func() {
		m.afterFunc(keepAliveInterval, renew)
		if s.now < next {
			return
		}
		m.renewAtLeader([]int64{id}, func(ttls []int64, err error) {
			if err == nil && ttls[0] > 0 {
				renewed++
				next = s.now + minTTL*time.Second/3
			}
		})
	}
	renew()
	var all []link
	for _, a := range s.members {
		for _, b := range s.members {
			all = append(all, link{a.id, b.id})
		}
	}
	for range 200 {
		healed := s.now + s.randomDuration(electionTimeout/2, 3*electionTimeout)
		s.cutLinks(healed-s.now, all)
		s.runUntil(time.Minute, "a leader", func() bool {
			return s.now > healed+3*electionTimeout && s.leader() != nil
		})
		require.Nil(t, s.failure)
	}
	require.Greater(t, renewed, 200)

	next = math.MaxInt64 // the client renews no more
	s.leases.RecordRevoke(id, s.now)
	s.runUntil(minTTL*time.Second+2*electionTimeout, "the end of the lease", func() bool {
		return s.leader().state.Leases().Len() == 0
	})
	require.Nil(t, s.failure)
}
