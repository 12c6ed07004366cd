package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// position is the last entry that a member has applied, and its revision after that entry.
type position struct{ applied, revision Number }

func (m Metrics) position() position {
	return position{m.Value("etcd_server_proposals_applied_total"), m.Value("etcd_debugging_mvcc_current_revision")}
}

// contradicts reports whether two members that apply the same log cannot have these positions.
func (p position) contradicts(other position) bool {
	return p.applied == other.applied && p.applied > 0 && (p.revision < other.revision || p.revision > other.revision)
}

// SuspectsRevisions reports whether the metrics in two answers show different revisions at the same
// applied index. That is no proof, because a member may apply entries while it collects its
// metrics. The caller should then set LaterMetrics.
func SuspectsRevisions(answers []Answer) bool {
	return slices.ContainsFunc(answers, func(a Answer) bool {
		return slices.ContainsFunc(answers, func(b Answer) bool {
			return a.Metrics.position().contradicts(b.Metrics.position())
		})
	})
}

// hasSettled reports whether the position in the member's metrics is exact: it has not changed
// until the second reading, and the member had no further entry to apply.
func (m *Member) hasSettled() bool {
	at := m.Metrics.position()
	committed := m.LaterMetrics.Value("etcd_server_proposals_committed_total")
	return at == m.LaterMetrics.position() && committed <= at.applied
}

// describeDifferentRevisions lists the members whose revisions differ at the same applied index. It
// returns "" if there are none.
func (c *Cluster) describeDifferentRevisions() string {
	settled := slices.DeleteFunc(c.own(), func(m *Member) bool { return !m.hasSettled() })
	var found []string
	for _, m := range settled {
		at := m.Metrics.position()
		if slices.ContainsFunc(settled, func(other *Member) bool { return at.contradicts(other.Metrics.position()) }) {
			found = append(found, fmt.Sprintf("%s has revision %.0f", cmp.Or(m.Name, m.Address), at.revision))
		}
	}
	return strings.Join(found, ", ")
}
