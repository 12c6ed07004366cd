package standby

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// The standbys of a source of Dolmen learn of each other from it. So when the source is lost, a
// standby can find out whether another one has taken over. etcd cannot tell them.

// siblingInterval is how often the leader looks for other standbys, or asks them.
const siblingInterval = 5 * time.Second

// watchSiblings records the other standbys while the source answers, and asks them while it does
// not. It runs until ctx ends.
func (l *leader) watchSiblings(ctx context.Context) {
	// Each member of the source knows only the standbys that ask it.
	links := make([]*link, len(l.State.Site().Other.Endpoints))
	defer func() {
		for _, to := range links {
			to.close()
		}
	}()

	for deadline.Sleep(ctx, pollInterval); ctx.Err() == nil; deadline.Sleep(ctx, siblingInterval) {
		r := l.State.Site()
		var successor *site.Address
		if hears, _ := l.hearsOtherSite(); !hears {
			successor, _ = l.findSuccessor(ctx, r)
		} else if r.Follows() && !r.Other.IsEtcd {
			if siblings := l.listSiblings(ctx, r, links); !reflect.DeepEqual(siblings, r.Siblings) {
				_ = l.change(ctx, func(r *site.Record) { r.Siblings = siblings }) // the next round tries again
			}
		}
		l.reportWork(func(w *work) { w.successor = successor })
	}
}

// listSiblings asks each endpoint of the source over its link in links, which it replaces as
// needed. Known siblings stay unless all endpoints answer.
func (l *leader) listSiblings(ctx context.Context, r *site.Record, links []*link) []site.Address {
	ask := func(ctx context.Context, to *link) (*position, error) {
		return l.askSource(ctx, to, protocol.SitePosition, question{WantsStandbys: true})
	}
	answers := make([]*position, len(links))
	chans.Each(links, func(i int, last *link) {
		links[i], answers[i], _ = l.keepAsking(ctx, last, r.Other.Endpoints[i:i+1], ask)
	})

	var all []site.Address
	if slices.Contains(answers, nil) {
		all = slices.Clone(r.Siblings)
	}
	for _, p := range answers {
		if p == nil {
			continue
		}
		all = append(all, p.Standbys...)
		if defersToThirdSite(&p.Record, r.ID) {
			all = append(all, p.Record.Other)
		}
	}

	byCluster := map[uint64]site.Address{}
	for _, a := range all {
		if a.Cluster != l.ClusterID && len(a.Endpoints) > 0 {
			byCluster[a.Cluster] = site.Address{Cluster: a.Cluster, Endpoints: a.Endpoints}
		}
	}
	return slices.SortedFunc(maps.Values(byCluster), func(a, b site.Address) int {
		return cmp.Compare(a.Cluster, b.Cluster)
	})
}

// findSuccessor returns the sibling that has taken over from the source, or nil. silent has the
// siblings that do not answer.
func (s *Site) findSuccessor(ctx context.Context, r *site.Record) (successor *site.Address, silent []site.Address) {
	answers := make([]*position, len(r.Siblings))
	chans.Each(r.Siblings, func(i int, sibling site.Address) {
		var l *link
		l, answers[i], _ = connectWith(ctx, s.access(r.Other.Endpoints), sibling.Endpoints,
			func(ctx context.Context, l *link) (*position, error) {
				p, err := s.askDetails(ctx, l)
				if err == nil && p.Cluster != sibling.Cluster {
					return nil, errors.New("the address leads to another cluster")
				}
				return p, err
			})
		l.close()
	})

	for i, p := range answers {
		switch {
		case p == nil:
			silent = append(silent, r.Siblings[i])
		case p.Record.Role == site.Primary && (p.Record.Other.Cluster == r.Other.Cluster || p.Record.Epoch > r.Epoch):
			successor = &r.Siblings[i]
		}
	}
	return successor, silent
}
