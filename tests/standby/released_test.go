//go:build outages

package standby

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// Both sites go from the last release to this version and back, and can switch in between.
func TestUpgradeOfSites(t *testing.T) {
	t.Parallel()
	release := os.Getenv("RELEASED_BINARY")
	if release == "" {
		release = harness.BuildLatestRelease(t)
	}
	w := newWorld(t)
	w.a.found(release, 1)
	w.a.churn()
	w.b.foundStandby(1)
	checkCompactions(w)

	install := func(c *cluster, program string) {
		c.kill()
		c.members[0].program = program
		c.start()
		w.a.churn()
		w.b.awaitEqual()
	}
	install(w.b, release)
	install(w.a, dolmenProgram(t))
	install(w.b, dolmenProgram(t))
	install(w.a, release)
	require.Equal(t, 1, w.b.countLogged(copyLine))

	takeOverInPartition(w.b)
	w.a.awaitRole(sitestate.Fenced)
	w.link.Cut() // the site must remember its fence
	w.a.kill()
	w.a.members[0].program = dolmenProgram(t)
	w.a.start()
	w.a.requireRefusal("is fenced")
}

func takeOverInPartition(c *cluster) {
	c.w.link.Cut()
	c.dolmen("cluster", "take-over", "--accept-data-loss", "--yes")
	c.w.link.Heal()
}

// A source with a member of etcd can be followed, and that member never gets the log of a site.
func TestMixedSource(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.a.add(program(t, harness.EtcdPath), 1) // gets the test's writes
	w.a.found(dolmenProgram(t), 2)
	w.b.foundStandby(1)
	w.a.churn()
	w.b.awaitEqual()

	const obstacle = "without standbys"
	_, err := w.b.tryDolmen("cluster", "take-over", "--yes")
	require.ErrorContains(t, err, obstacle)
	require.ErrorContains(t, err, w.a.members[0].Name)
	w.a.churn()
	w.b.awaitEqual()

	// The entry of a fence would stop that member too.
	takeOverInPartition(w.b)
	w.b.awaitPages("reports two writable sites", func(p *protocol.SitePage) bool {
		return p.Other.Role == sitestate.Primary && p.Other.Error != ""
	})
	w.a.churn()
}
