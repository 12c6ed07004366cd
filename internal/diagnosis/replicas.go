package diagnosis

import (
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ReplicaRole is the Role of a read replica, and ReplicaMetric is 1 at such a member.
const (
	ReplicaRole   = "read replica"
	ReplicaMetric = "dolmen_server_is_read_replica"
)

const (
	replicaPage   = "cluster.md#read-replicas"
	replicaCutOff = "replica-cut-off"
)

// IsReplica reports whether the member is a read replica.
func (m *Member) IsReplica() bool { return m.Role == ReplicaRole }

// LacksVote reports whether the member is known to be a learner or a read replica.
func (m *Member) LacksVote() bool { return m.Role == "learner" || m.IsReplica() }

// IsReplica reports whether the member that has sent the page is a read replica.
func (p *StatusPage) IsReplica() bool {
	return hasReplicaMark(p.Member) && p.Voters != nil && !slices.Contains(p.Voters, p.Member)
}

// AreReplicas reports whether all of some members are read replicas.
func AreReplicas(members []*Member) bool {
	return !slices.ContainsFunc(members, func(m *Member) bool { return !m.IsReplica() })
}

func hasReplicaMark(id string) bool {
	number, err := types.IDFromString(id)
	return err == nil && membership.HasReplicaMark(uint64(number))
}

// withoutReplicas returns the cluster's own members that vote or may vote later.
func (c *Cluster) withoutReplicas() []*Member { return slices.DeleteFunc(c.own(), (*Member).IsReplica) }

// witnesses returns the members whose metrics describe the whole cluster. Read replicas may be cut
// off for days, and can outnumber the voters. So they count only if no other member answers.
func (c *Cluster) witnesses() []*Member {
	others := c.withoutReplicas()
	if slices.ContainsFunc(others, func(m *Member) bool { return m.Metrics != nil }) {
		return others
	}
	return c.own()
}

// ForReplica returns a copy of the settings without those that a read replica ignores.
func (s Settings) ForReplica() Settings {
	used := Settings{}
	for flag, value := range s {
		isIgnored := strings.HasPrefix(flag, "backup-") || strings.HasPrefix(flag, "auto-compaction-") ||
			slices.Contains([]string{"max-learners", "quota-backend-bytes", "replace-after"}, flag)
		if !isIgnored {
			used[flag] = value
		}
	}
	return used
}

// isExemptFrom reports whether the role of m rules out a problem. Only the quotas of voters limit
// writes, and a read replica takes no part in the backup.
func (m *Member) isExemptFrom(key string) bool {
	switch key {
	case "quota", "history-fills", "prefix-limit-high":
		return m.LacksVote()
	case NoLeader, "no-backup": // replicaCutOff is reported in place of the first
		return m.IsReplica()
	}
	return m.IsReplica() && strings.HasPrefix(key, "backup-")
}

// replicaProblems returns the problems that only read replicas have.
func replicaProblems() []Problem {
	return []Problem{{
		Key: replicaCutOff, Severity: Warning, Alert: "DolmenReadReplicaCutOff", Page: replicaPage,
		Sentence: "{member} is cut off from the leader, so it serves only serializable reads, which may be stale",
		Advice: "Check the network and firewalls between it and the voters, which look for it at {peer}. " +
			"It then catches up by itself",
		found: func(c *Cluster, m *Member) bool { return m.IsReplica() && c.lacksLeader(m) },
	}, {
		Key: "replica-left-over", Severity: Critical, Page: replicaPage,
		Sentence: "{member} serves old data, because another cluster runs at the addresses of its voters",
		Advice: "If that cluster was restored or recreated on purpose, stop the read replica, move its data " +
			"directory away and keep it, and start it again. It then joins the new cluster",
		found: func(c *Cluster, m *Member) bool { return m.Metrics != nil && c.isLeftOver() },
	}}
}

// isLeftOver reports whether only read replicas of the cluster answer, and another cluster has taken
// the place of a voter, as after a restore.
func (c *Cluster) isLeftOver() bool {
	others := c.withoutReplicas()
	return slices.ContainsFunc(c.own(), func(m *Member) bool { return m.Metrics != nil && m.IsReplica() }) &&
		!slices.ContainsFunc(others, func(m *Member) bool { return m.Metrics != nil }) &&
		slices.ContainsFunc(others, func(m *Member) bool { return m.isDisplaced })
}

// followsFromLeftOver reports whether a problem is only an effect of isLeftOver. Its advice would
// destroy the new cluster, or create a second one.
func (c *Cluster) followsFromLeftOver(key string) bool {
	return slices.Contains([]string{"quorum-lost", "member-down", "other-cluster", replicaCutOff}, key) && c.isLeftOver()
}

// refineForReplica adapts a problem of a read replica. Its faults concern only its own clients. It
// is never replaced, because it joins again by itself after it has lost its data.
func refineForReplica(c *Cluster, m *Member, p *Problem) {
	if !m.IsReplica() {
		return
	}
	const rejoin = "start it with an empty data directory. It then joins again by itself"

	switch p.Key {
	case NoReads, NoRenewals:
		p.Severity = Warning
	case "quorum-lost":
		p.Advice += ". The voters that do not answer may have more data than this read replica, so first " +
			"try to start or reach each of them"
	case "never-ran":
		p.Advice, p.Page = "Start it with --join and --read-replica. If it is not needed, remove it", replicaPage
	case "member-down":
		p.Page = replicaPage
		switch {
		case m.hasLeft:
			p.Advice, p.Command = "Move its directory away and keep it, and "+rejoin, ""
		case p.IfLost != "":
			p.IfLostAdvice = "The voters do not need it. If its data is lost, " + rejoin +
				". Only if its machine is gone for good, remove it"
		}
	case "corrupt":
		p.Advice, p.Command = "Stop it, and allow writes again. Move its directory away, and "+rejoin, disarm
	case "outvoted":
		p.Advice, p.Command = "Stop it, move its directory away and keep it, and "+rejoin, ""
	case FilesGone:
		p.Advice, p.Command = "The voters have all data. Stop it, and "+rejoin, ""
		if !c.HasQuorum() {
			p.Advice = "Do not restart it while the voters have no majority. If their data is gone too, " +
				"save a snapshot from it now"
		}
	}
}
