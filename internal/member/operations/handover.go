package operations

import (
	"context"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// SuccessorFinder looks for voters that can take over from this leader while its applier is
// stalled. Consensus decides whether to transfer leadership, see consensus.Node.ReportCaughtUp.
type SuccessorFinder struct{ member.Config }

// Run asks the other voters twice in each election timeout while this member leads and its applier
// is stalled. It returns when ctx ends.
func (f *SuccessorFinder) Run(ctx context.Context) error {
	deadline.Every(ctx, f.ElectionTimeout/2, func(time.Time) { f.askVoters(ctx) })
	return nil
}

// askVoters looks for voters that can take over leadership. It waits for all other voters in
// parallel, for at most RequestTimeout, and reports each one to consensus as soon as it has applied
// all committed entries. It does nothing unless this member leads and its applier is stalled.
func (f *SuccessorFinder) askVoters(ctx context.Context) {
	st := f.Consensus.Status()
	if !st.ApplierStalled || st.Lead != st.ID {
		return
	}

	v := f.State.AcquireView()
	members := v.Members.Members()
	v.Release()

	ctx, cancel := context.WithTimeout(ctx, f.RequestTimeout)
	defer cancel()
	others := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool {
		return m.ID == st.ID || !slices.Contains(st.Voters, m.ID)
	})
	for m := range f.Peers.CaughtUp(ctx, others) {
		// st.Applied is the leader's own index from before the wait, not the voter's. Consensus
		// ignores the report if the leader has applied more since.
		f.Consensus.ReportCaughtUp(m.ID, st.Applied)
	}
}
