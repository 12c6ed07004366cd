package consensus

import "time"

// Each turn with proposals costs messages and a sync on all members, however few it has. A member
// with very many writes in flight can save most of these by gathering proposals, which would wait
// much longer behind the others anyway. With fewer writes, the wait would add to their latency.

const (
	// GatherAbove is the number of writes in flight above which a member sets Proposal.MayGather.
	GatherAbove = 512

	// Gathered proposals go to the loop when there are gatherCount of them, or after maxGatherTime.
	gatherCount   = GatherAbove / 8
	maxGatherTime = 40 * time.Millisecond
)

// gatherLocked reports whether the proposals in the inbox stay there for now. p is the one that was
// just added.
func (in *inbox) gatherLocked(p Proposal) bool {
	switch count := len(in.mu.proposals); {
	case !p.MayGather || p.isUrgent() || count >= gatherCount || in.isHalfFullLocked():
		in.mu.isGathering = false
	case count == 1:
		in.mu.isGathering = true
		in.gatherTimer.Set(maxGatherTime)
	}
	return in.mu.isGathering
}

// endGathering passes the gathered proposals to the loop.
func (in *inbox) endGathering() {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.mu.isGathering {
		in.mu.isGathering = false
		in.wakeLoop()
	}
}
