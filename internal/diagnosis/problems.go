package diagnosis

import (
	"slices"
	"strings"
)

// The severities of a problem. A note is no reason to act at night.
const (
	Critical = "critical"
	Warning  = "warning"
	Note     = "note"
)

// Problem is something that can be wrong with a cluster. "dolmen status", the health checks and
// the alerts in deploy/prometheus take their texts from it.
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
	Key      string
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
	// Alert and Check name the alert and the health check that report the problem.
	Alert, Check string
	// OfCluster says that the whole cluster has the problem. It is reported once, with a member
	// whose metrics could be read.
	OfCluster bool

	// isFirstTry is true if Command only tries to bring a stopped member back.
	isFirstTry bool
	// adviceAtMember replaces an Advice that names flags of "dolmen status" in the console of a
	// member, which has no such flags.
	adviceAtMember string
	// found reports whether a member has the problem. It is nil if only an alert or a health check
	// can detect the problem.
	found func(*Cluster, *Member) bool
	// refine, if it is not nil, adapts a copy of the problem to the member that has it.
	refine func(*Cluster, *Member, *Problem)
	// ofForeign says that members of other clusters have the problem. They have no other problems.
	ofForeign bool

	// refine may set the following. reason follows the sentence in parentheses. site is zero unless
	// another site has the problem.
	reason string
	site   OtherSite
}

// The keys of problems that other packages know.
const (
	NoMetrics      = "no-metrics"
	NoLeader       = "no-leader"
	NoRenewals     = "no-renewals"
	NoReads        = "no-reads"
	SettingsDiffer = "settings-differ"
	AnyAlarm       = "alarm"
	DiskFull       = "disk-full"
	DiskLow        = "disk-low"
	FilesGone      = "files-gone"
	Unwritable     = "unwritable"
	FewInodes      = "few-inodes"
	DiskStalled    = "disk-stalled"
	ApplyLag       = "apply-lag"
	ApplyHang      = "apply-hang"
	AuditBlocks    = "audit-blocks"
	FirstCopy      = "first-copy"
)

// Problems returns all problems. Those that an operator should solve first come first.
func Problems() []Problem {
	return slices.Concat(lostFileProblems(), moveProblems(), refusalProblems(),
		memberProblems(), diskProblems(), dataProblems(), toleranceProblems(), siteProblems(),
		replicaProblems(), settingsProblems(),
		loadProblems(), resourceProblems(), forceProblems(), prefixProblems(), certificateProblems(),
		clientCertificateProblems(), clusterKeyProblems(), upgradeProblems(), backupProblems(), securityProblems(),
		eventProblems(), distanceProblems())
}

// Describe returns the sentence of a problem about a member, for example "this member".
func Describe(key, member string) string {
	for _, p := range Problems() {
		if p.Key == key {
			return strings.NewReplacer("{member}", member, "{left}", "less than 30 days").Replace(p.Sentence)
		}
	}
	return key
}

// Finding is a problem that a member has.
type Finding struct {
	Problem
	Member *Member
}

// Diagnose returns what is wrong with a cluster. The findings are in the order of Problems.
func (c *Cluster) Diagnose() (all []Finding) {
	for _, p := range Problems() {
		for _, m := range c.Members {
			// A problem without found is reported only by an alert or a health check. The ofForeign
			// problems apply only to members of other clusters, and the rest only to our own.
			if p.found == nil || p.ofForeign != m.IsForeign || m.isExemptFrom(p.Key) {
				continue
			}
			// A problem of the whole cluster is reported once, with a member that has metrics.
			if p.OfCluster && m.Metrics == nil {
				continue
			}
			if !p.found(c, m) || c.followsFromMove(p.Key, m) || c.followsFromLostFiles(p.Key, m) ||
				c.followsFromLeftOver(p.Key) {
				continue
			}

			f := Finding{p, m}
			if p.refine != nil {
				p.refine(c, m, &f.Problem)
			}
			refineForRefusals(c, m, &f.Problem)
			refineForPods(c, m, &f.Problem)
			refineForEtcd(c, m, &f.Problem)
			refineForReplica(c, m, &f.Problem)
			all = append(all, f)
			if p.OfCluster {
				break
			}
		}
	}
	return all
}

// isAbove returns a condition: a metric of the member is above a limit.
func isAbove(metric string, limit Number) func(*Cluster, *Member) bool {
	return func(_ *Cluster, m *Member) bool { return m.Metrics.Value(metric) > limit }
}

const (
	replaceIt   = "dolmen cluster replace {name} {access}"
	timestamp   = "$(date +%Y%m%d-%H%M%S)" // so that no snapshot is overwritten
	showTop     = "dolmen top --once --endpoints={url}{flags}{user}"
	showAsUser  = "dolmen status --endpoints={endpoints}{flags}{user}"
	showBackup  = "dolmen backup status --endpoints={url}{flags}{user}"
	replacePage = "cluster.md#when-a-member-is-lost"
	backupPage  = "backup.md#archive-every-change"
)
