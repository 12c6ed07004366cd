package consensus

import (
	"slices"
	"strconv"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"
	"go.uber.org/zap"
)

// raft does not notice that a leader's applier hangs, for example because its engine cannot commit.
// The leader still sends heartbeats. But it learns of no new lease, and it refuses all proposals
// once maxUncommittedBytes are not applied. So it must transfer leadership.
//
// An expensive request stalls the appliers of all members, and a transfer would not help then. The
// leader therefore needs the proof that another voter is much faster, see Node.ReportCaughtUp.

const (
	// applierStallElections is the number of election timeouts after which an applier that has
	// completed no batch counts as stalled.
	applierStallElections = 2

	// campaignDelayElections is the number of election timeouts without a leader for which a member
	// with a stalled applier leaves elections to the others. It must campaign eventually, because
	// it may be the only running member whose log is complete.
	campaignDelayElections = 3
)

// ReportCaughtUp tells a leader whose applier is stalled that another voter has applied more.
// applied is Status.Applied from before that voter was asked. The report is ignored if the applier
// has made progress since.
//
// The leader transfers leadership when the stall has lasted twice as long as at the first report.
// Its applier is then at most half as fast as that of the other voter.
func (n *Node) ReportCaughtUp(voter, applied uint64) {
	_ = n.inbox.addCommand(command{kind: reportCaughtUp, member: voter, index: applied}) // the caller repeats it
}

// applierStall measures for how long the applier has had work without completing any. It does no
// I/O and reads no clock; time is in ticks.
type applierStall struct {
	bound   uint64 // the ticks without progress after which the applier counts as stalled
	applied uint64 // the applied index at the last update
	ticks   uint64 // the ticks without progress

	// successors are the voters that have applied more than this leader during the stall.
	successors []uint64

	// transferAt is the value of ticks from which one of the successors should lead.
	transferAt uint64
}

// update records the applied index, and whether the applier has a batch. Progress ends a stall.
func (s *applierStall) update(applied uint64, busy bool) {
	if applied != s.applied || !busy {
		*s = applierStall{bound: s.bound, applied: applied}
	}
}

func (s *applierStall) isStalled() bool { return s.ticks >= s.bound }

// addSuccessor records that a voter has applied more than the index applied. It ignores the voter
// unless this member's applier is stalled at that index. The first successor sets transferAt to
// twice the stall's present length. See Node.ReportCaughtUp.
func (s *applierStall) addSuccessor(voter, applied uint64) {
	if applied != s.applied || !s.isStalled() || slices.Contains(s.successors, voter) {
		return
	}
	if len(s.successors) == 0 {
		s.transferAt = 2 * s.ticks
	}
	s.successors = append(s.successors, voter)
}

// updateApplierStall tells the applierStall about the batches that the applier has completed.
func (l *loop) updateApplierStall() {
	l.applierStall.update(l.core.applyQueue.applied, len(l.core.applyQueue.inFlight) > 0)
}

// checkApplierStall is called at each tick, and counts the ticks in which the applier has work but
// completes none. If this member leads and its applier is stalled, it transfers leadership to a
// successor: a voter that has applied more during the stall.
func (l *loop) checkApplierStall() {
	s := &l.applierStall
	s.ticks++
	l.updateApplierStall() // resets s if the applier is idle or has made progress

	if l.core.soft.RaftState != raft.StateLeader {
		// The list would be outdated by the time this member leads again.
		s.successors = nil
	}

	// Only a stalled applier has successors. The first one may be just slightly faster than this
	// member, so wait until the stall has lasted twice as long as when that one was reported.
	isDue := len(s.successors) > 0 && s.ticks >= s.transferAt

	// Keep a pause between transfers, so that leadership does not keep moving if all members stall.
	transferredRecently := l.now < l.nextStallTransfer
	if !isDue || transferredRecently {
		return
	}

	// A voter that is not in StateReplicate lags behind, or its position in the log is unknown.
	to := l.core.mostCurrentVoter(func(id uint64, p tracker.Progress) bool {
		return slices.Contains(s.successors, id) && p.State == tracker.StateReplicate
	})
	if to == raft.None {
		return
	}

	l.nextStallTransfer = l.now + stallTransferPause*uint64(l.node.cfg.ElectionTicks)
	l.node.cfg.Logger.Warn("transferring leadership because this member applies no entries while others do",
		zap.Duration("since", l.durationOf(s.ticks)), zap.Uint64("applied-index", s.applied),
		zap.String("transferee-member-id", strconv.FormatUint(to, 16)))
	l.core.rn.TransferLeader(to)
}

// tickRaft advances raft's clock, unless this member delays its campaign because its applier is
// stalled.
func (l *loop) tickRaft() {
	election := uint64(l.node.cfg.ElectionTicks)
	isDelayed := l.applierStall.isStalled() && l.core.soft.RaftState != raft.StateLeader &&
		l.succession.leaderlessFor(l.now) < campaignDelayElections*election
	if !isDelayed {
		l.core.tick()
	}
}
