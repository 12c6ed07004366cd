package diagnosis

import (
	"cmp"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Cluster has the members of a cluster and their alarms at one moment.
type Cluster struct {
	Members []*Member `json:"members"`
	// Site combines the views of the members. It is nil if the cluster has no second site.
	Site   *protocol.SitePage `json:"site,omitempty"`
	alarms []alarmOf
	// isListHidden says that there are answers, but none has the list of members. The list is then
	// taken from the metrics, without addresses, and stays unknown if they have none either.
	isListHidden bool
	// wanted is the result of findWantedSettings, which is too slow to repeat for each member.
	wanted protocol.Settings
	// now is the time of the answers.
	now time.Time
}

type alarmOf struct{ member, kind string }

// own returns the members without those of other clusters.
func (c *Cluster) own() []*Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(m *Member) bool { return m.IsForeign })
}

// running returns the listed members that are known to run, without the read replicas.
func (c *Cluster) running() []*Member {
	return slices.DeleteFunc(c.withoutReplicas(), func(m *Member) bool { return !m.isListedAndUp() })
}

// isListed reports whether the list of members is known.
func (c *Cluster) isListed() bool {
	return slices.ContainsFunc(c.Members, func(m *Member) bool { return m.Listed != nil })
}

// hasRun reports whether a member is listed, and is not known to have never run.
func (c *Cluster) hasRun(m *Member) bool {
	return m.Listed != nil && (m.Listed.GetName() != "" || c.isListHidden)
}

// isReplacing reports whether a member is being replaced.
func (c *Cluster) isReplacing() bool {
	return slices.ContainsFunc(c.Members, (*Member).isBeingReplaced)
}

// Voters returns the listed members that have a vote.
func (c *Cluster) Voters() []*Member {
	return slices.DeleteFunc(c.own(), func(m *Member) bool { return m.Listed == nil || m.LacksVote() })
}

// HasQuorum reports whether a majority of the voters runs, as far as is known.
func (c *Cluster) HasQuorum() bool {
	if slices.ContainsFunc(c.own(), func(m *Member) bool { return m.Serves }) {
		return true // also if most members cannot be reached from here
	}
	voters := len(c.Voters())
	return voters == 0 || voters-len(c.Missing()) >= membership.Quorum(voters)
}

// Missing returns the voters that are not known to take part in the cluster.
func (c *Cluster) Missing() []*Member {
	return slices.DeleteFunc(c.Voters(), func(m *Member) bool { return m.runs() && !m.Hangs })
}

// lacksWriters reports whether the cluster serves reads, but too few voters can store new data. It
// is always false for a single voter, whose disk problem is reported only for that member.
func (c *Cluster) lacksWriters() bool {
	voters := c.Voters()

	// A write that adds data needs a majority in each of two counts:
	//
	//   - canCommit counts the voters that take part in the cluster, and whose disks are neither
	//     full nor stalled.
	//   - haveRoom counts the voters whose disks are not even nearly full, whether they take part
	//     or not. Without such a majority, the members refuse the write (diskspace.Levels.Decide).
	//
	// An unknown metric is NaN, which fails each comparison, so the disk then counts as healthy.
	canCommit, haveRoom := 0, 0
	for _, m := range voters {
		level := m.Metrics.Value("dolmen_member_disk_level", "server_id", m.ID)
		isFull, lacksRoom := level > diskLevelNearlyFull, level > diskLevelRoomy
		isStalled := m.Metrics.Value("dolmen_disk_stalled") > 0
		onlyPeersReachIt := m.Error != "" && m.connected
		takesPart := m.Serves || onlyPeersReachIt
		if takesPart && !isFull && !isStalled {
			canCommit++
		}
		if !lacksRoom {
			haveRoom++
		}
	}

	serves := slices.ContainsFunc(voters, func(m *Member) bool { return m.Serves })
	majority := membership.Quorum(len(voters))
	return serves && len(voters) > 1 && (canCommit < majority || haveRoom < majority)
}

// Contact returns the member to which commands for the cluster are sent, nil if none answers.
func (c *Cluster) Contact() *Member { return ChooseContact(c.own()) }

// ChooseContact returns the member that is best for requests, nil if none answers. It prefers
// members that serve, then those with data, then those with TLS, then those with sound data, and
// then the leader. Read replicas come last among equals.
func ChooseContact(members []*Member) *Member {
	answering := slices.DeleteFunc(slices.Clone(members), func(m *Member) bool { return m.Metrics == nil })
	if len(answering) == 0 {
		return nil
	}
	// On a busy machine no read may succeed. A member that has lost its data must not win then.
	hasApplied := func(m *Member) bool { return m.Metrics.Value("etcd_server_proposals_applied_total") > 0 }
	return slices.MaxFunc(answering, func(a, b *Member) int {
		return cmp.Or(compareBool(a.Serves, b.Serves), compareBool(hasApplied(a), hasApplied(b)),
			cmp.Compare(protocol.EncryptionOf(a.Address), protocol.EncryptionOf(b.Address)),
			compareSoundness(a, b), compareBool(a.Role == LeaderRole, b.Role == LeaderRole),
			compareBool(!a.IsReplica(), !b.IsReplica()))
	})
}

// mostCurrent returns the answering member that has applied most, nil if none answers. It prefers
// any sound member to a corrupt one, and returns a read replica only if that is ahead of the others.
func (c *Cluster) mostCurrent() (best *Member) {
	applied := func(m *Member) Number { return m.Metrics.Value("etcd_server_proposals_applied_total") }
	isBetter := func(m *Member) bool {
		return cmp.Or(compareSoundness(m, best), cmp.Compare(applied(m), applied(best)),
			compareBool(!m.IsReplica(), !best.IsReplica())) > 0
	}
	for _, m := range c.own() {
		if m.Metrics != nil && (best == nil || isBetter(m)) {
			best = m
		}
	}
	return best
}

// haveDifferentBuilds reports whether the members run different programs.
func (c *Cluster) haveDifferentBuilds() bool {
	builds := map[string]bool{}
	for _, m := range c.own() {
		if m.Build != "" {
			builds[m.Build] = true
		}
	}
	return len(builds) > 1
}

// hidesDifferences reports whether the settings of members differ, but the operator may not see
// how.
func (c *Cluster) hidesDifferences() bool {
	differ := false
	for _, m := range c.withoutReplicas() { // some settings of a read replica may differ
		if m.page().Settings != nil {
			return false
		}
		differ = differ || m.page().SettingsDiffer
	}
	return differ
}

// lacksLeader reports whether m knows no leader, although the cluster has a quorum. A successful
// read proves that the member has a leader, whatever its metrics say.
func (c *Cluster) lacksLeader(m *Member) bool {
	return m.Metrics.Value("etcd_server_has_leader") == 0 && !m.Serves && c.HasQuorum()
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

// isLeftOver reports whether only read replicas of the cluster answer, and another cluster has
// taken the place of a voter, as after a restore.
func (c *Cluster) isLeftOver() bool {
	others := c.withoutReplicas()
	return slices.ContainsFunc(c.own(), func(m *Member) bool { return m.Metrics != nil && m.IsReplica() }) &&
		!slices.ContainsFunc(others, func(m *Member) bool { return m.Metrics != nil }) &&
		slices.ContainsFunc(others, func(m *Member) bool { return m.isDisplaced })
}

// runsOnlyEtcd reports whether all members whose program is known run etcd, and there is one.
func (c *Cluster) runsOnlyEtcd() bool {
	runsDolmen := func(m *Member) bool { return m.Build != "" && !m.isEtcd() }
	return slices.ContainsFunc(c.own(), (*Member).isEtcd) && !slices.ContainsFunc(c.own(), runsDolmen)
}

// hasMember reports whether a member of the cluster has an ID.
func (c *Cluster) hasMember(id string) bool {
	return slices.ContainsFunc(c.own(), func(m *Member) bool { return m.ID == id })
}

// compareSoundness orders a member with other data before a sound one.
func compareSoundness(a, b *Member) int { return compareBool(!a.hasOtherData(), !b.hasOtherData()) }

// compareBool orders false before true.
func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}
