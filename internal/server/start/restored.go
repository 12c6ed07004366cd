package start

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrNoFounder says that a machine with --join gets no data from a restore. It joins the restored
// cluster, as it has joined the lost one.
var ErrNoFounder = errors.New("this machine joins a cluster and does not found it")

// RestoredFounders returns the initial members of a restored cluster whose machines run with --join.
// They are the machines that would found a new cluster. No member runs during a restore, so each
// machine derives them from its flags alone. local has the addresses of this machine.
//
// The members are named after their addresses until they start and publish their names. The error
// wraps ErrNoFounder if this machine is not among them.
func RestoredFounders(ctx context.Context, cfg *config.Config, resolver config.SRVResolver, local []netip.Addr) (
	config.InitialCluster, error,
) {
	n := Starter{Config: cfg, Resolver: resolver}
	addresses, varies := n.joinAddresses(ctx)
	expect := int(cfg.Expect)
	switch {
	case expect == 0:
		return config.InitialCluster{}, fmt.Errorf("%w, because it has no --expect", ErrNoFounder)
	case len(addresses) < expect, varies && len(addresses) >= 2*expect:
		return config.InitialCluster{}, fmt.Errorf("--expect is %d, but --join stands for %s; correct the names in DNS, "+
			"or list the machines in --join", expect, strings.Join(addresses, ", "))
	}

	founders, err := types.NewURLs(addresses[:expect])
	if err != nil {
		return config.InitialCluster{}, fmt.Errorf("--join: %w", err)
	}
	own, err := n.findOwnAddress(ctx, founders, local)
	if err != nil {
		return config.InitialCluster{}, err
	}

	urls := types.URLsMap{}
	for _, u := range founders {
		urls[u.Host] = types.URLs{u}
	}
	return config.NewInitialCluster(own.Host, urls, cfg.InitialClusterToken)
}

// findOwnAddress returns the founder's address at which this member is reached: the one that it
// advertises, or else the one at which it listens.
func (n Starter) findOwnAddress(ctx context.Context, founders types.URLs, local []netip.Addr) (url.URL, error) {
	var own types.URLs
	var unresolved error
	for _, u := range founders {
		if slices.ContainsFunc(n.Config.AdvertisePeerURLs, func(a url.URL) bool { return strings.EqualFold(a.Host, u.Host) }) {
			return u, nil
		}
		listens, err := n.listensAt(ctx, u, local)
		if listens {
			own = append(own, u)
		}
		unresolved = errors.Join(unresolved, err)
	}

	switch {
	case len(own) == 1:
		return own[0], nil
	case len(own) > 1:
		return url.URL{}, fmt.Errorf("--join has this machine more than once, as %s; correct --join", own)
	case unresolved != nil:
		return url.URL{}, fmt.Errorf("find this machine in --join: %w; correct the name, or give the address of this machine "+
			"as --initial-advertise-peer-urls", unresolved)
	}
	return url.URL{}, fmt.Errorf("%w, because it is none of %s (if it is, give that address as --initial-advertise-peer-urls)",
		ErrNoFounder, founders)
}

// listensAt reports whether a connection to u reaches one of this member's peer listeners.
func (n Starter) listensAt(ctx context.Context, u url.URL, local []netip.Addr) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, downTimeout)
	defer cancel()
	targets, err := n.Resolver.LookupNetIP(ctx, "ip", u.Hostname())
	if err != nil {
		return false, err
	}

	for _, listen := range n.Config.ListenPeerURLs {
		if listen.Port() != u.Port() {
			continue
		}
		bound, err := netip.ParseAddr(listen.Hostname())
		bindsAll := err != nil || bound.IsUnspecified() // the only name in a listen URL is localhost
		for _, target := range targets {
			target = target.Unmap()
			if target == bound || bindsAll && (target.IsLoopback() || slices.Contains(local, target)) {
				return true, nil
			}
		}
	}
	return false, nil
}

// RestoredCandidate returns the Candidate of a restored founder. With it, the member advertises its
// address in --join, as it would after founding the cluster. name is its --name, and former are the
// members in the backup.
func RestoredCandidate(name string, founders config.InitialCluster, former []membership.Member) Candidate {
	place := Place{Name: name, URL: founders.Self.PeerURLs[0]}

	// Machines with the same host name had numbered names. They need such names again.
	if slices.ContainsFunc(former, func(m membership.Member) bool { return m.Name == uniqueName(name, map[string]bool{name: true}) }) {
		taken := map[string]bool{}
		for _, m := range founders.Members {
			if m.PeerURLs[0] < place.URL {
				taken[uniqueName(name, taken)] = true
			}
		}
		place.Name = uniqueName(name, taken)
	}
	return Candidate{ID: founders.Self.ID, Name: name, Expect: len(founders.Members), Place: place}
}
