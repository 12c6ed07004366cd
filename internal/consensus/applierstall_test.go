package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3"
)

const (
	applierStallTicks = applierStallElections * steppedElectionTicks
	applierHandover   = "applies no entries"
)

// stallApplier makes the applier of a member hang until it counts as stalled.
func (c *steppedCluster) stallApplier(id uint64) {
	c.t.Helper()
	c.stuck[id] = true
	c.propose(c.leader())
	c.tick(applierStallTicks)
	require.True(c.t, c.nodes[id].Status().ApplierStalled)
}

func (c *steppedCluster) reportCaughtUp(lead, voter uint64) {
	c.nodes[lead].ReportCaughtUp(voter, c.nodes[lead].Status().Applied)
	c.pump()
}

// TestStalledApplierHandsOver: the transfer needs a current report, goes to the reported voter, and
// is not repeated within ten election timeouts.
func TestStalledApplierHandsOver(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	next := others(lead, 3)[1]
	h.stallApplier(lead)
	h.nodes[lead].ReportCaughtUp(next, h.nodes[lead].Status().Applied-1)
	h.pump()
	h.tick(applierStallTicks + 2)
	require.Zero(t, h.said(lead, applierHandover), "the report is of an earlier stall")

	h.deaf = true
	h.reportCaughtUp(lead, next)
	h.tick(2*applierStallTicks + 1)
	require.Zero(t, h.said(lead, applierHandover), "the voter is not twice as fast yet")
	h.tick(3)
	require.Equal(t, 1, h.said(lead, applierHandover))

	h.tick(stallTransferPause*steppedElectionTicks - 3)
	require.Equal(t, 1, h.said(lead, applierHandover))
	h.deaf = false
	h.tick(5)
	require.Equal(t, next, h.leader())
}

// TestProgressOfTheApplierKeepsTheLeader: a leader that is only a little slower than a voter stays.
func TestProgressOfTheApplierKeepsTheLeader(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	h.stallApplier(lead)
	h.reportCaughtUp(lead, others(lead, 3)[0])
	h.tick(applierStallTicks - 1)

	h.stuck[lead] = false
	h.pump()
	require.False(t, h.nodes[lead].Status().ApplierStalled)
	h.stallApplier(lead)
	h.tick(5 * applierStallTicks)
	require.Zero(t, h.said(lead, applierHandover))
}

// TestStalledApplierLeavesElectionsToOthers: such a member votes, but does not lead.
func TestStalledApplierLeavesElectionsToOthers(t *testing.T) {
	for range 20 { // the election timeouts are random
		h := newSteppedCluster(t, 3, nil)
		lead := h.leader()
		stalled, healthy := others(lead, 3)[0], others(lead, 3)[1]
		h.stallApplier(stalled)
		h.nodes[lead].TransferLeader(stalled)
		h.tick(2 * steppedElectionTicks)
		require.Equal(t, lead, h.leader())

		h.cut[lead] = true
		require.Equal(t, healthy, h.leader())
	}
}

// TestStalledApplierLeadsIfNoOtherCan: only the stalled member has the whole log. It must lead, so
// that the other member gets the entries and can take over.
func TestStalledApplierLeadsIfNoOtherCan(t *testing.T) {
	h := newSteppedCluster(t, 3, nil)
	lead := h.leader()
	stalled, behind := others(lead, 3)[0], others(lead, 3)[1]
	h.cut[behind] = true
	h.stallApplier(stalled)

	h.cut[lead], h.cut[behind] = true, false
	require.Equal(t, stalled, h.leader())
	require.Equal(t, raft.StateLeader, h.nodes[stalled].Status().RaftState)
}
