package diagnosis

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// This file has the causes for Problem.follows.

// isLeftOver holds if Cluster.isLeftOver does. The advice for its effects would destroy the new
// cluster, or create a second one.
func isLeftOver(c *Cluster, _ *Member) bool { return c.isLeftOver() }

// needsRescue holds if Cluster.NeedsRescue does. The advice for its effects, and for those of
// hasLostFiles, could make the operator restart the member with the last copy.
func needsRescue(c *Cluster, _ *Member) bool { return c.NeedsRescue() }

func hasLostFiles(_ *Cluster, m *Member) bool { return m.diskFault() == protocol.FilesGone }

// hasNewAddresses reports whether new addresses keep m, or all members, from serving. Members that
// seem lost may then run elsewhere, and --force-new-cluster would not find them.
func hasNewAddresses(c *Cluster, m *Member) bool {
	isElsewhere := func(m *Member) bool { return c.hasMoved(m) || m.hasLostTLS() }
	return c.isStrandedBy(isElsewhere) || isElsewhere(m) && !m.Serves
}

// hasSwapped reports whether m has moved, while members run at each other's peer URLs.
func hasSwapped(c *Cluster, m *Member) bool { return c.isSwapped() && c.hasMoved(m) }

// hasLostItsURL reports whether m was looked for where another member runs. It may well run at the
// address of that one.
func hasLostItsURL(c *Cluster, m *Member) bool {
	return slices.ContainsFunc(c.own(), func(other *Member) bool { return c.findOwner(other) == m })
}

func lacksQuorum(c *Cluster, _ *Member) bool { return !c.HasQuorum() }
