package diagnosis

import (
	"slices"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// refineForEtcd replaces these parts of an advice.
const (
	forceInEnvironment = "(in " + EnvironmentFile + ": DOLMEN_FORCE_NEW_CLUSTER=true)"
	correctAddress     = "correct its settings and restart it"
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
		Advice: "Correct --endpoints. If the machine should be in this cluster, stop its " +
			"member, move its data directory away " +
			"and keep it, and start the member as a new one",
		adviceAtMember: "If the machine should be in this cluster, stop its member, move its data directory away " +
			"and keep it, and start the member as a new one",
		ofForeign: true,
		found:     func(*Cluster, *Member) bool { return true },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			if m.wasRemoved {
				p.Sentence = "{member} at {url} was removed from the cluster"
				p.Advice = "It stops by itself when it reaches another member. If the removal was not intended, " +
					"keep its data directory"
				p.adviceAtMember, p.Page = "", "troubleshooting.md#a-member-was-removed"
			}
		},
	}, {
		Key:       "quorum-lost",
		Severity:  Critical,
		Alert:     "DolmenQuorumAtRisk",
		Page:      "cluster.md#when-the-majority-is-lost",
		OfCluster: true,
		Sentence:  "too few members answer, so the cluster takes no writes",
		Advice: "Start {missing}, or repair the network between the members. Only if their data " +
			"is gone for good, make sure that they " +
			"stay stopped, stop {member}, and start it once with --force-new-cluster " + forceInEnvironment +
			", which can lose the last writes",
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
		IfLostAdvice: "Only if its data or its machine is lost, replace it",
		IfLost:       replaceIt,
		isFirstTry:   true,
		found: func(c *Cluster, m *Member) bool {
			return c.hasRun(m) && !m.runs() && !m.isBeingReplaced()
		},
		refine: func(c *Cluster, m *Member, p *Problem) {
			refineMemberDown(c, m, p)
			refineForOtherAuthority(c, m, p)
		},
	}, {
		Key: "no-answer", Severity: Warning, Page: "cluster.md#when-the-majority-is-lost",
		Sentence: "no member answers at {url}",
		Advice: "Correct --endpoints, or start the member. If it runs, start the others too, and read its log: " +
			"an etcd member, or a member without data, answers only when it has reached a majority. " +
			"If the data of the majority is gone for good, continue with one member, or restore a backup",
		// m stands for an address that belongs to no member in the cluster's member list. For a
		// member in the list, "member-down" or "hangs" is reported instead.
		found: func(_ *Cluster, m *Member) bool { return m.Listed == nil && (m.Hangs || !m.runs()) },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			switch m.Error {
			case UnknownAuthority, OtherClusterKey, NeedsTLS, LacksTLS, NeedsCertificate:
				p.Advice = "A server listens there. Correct the URL or the TLS flags of this command"
				p.Page = "security.md#the-cluster-key"
			}
		},
	}, {
		Key: "hangs", Severity: Warning,
		Sentence: "{member} accepts connections, but does not answer",
		Advice: "If the member's log says what it is waiting for, follow the advice there. Otherwise, check that " +
			"the others reach its peer URL, look for a busy processor or disk, and restart the member",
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
				m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID) == diskLevelFull ||
				m.Metrics.Value("dolmen_disk_stalled") > 0
			return m.ReadError != "" && m.Role != "learner" && !isExplained
		},
		refine: func(c *Cluster, _ *Member, p *Problem) {
			if slices.ContainsFunc(c.Voters(), c.mayWithholdSnapshot) {
				p.Advice = "First follow the advice for the leader, whose data differs"
			}
		},
	}, {
		Key: NoRenewals, Severity: Critical, Check: "renewals", Page: "design.md#connections",
		Sentence: "{member} cannot pass the renewals of leases to the leader",
		Advice:   "Check that it can open connections to the leader's peer URL",
		found:    func(_ *Cluster, m *Member) bool { return m.Faults()&membership.CannotRenew != 0 },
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
		refine: func(c *Cluster, m *Member, p *Problem) {
			refineForOtherAuthority(c, m, p)
			if m.Error == "" { // the member has answered at another address
				p.Severity = Note
			}
		},
	}, {
		Key: "unchecked", Severity: Warning, Page: "security.md#users-and-roles",
		Sentence:       "{member} was not checked, because only authenticated users may see its address",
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
		Sentence: "the metrics of {member} cannot be read, so some of its problems are not shown",
		Advice: "If it has --listen-client-http-urls, add such a URL to --endpoints. If " +
			"it is only slow, try again",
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
		Key: "no-list", Severity: Warning, Page: "security.md#users-and-roles", OfCluster: true,
		Sentence:       "only authenticated users may see all members",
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
		Sentence: "{member} has no leader, so it cannot accept writes",
		Advice: "Check the network and firewalls between the members. The others look for it at {peer}. " +
			"If its address has changed, " + correctAddress,
		found: (*Cluster).lacksLeader,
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

// lacksLeader reports whether m knows no leader, although the cluster has a quorum. A successful
// read proves that the member has a leader, whatever its metrics say.
func (c *Cluster) lacksLeader(m *Member) bool {
	return m.Metrics.Value("etcd_server_has_leader") == 0 && !m.Serves && c.HasQuorum()
}

// refineMemberDown adapts the advice for a member that is not started or replaced as usual.
func refineMemberDown(c *Cluster, m *Member, p *Problem) {
	if m.settings[SystemdUnit] != "" { // any other unit could start an empty cluster at its address
		p.Command = "systemctl start {unit}"
	}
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
	case m.isNamedCorrupt():
		p.Advice, p.Command = "Do not start it with its present data, but replace it", disarmAndReplace
		p.IfLostAdvice, p.IfLost, p.isFirstTry = "", "", false
	case c.hasCorruptVoter():
		p.IfLostAdvice, p.IfLost = "", ""
	}

	if m.hasLeft {
		p.Sentence, p.Page = "{member} has stopped, because its data differs from that of the majority", outvotedPage
		p.Advice = "It does not start with that data. Move its directory away and keep it. " +
			"While the other voters are healthy, replace the member"
		p.Command, p.IfLostAdvice, p.IfLost, p.isFirstTry = p.IfLost, "", "", false
	}
}

// upgradeProblems returns what remains to be done after a member was added or upgraded.
//
// A replacement adds its new member as a learner that has not run yet. So while a member is being
// replaced, "never-ran" and "learner" are not reported. "learner" is also not reported while the
// learner lags or exceeds its quota, because it cannot be promoted yet.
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
		refine: func(c *Cluster, _ *Member, p *Problem) {
			if !c.HasQuorum() {
				p.Advice, p.Command = "Start it at {peer} with --initial-cluster-state=existing. It cannot be "+
					"removed without a majority. If that URL is wrong, treat its data as gone, as described above", ""
			}
		},
	}, {
		Key: "learner", Severity: Note, Page: "cluster.md#one-more-member",
		Sentence: "{member} is a learner, and has no vote",
		Advice: "If it was started with --join, it is promoted when another machine joins, " +
			"unless its log asks for an administrator. Otherwise, promote it",
		Command: "{ctl} member promote {id}",
		found: func(c *Cluster, m *Member) bool {
			return m.Role == "learner" && m.keepsUp() && !m.isOverQuota() && !c.isReplacing()
		},
	}, {
		Key: "learner-over-quota", Severity: Warning, Page: "limits.md#space",
		Sentence: "{member} is a learner that is not promoted, because its data exceeds its own quota",
		Advice:   "With a vote, it would stop all writes. Give it the --quota-backend-bytes of the voters, and restart it",
		found:    func(_ *Cluster, m *Member) bool { return m.isOverQuota() },
	}, {
		Key: "etcd-permissions", Severity: Warning, Page: "migration.md#with-users", OfCluster: true,
		Sentence: "an etcd member checks fewer permissions than Dolmen, so Dolmen may reject " +
			"writes that it acknowledges",
		Advice: "Install a newer patch release on the etcd members, or replace etcd with Dolmen there too",
		found:  func(_ *Cluster, m *Member) bool { return m.Page != nil && m.Page.NeededEtcdPatch != "" },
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
