package consensus

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestGathering: proposals that may gather wait for each other, and delay no other request.
func TestGathering(t *testing.T) {
	gathering := Proposal{Data: []byte("x"), MayGather: true}
	for name, c := range map[string]struct {
		next []Proposal
		wait time.Duration
	}{
		"enough":         {next: []Proposal{gathering}},
		"an urgent one":  {next: []Proposal{{Data: []byte("x")}}},
		"a revocation":   {next: []Proposal{{Data: []byte("x"), MayGather: true, Term: 1}}},
		"a large one":    {next: []Proposal{{Data: make([]byte, maxQueuedBytes/2), MayGather: true}}},
		"the time is up": {wait: maxGatherTime},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := start(t, nil)
				synctest.Wait()
				first, count := n.Status().Applied, 3
				if name == "enough" {
					count = gatherCount - 1
				}
				for range count {
					require.NoError(t, n.Propose(gathering))
					index, err := n.read(t)
					require.NoError(t, err)
					require.Equal(t, first, index)
				}

				for _, p := range c.next {
					if p.Term != 0 {
						p.Term = n.Status().Term
					}
					require.NoError(t, n.Propose(p))
				}
				time.Sleep(c.wait)
				synctest.Wait()
				require.EqualValues(t, count+len(c.next), n.Status().Applied-first)
			})
		})
	}
}
