package diagnosis

import (
	"cmp"
	"slices"
	"strings"
)

// KeyUse says how far a member has come in the replacement of its cluster key.
type KeyUse struct {
	// Keys are the IDs of the keys in its file. The first one signs. Newest was created last.
	Keys   []string `json:"keys"`
	Newest string   `json:"newest"`
	// OldClients are connected with a certificate of another key than the newest.
	OldClients []ClientCertificate `json:"old_clients,omitempty"`
}

// keyUse returns the KeyUse of a member, nil if it has told none.
func (m *Member) keyUse() *KeyUse {
	if m.Page == nil {
		return nil
	}
	return m.Page.ClusterKey
}

// keyReplacement is what the members tell of their cluster keys.
type keyReplacement struct {
	// told has the members with a KeyUse, and silent the others.
	told, silent []*Member
	differs      bool
	// isUnderWay is true if the members that have told their keys agree on several.
	isUnderWay bool
	oldClients []ClientCertificate
}

func (c *Cluster) keyReplacement() (r keyReplacement) {
	for _, m := range c.own() {
		use := m.keyUse()
		if m.IsReplica() && !m.runs() {
			continue // it can get the newest key before its next start
		}
		if use == nil {
			r.silent = append(r.silent, m)
			continue
		}
		r.told = append(r.told, m)
		r.differs = r.differs || !slices.Equal(use.Keys, r.told[0].keyUse().Keys)
		r.oldClients = append(r.oldClients, use.OldClients...)
	}
	r.isUnderWay = len(r.told) > 0 && !r.differs && len(r.told[0].keyUse().Keys) > 1

	compare := func(a, b ClientCertificate) int {
		return cmp.Or(cmp.Compare(a.Subject, b.Subject), cmp.Compare(a.Host, b.Host))
	}
	slices.SortFunc(r.oldClients, compare)
	r.oldClients = slices.CompactFunc(r.oldClients, func(a, b ClientCertificate) bool { return compare(a, b) == 0 })
	return r
}

// clusterKeyProblems says whether the next step in the replacement of a cluster key is safe.
// Several keys cause only notes, because two sites may trust each other's keys for good.
func clusterKeyProblems() []Problem {
	const page = "security.md#replace-the-cluster-key"
	return []Problem{{
		Key: "keys-differ", Severity: Warning, Page: page, OfCluster: true,
		Sentence: "the members have different files as their cluster key",
		Advice:   "Give all members the same file before you take another step. That needs no restart",
		found:    func(c *Cluster, _ *Member) bool { return c.keyReplacement().differs },
		refine: func(c *Cluster, _ *Member, p *Problem) {
			var files []string
			for _, m := range c.keyReplacement().told {
				files = append(files, m.Label()+" has "+strings.Join(m.keyUse().Keys, "+"))
			}
			p.reason = strings.Join(files, "; ")
		},
	}, {
		Key: "old-key-clients", Severity: Note, Page: page, OfCluster: true,
		Sentence: "clients are connected with a certificate of an older cluster key, so the next step is not safe",
		Advice: "Give each client its new certificate files and restart it, " +
			"because clients read ca.crt only at startup. " +
			"Restart a proxy or a standby's member once its file has the new key",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.oldClients) > 0
		},
		refine: func(c *Cluster, _ *Member, p *Problem) {
			p.reason = describeClientCertificates(c.keyReplacement().oldClients, ClientCertificate.describe)
		},
	}, {
		Key: "keys-unknown", Severity: Note, Page: page, OfCluster: true,
		Sentence: "the cluster key is being replaced, " +
			"but some members do not report which keys they and their clients use",
		Advice: "Start or upgrade them before you take the next step",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.silent) > 0
		},
		refine: func(c *Cluster, _ *Member, p *Problem) { p.reason = NameMembers(c.keyReplacement().silent) },
	}, {
		Key: "next-key-step", Severity: Note, Page: page, OfCluster: true,
		Sentence: "all members have the same cluster keys, and all connected clients use the newest",
		Advice:   "Once all clients have restarted with their new files, put the new key first in the members' file",
		found: func(c *Cluster, _ *Member) bool {
			r := c.keyReplacement()
			return r.isUnderWay && len(r.silent) == 0 && len(r.oldClients) == 0
		},
		refine: func(c *Cluster, _ *Member, p *Problem) {
			if use := c.keyReplacement().told[0].keyUse(); use.Keys[0] == use.Newest {
				p.Advice = "Once all sites and proxies have this file, leave only the new key in it. " +
					"Then give the clients a ca.crt without the old one"
			}
		},
	}}
}
