package diagnosis

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Move returns the move of a member, and whether it has moved.
func (m *Member) Move() (protocol.Move, bool) {
	// A member that lags may not know yet that the cluster has its new URL.
	if m.page().Move == nil || slices.Contains(m.Listed.GetPeerURLs(), m.Page.Move.URL) {
		return protocol.Move{}, false
	}
	if m.hasLostTLS() {
		return protocol.Move{}, false
	}
	return *m.Page.Move, true
}

// hasLostTLS reports whether a member runs at an http URL in place of its stored https URLs.
func (m *Member) hasLostTLS() bool {
	return m.page().Move != nil && membership.DropsTLS(m.Listed.GetPeerURLs(), m.Page.Move.URL)
}

// hasMoved reports whether a member has moved, and is not known to run twice.
func (c *Cluster) hasMoved(m *Member) bool {
	_, moved := m.Move()
	return moved && !slices.ContainsFunc(c.Members, func(other *Member) bool { return other != m && other.ID == m.ID })
}

// isStranded reports whether members have moved, and none serves.
func (c *Cluster) isStranded() bool { return c.isStrandedBy(c.hasMoved) }

// isStrandedBy reports whether a member other than a read replica has a fault, and none serves.
func (c *Cluster) isStrandedBy(hasFault func(*Member) bool) bool {
	return slices.ContainsFunc(c.withoutReplicas(), hasFault) &&
		!slices.ContainsFunc(c.own(), func(m *Member) bool { return m.Serves })
}

// DescribeMoves returns the stored peer URLs of all members and their new ones, for a sentence.
func (c *Cluster) DescribeMoves() string {
	var parts []string
	for _, m := range c.own() {
		if m.Listed == nil {
			continue
		}
		text := m.Label() + " is stored at " + strings.Join(m.Listed.GetPeerURLs(), ",")
		if move, moved := m.Move(); moved {
			text += " and runs at " + move.URL
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, "; ")
}

// NewPeerURLs returns the --new-peer-urls for the members that answer.
func (c *Cluster) NewPeerURLs() Setting {
	var entries []string
	for _, m := range c.own() {
		if m.Listed == nil || m.Error != "" {
			continue
		}
		urls := m.Listed.GetPeerURLs()
		if move, moved := m.Move(); moved {
			urls = []string{move.URL}
		}
		for _, u := range urls {
			entries = append(entries, m.ID+"="+u)
		}
	}
	return NewSetting("new-peer-urls", strings.Join(entries, ","))
}

// findOwner returns the other member for which the cluster has stored the new peer URL of m, or
// nil.
func (c *Cluster) findOwner(m *Member) *Member {
	if !c.hasMoved(m) {
		return nil
	}
	move, _ := m.Move()
	for _, other := range c.own() {
		if other != m && slices.Contains(other.Listed.GetPeerURLs(), move.URL) {
			return other
		}
	}
	return nil
}

// isSwapped reports whether a member runs at the stored peer URL of another one, in a cluster that
// has a leader.
func (c *Cluster) isSwapped() bool {
	return !c.isStranded() && slices.ContainsFunc(c.own(), func(m *Member) bool { return c.findOwner(m) != nil })
}

// describeUpdates returns the commands that store the new peer URLs of all members that have moved.
// ctl begins each command. Two members cannot have the same URL, so the former owner of a URL first
// gets one that leads nowhere.
func (c *Cluster) describeUpdates(ctl string, quote func(string) string) string {
	var commands []string
	released := map[*Member]bool{}
	update := func(m *Member, url string) {
		released[m] = true
		commands = append(commands, ctl+" member update "+quote(m.ID)+" --peer-urls="+quote(url))
	}

	for _, m := range c.own() {
		if !c.hasMoved(m) {
			continue
		}
		if owner := c.findOwner(m); owner != nil && !released[owner] {
			update(owner, membership.ParkingURL(owner.Listed.GetID()))
		}
		move, _ := m.Move()
		update(m, move.URL)
	}
	return strings.Join(commands, " && ")
}

// isCutOff reports whether a member that serves says that it is not connected to m.
func (c *Cluster) isCutOff(m *Member) bool {
	return slices.ContainsFunc(c.withoutReplicas(), func(other *Member) bool {
		return other != m && other.Serves && isCut(m, other)
	})
}

// isCut reports whether one of two members says that it is not connected to the other.
func isCut(a, b *Member) bool { return a.connectionsTo(b) == 0 || b.connectionsTo(a) == 0 }
