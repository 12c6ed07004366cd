package diagnosis

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// refusalTo returns why m cannot make a new connection to another member.
func (m *Member) refusalTo(other *Member) (r protocol.HandshakeFailure, isRefused bool) {
	r, isRefused = m.page().Refusals[other.ID]
	return r, isRefused
}

// findRefusal reports whether judge refuses the peer certificate of m. It prefers the error at the
// judge, because m gets only an alert without details.
func findRefusal(m, judge *Member) (reason string, isRefused bool) {
	if r, ok := judge.refusalTo(m); ok && !r.IsOwn {
		return r.Error, true
	}
	r, ok := m.refusalTo(judge)
	return r.Error, ok && r.IsOwn
}

// isRefused reports whether one of two members refuses the certificate of the other.
func isRefused(a, b *Member) bool {
	_, forth := a.refusalTo(b)
	_, back := b.refusalTo(a)
	return forth || back
}

// refusersOf returns the members that refuse the peer certificate of m, and one of their errors.
func (c *Cluster) refusersOf(m *Member) (refusers []*Member, reason string) {
	for _, judge := range c.own() {
		if text, ok := findRefusal(m, judge); ok {
			refusers = append(refusers, judge)
			if len(text) > len(reason) { // the longest says most
				reason = text
			}
		}
	}
	return refusers, reason
}

// hasRefusal reports whether TLS refuses new connections between m and another member that
// is no read replica.
func (c *Cluster) hasRefusal(m *Member) bool {
	return slices.ContainsFunc(c.withoutReplicas(), func(other *Member) bool { return isRefused(m, other) })
}

// ObstacleToReturn returns what keeps a member from coming back after a stop, and what to do about
// it first. It returns "" if nothing is known.
func (c *Cluster) ObstacleToReturn(m *Member) string {
	switch {
	case m.CertificateDays < 0:
		return "it has an expired certificate. Renew that first"
	case c.hasRefusal(m):
		return "TLS refuses new connections between it and other members. " +
			"Renew or correct the peer certificates first, as `dolmen status` says"
	case m.Metrics.Value("dolmen_tls_file_outdated") > 0:
		return "it cannot load one of its TLS files. Correct that first"
	case m.hasInvalidConfig():
		return "it cannot load its configuration file. Correct that first"
	case m.hasDamagedLog():
		return "its raft log is damaged. Wait until it has replaced the damaged part"
	case m.hasOtherData():
		return "its data differs from that of the majority. Replace it, and do not restart it"
	case c.hasCorruptVoter():
		return "members have different data, which can fail the start of etcd. " +
			"Resolve that first, as `dolmen status` says"
	}
	return ""
}

// MustKeepRunning reports whether a member works now, but its own certificate, configuration or raft
// log would keep it from coming back. It is false for a member with another fault, whose stop may be
// the cure.
func (c *Cluster) MustKeepRunning(m *Member) bool {
	if m.hasDamagedLog() {
		return true
	}
	faults := m.Faults() &^ membership.CertificateExpired
	works := faults.Allow(membership.CountsForQuorum|membership.ServesClients) || m.LacksVote() && m.keepsUp()
	refusers, _ := c.refusersOf(m)
	refusers = slices.DeleteFunc(refusers, (*Member).IsReplica)
	return works && (m.CertificateDays < 0 || len(refusers) > 0 ||
		m.Metrics.Value("dolmen_tls_file_outdated") > 0 || m.hasInvalidConfig())
}
