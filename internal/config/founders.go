package config

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// machinesTimeout limits the lookup of a name in --join. A machine that waits for its cluster
// repeats it.
const machinesTimeout = time.Second

// JoinAddresses returns the sorted addresses of --join. A name that resolves to several machines is
// replaced by their IP addresses. isFromDNS reports whether there is such a name.
func (c *Config) JoinAddresses(ctx context.Context, resolver SRVResolver) (addresses []string, isFromDNS bool) {
	for _, u := range c.Join {
		machines := resolveMachines(ctx, resolver, u.Hostname())
		if len(machines) < 2 {
			// A single machine keeps its host name, because its certificate has that name.
			addresses = append(addresses, u.String())
			continue
		}

		isFromDNS = true
		for _, ip := range machines {
			u.Host = net.JoinHostPort(ip.String(), u.Port())
			addresses = append(addresses, u.String())
		}
	}

	slices.Sort(addresses)
	return slices.Compact(addresses), isFromDNS
}

// resolveMachines returns the sorted IP addresses of the machines behind a host name. If there are
// IPv4 addresses, it returns only these, because a machine can have one of each kind. It returns
// nil for an IP address, for localhost, without a resolver, and if the lookup fails.
func resolveMachines(ctx context.Context, resolver SRVResolver, host string) []netip.Addr {
	if _, err := netip.ParseAddr(host); err == nil || IsLoopback(host) || resolver == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, machinesTimeout)
	defer cancel()
	all, err := resolver.LookupNetIP(ctx, "ip", host)
	if err != nil {
		return nil // JoinAddresses then keeps the name as it is
	}

	for i := range all {
		all[i] = all[i].Unmap()
	}
	slices.SortFunc(all, netip.Addr.Compare)
	all = slices.Compact(all)
	if v4 := slices.DeleteFunc(slices.Clone(all), netip.Addr.Is6); len(v4) > 0 {
		return v4
	}
	return all
}

// UniqueName returns a name that is not taken: name itself, or name with a number.
func UniqueName(name string, taken map[string]bool) string {
	unique := name
	for n := 2; taken[unique]; n++ {
		unique = fmt.Sprintf("%s-%d", name, n)
	}
	return unique
}

// ErrNoFounder says that a machine with --join gets no data from a restore. It joins the restored
// cluster, as it has joined the lost one.
var ErrNoFounder = errors.New("this machine joins a cluster and does not found it")

// ErrNotInJoin says that a machine with --expect finds itself at no address of --join. It may be a
// founder nevertheless, such as behind NAT.
var ErrNotInJoin = errors.New("this machine has --expect, but is at no address of --join")

// RestoredFounders returns the initial members of a restored cluster whose machines run with
// --join. They are the machines that would found a new cluster. No member runs during a restore, so
// each machine derives them from its flags alone. local has the addresses of this machine.
//
// The members are named after their addresses until they start and publish their names. The error
// wraps ErrNoFounder or ErrNotInJoin if this machine is not among them.
func (c *Config) RestoredFounders(
	ctx context.Context, resolver SRVResolver, local []netip.Addr,
) (InitialCluster, error) {
	addresses, isFromDNS := c.JoinAddresses(ctx, resolver)
	expect := int(c.Expect)
	if expect == 0 {
		return InitialCluster{}, fmt.Errorf("%w, because it has no --expect", ErrNoFounder)
	}

	// The list must have at least expect machines. A list from DNS must also have fewer than twice
	// that many, because machines may see different parts of it. With a longer list, two separate
	// groups of expect machines could each found a cluster.
	maySplit := isFromDNS && len(addresses) >= 2*expect
	if len(addresses) < expect || maySplit {
		return InitialCluster{}, fmt.Errorf("--expect is %d, but --join stands for %s; correct the names in DNS, "+
			"or list the machines in --join", expect, strings.Join(addresses, ", "))
	}

	machines, err := types.NewURLs(addresses)
	if err != nil {
		return InitialCluster{}, fmt.Errorf("--join: %w", err)
	}

	// The addresses are sorted, so all machines choose the same founders.
	founders := machines[:expect]
	own, err := c.findOwnAddress(ctx, resolver, founders, local)
	if errors.Is(err, ErrNotInJoin) {
		// This machine is not among the founders. A search among all machines shows whether it is
		// one that joins later, or is missing from --join.
		if _, err := c.findOwnAddress(ctx, resolver, machines, local); err != nil {
			return InitialCluster{}, err
		}
		return InitialCluster{}, fmt.Errorf("%w, because it is none of %s", ErrNoFounder, founders)
	}
	if err != nil {
		return InitialCluster{}, err
	}

	urls := types.URLsMap{}
	for _, u := range founders {
		urls[u.Host] = types.URLs{u}
	}
	return NewInitialCluster(own.Host, urls, c.InitialClusterToken)
}

// findOwnAddress returns the address among machines at which this member is reached: the one that
// it advertises, or else the one at which it listens. local has the IP addresses of this machine.
// It is an error if the member listens at several of the addresses, or at none. In the second case
// the error wraps ErrNotInJoin, unless a name could not be resolved.
func (c *Config) findOwnAddress(
	ctx context.Context, resolver SRVResolver, machines types.URLs, local []netip.Addr,
) (url.URL, error) {
	var own types.URLs   // the addresses at which this member listens
	var unresolved error // the failed lookups, which matter only if own stays empty
	for _, u := range machines {
		if slices.ContainsFunc(c.AdvertisePeerURLs, func(a url.URL) bool { return strings.EqualFold(a.Host, u.Host) }) {
			return u, nil
		}
		listens, err := c.listensAt(ctx, resolver, u, local)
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
		return url.URL{}, fmt.Errorf("find this machine in --join: %w; correct the name, or give the address of "+
			"this machine as --initial-advertise-peer-urls", unresolved)
	}
	return url.URL{}, fmt.Errorf("%w (%s). If the machines have new addresses, correct --join on all of them. "+
		"If the others reach it at one of them, add --initial-advertise-peer-urls with that address. If it only "+
		"joins them, it needs no restore: remove its --expect, and start it with an empty directory", ErrNotInJoin, machines)
}

// listensAt reports whether a connection to u reaches one of this member's peer listeners. local
// has the addresses of this machine. The error is that of resolving the host of u.
func (c *Config) listensAt(ctx context.Context, resolver SRVResolver, u url.URL, local []netip.Addr) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	targets, err := resolver.LookupNetIP(ctx, "ip", u.Hostname())
	if err != nil {
		return false, err
	}

	for _, listen := range c.ListenPeerURLs {
		if listen.Port() != u.Port() {
			continue
		}

		// A listen URL has an IP address or the name localhost. So a host that does not parse as an
		// address is localhost.
		bound, err := netip.ParseAddr(listen.Hostname())
		bindsLocalhost := err != nil
		for _, target := range targets {
			target = target.Unmap()
			isThisMachine := target.IsLoopback() || slices.Contains(local, target)
			viaLocalhost := bindsLocalhost && target.IsLoopback()
			viaWildcard := bound.IsUnspecified() && isThisMachine // the listener is bound to 0.0.0.0 or ::
			if target == bound || viaLocalhost || viaWildcard {
				return true, nil
			}
		}
	}
	return false, nil
}

// RestoredName returns the name of this member in a restored cluster. founders are the initial
// members of that cluster, and former lists the members in the backup. The name is usually --name.
// If former shows that several machines share --name, all founders but the first add a number.
func (c *Config) RestoredName(founders InitialCluster, former []membership.Member) string {
	// If machines shared the name, the backup has a member with the first numbered form, NAME-2.
	numbered := UniqueName(c.Name, map[string]bool{c.Name: true})
	wasShared := slices.ContainsFunc(former, func(m membership.Member) bool { return m.Name == numbered })
	if !wasShared {
		return c.Name
	}

	// The founders take NAME, NAME-2 and so on in the order of their peer URLs, so each gets a
	// different name without asking the others. Skip the names of the founders before this one.
	taken := map[string]bool{}
	for _, m := range founders.Members {
		if m.PeerURLs[0] < founders.Self.PeerURLs[0] {
			taken[UniqueName(c.Name, taken)] = true
		}
	}
	return UniqueName(c.Name, taken)
}
