package diagnosis

import (
	"cmp"
	"slices"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// keyReplacement is what the members tell of their cluster keys.
type keyReplacement struct {
	// told has the members with a KeyUse, and silent the others.
	told, silent []*Member
	differs      bool
	// isUnderWay is true if the members that have told their keys agree on several.
	isUnderWay bool
	oldClients []protocol.ClientCertificate
}

func (c *Cluster) keyReplacement() (r keyReplacement) {
	for _, m := range c.own() {
		use := m.page().ClusterKey
		if m.IsReplica() && !m.runs() {
			continue // it can get the newest key before its next start
		}
		if use == nil {
			r.silent = append(r.silent, m)
			continue
		}
		r.told = append(r.told, m)
		r.differs = r.differs || !slices.Equal(use.Keys, r.told[0].page().ClusterKey.Keys)
		r.oldClients = append(r.oldClients, use.OldClients...)
	}
	r.isUnderWay = len(r.told) > 0 && !r.differs && len(r.told[0].page().ClusterKey.Keys) > 1

	compare := func(a, b protocol.ClientCertificate) int {
		return cmp.Or(cmp.Compare(a.Subject, b.Subject), cmp.Compare(a.Host, b.Host))
	}
	slices.SortFunc(r.oldClients, compare)
	r.oldClients = slices.CompactFunc(r.oldClients,
		func(a, b protocol.ClientCertificate) bool { return compare(a, b) == 0 })
	return r
}

// clientCertificates returns the expiring certificates that any member has told, each once. The
// first to expire comes first.
func (c *Cluster) clientCertificates() (all []protocol.ClientCertificate) {
	for _, m := range c.own() {
		all = append(all, m.page().ClientCertificates...)
	}
	compare := func(a, b protocol.ClientCertificate) int {
		return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.Subject, b.Subject))
	}
	slices.SortStableFunc(all, compare)
	return slices.CompactFunc(all, func(a, b protocol.ClientCertificate) bool { return compare(a, b) == 0 })
}
