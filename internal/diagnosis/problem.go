package diagnosis

import (
	"cmp"
	"slices"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// The severities of a problem. A note is no reason to act at night.
const (
	Critical = "critical"
	Warning  = "warning"
	Note     = "note"
)

// Problem is something that can be wrong with a cluster. "dolmen status", the health checks and
// the alerts in deploy/prometheus take their texts from it. Its entry in one of the lists that
// Problems joins has all that is known of it. No other code changes its texts.
//
// The texts have placeholders:
//
//   - {member} is the member that has the problem, {name} its name, and {id} its ID.
//   - {url} is where it answers, {advertised} where clients look for it, and {peer} its peer URLs.
//   - {file} has its certificate, and {left} is the time until this expires.
//   - {new-peer} and {obstacle} are the fields of its Move. {moves} describes the moves of all
//     members, and {new-peer-urls} is the setting that completes them. {updates} are the
//     commands that store the new peer URLs while there is a leader.
//   - {unit} is its systemd service.
//   - {record} is the file with the outcome of its --force-new-cluster.
//   - {client} is its busiest client, and {settings} says what to change in its settings.
//   - {revision} is the current revision, and {missing} names the voters that do not answer.
//   - {endpoints} and {flags} are those with which the caller reached the cluster. {user} is the
//     flag for a user if the cluster needs one and the caller has named none.
//   - {access} is the endpoint of a member that answers with {flags} and {user}, and {ctl} is
//     "dolmen ctl" with {access}.
//   - {site} is like {access} for the site that has the problem. {site-id} is its cluster ID, and
//     {site-endpoints} are its addresses.
type Problem struct {
	Key string
	// Alert and Check name the alert and the health check that report the problem.
	Alert, Check string
	// OfCluster says that the whole cluster has the problem. It is reported once, with a member
	// whose metrics could be read.
	OfCluster bool

	// These are the general texts, with the meanings that they have in Text. Alerts, health checks
	// and the manual use no others.
	Severity, Sentence, Page        string
	Advice, adviceAtMember, Command string

	// found reports whether a member has the problem. It is nil if only an alert or a health check
	// can detect the problem.
	found condition
	// exempt, unless it is nil, reports whether the role of a member rules the problem out.
	exempt func(*Member) bool
	// follows has the causes of which the problem is only an effect. While one of them holds, the
	// problem is not reported, because its advice would mislead.
	follows []condition
	// explain, unless it is nil, returns the text for the situation of a member with the problem.
	// An empty Severity, Sentence or Page stands for the general one. An empty Advice stands for
	// the general advice with its command.
	explain func(*Cluster, *Member) Text

	// ofForeign says that members of other clusters have the problem. They have no other problems.
	ofForeign bool
	// mayBeCallers is true if the problem may only be that the caller cannot ask the member.
	mayBeCallers bool
	// isPrivate is true if the problem can name the prefixes of other tenants.
	isPrivate bool
}

// condition reports whether something is true of a member or its cluster.
type condition func(*Cluster, *Member) bool

// Text is what "dolmen status" says about a problem in one situation.
type Text struct {
	Severity string
	Sentence string
	// Advice says what to change, or what Command does. Without a Command, "dolmen status" shows
	// whether the change has helped.
	Advice, Command string
	// IfLost is the command for the case that the member's data or machine is lost. IfLostAdvice
	// introduces it.
	IfLostAdvice, IfLost string
	// Page is the section below docs that says more.
	Page string

	// reason follows the sentence in parentheses. If it is empty, the member's Error does.
	reason string
	// isFirstTry is true if Command only tries to bring a stopped member back.
	isFirstTry bool
	// adviceAtMember stands in for an Advice that names flags of "dolmen status" in the console of
	// a member, which has no such flags.
	adviceAtMember string
	// settings are those that the member needs to agree with the others.
	settings []Setting
	// site is zero unless another site has the problem.
	site protocol.OtherSite
}

// isFoundAt reports whether "dolmen status" reports the problem for a member.
func (p *Problem) isFoundAt(c *Cluster, m *Member) bool {
	if p.found == nil || p.ofForeign != m.IsForeign || p.OfCluster && m.Metrics == nil {
		return false
	}
	if p.exempt != nil && p.exempt(m) || !p.found(c, m) {
		return false
	}
	return !slices.ContainsFunc(p.follows, func(cause condition) bool { return cause(c, m) })
}

// textFor returns what to say about the problem of a member.
func (p *Problem) textFor(c *Cluster, m *Member) (t Text) {
	if p.explain != nil {
		t = p.explain(c, m)
	}
	t.Severity, t.Sentence = cmp.Or(t.Severity, p.Severity), cmp.Or(t.Sentence, p.Sentence)
	t.Page, t.reason = cmp.Or(t.Page, p.Page), cmp.Or(t.reason, m.Error)
	if t.Advice == "" {
		t.Advice, t.adviceAtMember, t.Command = p.Advice, p.adviceAtMember, p.Command
	}
	return t
}

// ofCluster returns a condition that does not depend on the member.
func ofCluster(holds func(*Cluster) bool) condition {
	return func(c *Cluster, _ *Member) bool { return holds(c) }
}

// ofMember returns a condition that depends only on the member.
func ofMember(holds func(*Member) bool) condition {
	return func(_ *Cluster, m *Member) bool { return holds(m) }
}

// severityIf returns severity if isSo is true, and otherwise "" for the general one.
func severityIf(isSo bool, severity string) string {
	if isSo {
		return severity
	}
	return ""
}

// The keys of problems that other packages know.
const (
	NoMetrics      = "no-metrics"
	NoLeader       = "no-leader"
	NoRenewals     = "no-renewals"
	NoReads        = "no-reads"
	SettingsDiffer = "settings-differ"
	AnyAlarm       = "alarm"
	DiskStalled    = "disk-stalled"
	ApplyLag       = "apply-lag"
	ApplyHang      = "apply-hang"
	AuditBlocks    = "audit-blocks"
	FirstCopy      = "first-copy"
)

// isAbove returns a condition: a metric of the member is above a limit.
func isAbove(metric string, limit Number) condition {
	return func(_ *Cluster, m *Member) bool { return m.Metrics.Value(metric) > limit }
}
