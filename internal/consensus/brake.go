package consensus

import (
	"math"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// A member that cannot keep up with the work that writes cause asks the leader to brake. The leader
// then lets only a few proposals into the log, and quickly more again. The others wait before they
// have an index. So they delay no linearizable read, which would wait for all committed entries if
// the applier were slowed down instead.

const (
	// After a request, brakeQuota proposals pass in a brakeSlot, which is 1,000 a second. The quota
	// grows by the factor brakeEasing with each slot. After brakeTime it is above most loads.
	// Shorter slots would make more and smaller writes to the log, which cost CPU time.
	brakeSlot   = 50 * time.Millisecond
	brakeQuota  = 50
	brakeEasing = 2
	brakeTime   = 350 * time.Millisecond

	// maxBrakeDelay is how long the brake holds a proposal at most. Requests time out after 7
	// seconds by default.
	maxBrakeDelay = 2 * time.Second

	// brakeMark is the context of a MsgAppResp by which a follower asks the leader to brake. raft
	// does not read the context of these messages, so a leader without a brake ignores it.
	brakeMark = "brake"

	// unbraked is the quota while the brake is off.
	unbraked = math.MaxInt
)

// brake limits the rate of proposals for a short time after each request. The loop owns it.
type brake struct {
	requested time.Time // the time of the last request; zero while the brake is off
	slotEnd   time.Time
	left      int // how many more proposals may pass before slotEnd
}

func (b *brake) isOn() bool { return !b.requested.IsZero() }

// quota returns how many proposals may pass now.
func (b *brake) quota(now time.Time) int {
	since := now.Sub(b.requested)
	if since >= brakeTime {
		*b = brake{}
		return unbraked
	}

	if !now.Before(b.slotEnd) {
		b.slotEnd = now.Add(brakeSlot)
		b.left = int(brakeQuota * math.Pow(brakeEasing, float64(since/brakeSlot)))
	}
	return max(b.left, 0)
}

// charge deducts proposals that have entered the log from the quota, unless they are exempt.
func (b *brake) charge(passed []waitingProposal) {
	if !b.isOn() {
		return
	}
	for _, p := range passed {
		if !p.isUrgent() {
			b.left--
		}
	}
}

// RequestBrake asks the leader to slow down proposals for a moment. The caller repeats it as long
// as it is overloaded. The brake holds a proposal for at most 2 s, and never holds conf changes
// or proposals with a Term. A leader without Config.Now does not brake.
func (n *Node) RequestBrake() {
	n.counters.BrakeRequests.Add(1)
	n.wantsBrake.Store(true)
}

// passBrakeRequest acts on RequestBrake. A leader engages its brake. A follower marks its next
// response to entries, which it looks for in the MsgStorageAppend messages of this turn.
func (l *loop) passBrakeRequest(writes []*raftpb.Message) {
	wanted := &l.node.wantsBrake
	if !wanted.Load() {
		return
	}

	if l.core.soft.RaftState == raft.StateLeader {
		wanted.Store(false)
		l.engageBrake()
		return
	}
	for _, m := range writes {
		for _, response := range m.GetResponses() {
			if response.GetType() == raftpb.MsgAppResp && wanted.Swap(false) {
				response.Context = []byte(brakeMark)
			}
		}
	}
}

// asksToBrake reports whether passBrakeRequest has marked a message.
func asksToBrake(m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgAppResp && string(m.GetContext()) == brakeMark
}

func (l *loop) engageBrake() {
	if now := l.node.cfg.Now; now != nil {
		l.brake.requested = now()
		l.brake.left = min(l.brake.left, brakeQuota)
	}
}

// isUrgent reports whether a proposal is neither held by the brake nor gathered. Renewals of leases
// can wait for the proposals with a Term.
func (p Proposal) isUrgent() bool { return p.Term != 0 || p.isConfChange() }

func (p Proposal) isConfChange() bool { return p.Type != raftpb.EntryNormal }

// brakeMustEnd reports whether held proposals could fail: because the queue fills up, or because
// this member stops leading. A conf change may be its removal.
func (l *loop) brakeMustEnd() bool {
	return l.core.soft.RaftState != raft.StateLeader || l.node.inbox.isHalfFull() ||
		l.core.hasPendingConfChange() || slices.ContainsFunc(l.waiting, waitingProposal.isConfChange)
}

// proposalQuota returns how many of the first waiting proposals the brake lets pass in this turn.
// If it holds some, it arranges for another turn.
func (l *loop) proposalQuota() int {
	if l.brake.isOn() && l.brakeMustEnd() {
		l.brake = brake{}
	}
	if !l.brake.isOn() {
		return unbraked
	}

	now := l.node.cfg.Now()
	quota := l.brake.quota(now)
	maxTicks := uint64(maxBrakeDelay / l.node.cfg.TickInterval)
	for quota < len(l.waiting) && l.now-l.waiting[quota].since >= maxTicks {
		quota++
	}
	if quota < len(l.waiting) {
		l.brakeTimer.Set(l.brake.slotEnd.Sub(now))
	}
	return quota
}
