//go:build outages

package standby

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// A standby gets a whole copy although members die during it, and keeps its old data until then.
func TestInterruptedCopy(t *testing.T) {
	t.Parallel()
	const slowRate = 1 << 20 // a copy takes 16 s
	w := newWorld(t)
	w.a.found(dolmenProgram(t), 1)
	for i := range 32 {
		w.a.put(fmt.Sprint("/large/", i), strings.Repeat(fmt.Sprintf("%4d", i), 128<<10))
	}
	w.a.churn()

	// The first copy loses the leader, the source, and then all members of the standby.
	w.b.add(dolmenProgram(t), 3, w.b.standbyFlags()...)
	w.link.Throttle(slowRate)
	w.b.launch()
	w.b.awaitCopyStep("fetched").kill()
	w.b.awaitCopyStep("fetched")
	w.a.kill()
	w.link.Heal()
	w.a.start()
	w.b.launch()
	w.b.awaitCopyStep("stored")
	w.b.kill()
	w.a.churn()
	w.b.start()
	w.b.awaitEqual()

	// One member misses all of the second copy, and the leader dies in the middle of it.
	before := w.b.contents()
	w.link.Cut()
	w.b.leader().kill()
	w.b.awaitBreak()
	w.a.compact(w.a.churn())
	w.link.Heal()
	w.link.Throttle(slowRate)
	w.b.awaitCopyStep("fetched")
	require.Equal(t, before, w.b.contents())
	w.a.churn()

	w.link.Heal()
	leader := w.b.awaitCopyStep("stored")
	leader.kill()
	leader.launch()
	w.b.awaitEqual()

	w.b.start()
	w.a.churn()
	w.b.awaitEqual()
}

// awaitCopyStep returns the member that reports a step of a full copy.
func (c *cluster) awaitCopyStep(step string) *member {
	c.w.t.Helper()
	return c.catchPage("reports a copy as "+step, func(p *protocol.SitePage) bool {
		return p.Standby != nil && strings.HasPrefix(p.Standby.Copying, step)
	})
}
