package consensus

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestFullQueueAdmitsRevocations: clients that fill the queue, by number or by size, leave a
// bounded room for the leader's own proposals.
func TestFullQueueAdmitsRevocations(t *testing.T) {
	for _, size := range []int{1, maxQueuedBytes / 2} {
		in, write := newInbox(3, 0), Proposal{Data: make([]byte, size)}
		queued := 0
		for in.addProposal(write) == nil {
			queued++
		}

		revocation := Proposal{Data: make([]byte, 40), Term: 1}
		for range 3 + leaderProposals - queued {
			require.NoError(t, in.addProposal(revocation))
		}
		require.ErrorIs(t, in.addProposal(revocation), ErrBusy)
	}
}
