package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// StaleRead proves that the data of two members differs. Member Ahead had reached a revision before
// a linearizable read began at another member, and that member had a lower one after the read.
type StaleRead struct {
	Revision      int64
	Ahead         *Member
	AheadRevision int64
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
