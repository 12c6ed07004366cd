package diagnosis

import (
	"fmt"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// upgradeProblems returns what remains to be done after a member was added or upgraded.
//
// A replacement adds its new member as a learner that has not run yet. So while a member is being
// replaced, "never-ran" and "learner" are not reported. "learner" is also not reported while the
// learner lags or exceeds its quota, because it cannot be promoted yet.
func upgradeProblems() []Problem {
	return []Problem{{
		Key: "replacing", Severity: Warning, Page: replacePage,
		Sentence: "the replacement of {member} has begun, and is not complete",
		found:    ofMember((*Member).isBeingReplaced),
		explain: func(c *Cluster, m *Member) (t Text) {
			switch {
			case c.runsOnlyEtcd(): // its peer URL is a mark, and no address
				t.Advice, t.Command = "Remove it, and then add a new member", removeIt
			case m.Health() != membership.Down:
				t.Advice, t.Command = c.adviseReplacement(m,
					"The member runs again. This command takes the replacement back")
			default:
				t.Advice, t.Command = c.adviseReplacement(m, "Continue. The command says how to start the new member")
			}
			return t
		},
	}, {
		Key: "never-ran", Severity: Warning, Page: "members.md#add-a-member",
		Sentence: "{member} was added, but has never run",
		found: func(c *Cluster, m *Member) bool {
			return m.Listed != nil && !c.hasRun(m) && !c.isReplacing()
		},
		explain: func(c *Cluster, m *Member) (t Text) {
			if c.HasQuorum() {
				t.Command = removeIt
			}
			switch {
			case m.IsReplica():
				t.Advice, t.Page = "Start it with --join and --read-replica. If it is not needed, remove it", replicaPage
			case c.HasQuorum():
				t.Advice = "Start it with --initial-cluster-state=existing. If it is not needed, remove it"
			default:
				t.Advice = "Start it at {peer} with --initial-cluster-state=existing. It cannot be " +
					"removed without a majority. If that URL is wrong, treat its data as gone, as described above"
			}
			return t
		},
	}, {
		Key: "learner", Severity: Note, Page: "members.md#add-a-member",
		Sentence: "{member} is a learner, and has no vote",
		found: func(c *Cluster, m *Member) bool {
			return m.Role == LearnerRole && m.keepsUp() && !m.isOverQuota() && !c.isReplacing()
		},
		explain: func(_ *Cluster, m *Member) Text {
			const promote = "{ctl} member promote {id}"
			if m.isEtcd() {
				return Text{Advice: "Give it one", Command: promote}
			}
			return Text{
				Advice: "If it was started with --join, it is promoted when another machine joins, " +
					"unless its log asks for an administrator. Otherwise, promote it",
				Command: promote,
			}
		},
	}, {
		Key: "learner-over-quota", Severity: Warning, Page: "internals/design.md#learners-and-read-replicas",
		Sentence: "{member} is a learner that is not promoted, because its data exceeds its own quota",
		Advice:   "With a vote, it would stop all writes. Give it the --quota-backend-bytes of the voters, and restart it",
		found:    ofMember((*Member).isOverQuota),
	}, {
		Key: "etcd-permissions", Severity: Warning, Page: "migration.md#with-users", OfCluster: true,
		Sentence: "an etcd member checks fewer permissions than Dolmen, so Dolmen may reject " +
			"writes that it acknowledges",
		Advice: "Install a newer patch release on the etcd members, or replace etcd with Dolmen there too",
		found:  func(_ *Cluster, m *Member) bool { return m.page().NeededEtcdPatch != "" },
		explain: func(_ *Cluster, m *Member) Text {
			return Text{reason: "it needs etcd " + m.Page.NeededEtcdPatch + " or later"}
		},
	}, {
		Key: "upgrade", Severity: Note, Page: "operations.md#upgrading", OfCluster: true,
		Sentence: "an upgrade is under way: the members run different versions",
		Advice:   "Install the newest version of Dolmen on the others, one at a time, the leader last",
		found:    ofCluster((*Cluster).haveDifferentBuilds),
		explain: func(c *Cluster, _ *Member) Text {
			if c.runsOnlyEtcd() {
				return Text{Advice: "Install the same version on all, one at a time, the leader last"}
			}
			return Text{}
		},
	}}
}

// replicaProblems returns the problems that only read replicas have.
func replicaProblems() []Problem {
	return []Problem{{
		Key: "replica-cut-off", Severity: Warning, Alert: "DolmenReadReplicaCutOff", Page: replicaPage,
		Sentence: "{member} is cut off from the leader, so it serves only serializable reads, which may be stale",
		Advice: "Check the network and firewalls between it and the voters, which look for it at {peer}. " +
			"It then catches up by itself",
		found:   func(c *Cluster, m *Member) bool { return m.IsReplica() && c.lacksLeader(m) },
		follows: []condition{hasNewAddresses, hasLostFiles, isLeftOver},
		explain: blameRefusals,
	}, {
		Key: "replica-left-over", Severity: Critical, Page: replicaPage,
		Sentence: "{member} serves old data, because another cluster runs at the addresses of its voters",
		Advice: "If that cluster was restored or recreated on purpose, stop the read replica, move its data " +
			"directory away and keep it, and start it again. It then joins the new cluster",
		found: func(c *Cluster, m *Member) bool { return m.Metrics != nil && c.isLeftOver() },
	}}
}

// forceProblems returns the problems with flags that are meant for one start.
func forceProblems() []Problem {
	const page = "recover.md#when-the-majority-is-lost"
	return []Problem{{
		Key: "force-refused", Severity: Warning, Page: page,
		Sentence: "{member} has refused --force-new-cluster because another member may have run, and now ignores the flag",
		found: func(_ *Cluster, m *Member) bool {
			force, _ := m.UsedForce()
			return force.Refused
		},
		explain: func(_ *Cluster, m *Member) (t Text) {
			t.Advice, t.Command = adviseForce(m, "To keep the old cluster, remove the flag and restart the member. "+
				"To continue with this member alone, which can lose the last writes, first stop all others")
			return t
		},
	}, {
		Key: "force-left", Severity: Note, Page: page,
		Sentence: "{member} runs with --force-new-cluster or --accept-data-loss, which are meant for one start",
		Advice:   "Remove them, and restart the member",
		found: func(_ *Cluster, m *Member) bool {
			force, isSet := m.UsedForce()
			return !force.Refused && (isSet || m.page().AcceptsLoss)
		},
	}}
}

// toleranceProblems returns the problems of a cluster that serves, but may not after a failure.
func toleranceProblems() []Problem {
	const page = "monitor.md#failure-tolerance"
	return []Problem{{
		Key: "link-cut", Severity: Warning, Page: page, OfCluster: true,
		Sentence: "members are not connected to each other, which matters when the leader stops",
		Advice: "Check the network and firewalls between them, in both directions: " +
			"each member must reach the peer URL of every other one. Their logs have the error",
		found:   func(c *Cluster, _ *Member) bool { return c.describeCuts() != "" },
		explain: func(c *Cluster, _ *Member) Text { return Text{reason: c.describeCuts()} },
	}, {
		Key: "tolerance", Severity: Warning, Alert: "DolmenToleranceReduced", Page: page,
		Sentence: "the failure tolerance is lower than it should be for this number of voters",
		Advice:   "Run `dolmen status`, which names the members and links that do not count",
	}}
}

// distanceProblems returns the note about a leader that is far from the others. No member acts on
// it, because the clients may be near that leader.
func distanceProblems() []Problem {
	return []Problem{{
		Key: "far-leader", Severity: Note, Page: "slow-requests.md#a-distant-leader",
		Sentence: "the leader, {member}, is far from a majority",
		found:    func(c *Cluster, m *Member) bool { return m.Role == LeaderRole && c.findNearerVoter(m) != nil },
		explain: func(c *Cluster, leader *Member) Text {
			nearer := c.findNearerVoter(leader)
			return Text{
				reason: fmt.Sprintf("%s, and %s from %s", formatRoundTrip(c.majorityTrip(leader)),
					formatRoundTrip(c.majorityTrip(nearer)), nearer.Label()),
				Advice:  "Every write waits for that round trip. Unless the clients are near this member, move the leader",
				Command: "dolmen ctl --endpoints={url}{flags}{user} move-leader " + nearer.ID,
			}
		},
	}}
}
