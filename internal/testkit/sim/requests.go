package sim

import (
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// leaseInterval is how often a leader looks for expired leases, checkpointEvery how often it
	// records their remaining time.
	leaseInterval   = 500 * time.Millisecond
	checkpointEvery = 2 * time.Second
)

// errNotLeader says that a request needs the leader, which this member is not.
var errNotLeader = errors.New("sim: not the leader")

// errLost says that a request is lost with an earlier leader. It may still be carried out.
var errLost = errors.New("sim: lost with its leader")

// pendingRequest is a request that this member has proposed.
type pendingRequest struct {
	consensus.Proposal
	done func(request.Result, error)
}

// propose proposes a request and calls done with its outcome, if it becomes known in this life.
func (m *simMember) propose(req *pb.InternalRaftRequest, done func(request.Result, error)) uint64 {
	return m.proposeIn(0, req, done)
}

// proposeIn is propose for what may enter the log only in a term that this member leads, if that is
// not 0.
func (m *simMember) proposeIn(term uint64, req *pb.InternalRaftRequest, done func(request.Result, error)) uint64 {
	id := m.world.newID()
	req.Header = &pb.RequestHeader{ID: id}
	data, err := proto.Marshal(req)
	if err != nil {
		done(request.Result{}, err)
		return id
	}
	m.proposeEntry(id, consensus.Proposal{Type: raftpb.EntryNormal, Data: data, Term: term}, done)
	return id
}

// proposeEntry proposes the entry of a request.
func (m *simMember) proposeEntry(id uint64, p consensus.Proposal, done func(request.Result, error)) {
	p.State = &consensus.ProposalState{}
	p.Dropped = func(_ uint64, err error) {
		m.world.log.RecordFailed(id)
		m.endRequest(id, request.Result{}, err)
	}
	m.pending[id] = pendingRequest{p, done}
	if err := m.node.Propose(p); err != nil {
		p.Dropped(id, err)
	}
}

// endRequest ends a request of this member, if it has not ended.
func (m *simMember) endRequest(id uint64, r request.Result, err error) {
	if p, open := m.pending[id]; open {
		delete(m.pending, id)
		p.done(r, err)
	}
}

// proposeConfChange proposes a membership change.
func (m *simMember) proposeConfChange(c membership.Change, done func(request.Result, error)) {
	id := m.world.newID()
	context, err := c.EncodeContext()
	if err != nil {
		done(request.Result{}, err)
		return
	}
	cc := &raftpb.ConfChange{Id: &id, Type: raftpb.ConfChangeType(c.Kind).Enum(), NodeId: &c.ID, Context: context}
	data, err := proto.Marshal(cc)
	if err != nil {
		done(request.Result{}, err)
		return
	}
	m.proposeEntry(id, consensus.Proposal{Type: raftpb.EntryConfChange, Data: data}, done)
}

// awaitReadIndex calls done when the state reflects all that was acknowledged before, at once if it
// need not.
func (m *simMember) awaitReadIndex(linearizable bool, done func(error)) {
	if !linearizable || m.node.Status().SoleMember {
		done(nil)
		return
	}
	m.node.ReadIndex(func(index uint64, err error) {
		if err != nil {
			done(err)
			return
		}
		if m.disks.decision.Halt && m.state.Applied().Index < index {
			done(consensus.ErrDiskFull)
			return
		}
		m.whenApplied(index, func() { done(nil) })
	})
}

// manageLeases is the leader's work on leases, by its own clock, as internal/server does it.
func (m *simMember) manageLeases() {
	m.afterFunc(time.Duration(float64(leaseInterval)/m.speed), m.manageLeases)
	st := m.node.Status()
	if st.Lead != st.ID {
		return
	}
	if !m.primary {
		m.startLeaseClocks()
		return
	}
	if m.stopping && !m.world.options.bugs.drainFirst {
		return // clients renew with the next leader
	}
	if m.guard.IsNeeded(m.now(), electionTimeout, m.expiry.IsAnyDue) && m.guard.Check(m.now()) {
		m.node.ReadIndex(m.revokeExpired)
	}
	m.proposeCheckpoints(m.expiry.DueCheckpoints(m.now(), checkpointBatch), func() {})
}

// revokeExpired proposes to revoke expired leases when the other voters have confirmed that this
// member still leads.
func (m *simMember) revokeExpired(_ uint64, err error) {
	at, ok := m.guard.Confirm(m.now(), electionTimeout, err)
	if !ok || !m.primary || m.stopping && !m.world.options.bugs.drainFirst {
		return
	}
	for _, id := range m.expiry.ExpiredLeases(at, 100) {
		m.world.leases.CheckExpiry(&m.who, id)
		m.proposeAsLeader(&pb.InternalRaftRequest{LeaseRevoke: &pb.LeaseRevokeRequest{ID: id}}, nil, func() {})
	}
}

// checkpointBatch is the most checkpoints in one entry.
const checkpointBatch = 100

// proposeCheckpoints proposes checkpoints as the leader of this term. done is called for each entry
// that is applied or dropped.
func (m *simMember) proposeCheckpoints(due []lease.Checkpoint, done func()) {
	for batch := range slices.Chunk(due, checkpointBatch) {
		req := &pb.LeaseCheckpointRequest{}
		for _, c := range batch {
			req.Checkpoints = append(req.Checkpoints, &pb.LeaseCheckpoint{ID: c.ID, Remaining_TTL: c.RemainingTTL})
		}
		m.proposeAsLeader(&pb.InternalRaftRequest{LeaseCheckpoint: req}, batch, done)
	}
}

// startLeaseClocks starts the clocks of all leases when this leader has applied all that was
// committed before it.
func (m *simMember) startLeaseClocks() {
	if m.promoting {
		return
	}
	m.promoting = true
	term := m.node.Status().Term
	m.awaitReadIndex(true, func(err error) {
		m.promoting = false
		if st := m.node.Status(); err != nil || st.Lead != st.ID || st.Term != term {
			return
		}
		m.primary = true
		now := m.now()
		if m.world.options.bugs.forgetLeases {
			now = now.Add(-time.Minute)
		}
		m.expiry.Promote(now, electionTimeout)
		m.world.tracef("%s keeps %d leases", m.name, m.expiry.Len())
	})
}

// proposeAsLeader proposes what only the leader of this term may. due are the checkpoints in it.
// done is called when it is applied or dropped.
func (m *simMember) proposeAsLeader(req *pb.InternalRaftRequest, due []lease.Checkpoint, done func()) {
	term := m.node.Status().Term
	bound := term
	if m.world.options.bugs.forwardLeases {
		bound = 0
	}
	id := m.proposeIn(bound, req, func(_ request.Result, err error) {
		if err != nil && !errors.Is(err, errLost) {
			m.expiry.CheckpointsDropped(due)
		}
		done()
	})
	m.world.log.RecordProposal(&m.who, id, term)
}

// renewAtLeader asks the leader to renew leases. answer is not called if a message is lost.
func (m *simMember) renewAtLeader(ids []int64, answer func(ttls []int64, err error)) {
	w := m.world
	leader := w.memberByID(m.node.Status().Lead)
	if leader == nil || leader != m && w.net.isLost(m.id, leader.id) {
		return
	}

	var witness consensus.Witness
	if !m.isLegacy && !leader.isLegacy {
		witness = m.node.Witness()
	}
	newest := w.findNewestLeader()
	w.afterFunc(w.net.messageDelay(), func() {
		leader.afterFunc(0, func() {
			leader.renewLeases(ids, witness, newest, func(ttls []int64, err error) {
				if leader == m || !w.net.isLost(leader.id, m.id) {
					answer(ttls, err)
				}
			})
		})
	})
}

// renewLeases renews leases at the member that leads, as internal/member does. Its leadership is
// confirmed first: one that was deposed and does not know would promise time that its successor
// does not give. newest is the newest leader at the time when the request began.
func (m *simMember) renewLeases(
	ids []int64, witness consensus.Witness, newest leadership, done func(ttls []int64, err error),
) {
	st := m.node.Status()
	if st.Lead != st.ID {
		done(nil, errNotLeader)
		return
	}
	if m.stopping && m.world.options.bugs.drainFirst {
		for _, id := range ids {
			m.world.leases.RecordRefusal(&m.who, id, m.world.now)
		}
		done(nil, errNotLeader)
		return
	}

	renew := func(_ uint64, err error) {
		if now := m.node.Status(); err == nil && (now.Lead != now.ID || now.Term != st.Term) {
			err = errNotLeader
		}
		if err != nil {
			done(nil, err)
			return
		}
		ttls, stale, err := m.expiry.RenewAll(ids, m.now())
		if err == nil && newest.term > st.Term {
			m.world.leases.ReportDeposedRenewal(&m.who, &newest.member.who)
		}
		if err == nil && !m.world.options.bugs.trustApplier {
			m.unapplied.Since(m.state.Applied().Index).Withhold(ids, ttls)
		}
		m.proposeCheckpoints(stale, func() {})
		done(ttls, err)
	}
	if st.SoleMember || st.IsConfirmedBy(witness) || m.world.options.bugs.trustLeader {
		renew(0, nil)
		return
	}
	m.node.ReadIndex(renew)
}

// leadership is a member that leads in a term.
type leadership struct {
	member *simMember
	term   uint64
}

// findNewestLeader returns the member that keeps the times of leases in the latest term, or zero.
// Terms cannot be compared after a member was forced to begin a new cluster.
func (w *world) findNewestLeader() (newest leadership) {
	for _, m := range w.members {
		if w.result.Forced == 0 && m.up && m.primary && m.node.Status().Term > newest.term {
			newest = leadership{m, m.node.Status().Term}
		}
	}
	return newest
}

// findSuccessors does what operations.SuccessorFinder does.
func (m *simMember) findSuccessors() {
	w, st := m.world, m.node.Status()
	if !st.ApplierStalled || st.Lead != st.ID || m.ticks%(electionTicks/2) != 0 {
		return
	}

	for _, id := range st.Voters {
		other := w.memberByID(id)
		if other == nil || other == m || !other.up || w.net.isLost(m.id, id) {
			continue
		}
		other.afterFunc(w.net.messageDelay(), func() {
			other.awaitReadIndex(true, func(err error) {
				if err == nil && m.up && !w.net.isLost(id, m.id) {
					w.tracef("%s has applied more than its leader %s", other.name, m.name)
					m.afterFunc(w.net.messageDelay(), func() { m.node.ReportCaughtUp(id, st.Applied) })
				}
			})
		})
	}
}
