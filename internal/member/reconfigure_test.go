package member_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// TestReconfigureWhileBusy: a change that is applied succeeds, even if the queue of consensus is
// full afterwards.
func TestReconfigureWhileBusy(t *testing.T) {
	t.Parallel()
	proposer, cfg := member.NewIdleProposer(t)
	for busy := false; !busy; {
		cfg.Consensus.Matches(func(_ map[uint64]uint64, err error) { busy = err != nil })
	}

	answer := proposer.ExpectProposal()
	ended := make(chan error, 1)
	go func() {
		o := &operations.Operator{Config: cfg, Proposer: proposer}
		_, err := o.Reconfigure(t.Context(), membership.Change{Kind: membership.UpdateNode, ID: 2})
		ended <- err
	}()

	applied := request.Result{Response: state.MembersResponse{}}
	require.Eventually(t, func() bool { return answer(applied) }, time.Minute, time.Millisecond)
	require.NoError(t, <-ended)
}
