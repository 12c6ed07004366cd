package config

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrNameNotListed says that the initial cluster has no member with this member's name. The text is
// etcd's.
var ErrNameNotListed = errors.New("couldn't find local name")

// resolveTimeout is the timeout for resolving host names while URLs are compared.
const resolveTimeout = 30 * time.Second

// InitialCluster has the initial members of a new cluster, by ascending ID. They come from
// --initial-cluster, or from a discovery service or DNS. As in etcd, each member writes the first
// entries of its log by itself. So all members must know the same initial members.
type InitialCluster struct {
	Members []membership.Member
	Self    membership.Member // this member
	Token   string            // the value of --initial-cluster-token, or the discovery's token
}

// ReadInitialCluster reads --initial-cluster.
func ReadInitialCluster(cfg *Config) (InitialCluster, error) {
	urls, err := cfg.InitialMembers()
	if err != nil {
		return InitialCluster{}, fmt.Errorf("read --initial-cluster: %w", err)
	}
	return NewInitialCluster(cfg.Name, urls, cfg.InitialClusterToken)
}

// NewInitialCluster returns the initial cluster for the peer URLs of its members, by member name.
// name is the name of this member. If urls lacks it, the error wraps ErrNameNotListed, and c is
// complete except for Self.
func NewInitialCluster(name string, urls types.URLsMap, token string) (c InitialCluster, err error) {
	c.Token = token
	for memberName, peerURLs := range urls {
		const isLearner = false
		// The last argument is a time that would be hashed into the ID. It is nil, so that all
		// members compute the same ID.
		m := membership.NewMember(memberName, peerURLs.StringSlice(), token, isLearner, nil)
		c.Members = append(c.Members, m)
		if memberName == name {
			c.Self = m
		}
	}
	slices.SortFunc(c.Members, func(a, b membership.Member) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), strings.Compare(a.Name, b.Name))
	})

	if c.Self.ID == 0 { // no member has the name
		return c, fmt.Errorf("%w %q in the initial cluster configuration, which has %s; "+
			"give --name as it is called there, or correct --initial-cluster", ErrNameNotListed, name, c)
	}
	return c, nil
}

// String formats the members as --initial-cluster does, ordered by name.
func (c InitialCluster) String() string {
	var parts []string
	for _, m := range c.Members {
		for _, u := range m.PeerURLs {
			parts = append(parts, m.Name+"="+u)
		}
	}
	slices.Sort(parts)
	return strings.Join(parts, ",")
}

// CheckDuplicates returns an error if two members have the same URL.
func (c InitialCluster) CheckDuplicates() error {
	seen := map[string]string{}
	for _, m := range c.Members {
		for _, u := range m.PeerURLs {
			if other, found := seen[u]; found {
				return fmt.Errorf(
					"initial cluster %s has duplicate url: %s is that of %q and of %q; each member needs one of its own",
					c, u, other, m.Name)
			}
			seen[u] = m.Name
		}
	}
	return nil
}

// CheckAdvertised returns an error if the advertised peer URLs differ from this member's URLs in
// the initial cluster, because the other members would then compute another ID for this one. Host
// names are resolved before URLs are compared.
func (c InitialCluster) CheckAdvertised(ctx context.Context, cfg *Config, lg *zap.Logger) error {
	advertised := types.URLs(cfg.AdvertisePeerURLs).StringSlice()
	slices.Sort(advertised)
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	same, reason := netutil.URLStringsEqual(ctx, lg, advertised, c.Self.PeerURLs)
	if same {
		return nil
	}

	// The rest only chooses the error that describes the difference best.
	withName := func(urls []string) string {
		list := make([]string, 0, len(urls))
		for _, u := range urls {
			list = append(list, cfg.Name+"="+u)
		}
		return strings.Join(list, ",")
	}
	const advice = "make the two the same, with the same --initial-cluster on all members"

	if missing := missingURLs(c.Self.PeerURLs, advertised); len(missing) > 0 {
		return fmt.Errorf("--initial-cluster has %s but missing from --initial-advertise-peer-urls=%s (%w); %s",
			withName(missing), strings.Join(advertised, ","), reason, advice)
	}
	if missing := missingURLs(advertised, c.Self.PeerURLs); len(missing) > 0 {
		return fmt.Errorf("--initial-advertise-peer-urls has %s but missing from --initial-cluster=%s; %s",
			strings.Join(missing, ","), withName(c.Self.PeerURLs), advice)
	}
	return fmt.Errorf("failed to resolve %s to match --initial-cluster=%s (%w); %s", strings.Join(advertised, ","),
		withName(c.Self.PeerURLs), reason, advice)
}

// missingURLs returns the strings of list that other lacks.
func missingURLs(list, other []string) (left []string) {
	for _, s := range list {
		if !slices.Contains(other, s) {
			left = append(left, s)
		}
	}
	return left
}

// InitialClusterForRestore reads --initial-cluster of the command that restores a snapshot, and
// makes the same checks as the start of a member of a new cluster.
func InitialClusterForRestore(ctx context.Context, cfg *Config, lg *zap.Logger) (InitialCluster, error) {
	initial, err := ReadInitialCluster(cfg)
	if err == nil {
		err = initial.CheckAdvertised(ctx, cfg, lg)
	}
	if err == nil {
		err = initial.CheckDuplicates()
	}
	return initial, err
}

// SRVEndpoint is the client address of a member, as DNS lists it.
type SRVEndpoint struct {
	// SRV is the DNS record. Its target has no trailing dot.
	SRV *net.SRV
	// Secure is set if the record belongs to the service with TLS.
	Secure bool
}

// Address returns the host and port.
func (s SRVEndpoint) Address() string {
	return net.JoinHostPort(s.SRV.Target, strconv.Itoa(int(s.SRV.Port)))
}

// URL returns the address with the scheme http or https, by Secure.
func (s SRVEndpoint) URL() string {
	if s.Secure {
		return "https://" + s.Address()
	}
	return "http://" + s.Address()
}

// SRVResolver looks up names in DNS. *net.Resolver implements it.
type SRVResolver interface {
	// LookupSRV returns the records of _service._proto.name.
	LookupSRV(ctx context.Context, service, proto, name string) (cname string, records []*net.SRV, err error)
	// LookupNetIP returns the addresses of a host; network is "ip".
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// LookUpSRV returns the client endpoints that DNS lists for a domain, in the records of the
// services _etcd-client-ssl._tcp and _etcd-client._tcp. If suffix is not empty, the names of the
// services end with a dash and the suffix. LookUpSRV fails if neither service has a record.
func LookUpSRV(ctx context.Context, r SRVResolver, domain, suffix string) (all []SRVEndpoint, err error) {
	var failures []error
	for _, s := range []struct {
		name   string
		secure bool
	}{{"etcd-client-ssl", true}, {"etcd-client", false}} {
		if suffix != "" {
			s.name += "-" + suffix
		}
		_, records, err := r.LookupSRV(ctx, s.name, "tcp", domain)
		if err != nil {
			failures = append(failures, fmt.Errorf("look up _%s._tcp.%s: %w", s.name, domain, err))
			continue
		}
		for _, record := range records {
			trimmed := *record
			trimmed.Target = strings.TrimSuffix(record.Target, ".")
			all = append(all, SRVEndpoint{SRV: &trimmed, Secure: s.secure})
		}
	}

	// A domain needs only one of the services, so a failed lookup matters only if no record was
	// found. In that case failures is not empty: net.Resolver returns an error for a service
	// without records.
	if len(all) == 0 {
		return nil, errors.Join(failures...)
	}
	return all, nil
}
