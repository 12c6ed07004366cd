package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// withoutFiles returns the members whose files are gone, other than read replicas.
func (c *Cluster) withoutFiles() []*Member {
	return slices.DeleteFunc(c.withoutReplicas(), func(m *Member) bool { return m.diskFault() != protocol.FilesGone })
}

// NeedsRescue reports whether members run without their files, and no majority of the voters is
// known to have its own.
func (c *Cluster) NeedsRescue() bool {
	voters := c.Voters()
	withFiles := slices.DeleteFunc(slices.Clone(voters), func(m *Member) bool {
		return !m.IsChecked() || m.diskFault() == protocol.FilesGone
	})
	return len(c.withoutFiles()) > 0 && len(withFiles) < membership.Quorum(len(voters))
}

// findLastCopy returns the member from which a snapshot must be saved: the most current one that
// answers, with or without files. It returns nil unless the cluster NeedsRescue.
func (c *Cluster) findLastCopy() *Member {
	if !c.NeedsRescue() {
		return nil
	}
	best := c.withoutFiles()[0]
	for _, m := range c.withoutReplicas() {
		if m.Lag < best.Lag {
			best = m
		}
	}
	return best
}

// hasCorruptVoter reports whether a running voter may have wrong data. No other member can be
// replaced then.
func (c *Cluster) hasCorruptVoter() bool {
	return slices.ContainsFunc(c.Voters(), func(m *Member) bool { return m.corrupt && m.runs() })
}

// mayWithholdSnapshot reports whether m is a leader with other data, for whose snapshot a running
// voter may wait in vain. After a restart, that voter hangs at a URL that is only for gRPC.
func (c *Cluster) mayWithholdSnapshot(m *Member) bool {
	waits := func(v *Member) bool { return v != m && (v.ReadError != "" || v.Hangs) }
	return m.Role == LeaderRole && m.hasOtherData() && slices.ContainsFunc(c.Voters(), waits)
}

// needsVoteOf reports whether m is a voter without which too few voters run.
func (c *Cluster) needsVoteOf(m *Member) bool {
	voters, missing := c.Voters(), c.Missing()
	others := slices.DeleteFunc(c.Voters(), func(v *Member) bool { return v == m || slices.Contains(missing, v) })
	return slices.Contains(voters, m) && len(others) < membership.Quorum(len(voters))
}

// Comparable returns the members whose revisions can be compared: those that serve linearizable
// reads themselves at their OwnAddress. An address that several members advertise may be that of a
// load balancer, and is left out. So are read replicas, which would make the series of reads long.
func (c *Cluster) Comparable() []*Member {
	return slices.DeleteFunc(c.withoutReplicas(), func(m *Member) bool {
		advertises := func(other *Member) bool { return slices.Contains(other.Listed.GetClientURLs(), m.OwnAddress) }
		isShared := slices.ContainsFunc(c.Members, func(other *Member) bool { return other != m && advertises(other) })
		return !m.Serves || m.OwnAddress == "" || isShared
	})
}

// describeDifferentRevisions lists the members that have a StaleRead. It returns "" if there are
// none.
func (c *Cluster) describeDifferentRevisions() string {
	var found []string
	for _, m := range c.Members {
		if read := m.StaleRead; read != nil {
			found = append(found, fmt.Sprintf("%s has revision %d where %s has %d", cmp.Or(m.Name, m.Address),
				read.Revision, cmp.Or(read.Ahead.Name, read.Ahead.Address), read.AheadRevision))
		}
	}
	return strings.Join(found, ", ")
}

const bytesInUse = "etcd_mvcc_db_total_size_in_use_in_bytes"

// quota returns the quota of a member in bytes, 0 if it is unknown or there is none.
func (m *Member) quota() int64 {
	if quota := m.Metrics.Value("etcd_server_quota_backend_bytes"); quota > 0 {
		return int64(quota)
	}
	return 0
}

// quotaBytes returns the size that counts towards the member's quota. For etcd, that includes the
// free pages of its file.
func (m *Member) quotaBytes() Number {
	if m.isEtcd() {
		return m.Metrics.Value("etcd_mvcc_db_total_size_in_bytes")
	}
	return m.Metrics.Value(bytesInUse)
}

// isNearQuota reports whether a size exceeds 85% of the member's quota.
func (m *Member) isNearQuota(bytes Number) bool {
	quota := m.Metrics.Value("etcd_server_quota_backend_bytes")
	return quota > 0 && bytes/quota > 0.85
}

// isOverQuota reports whether the member is a learner that has more data than its quota.
func (m *Member) isOverQuota() bool {
	return m.Role == LearnerRole && m.page().Faults&membership.OverQuota != 0
}

// gainsBySize reports whether history is most of the filling store of m, and compaction by size
// suits the cluster.
func (c *Cluster) gainsBySize(m *Member) bool {
	page := m.Page
	if page == nil || page.Space == nil || page.CompactsBySize {
		return false
	}
	isFilling := page.Space.Quota > 0 && page.Space.Used > page.Space.Quota/2 && page.Space.History > page.Space.Used/2

	// A prefix reaches its limit long before the quota, so it needs a retention. etcd does not
	// start with the mode.
	isSuitable := page.Compactor == protocol.CompactorNone || page.Compactor == protocol.CompactorRetention
	hasPrefixLimits := m.Metrics.Value(protocol.PrefixRulesMetric) > 0
	lacksMode := func(o *Member) bool { return o.Metrics != nil && o.Page == nil }
	return isFilling && isSuitable && !hasPrefixLimits && !slices.ContainsFunc(c.own(), lacksMode)
}

func (m *Member) compactsBySize() bool { return m.page().CompactsBySize }

// isCompacted reports whether a compaction would free nothing. A member must have answered.
func (c *Cluster) isCompacted() bool {
	metric := c.Contact().Metrics.Value
	return metric("etcd_debugging_mvcc_compact_revision") >= metric("etcd_debugging_mvcc_current_revision")
}
