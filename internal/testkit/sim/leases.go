package sim

import (
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/testkit/sim/check"
)

// heldLease is the lease that a client keeps alive for a while, with a key on it.
type heldLease struct {
	id       int64
	keyed    bool
	renewals int // still to come
}

// useLease takes the next step in the life of the client's lease: grant, key, keep-alives, and then
// the client revokes it or lets it run out.
func (c *client) useLease() {
	switch {
	case c.quiescing:
		c.lease, c.busy = heldLease{}, false
	case c.lease.id == 0:
		c.grantLease()
	case !c.lease.keyed:
		c.putLeaseKey()
	case c.lease.renewals > 0:
		c.lease.renewals--
		c.keepAlive()
	case c.chance(30):
		c.revokeLease()
	default:
		c.lease = heldLease{}
		c.finishRequest()
	}
}

func (c *client) grantLease() {
	id, ttl, invoked := int64(c.newID()), 2+c.rng.Int64N(5), c.now
	c.callMember(func(m *simMember, reply func(func())) {
		m.propose(&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: ttl}},
			func(r request.Result, err error) {
				reply(func() {
					if err = errors.Join(err, r.Err); err != nil {
						return
					}
					c.result.Operations++
					c.lease = heldLease{id: id, renewals: c.rng.IntN(12)}
					c.leases.RecordPromise(id, promisedUntil(invoked, r.Response.(state.LeaseResponse).TTL))
				})
			})
	}, func() { c.result.Unknown++ })
}

func (c *client) putLeaseKey() {
	id := c.lease.id
	put := &pb.PutRequest{Key: []byte(check.LeaseKey(id)), Value: []byte("held"), Lease: id}
	c.callMember(func(m *simMember, reply func(func())) {
		m.propose(&pb.InternalRaftRequest{Put: put}, func(r request.Result, err error) {
			reply(func() {
				switch {
				case errors.Is(r.Err, lease.ErrNotFound):
					c.leases.CheckMissing(id, c.now)
					c.lease = heldLease{}
				case err == nil && r.Err == nil:
					c.result.Operations++
					c.lease.keyed = true
				}
			})
		})
	}, func() { c.result.Unknown++ })
}

// keepAlive asks a member, which asks the leader.
func (c *client) keepAlive() {
	id, invoked := c.lease.id, c.now
	c.callMember(func(m *simMember, reply func(func())) {
		m.renewAtLeader([]int64{id}, func(ttls []int64, err error) {
			reply(func() {
				c.tracef("client %d: keep lease %d alive: %d, %v", c.number, id, ttls, err)
				if err == nil && ttls[0] != lease.RenewLater {
					c.keptAlive(id, ttls[0], invoked)
				}
			})
		})
	}, func() { c.result.Unknown++ })
}

func (c *client) keptAlive(id, ttl int64, invoked time.Duration) {
	c.result.Operations++
	if ttl == 0 {
		c.leases.CheckMissing(id, c.now)
		c.lease = heldLease{}
		return
	}
	c.leases.RecordPromise(id, promisedUntil(invoked, ttl))
}

func (c *client) revokeLease() {
	id := c.lease.id
	c.lease = heldLease{}
	c.leases.RecordRevoke(id, c.now)
	c.callMember(func(m *simMember, reply func(func())) {
		m.propose(&pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: id}},
			func(_ request.Result, err error) {
				reply(func() {
					if err == nil {
						c.result.Operations++
					}
				})
			})
	}, func() { c.result.Unknown++ })
}

const (
	// keepAliveInterval is how often clientv3 looks for leases that are due, and repeats what was
	// not answered.
	keepAliveInterval = 500 * time.Millisecond
	// manyLeases is how many leases the client holds when nothing is wrong. fewLeases is how many
	// it holds before that, because faults end them all the time.
	manyLeases, fewLeases = 300, 30
	// While nothing is wrong, the client's leases must live on from calmAfter to calmUntil.
	calmAfter, calmUntil = 3 * time.Second, 9 * time.Second
)

// leaseHolder is a client that renews many leases on one stream, as clientv3 does.
type leaseHolder struct {
	*world
	leases    map[int64]*renewedLease
	order     []int64       // of the leases, since no map order may decide anything
	granting  int           // leases whose grant has no answer yet
	grantedAt time.Duration // when the newest of them was asked for
	stream    *keepAliveStream
	calmSince time.Duration // nothing is wrong since then
}

// renewedLease is a lease of a leaseHolder.
type renewedLease struct {
	next time.Duration   // when the lease is to be renewed
	sent []time.Duration // when the keep-alives were sent that have no answer yet
}

func (w *world) startLeaseHolder() {
	if w.scenario.manyLeases {
		h := &leaseHolder{world: w, leases: map[int64]*renewedLease{}}
		w.afterFunc(keepAliveInterval, h.keepAlive)
	}
}

// keepAlive sends a keep-alive for each lease that is due. In the end the client gives up its
// leases.
func (h *leaseHolder) keepAlive() {
	if !h.isCalm() {
		h.calmSince = h.now
	}
	if h.now-h.calmSince > calmUntil {
		for _, id := range h.order {
			h.world.leases.RecordRevoke(id, h.now)
		}
		return
	}
	h.afterFunc(keepAliveInterval, h.keepAlive)
	if !h.connect() {
		return
	}
	h.grantLeases()
	var due []int64
	for _, id := range h.order {
		if l := h.leases[id]; l.next <= h.now {
			l.sent = append(l.sent, h.now)
			due = append(due, id)
		}
	}
	s := h.stream
	h.tracef("the client with many leases sends %d keep-alives for %d to %s", len(due), len(h.order), s.member.name)
	h.afterFunc(h.net.messageDelay(), func() { s.member.afterFunc(0, func() { s.receive(due) }) })
}

// isCalm reports whether nothing is wrong, and nothing that has begun will be. A member that stops
// is still up for some seconds, and the others may have no quorum without it.
func (w *world) isCalm() bool {
	for _, m := range w.members {
		if !m.gone && (!m.up || m.stopping) {
			return false
		}
	}
	return w.quiescing && !w.operating && w.leader() != nil
}

// connect opens a stream to a follower if the client has none, or its member has ended or does not
// answer.
func (h *leaseHolder) connect() bool {
	if s := h.stream; s != nil && s.member.up && s.member.lives == s.life && h.now-s.answered < requestTimeout {
		return true
	}
	m := h.pickRunning()
	if h.stream = nil; !m.up || m.primary {
		return false
	}
	h.stream = &keepAliveStream{member: m, life: m.lives, holder: h, answered: h.now}
	for _, l := range h.leases {
		l.sent = nil
	}
	return true
}

func (h *leaseHolder) grantLeases() {
	want := fewLeases
	if h.quiescing {
		want = manyLeases
	}
	if h.now-h.grantedAt > requestTimeout {
		h.granting = 0 // their answers are lost
	}
	for range want - len(h.order) - h.granting {
		h.granting++
		h.grantedAt = h.now
		id, ttl, invoked := int64(h.newID()), minTTL+h.rng.Int64N(3), h.now
		h.stream.member.propose(&pb.InternalRaftRequest{LeaseGrant: &pb.LeaseGrantRequest{ID: id, TTL: ttl}},
			func(r request.Result, err error) {
				h.granting = max(h.granting-1, 0)
				if err == nil && r.Err == nil {
					h.order, h.leases[id] = append(h.order, id), &renewedLease{next: h.now}
					h.world.leases.RecordPromise(id, promisedUntil(invoked, ttl))
				}
			})
	}
}

// renewed takes the answers to a number of keep-alives of a lease.
func (h *leaseHolder) renewed(id, ttl int64, answers int) {
	l := h.leases[id]
	if l == nil {
		return
	}
	h.result.Renewed += answers
	if ttl == 0 {
		h.world.leases.CheckMissing(id, h.now)
		delete(h.leases, id)
		for i := range h.order {
			if h.order[i] == id {
				h.order = append(h.order[:i], h.order[i+1:]...)
				break
			}
		}
		return
	}
	// The client counts from its latest keep-alive that has an answer.
	h.world.leases.RecordPromise(id, promisedUntil(l.sent[answers-1], ttl))
	l.sent, l.next = l.sent[answers:], h.now+time.Duration(ttl)*time.Second/3
	if h.now-h.calmSince > calmAfter {
		h.world.leases.RecordRenewed(id)
	}
}

// keepAliveStream is a member's side of a client's stream of keep-alives, as in
// internal/api/etcdapi.
type keepAliveStream struct {
	member   *simMember
	life     int
	holder   *leaseHolder
	answered time.Duration // when the last answer was sent
	waiting  lease.KeepAlives
	single   []lease.KeepAlive // those that a broken member renews one after the other
	asking   bool
}

func (s *keepAliveStream) receive(ids []int64) {
	if s.member.lives != s.life {
		return
	}
	for _, id := range ids {
		s.waiting.Add(id, s.member.now())
	}
	s.renew()
}

// renew renews all leases together that are due.
func (s *keepAliveStream) renew() {
	if s.asking {
		return
	}
	due, wait := s.waiting.Take(s.member.now(), func() time.Duration { return 0 })
	if s.member.world.options.bugs.singleRenewal {
		for _, l := range due {
			for range l.Requests {
				s.single = append(s.single, lease.KeepAlive{ID: l.ID, Requests: 1})
			}
		}
		n := min(len(s.single), 1)
		due, s.single = s.single[:n:n], s.single[n:]
	}
	if len(due) == 0 {
		if wait != lease.NothingWaits {
			s.member.afterFunc(wait, s.renew)
		}
		return
	}
	ids := make([]int64, len(due))
	for i, l := range due {
		ids[i] = l.ID
	}
	s.asking = true
	open := true
	end := func(ttls []int64) {
		if open {
			open, s.asking = false, false
			s.answer(due, ttls)
			s.renew()
		}
	}
	s.member.renewAtLeader(ids, func(ttls []int64, _ error) {
		s.member.afterFunc(s.member.world.net.messageDelay(), func() { end(ttls) })
	})
	s.member.afterFunc(2*electionTimeout, func() { end(nil) })
}

// answer sends the answers for leases that were renewed, and queues the others again. ttls is nil
// if none was.
func (s *keepAliveStream) answer(due []lease.KeepAlive, ttls []int64) {
	w, now := s.member.world, s.member.now()
	w.tracef("%s has renewed %d leases: %t", s.member.name, len(due), ttls != nil)
	for i, l := range due {
		if ttls == nil || ttls[i] == lease.RenewLater {
			s.waiting.Retry(l, now.Add(lease.RenewalRetry), now)
			continue
		}
		s.waiting.Renewed(l.ID, time.Duration(ttls[i])*time.Second, now, false)
		s.answered = w.now
	}
	w.afterFunc(w.net.messageDelay(), func() {
		for i, l := range due {
			if ttls != nil && ttls[i] != lease.RenewLater && s.holder.stream == s {
				s.holder.renewed(l.ID, ttls[i], l.Requests)
			}
		}
	})
}
