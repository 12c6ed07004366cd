package embed

import (
	"slices"

	"github.com/coreos/go-semver/semver"
	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Cluster describes a cluster by the log entries that one member has applied at the time of each
// call. It may be incomplete until that member is ready.
type Cluster struct{ node *server.Member }

// Member is a member of a cluster. It has no ClientURLs before its first start.
type Member struct {
	ID                   types.ID
	Name                 string
	PeerURLs, ClientURLs []string
	IsLearner            bool
}

func newMember(m membership.Member) *Member {
	return &Member{
		ID: types.ID(m.ID), Name: m.Name, IsLearner: m.IsLearner,
		PeerURLs: slices.Clone(m.PeerURLs), ClientURLs: slices.Clone(m.ClientURLs),
	}
}

// ID returns the ID of the cluster.
func (c *Cluster) ID() types.ID { return types.ID(c.node.Identity().Cluster) }

// Members returns copies of all members, by ascending ID.
func (c *Cluster) Members() (all []*Member) {
	for _, m := range c.node.Membership().Members() {
		all = append(all, newMember(m))
	}
	return all
}

// Member returns a copy of a member, nil if there is none with this ID.
func (c *Cluster) Member(id types.ID) *Member {
	if m, found := c.node.Membership().Member(uint64(id)); found {
		return newMember(m)
	}
	return nil
}

// ClientURLs returns the advertised client URLs of all members, sorted.
func (c *Cluster) ClientURLs() (urls []string) {
	for _, m := range c.node.Membership().Members() {
		urls = append(urls, m.ClientURLs...)
	}
	slices.Sort(urls)
	return urls
}

// Version returns the etcd version on which the members have agreed, nil before they have.
func (c *Cluster) Version() *semver.Version {
	v, err := semver.NewVersion(c.node.Membership().ClusterVersion())
	if err != nil {
		return nil
	}
	return v
}
