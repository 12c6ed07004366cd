package diagnosis

import (
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// HandshakeFailure says why TLS refuses a new connection from a member to another one.
type HandshakeFailure struct {
	// Error is that of the handshake. While authentication is on, only users get it.
	Error string `json:"error,omitempty"`
	// IsOwn says that the certificate of the connecting member was refused, not that of the other.
	IsOwn bool `json:"own,omitempty"`
}

// The reasons in an Answer for a member whose TLS does not fit the caller's flags.
const (
	UnknownAuthority = "its certificate is signed by an unknown authority: give --cacert, " +
		"or correct the member's --cert-file"
	OtherClusterKey  = "it has a cluster key that this command lacks: give the members' file as --cluster-key"
	NeedsTLS         = "it may need TLS: write https:// and give --cacert, or give --cluster-key"
	LacksTLS         = "it has no TLS: give it its --cluster-key or certificates, or write http:// if it never had any"
	NeedsCertificate = "it requires a client certificate: give --cert and --key"
)

// refusalTo returns why m cannot make a new connection to another member.
func (m *Member) refusalTo(other *Member) (r HandshakeFailure, isRefused bool) {
	if m.Page != nil {
		r, isRefused = m.Page.Refusals[other.ID]
	}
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
	case m.hasOtherData():
		return "its data differs from that of the majority. Replace it, and do not restart it"
	case c.hasCorruptVoter():
		return "members have different data, which can fail the start of etcd and of version 1.0. " +
			"Resolve that first, as `dolmen status` says"
	}
	return ""
}

// MustKeepRunning reports whether a member works now, but its own certificate or configuration
// would keep it from coming back. It is false for a member with another fault, whose stop may be
// the cure.
func (c *Cluster) MustKeepRunning(m *Member) bool {
	faults := m.Faults() &^ membership.CertificateExpired
	works := faults.Allow(membership.CountsForQuorum|membership.ServesClients) || m.LacksVote() && m.keepsUp()
	refusers, _ := c.refusersOf(m)
	refusers = slices.DeleteFunc(refusers, (*Member).IsReplica)
	return works && (m.CertificateDays < 0 || len(refusers) > 0 ||
		m.Metrics.Value("dolmen_tls_file_outdated") > 0 || m.hasInvalidConfig())
}

// refusalProblems returns the problems of members that do not accept each other's certificates.
func refusalProblems() []Problem {
	advise := func(refusers string) string {
		return "Correct the file of its --peer-cert-file, and of --peer-client-cert-file if it has one. " +
			"If they are right, correct the --peer-trusted-ca-file of " + refusers + ". " +
			"That needs no restart. Restart no member before, because only the open connections still work"
	}
	return []Problem{{
		Key: "certificate-refused", Severity: Warning, Page: "security.md#new-certificates",
		Sentence: "the peer certificate of {member} is refused, so new connections between members fail",
		Advice:   advise("the members that refuse it"),
		found: func(c *Cluster, m *Member) bool {
			refusers, _ := c.refusersOf(m)
			return len(refusers) > 0
		},
		refine: func(c *Cluster, m *Member, p *Problem) {
			refusers, reason := c.refusersOf(m)
			p.Advice, p.reason = advise(telemetry.ReplaceUnprintable(NameMembers(refusers))), reason
			if slices.ContainsFunc(c.own(), func(o *Member) bool { return o.settings["cluster-key"] != "" }) {
				p.Page = "security.md#replace-the-cluster-key"
				p.Advice = "Give all members the same file as --cluster-key. That needs no restart"
			}
			if slices.ContainsFunc(refusers, (*Member).isEtcd) {
				p.Advice += ". Only etcd needs a restart to read a changed --peer-trusted-ca-file"
			}
		},
	}}
}

// refineForRefusals keeps the advice for an effect of a refused certificate from blaming the
// network.
func refineForRefusals(c *Cluster, m *Member, p *Problem) {
	const first = "Correct the refused peer certificates first"
	switch p.Key {
	case NoLeader, replicaCutOff, NoReads, "hangs":
		if c.hasRefusal(m) {
			p.Advice, p.adviceAtMember = first, ""
		}
	case "quorum-lost":
		if slices.ContainsFunc(c.withoutReplicas(), c.hasRefusal) {
			p.Advice = first + ". If the problem stays: " + p.Advice
		}
	}
}

// refineForOtherAuthority blames the certificate of a member that the caller distrusts, if the
// caller trusts that of another member.
func refineForOtherAuthority(c *Cluster, m *Member, p *Problem) {
	isTrusted := func(other *Member) bool { return other.Error == "" && strings.HasPrefix(other.Address, "https:") }
	if !slices.ContainsFunc(c.own(), isTrusted) {
		return
	}
	switch m.Error {
	case OtherClusterKey:
		p.reason = "it has another cluster key than other members"
		p.Advice = "Replace the file of its --cluster-key by a copy of theirs; no restart is needed"
		p.adviceAtMember, p.Command = p.Advice, ""
	case UnknownAuthority:
		p.reason = "its certificate is signed by an unknown authority, unlike those of other members"
		p.Advice = "Its --cert-file is probably wrong. Replace that file and its key; no restart is needed. " +
			"If the authority is new, add it to the file of --cacert, also at all clients"
		p.adviceAtMember = "Its --cert-file is probably wrong. Replace that file and its key; no restart is needed"
	}
}
