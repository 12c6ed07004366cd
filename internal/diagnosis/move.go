package diagnosis

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Move describes a member that runs at another peer URL than its cluster has stored. While
// authentication is on, only users get its fields.
type Move struct {
	// URL is the new peer URL.
	URL string `json:"url,omitempty"`
	// Obstacle says why the member's --new-peer-urls has no effect yet.
	Obstacle string `json:"obstacle,omitempty"`
}

// Move returns the move of a member, and whether it has moved.
func (m *Member) Move() (Move, bool) {
	// A member that lags may not know yet that the cluster has its new URL.
	if m.Page == nil || m.Page.Move == nil || slices.Contains(m.Listed.GetPeerURLs(), m.Page.Move.URL) {
		return Move{}, false
	}
	if m.hasLostTLS() {
		return Move{}, false
	}
	return *m.Page.Move, true
}

// hasLostTLS reports whether a member runs at an http URL in place of its stored https URLs.
func (m *Member) hasLostTLS() bool {
	return m.Page != nil && m.Page.Move != nil && membership.DropsTLS(m.Listed.GetPeerURLs(), m.Page.Move.URL)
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

// followsFromMove reports whether a problem is only an effect of new addresses. Its advice would
// mislead: members that seem lost may run elsewhere, and --force-new-cluster would not find them.
func (c *Cluster) followsFromMove(key string, m *Member) bool {
	if key == "unreachable" && c.isSwapped() && c.hasMoved(m) {
		return true
	}
	// m was looked for where another member runs. It may well run at the address of that one.
	hasItsURL := func(other *Member) bool { return c.findOwner(other) == m }
	if key == "member-down" && slices.ContainsFunc(c.own(), hasItsURL) {
		return true
	}
	isElsewhere := func(m *Member) bool { return c.hasMoved(m) || m.hasLostTLS() }
	return slices.Contains([]string{"quorum-lost", "member-down", "unreachable", NoLeader, replicaCutOff}, key) &&
		(c.isStrandedBy(isElsewhere) || isElsewhere(m) && !m.Serves)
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

// refineSwapped names the members. It removes the command if the owner of a URL is not known to run
// elsewhere, because that member would lose its address.
func refineSwapped(c *Cluster, _ *Member, p *Problem) {
	var places []string
	for _, m := range c.own() {
		owner := c.findOwner(m)
		if owner == nil {
			continue
		}
		move, _ := m.Move()
		places = append(places, "member "+m.ID+" runs at "+move.URL+", which is stored for "+owner.ID)
		if !c.hasMoved(owner) {
			p.Advice, p.Command = "Run `dolmen status` with the addresses of all machines as --endpoints, "+
				"because the other member may run elsewhere. If it runs nowhere, stop the member at its address, "+
				"and give that machine its own data directory or volume again", ""
		}
	}
	p.reason = strings.Join(places, "; ")
}

// isCutOff reports whether a member that serves says that it is not connected to m.
func (c *Cluster) isCutOff(m *Member) bool {
	return slices.ContainsFunc(c.withoutReplicas(), func(other *Member) bool {
		return other != m && other.Serves && isCut(m, other)
	})
}

// moveProblems returns the problems of members with new addresses.
func moveProblems() []Problem {
	const page = "cluster.md#new-addresses"
	return []Problem{{
		Key: "tls-lost", Severity: Critical, Page: "security.md#the-cluster-key",
		Sentence: "{member} runs without TLS, but the cluster has stored its peer URL {peer}",
		Advice:   "Stop it, and " + membership.RestoreTLSAdvice + ". Its URLs must have https",
		found:    func(_ *Cluster, m *Member) bool { return m.hasLostTLS() },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			if m.Serves && isLocalURL(m.Page.Move.URL) { // as in a rescue with --force-new-cluster
				p.Severity = Note
			}
		},
	}, {
		Key: "new-addresses", Severity: Critical, Page: page, OfCluster: true,
		Sentence: "members have new addresses, but look for each other at their stored peer URLs, so there is no leader",
		Advice: "Make sure that no member runs or can start at an old address, and that certificates have the new ones. " +
			"Then restart all members with the same --new-peer-urls, which keeps all data. " +
			"Remove the flag once they serve clients",
		// The unit of a member without a leader is "activating", for which "is-active" fails.
		Command: "systemctl show --property=ActiveState dolmen | grep =activ && " +
			`printf '\n%s\n' {new-peer-urls} >> /etc/dolmen/dolmen.env && systemctl restart --no-block dolmen`,
		found:  func(c *Cluster, m *Member) bool { return c.isStranded() && c.hasMoved(m) },
		refine: refineNewAddresses,
	}, {
		Key: "swapped", Severity: Warning, Page: page, OfCluster: true,
		Sentence: "members run at each other's peer URLs, as after their volumes were swapped, " +
			"so the loss of another member can stop writes",
		Advice: "Store the addresses at which they run now, which keeps all data. " +
			"Then restart these members, one at a time",
		Command: "{updates}",
		found:   func(c *Cluster, _ *Member) bool { return c.isSwapped() },
		refine:  refineSwapped,
	}, {
		Key: "new-address", Severity: Warning, Page: page,
		Sentence: "{member} has a new address, but the cluster has stored its old peer URL",
		Advice:   "If it is a copy of a member that still exists, stop it. Otherwise, store the new URL and restart it",
		Command:  "{ctl} member update {id} --peer-urls={new-peer}",
		found:    func(c *Cluster, m *Member) bool { return c.hasMoved(m) && !c.isStranded() && !c.isSwapped() },
		refine: func(c *Cluster, m *Member, p *Problem) {
			if m.Serves && !c.isCutOff(m) { // the stored URL may lead to it through NAT
				p.Severity = Note
			}
			if move, _ := m.Move(); move.URL == "" {
				p.Advice, p.Command = nameUserForMove, showAsUser
				return
			}
			p.Sentence += " {peer}"
		},
	}}
}

const nameUserForMove = "Name a user to see the addresses, and the command that keeps all data"

// refineNewAddresses adds the addresses, or says how to learn those that are missing.
func refineNewAddresses(c *Cluster, m *Member, p *Problem) {
	move, _ := m.Move()
	if move.URL == "" {
		p.Advice, p.Command = nameUserForMove, showAsUser
		return
	}
	p.Sentence += ": {moves}"

	const findMissing = "Start {missing}, and give the new addresses of all members as --endpoints. "
	switch {
	case !c.HasQuorum():
		p.Advice, p.Command = findMissing+"Only if their data is gone for good, continue with one member "+
			"by --force-new-cluster, or restore a backup", ""
		return
	case len(c.Missing()) > 0:
		p.Advice = findMissing + "You can also go on without them. " + p.Advice
	}
	if move.Obstacle != "" {
		p.Advice = "At {member}, the flag has no effect yet: {obstacle}. " + p.Advice
	}
	p.Advice += ". As a variable, the setting is {new-peer-urls}. Where dolmen.service runs the member without " +
		"a configuration file, this command adds it"
}
