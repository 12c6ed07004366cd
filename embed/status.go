package embed

import "github.com/prometheus/client_golang/prometheus"

// Status is a member's own view of itself and its cluster.
type Status struct {
	ClusterID, MemberID uint64

	// LeaderID is 0 while the member knows no leader.
	LeaderID  uint64
	IsLearner bool

	// CommittedIndex and AppliedIndex are positions in the raft log.
	CommittedIndex, AppliedIndex uint64

	// UsedBytes is the size of the data, as it counts against QuotaBytes.
	UsedBytes, QuotaBytes int64
}

// Status returns the status of the member. It needs neither a quorum nor a user.
func (m *Member) Status() Status {
	id, s := m.node.Identity(), m.node.Status()
	return Status{
		ClusterID:      id.Cluster,
		MemberID:       id.Member,
		LeaderID:       s.Leader,
		IsLearner:      s.IsLearner,
		CommittedIndex: s.RaftIndex,
		AppliedIndex:   s.RaftApplied,
		UsedBytes:      s.LiveBytes,
		QuotaBytes:     s.QuotaBytes,
	}
}

// Metrics returns the metrics that the member serves at /metrics: its own, and those of
// prometheus.DefaultGatherer. A program can pass it to promhttp.HandlerFor.
func (m *Member) Metrics() prometheus.Gatherer { return m.node.ServedMetrics() }
