package diagnosis

import (
	"slices"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// The severities of a problem. A note is no reason to act at night.
const (
	Critical = "critical"
	Warning  = "warning"
	Note     = "note"
)

// Problem is something that can be wrong with a cluster. "dolmen status", the health checks, the
// alerts in deploy/prometheus and docs/troubleshooting.md take their texts from it.
//
// The texts have placeholders:
//
//   - {member} is the member that has the problem, {name} its name, and {id} its ID.
//   - {url} is where it answers, {advertised} where clients look for it, and {peer} its peer URLs.
//   - {file} has its certificate, and {left} is the time until this expires.
//   - {new-peer} and {obstacle} are the fields of its Move. {moves} describes the moves of all
//     members, and {new-peer-urls} is the setting that completes them. {updates} are the
//     commands that store the new peer URLs while there is a leader.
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
	return slices.Concat(lostFileProblems(), moveProblems(),
		memberProblems(), diskProblems(), dataProblems(), toleranceProblems(), siteProblems(), settingsProblems(),
		loadProblems(), resourceProblems(), forceProblems(), prefixProblems(), certificateProblems(),
		upgradeProblems(), backupProblems(), securityProblems())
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
			if p.found == nil || p.ofForeign != m.IsForeign {
				continue
			}
			// A problem of the whole cluster is reported once, with a member that has metrics.
			if p.OfCluster && m.Metrics == nil {
				continue
			}
			if !p.found(c, m) || c.followsFromMove(p.Key, m) || c.followsFromLostFiles(p.Key, m) {
				continue
			}

			f := Finding{p, m}
			if p.refine != nil {
				p.refine(c, m, &f.Problem)
			}
			refineForPods(c, &f.Problem)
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

// hasAlarm returns a condition: an alarm is raised for any member.
func hasAlarm(kind string) func(*Cluster, *Member) bool {
	return func(c *Cluster, _ *Member) bool {
		return slices.ContainsFunc(c.alarms, func(a alarmOf) bool { return a.kind == kind })
	}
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

// memberProblems returns the problems with reaching members, with the quorum and with the leader.
func memberProblems() []Problem {
	return []Problem{{
		Key: "several-clusters", Severity: Critical, Page: "troubleshooting.md#several-clusters", OfCluster: true,
		Sentence: "several clusters serve clients at these addresses, each with its own data",
		Advice: "If they should be one cluster, decide which data to keep, and stop the members of the others. " +
			"The commands below are for the cluster of {member}",
		found: func(c *Cluster, m *Member) bool {
			return m.Serves && slices.ContainsFunc(c.Members, func(other *Member) bool {
				return other.IsForeign && other.Serves
			})
		},
	}, {
		Key: "other-cluster", Severity: Warning, Page: "troubleshooting.md#several-clusters",
		Sentence: "{member} at {url} belongs to another cluster",
		Advice: "Correct --endpoints. If the machine should be in this cluster, stop its member, move its data directory away " +
			"and keep it, and start the member as a new one",
		adviceAtMember: "If the machine should be in this cluster, stop its member, move its data directory away " +
			"and keep it, and start the member as a new one",
		ofForeign: true,
		found:     func(*Cluster, *Member) bool { return true },
	}, {
		Key:       "quorum-lost",
		Severity:  Critical,
		Alert:     "DolmenQuorumAtRisk",
		Page:      "cluster.md#when-the-majority-is-lost",
		OfCluster: true,
		Sentence:  "too few members answer, so the cluster takes no writes",
		Advice: "Start {missing}, or repair the network between the members. Only if their data is gone for good, make sure that they " +
			"stay stopped, stop {member}, and start it once with --force-new-cluster (in /etc/dolmen/dolmen.env: " +
			"DOLMEN_FORCE_NEW_CLUSTER=true), which can lose the last writes",
		Command: "dolmen status --endpoints={url}{flags}",
		// --force-new-cluster keeps only the data of {member}, so choose the most current member.
		found:  func(c *Cluster, m *Member) bool { return !c.HasQuorum() && m == c.mostCurrent() },
		refine: refineQuorumLost,
	}, {
		Key: "no-writes", Severity: Critical, OfCluster: true,
		Sentence: "too few members can store new data, so the cluster refuses writes that add data",
		Advice:   "Solve the problems of the individual members",
		found:    func(c *Cluster, _ *Member) bool { return c.lacksWriters() },
	}, {
		Key: "member-down", Severity: Warning, Alert: "DolmenMemberDown", Page: replacePage,
		Sentence: "{member} does not answer",
		Advice: "Start it on its machine; the last lines of its log say why it stopped. " +
			"If it runs, check the network and firewalls",
		Command:      "systemctl start dolmen",
		IfLostAdvice: "Only if its data or its machine is lost, replace it",
		IfLost:       replaceIt,
		isFirstTry:   true,
		found: func(c *Cluster, m *Member) bool {
			return c.hasRun(m) && !m.runs() && !m.isBeingReplaced()
		},
		refine: refineMemberDown,
	}, {
		Key: "no-answer", Severity: Warning, Page: "cluster.md#when-the-majority-is-lost",
		Sentence: "no member answers at {url}",
		Advice: "Correct --endpoints, or start the member. If it runs, start the others too, and read its log: " +
			"a member without data, or of etcd, answers only when it has reached a majority. " +
			"If the data of the majority is gone for good, continue with one member, or restore a backup",
		// m stands for an address that belongs to no member in the cluster's member list. For a
		// member in the list, "member-down" or "hangs" is reported instead.
		found: func(_ *Cluster, m *Member) bool { return m.Listed == nil && (m.Hangs || !m.runs()) },
	}, {
		Key: "hangs", Severity: Warning,
		Sentence: "{member} accepts connections, but does not answer",
		Advice: "If its log says that it waits, do what that says. Otherwise, check that the others reach its peer URL, " +
			"look for a busy processor or disk, and restart the member",
		found: func(_ *Cluster, m *Member) bool { return m.Listed != nil && m.Hangs },
	}, {
		Key: NoReads, Severity: Critical, Page: "troubleshooting.md#a-member-serves-no-reads",
		Sentence: "{member} runs, but serves no linearizable reads",
		Advice: "Check that the network and firewalls let the other members reach it at {peer}. It then catches up " +
			"by itself. Otherwise, read its log",
		found: func(c *Cluster, m *Member) bool {
			// Each cause in isExplained is reported as a problem of its own. A learner is not
			// reported either, because it never serves linearizable reads.
			isExplained := !c.HasQuorum() || m.Metrics.Value("etcd_server_has_leader") == 0 ||
				m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID) == diskLevelFull
			return m.ReadError != "" && m.Role != "learner" && !isExplained
		},
	}, {
		Key: "unreachable", Severity: Warning,
		Sentence: "{member} runs, but does not answer at {advertised}, where clients look for it",
		Advice: "Check the firewall. If clients cannot reach it either, correct its --listen-client-urls or " +
			"--advertise-client-urls. If they reach it elsewhere, add that address to --endpoints",
		adviceAtMember: "Check the firewall between the members. If clients cannot reach it either, correct its " +
			"--listen-client-urls or --advertise-client-urls",
		found: func(c *Cluster, m *Member) bool {
			// A hidden address, a hang and an expired certificate are problems of their own.
			isExplained := c.isListHidden || m.Hangs || m.CertificateDays < 0
			return c.hasRun(m) && m.runs() && !m.answersClients && !isExplained
		},
		refine: func(_ *Cluster, m *Member, p *Problem) {
			if m.Error == "" { // the member has answered at another address
				p.Severity = Note
			}
		},
	}, {
		Key: "unchecked", Severity: Warning, Page: "users.md",
		Sentence:       "{member} was not checked, because only users may see its address",
		Advice:         "Name a user, or give the addresses of all members as --endpoints",
		adviceAtMember: "Sign in",
		Command:        showAsUser,
		found: func(c *Cluster, m *Member) bool {
			// The member has given no answer, but is known to run, usually because other members
			// are connected to it.
			return c.isListHidden && m.Listed != nil && m.Error != "" && m.runs()
		},
	}, {
		Key: NoMetrics, Severity: Warning,
		Sentence:       "the metrics of {member} cannot be read, so some of its problems are not shown",
		Advice:         "If it has --listen-client-http-urls, add such a URL to --endpoints. If it is only slow, try again",
		adviceAtMember: "The member may be slow. Open its own console",
		found:          func(_ *Cluster, m *Member) bool { return m.Unread != "" },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			// Missing metrics are only a note if the member serves linearizable reads. A learner
			// never serves them, so it does not have to pass this test.
			if m.Serves || m.Role == "learner" {
				p.Severity = Note
			}
		},
	}, {
		Key: "no-list", Severity: Warning, Page: "users.md", OfCluster: true,
		Sentence:       "only users may see all members",
		Advice:         "Name a user",
		adviceAtMember: "Sign in",
		Command:        showAsUser,
		found:          func(c *Cluster, _ *Member) bool { return c.isListHidden && c.HasQuorum() },
		refine: func(c *Cluster, _ *Member, p *Problem) {
			// The list is hidden, but the metrics may still name the members. Then each member was
			// checked, or has a problem of its own.
			if c.isListed() {
				p.Severity = Note
			}
		},
	}, {
		Key:      NoLeader,
		Severity: Critical,
		Alert:    "DolmenNoLeader",
		Check:    "leader",
		Page:     "troubleshooting.md#no-leader",
		Sentence: "{member} knows no leader, so it takes no writes",
		Advice: "Check the network and firewalls between the members. The others look for it at {peer}. " +
			"If its address has changed, correct its settings and restart it",
		found: func(c *Cluster, m *Member) bool {
			// A successful read proves that the member has a leader, whatever its metrics say.
			// Without a quorum, "quorum-lost" is reported instead.
			return m.Metrics.Value("etcd_server_has_leader") == 0 && !m.Serves && c.HasQuorum()
		},
	}, {
		Key: "leader-changes", Severity: Warning, Alert: "DolmenLeaderChanges", Page: "troubleshooting.md#no-leader",
		Sentence: "the leader changes often",
		Advice:   "Look for a slow disk, a busy processor or a slow network",
	}, {
		Key: "peer-slow", Severity: Warning, Alert: "DolmenPeerSlow", Page: "troubleshooting.md#no-leader",
		Sentence: "the network to {member} is slow",
		Advice:   "Check the network. If the members are far apart, raise --election-timeout on all",
	}}
}

// refineMemberDown adapts the advice for a member that is not started or replaced as usual.
func refineMemberDown(c *Cluster, m *Member, p *Problem) {
	if podNumber(m) >= 0 {
		p.Advice = "Kubernetes starts it again. If not, see why its pod does not run"
		p.Command = "kubectl describe pod {name}"
	}

	switch {
	case !c.HasQuorum(), c.NeedsRescue():
		p.IfLostAdvice, p.IfLost = "", ""
	case m.Listed.GetIsLearner():
		p.IfLostAdvice = "It has no vote. Only if its data or its machine is lost, remove it"
		p.IfLost = "{ctl} member remove {id}"
	case m.isDisplaced:
		p.Advice, p.Command = "If its machine runs with the wrong data directory, correct that", ""
		p.isFirstTry = false
		p.IfLostAdvice = "If its data is lost, stop the member of the other cluster there, " +
			"move that data directory away, and replace the member"
	}
}

// settingsProblems returns the problems with settings that differ between members.
func settingsProblems() []Problem {
	const page = "troubleshooting.md#settings-differ"
	return []Problem{{
		Key: SettingsDiffer, Severity: Warning, Page: page,
		Sentence: "{member} has other settings than the rest of the cluster",
		Advice:   "Unless you are changing all members one at a time, {settings}, and restart it",
		found:    func(c *Cluster, m *Member) bool { return len(c.Corrections(m)) > 0 },
		refine:   (*Cluster).refineDifferentRules,
	}, {
		Key: "settings-hidden", Severity: Warning, Page: page, OfCluster: true,
		Sentence:       "the settings of the members differ, and only administrators may see how",
		Advice:         "Name an administrator with --user",
		adviceAtMember: "Sign in as an administrator",
		Command:        showAsUser,
		found:          func(c *Cluster, _ *Member) bool { return c.hidesDifferences() },
	}}
}

// upgradeProblems returns what remains to be done after a member was added or upgraded.
//
// A replacement adds its new member as a learner that has not run yet. So while a member is being
// replaced, "never-ran" and "learner" are not reported. "learner" is also not reported while the
// learner lags, because it cannot be promoted yet.
func upgradeProblems() []Problem {
	return []Problem{{
		Key: "replacing", Severity: Warning, Page: replacePage,
		Sentence: "the replacement of {member} has begun, and is not complete",
		Advice:   "Continue. The command says how to start the new member",
		Command:  replaceIt,
		found:    func(_ *Cluster, m *Member) bool { return m.isBeingReplaced() },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			if m.Health() != membership.Down {
				p.Advice = "The member runs again. This command takes the replacement back"
			}
		},
	}, {
		Key: "never-ran", Severity: Warning, Page: "cluster.md#one-more-member",
		Sentence: "{member} was added, but has never run",
		Advice:   "Start it with --initial-cluster-state=existing. If it is not needed, remove it",
		Command:  "{ctl} member remove {id}",
		found: func(c *Cluster, m *Member) bool {
			return m.Listed != nil && !c.hasRun(m) && !c.isReplacing()
		},
	}, {
		Key: "learner", Severity: Note, Page: "cluster.md#one-more-member",
		Sentence: "{member} is a learner, and has no vote",
		Advice: "If it was started with --join, it gets one when another machine joins, " +
			"unless its log asks for an administrator. Otherwise, give it one",
		Command: "{ctl} member promote {id}",
		found:   func(c *Cluster, m *Member) bool { return m.Role == "learner" && m.Lag < maxLag && !c.isReplacing() },
	}, {
		Key: "etcd-permissions", Severity: Warning, Page: "migration-reference.md#with-users", OfCluster: true,
		Sentence: "an etcd member checks fewer permissions than Dolmen, so Dolmen may reject writes that it acknowledges",
		Advice:   "Install a newer patch release on the etcd members, or swap them too",
		found:    func(_ *Cluster, m *Member) bool { return m.Page != nil && m.Page.NeededEtcdPatch != "" },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			p.reason = "it needs etcd " + m.Page.NeededEtcdPatch + " or later"
		},
	}, {
		Key: "upgrade", Severity: Note, Page: "operations.md#upgrading", OfCluster: true,
		Sentence: "an upgrade is under way: the members run different versions",
		Advice:   "Install the newest version of Dolmen on the others, one at a time, the leader last",
		found:    func(c *Cluster, _ *Member) bool { return c.haveDifferentBuilds() },
	}}
}

// diskProblems returns the problems with disks that are full or slow, also those of the audit log.
func diskProblems() []Problem {
	const makeRoom = "Free some space there, or enlarge the volume. Delete nothing below member/"
	hasLevel := func(level Number) func(*Cluster, *Member) bool {
		return func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID) == level && m.diskFault() == ""
		}
	}
	hasFault := func(key string) func(*Cluster, *Member) bool {
		return func(_ *Cluster, m *Member) bool { return m.diskFault() == key }
	}
	return []Problem{{
		Key: Unwritable, Severity: Critical, Alert: "DolmenCannotCreateFiles", Check: "disk_space",
		Page:     "troubleshooting.md#what-can-run-out",
		Sentence: "{member} cannot create files in its data directory",
		Advice: "Its log names the directory. Correct its owner and permissions, or mount the volume for writing. " +
			"The member then catches up by itself",
		found: hasFault(Unwritable),
	}, {
		Key: FewInodes, Severity: Critical, Alert: "DolmenFewInodes", Check: "disks",
		Page:     "troubleshooting.md#what-can-run-out",
		Sentence: "the disk of {member} has few inodes left",
		Advice: "Remove other files there, or enlarge the volume; df -i shows the inodes. " +
			"Delete nothing below member/",
		found: hasFault(FewInodes),
	}, {
		Key: DiskFull, Severity: Critical, Check: "disk_space", Page: "troubleshooting.md#a-disk-is-full",
		Sentence: "the disk of {member} is full", Advice: makeRoom, found: hasLevel(diskLevelFull),
	}, {
		Key:      DiskLow,
		Severity: Critical,
		Alert:    "DolmenDiskFills",
		Check:    "disks",
		Page:     "troubleshooting.md#a-disk-is-full",
		Sentence: "the disk of {member} is nearly full", Advice: makeRoom, found: hasLevel(diskLevelNearlyFull),
	}, {
		Key: DiskStalled, Severity: Critical, Alert: "DolmenDiskStalled", Check: "disk_stall",
		Sentence: "the disk of {member} does not complete a write",
		Advice:   "Check the disk, and look for other programs that write to it. A restart does not help",
		found:    isAbove("dolmen_disk_stalled", 0),
	}, {
		Key: "disk-slow", Severity: Warning, Alert: "DolmenSlowFsync", Page: "troubleshooting.md#slow-requests",
		Sentence: "the disk of {member} is slow",
		Advice:   "Look for other programs that write to it, use a faster disk, or a separate one for --wal-dir",
		found:    isAbove("dolmen_disk_slowest_write_seconds", 0.5),
	}, {
		Key: AuditBlocks, Severity: Critical, Check: "audit_log", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "{member} cannot write its audit log, and refuses the requests that need a line",
		Advice:   "Free some space on the disk of its --audit-log. Its log has the error",
		found:    func(_ *Cluster, m *Member) bool { return m.Page != nil && m.Page.AuditBlocks },
	}, {
		Key: "audit-loss", Severity: Warning, Alert: "DolmenAuditLoss", Page: "audit.md#when-lines-cannot-be-written",
		Sentence: "{member} drops lines of its audit log",
		Advice:   "The disk of the audit log is slow or full",
	}}
}

func hasFence(c *Cluster, _ *Member) bool {
	return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
		member, err := strconv.ParseUint(a.member, 16, 64)
		return err == nil && site.IsFence(member)
	})
}

// dataProblems returns the problems with alarms and with the quota.
func dataProblems() []Problem {
	return []Problem{{
		Key: "cut-over", Severity: Warning, Page: standbyPage, OfCluster: true,
		Sentence: "a standby or a mirror has fenced this cluster (NOSPACE), to take over from it",
		Advice: "Move the clients to the new cluster, and stop this one. Disarm the alarm only if the other cluster " +
			"accepts no writes",
		found: hasFence,
	}, {
		Key: "nospace", Severity: Critical, Page: "troubleshooting.md#nospace-the-quota-is-used-up", OfCluster: true,
		Sentence: "the quota is used up (NOSPACE), so writes that add data are refused",
		Advice: "Save a snapshot, remove old revisions, and allow writes again. If the alarm returns, delete keys, or raise --quota-backend-bytes on all " +
			"members",
		// "compact" fails if the cluster has meanwhile been compacted to this revision or beyond.
		// The alarm must be disarmed then too, so ";" follows "compact" instead of "&&".
		Command: "{ctl} snapshot save before-" + timestamp +
			".db && ({ctl} compact --physical {revision}; {ctl} alarm disarm)",
		found: func(c *Cluster, m *Member) bool { return hasAlarm("NOSPACE")(c, m) && !hasFence(c, m) },
		refine: func(c *Cluster, m *Member, p *Problem) {
			metric := c.Contact().Metrics.Value
			// If the cluster is compacted up to its current revision, a compaction frees nothing.
			if metric("etcd_debugging_mvcc_compact_revision") >= metric("etcd_debugging_mvcc_current_revision") {
				p.Advice = "Old revisions are already removed. Allow writes again. If the alarm returns, delete keys, " +
					"or raise --quota-backend-bytes on all members"
				p.Command = "{ctl} alarm disarm"
			}
			c.adviseOnGrowth(m, p)
		},
	}, {
		Key: "corrupt", Severity: Critical, Page: "troubleshooting.md#corrupt-members-differ",
		Sentence: "the data of {member} differs from that of the others (CORRUPT), so changes of keys and leases are refused",
		Advice:   "Stop it and move its directory away. Then allow writes again, and replace the member",
		Command:  "{ctl} alarm disarm && " + replaceIt,
		found:    func(_ *Cluster, m *Member) bool { return slices.Contains(m.Alarms, "CORRUPT") },
	}, {
		Key: "revisions-differ", Severity: Critical, Page: "troubleshooting.md#revisions-differ", OfCluster: true,
		Sentence: "members have different revisions after the same entry of the raft log, so their data differs",
		Advice:   "Compare them, and replace the member that lacks writes",
		Command:  "{ctl} endpoint status --cluster -w table",
		found:    func(c *Cluster, _ *Member) bool { return c.describeDifferentRevisions() != "" },
		refine:   func(c *Cluster, _ *Member, p *Problem) { p.reason = c.describeDifferentRevisions() },
	}, {
		Key:       AnyAlarm,
		Severity:  Critical,
		Alert:     "DolmenAlarm",
		Check:     "alarms",
		Page:      "troubleshooting.md#corrupt-members-differ",
		OfCluster: true,
		Sentence:  "an alarm is raised, so writes are refused",
		Advice:    "See which alarm it is. Member 0 means that no majority has equal data",
		Command:   "{ctl} alarm list",
		found: func(c *Cluster, _ *Member) bool {
			return slices.ContainsFunc(c.alarms, func(a alarmOf) bool {
				// The two problems above report NOSPACE, and CORRUPT for a single member. This
				// problem is for all other alarms, such as CORRUPT for member 0.
				isOneMemberCorrupt := a.kind == "CORRUPT" && a.member != "0"
				return a.kind != "NOSPACE" && !isOneMemberCorrupt
			})
		},
	}, {
		Key: "quota", Severity: Warning, Alert: "DolmenQuotaSoonFull", Page: "storage.md#space", OfCluster: true,
		Sentence: "more than 85% of the quota is used",
		Advice:   "Delete keys and compact, or raise --quota-backend-bytes on all members",
		found: func(c *Cluster, m *Member) bool {
			quota := m.Metrics.Value("etcd_server_quota_backend_bytes")
			isNearQuota := quota > 0 && m.Metrics.Value("etcd_mvcc_db_total_size_in_use_in_bytes")/quota > 0.85
			return isNearQuota && len(c.alarms) == 0 // each alarm is reported by a problem above
		},
		refine: (*Cluster).adviseOnGrowth,
	}}
}

const (
	// maxLag is the number of entries from which on a member lags: etcd refuses requests then.
	maxLag = 5000
	// floodRate is the number of requests per second from which on a client is worth a look.
	floodRate = 2000
)

// loadProblems returns the problems of members that are overloaded or whose requests fail.
func loadProblems() []Problem {
	return []Problem{{
		Key:      ApplyLag,
		Severity: Warning,
		Alert:    "DolmenSlowApply",
		Check:    "apply_lag",
		Page:     "troubleshooting.md#slow-requests",
		Sentence: "{member} applies writes late",
		Advice:   "Look for a busy processor, a slow disk or very large requests",
		Command:  showTop,
		found: func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("etcd_server_proposals_committed_total")-
				m.Metrics.Value("etcd_server_proposals_applied_total") > maxLag
		},
	}, {
		Key: ApplyHang, Severity: Critical, Check: "apply_hang",
		Sentence: "{member} has stopped applying writes", Advice: "Restart it",
	}, {
		Key: "memory", Severity: Warning, Page: "limits.md#the-memory-budget",
		Sentence: "{member} uses nearly all memory that it may have, and may be killed",
		Advice:   "Give it more memory, raise a GOMEMLIMIT that you have set, or lower --memory-budget. See which requests are large",
		Command:  showTop,
		found: func(_ *Cluster, m *Member) bool {
			// Go's soft limit and the engine's memory outside Go's heap add up to about nine
			// tenths of the available memory. A process that uses more has little left.
			threshold := m.Metrics.Value("go_gc_gomemlimit_bytes") + m.Metrics.Value("dolmen_engine_memory_bytes")
			return m.Memory > threshold
		},
	}, {
		Key: "flood", Severity: Note, Page: "limits.md#limits-that-you-set",
		Sentence: "one client sends most of the requests to {member}",
		Advice:   "If that is not intended, stop {client}, or set max-client-requests on all members. See what it does",
		Command:  showTop,
		found:    func(_ *Cluster, m *Member) bool { return floods(m.Top) },
	}, {
		Key: "requests-fail", Severity: Warning, Alert: "DolmenRequestsFail", Page: "troubleshooting.md#client-errors",
		Sentence: "many requests fail",
		Advice:   "See their method and grpc_code on the dashboard",
	}, {
		Key: "panics", Severity: Warning, Alert: "DolmenPanics",
		Sentence: "requests to {member} fail because of a bug in Dolmen",
		Advice:   "Report it, with the stack from the log",
	}, {
		Key: "files", Severity: Warning, Alert: "DolmenFewFilesLeft",
		Sentence: "{member} has opened nearly all files and connections that it may have",
		Advice:   "Raise LimitNOFILE or ulimit -n, or find the clients that open so many connections",
		found: func(_ *Cluster, m *Member) bool {
			return m.Metrics.Value("os_fd_used")/m.Metrics.Value("os_fd_limit") > 0.8
		},
	}}
}

// floods reports whether one client sends most requests, and many.
func floods(p *telemetry.TopPage) bool {
	if p == nil || p.Report == nil || len(p.Clients) == 0 {
		return false
	}
	all := int64(0)
	for _, method := range p.Methods {
		all += method.Requests
	}
	return p.Clients[0].Requests > floodRate*max(p.Seconds, 1) && p.Clients[0].Requests > all/2
}

// certificateProblems returns the problems with TLS certificates and with clocks.
func certificateProblems() []Problem {
	const replace = "Replace {file} and its key. No restart is needed"
	return []Problem{{
		Key: "certificate-expired", Severity: Critical, Page: "tls.md#new-certificates",
		Sentence: "a certificate of {member} has expired", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays < 0 },
	}, {
		Key:      "certificate-expires",
		Severity: Warning,
		Alert:    "DolmenCertificateExpires",
		Page:     "tls.md#new-certificates",
		Sentence: "a certificate of {member} expires in {left}", Advice: replace,
		found: func(_ *Cluster, m *Member) bool { return m.CertificateDays >= 0 && m.CertificateDays < 30 },
	}, {
		Key: "certificate-file", Severity: Warning, Alert: "DolmenCertificateFileBad",
		Sentence: "{member} cannot load a new TLS file, and uses the old one",
		Advice:   "Its log says why. Fix the file before you restart the member, or it will not start",
		found:    isAbove("dolmen_tls_file_outdated", 0),
	}, {
		Key: "clock", Severity: Warning, Alert: "DolmenClocksDiffer",
		Sentence: "the clock of {member} differs from that of others",
		Advice:   "Synchronize it, for example with chronyd, and check it with timedatectl",
		found:    func(_ *Cluster, m *Member) bool { return m.Clock > 1 || m.Clock < -1 },
	}}
}

// backupProblems returns the problems with the continuous backup.
func backupProblems() []Problem {
	return []Problem{{
		Key: "no-backup", Severity: Note, Page: backupPage, OfCluster: true,
		Sentence: "the cluster has no continuous backup",
		Advice:   "Set --backup-to on all members. Until then, save snapshots",
		Command:  "{ctl} snapshot save backup-" + timestamp + ".db",
		found: func(c *Cluster, m *Member) bool {
			// m reports that its backup is off, and no member reports that its backup is on. For
			// members of etcd the metric is NaN, not 0, so a pure etcd cluster is not reported.
			return m.Metrics.Value("dolmen_backup_enabled") == 0 &&
				!slices.ContainsFunc(c.own(), func(other *Member) bool {
					return other.Metrics.Value("dolmen_backup_enabled") > 0
				})
		},
	}, {
		Key: "backup-lags", Severity: Warning, Alert: "DolmenBackupLags", Page: backupPage,
		Sentence: "the backup lacks the last changes of {member}",
		Advice:   "See why",
		Command:  showBackup,
		found:    func(_ *Cluster, m *Member) bool { return m.BackupLag > 60 },
	}, {
		Key: "backup-fails", Severity: Warning, Alert: "DolmenBackupFails", Page: backupPage,
		Sentence: "{member} cannot write the backup",
		Advice: "Often the target is full or not mounted, refuses the credentials, " +
			"or is behind a proxy that refuses large files. See why",
		Command: showBackup,
		found:   isAbove("dolmen_backup_failing", 0),
	}, {
		// It is only a note, because another program may copy the archive to a safe place.
		Key: "backup-beside-data", Severity: Note, Page: "backup.md#a-directory",
		Sentence: "the backup target of {member} is on the same file system as its data",
		Advice: "One failed disk loses both. If the target should be on a share, mount that. " +
			"Otherwise set --backup-to to a share or a bucket",
		found: isAbove("dolmen_backup_beside_data", 0),
	}, {
		Key: "backup-keep-unit", Severity: Note, Page: backupPage,
		Sentence: "--backup-keep of {member} has no unit, so it removes nothing from the backup",
		Advice:   "Give a unit, as in 30d, or 0 to keep all",
		found:    isAbove("dolmen_backup_keep_without_unit", 0),
	}, {
		Key: "backup-gap", Severity: Warning, Alert: "DolmenBackupGap", Page: backupPage,
		Sentence: "changes are missing in the backup",
		Advice: "The backup was off, more changes waited than --backup-backlog or the disk allows, " +
			"a member's disk lost them, or objects were removed. " +
			"You cannot restore states from that time, only from the next full snapshot on",
	}, {
		Key:       "backup-unsound",
		Severity:  Critical,
		Alert:     "DolmenBackupUnsound",
		Page:      "backup.md#drills",
		OfCluster: true,
		Sentence:  "a test restore of the backup has failed",
		Advice:    "Write a new full snapshot. Then find out what changed the files",
		Command:   "dolmen backup now --endpoints={url}{flags}{user}",
		found:     isAbove("dolmen_backup_drill_failed", 0),
	}, {
		Key: "backup-unverified", Severity: Warning, Alert: "DolmenBackupNotVerified", Page: "backup.md#drills",
		Sentence: "{member} cannot test whether the backup can be restored",
		Advice:   "See why. If no member can, run dolmen backup verify elsewhere and set --backup-verify-every=0",
		Command:  showBackup,
	}}
}
