package sim

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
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

func newSuccession(t *testing.T) *succession { return newSeededSuccession(t, 3) }

// newSeededSuccession returns a cluster whose members have all started, and whose clients have
// begun.
func newSeededSuccession(t *testing.T, seed uint64) *succession {
	w := newWorld(Options{Seed: seed})
	require.NoError(t, w.start())
	w.scenario.faults, w.scenario.legacy, w.scenario.cancels = []fault{-1}, 0, 0
	for _, m := range w.members {
		m.isLegacy = false
	}
	w.net.loss, w.net.slow, w.net.duplicate = 0, 0, 0
	w.era++                // the operator changes no members
	w.scenario.keep = 5000 // as by default, so that no snapshot leaves a request in doubt

	w.runUntil(time.Minute, "a leader", func() bool {
		return w.now > time.Second && w.leader() != nil && !slices.ContainsFunc(w.members, func(m *simMember) bool {
			return !m.up || m.crash != nil || m.node.Status().Lead != w.leader().id
		})
	})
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

func (s *succession) awaitRequests() {
	s.runUntil(10*electionTimeout, "an answer to each request", func() bool {
		return !slices.ContainsFunc(s.asks, func(r *askedRequest) bool { return r.ended == 0 })
	})
}

// awaitAnswers waits until all requests have ended, and then until the cluster is at rest.
func (s *succession) awaitAnswers() {
	s.awaitRequests()
	s.quiesce()
	s.runFinalChecks()
	require.Nil(s.t, s.failure)
}

// TestLostLeader ends the leader in several ways. The next leader answers all reads and writes at
// the other members, and is elected without a split vote.
func TestLostLeader(t *testing.T) {
	slowtest.Skip(t)
	const away = 20 * electionTimeout
	crash := func(m *simMember, power bool) {
		m.crash = &plannedCrash{power: power, downtime: away}
		m.crashNow()
	}
	for name, tc := range map[string]struct {
		lose    func(*simMember)
		noticed time.Duration
	}{
		"it stands still":       {func(m *simMember) { m.paused = m.world.now + away }, electionTimeout},
		"its machine goes down": {func(m *simMember) { crash(m, true) }, electionTimeout},
		"its process ends":      {func(m *simMember) { crash(m, false) }, 0},
	} {
		for _, distance := range []time.Duration{0, 100 * time.Millisecond} {
			t.Run(fmt.Sprintf("%s, %v between the members", name, distance), func(t *testing.T) {
				// The leader's last message has to arrive. Pre-vote, vote, the first entry and the
				// write then take a round trip each. Clocks and disks need some time too.
				for _, seed := range []uint64{1, 2, 6, 9} {
					testLostLeader(t, seed, tc.lose, distance, tc.noticed+9*distance+tickInterval)
				}
			})
		}
	}
}

func testLostLeader(t *testing.T, seed uint64, lose func(*simMember), distance, pause time.Duration) {
	defer replaceEntropy(seed)()
	s := newSeededSuccession(t, seed)
	s.net.distance = distance
	was, lost := s.leader(), s.now
	term := was.node.Status().Term
	lose(was)
	rest := slices.DeleteFunc(s.presentMembers(), func(m *simMember) bool { return m == was })
	for _, m := range rest {
		s.askFor(m, 2*electionTimeout)
	}

	s.runUntil(3*electionTimeout, "all requests", func() bool { return s.now > lost+2*electionTimeout })
	s.awaitRequests()
	require.Equal(t, term+1, rest[0].node.Status().Term, "seed %d", seed)
	require.Less(t, slices.MinFunc(s.asks, byEnd).ended, lost+pause, "seed %d", seed)
	for _, r := range s.asks {
		require.NoError(t, r.err, "seed %d: %+v", seed, r)
	}
	s.awaitAnswers()
}

func byEnd(a, b *askedRequest) int { return cmp.Compare(a.ended, b.ended) }

// TestRestartOfAFollower causes no election.
func TestRestartOfAFollower(t *testing.T) {
	defer replaceEntropy(1)()
	s := newSuccession(t)
	leader := s.leader()
	term := leader.node.Status().Term
	for i := range 20 {
		m := s.members[i%len(s.members)]
		if m == leader || !m.up {
			continue
		}
		m.crash = &plannedCrash{downtime: s.randomDuration(time.Millisecond, 2*electionTimeout)}
		m.crashNow()
		s.runUntil(time.Minute, "its return", func() bool {
			return m.up && m.crash == nil && m.node.Status().Lead == leader.id
		})
	}
	require.Nil(t, s.failure)
	require.Equal(t, term, leader.node.Status().Term)
}

// TestHandOvers transfers leadership again and again. No request at a member that does not lead is
// lost.
func TestHandOvers(t *testing.T) {
	slowtest.Skip(t)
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
