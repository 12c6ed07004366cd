package member

import (
	"testing"

	"github.com/dolmen-io/dolmen/internal/request"
)

// waiterCount returns the number of waiters that are remembered.
func (wm *watermark) waiterCount() int {
	wm.mu.Lock()
	defer wm.mu.Unlock()
	return len(wm.mu.waiting)
}

// NewIdleProposer is newIdleProposer. It also returns the proposer's Config.
func NewIdleProposer(t *testing.T) (*Proposer, Config) {
	t.Helper()
	proposer := newIdleProposer(t)
	return proposer, proposer.cfg
}

// ExpectProposal returns a function that answers the next proposal, and reports whether that has
// been made yet.
func (pr *Proposer) ExpectProposal() (answer func(request.Result) bool) {
	id := pr.nextRequestID() + 1
	return func(result request.Result) bool {
		c := pr.pending.remove(id)
		if c != nil {
			c.proposer.Done(result, nil, nil)
		}
		return c != nil
	}
}
