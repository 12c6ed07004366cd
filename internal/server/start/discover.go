package start

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// initialCluster returns the initial members of the cluster. They come from --join, from the
// discovery registry or the DNS records that the flags name, or else from --initial-cluster. With a
// registry, initialCluster waits until all members have registered.
func (s Starter) initialCluster(ctx context.Context) (config.InitialCluster, error) {
	switch d := s.Config.Discovery; {
	case len(s.Config.Join) > 0:
		return s.gather(ctx)
	case len(d.Endpoints) > 0:
		return s.discoverByRegistry(ctx)
	case d.SRVDomain != "":
		return s.discoverByDNS(ctx)
	}
	return config.ReadInitialCluster(s.Config)
}

// initialClusterOnRestart returns the initial members for a member that has a log. The result may
// be empty, because most such members no longer need them. The exception is a founder (one of the
// initial members) whose first write of the log was torn by a crash, as isTorn says. It must write
// the initial members to its log again.
//
// The members come from the first of these sources that applies:
//   - With --join, the stored result of the search for a cluster. It has them only for a founder.
//   - For a founder with a torn log, the discovery registry or DNS domain that the flags name.
//   - --initial-cluster. If that is invalid, the result is empty and there is no error.
func (s Starter) initialClusterOnRestart(ctx context.Context, isTorn bool) (config.InitialCluster, error) {
	if len(s.Config.Join) > 0 {
		c, err := ReadCandidate(s.Disk.FileSystem(), s.memberDir())
		if err != nil {
			return config.InitialCluster{}, err
		}
		return c.founders()
	}

	// A member that joins a cluster, or that --force-new-cluster makes the only one, does not write
	// the initial members. So it needs no discovery even if its log is torn.
	d := s.Config.Discovery
	discovers := len(d.Endpoints) > 0 || d.SRVDomain != ""
	founds := s.Config.InitialClusterState == config.ClusterNew && !s.Config.ForceNewCluster
	if discovers && isTorn && founds {
		return s.initialCluster(ctx)
	}

	if len(d.Endpoints) > 0 {
		s.Logger.Warn("discovery token is ignored since cluster already initialized; valid logs are found",
			zap.String("wal-dir", datadir.WALDir(s.Config.DataDir, s.Config.WALDir)))
	}
	flags, err := config.ReadInitialCluster(s.Config)
	if err != nil {
		return config.InitialCluster{}, nil //nolint:nilerr // the flags may be outdated
	}
	return flags, nil
}

// discoverByDNS returns the initial members that the SRV records of --discovery-srv list.
func (s Starter) discoverByDNS(ctx context.Context) (config.InitialCluster, error) {
	cluster, err := srvQuery{
		Domain: s.Config.Discovery.SRVDomain, Suffix: s.Config.Discovery.SRVServiceName,
		Name: s.Config.Name, Advertised: s.Config.AdvertisePeerURLs,
	}.LookUp(ctx, s.Resolver, s.Logger)
	if err != nil {
		return config.InitialCluster{}, fmt.Errorf("error setting up initial cluster: %w", err)
	}
	s.Logger.Info("got bootstrap from DNS for etcd-server", zap.String("cluster", cluster))

	urls, err := types.NewURLsMap(cluster)
	if err != nil {
		return config.InitialCluster{}, fmt.Errorf("read the members in the SRV records of %s, %s: %w",
			s.Config.Discovery.SRVDomain, cluster, err)
	}
	return config.NewInitialCluster(s.Config.Name, urls, s.Config.InitialClusterToken)
}

// discoverByRegistry registers this member in the discovery registry, waits until all members of
// the new cluster have registered, and returns them.
func (s Starter) discoverByRegistry(ctx context.Context) (config.InitialCluster, error) {
	d := s.Config.Discovery

	// alone is a cluster of only this member. It tells the registry which member to register.
	alone, err := config.NewInitialCluster(s.Config.Name, types.URLsMap{s.Config.Name: s.Config.AdvertisePeerURLs},
		d.Token)
	if err != nil {
		return config.InitialCluster{}, err
	}

	s.Logger.Info("Bootstrapping cluster using v3 discovery.")
	cluster, err := Registry{Token: d.Token, Client: registryClient(d)}.Join(ctx, s.Logger, alone)
	if err != nil {
		return config.InitialCluster{}, err
	}

	urls, err := types.NewURLsMap(cluster)
	if err != nil {
		return config.InitialCluster{}, fmt.Errorf("read the members that are registered, %s: %w", cluster, err)
	}
	return config.NewInitialCluster(s.Config.Name, urls, d.Token)
}

// registryClient returns the client configuration for the registry that the flags name.
func registryClient(d config.Discovery) clientv3.ConfigSpec {
	spec := clientv3.ConfigSpec{
		Endpoints: d.Endpoints, RequestTimeout: d.RequestTimeout, DialTimeout: d.DialTimeout,
		KeepAliveTime: d.KeepAliveTime, KeepAliveTimeout: d.KeepAliveTimeout,
		Secure: &clientv3.SecureConfig{
			Cert: d.CertFile, Key: d.KeyFile, Cacert: d.CAFile,
			InsecureTransport: d.InsecureTransport, InsecureSkipVerify: d.InsecureSkipVerify,
		},
	}
	if d.User != "" {
		spec.Auth = &clientv3.AuthConfig{Username: d.User, Password: d.Password}
	}
	return spec
}

var (
	// ErrNotListed is returned if DNS does not list this member.
	ErrNotListed = errors.New("cannot find local etcd member")
	// errUnresolved is returned if the SRV records list a host that DNS cannot resolve. etcd leaves
	// out such a member, but then this member would compute another cluster ID than the others.
	errUnresolved = errors.New("cannot resolve a member in SRV records")
)

// srvQuery describes the DNS records that list the members of a new cluster.
type srvQuery struct {
	// Domain has the SRV records. A Suffix that is not empty is appended to the service names,
	// after a dash.
	Domain, Suffix string

	// Name is the name of this member, and Advertised has its peer URLs.
	Name       string
	Advertised []url.URL
}

// LookUp returns the members that the SRV records list, in the form of --initial-cluster. The
// service _etcd-server-ssl._tcp lists members with https URLs, and _etcd-server._tcp lists members
// with http URLs.
//
// The records contain no member names. LookUp recognizes this member by its advertised addresses,
// and gives it the name from the flags. The other members get numbers as names, in the order of
// their hosts and ports. Members may choose different names for each other, because member IDs do
// not depend on names.
//
// Errors: ErrNotListed, errUnresolved, those of the look-ups if neither service has a usable
// record, and an error if the records lack an advertised URL.
func (q srvQuery) LookUp(ctx context.Context, r config.SRVResolver, lg *zap.Logger) (string, error) {
	cluster, err := q.findMembers(ctx, r, lg)
	if err != nil {
		return "", &DiscoveryError{err}
	}
	return cluster, nil
}

// findMembers returns the members that the SRV records of the domain list, in the form of
// --initial-cluster. It fails unless the records list each advertised URL of this member.
func (q srvQuery) findMembers(ctx context.Context, r config.SRVResolver, lg *zap.Logger) (string, error) {
	own, err := resolveAll(ctx, r, q.Advertised)
	if err != nil {
		return "", err
	}

	// Look up the services for https and for http. A domain may have only one of them, so the
	// search continues after any error except errUnresolved. These errors are returned only if no
	// record has an advertised URL of this member. After a scheme mismatch, lookUpService returns
	// records together with the error, and these records are used.
	recordsByScheme := map[string][]srvRecord{}
	var failures []error
	for _, s := range []struct{ scheme, service string }{{"https", "etcd-server-ssl"}, {"http", "etcd-server"}} {
		if q.Suffix != "" {
			s.service += "-" + q.Suffix
		}
		records, err := q.lookUpService(ctx, r, s.scheme, s.service, own)
		lg.Info("get cluster for "+s.service+" SRV",
			zap.String("service-scheme", s.scheme), zap.String("service-name", s.service),
			zap.String("server-name", q.Name), zap.String("discovery-srv", q.Domain),
			zap.Stringers("found-cluster", records), zap.Error(err))
		if errors.Is(err, errUnresolved) {
			return "", err // a listed host has no address; leaving it out would change the cluster ID
		}
		recordsByScheme[s.scheme] = records
		failures = append(failures, err)
	}

	members, listedOwnURLs := q.nameMembers(groupRecords(recordsByScheme["https"], recordsByScheme["http"]))

	// The records must list each advertised URL of this member.
	cluster := strings.Join(members, ",")
	switch {
	case len(members) == 0: // neither service has a usable record
		return "", errors.Join(failures...)
	case len(listedOwnURLs) == 0: // the records list only other members
		notListed := fmt.Errorf(
			"%w %q in SRV records: %s has %s, and none of them is at the addresses of --initial-advertise-peer-urls=%s; "+
				"correct the records or the URLs",
			ErrNotListed, q.Name, q.Domain, cluster, types.URLs(q.Advertised))
		if failure := errors.Join(failures...); failure != nil {
			return "", fmt.Errorf("%w: %w", notListed, failure)
		}
		return "", notListed
	}
	for _, u := range q.Advertised {
		if !listedOwnURLs[u.String()] {
			return "", fmt.Errorf(
				"--initial-advertise-peer-urls has %s but missing from --initial-cluster=%s, which comes from the SRV records of %s; "+
					"correct the records or the URLs", u.String(), cluster, q.Domain)
		}
	}
	return cluster, nil
}

// nameMembers returns the elements of --initial-cluster, as NAME=URL. groups has the records of
// each member. The local member gets its name from the flags, and the others get numbers as names.
// listedOwnURLs has the advertised URLs of the local member that the records list.
func (q srvQuery) nameMembers(groups [][]srvRecord) (members []string, listedOwnURLs map[string]bool) {
	number := 0
	nextNumberName := func() string {
		if strconv.Itoa(number) == q.Name { // skip a number that is the name of the local member
			number++
		}
		name := strconv.Itoa(number)
		number++
		return name
	}

	listedOwnURLs = map[string]bool{}
	for _, records := range groups {
		name := q.Name
		if isLocal := slices.ContainsFunc(records, srvRecord.isOwn); !isLocal {
			name = nextNumberName()
		}

		for _, rec := range records {
			switch {
			case rec.isAdvertised():
				listedOwnURLs[rec.own.String()] = true
			case rec.isOwn():
				// The record has the address and port of the local member, but a scheme that the
				// member does not advertise there. Leave it out.
				continue
			}
			members = append(members, name+"="+rec.String())
		}
	}
	return members, listedOwnURLs
}

// advertisedURL is a peer URL of this member with the addresses of its host.
type advertisedURL struct {
	url   url.URL
	addrs []netip.AddrPort
}

// resolveAll resolves the hosts of this member's advertised peer URLs.
func resolveAll(ctx context.Context, r config.SRVResolver, urls []url.URL) (all []advertisedURL, err error) {
	for _, u := range urls {
		addrs, err := resolve(ctx, r, u.Hostname(), u.Port())
		if err != nil {
			return nil, fmt.Errorf("resolve %s of --initial-advertise-peer-urls: %w", u.String(), err)
		}
		all = append(all, advertisedURL{u, addrs})
	}
	return all, nil
}

// resolve returns the addresses of a host, which may be an IP address or a name, each with the
// port.
func resolve(ctx context.Context, r config.SRVResolver, host, port string) (all []netip.AddrPort, err error) {
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return nil, fmt.Errorf("port %q: %w", port, err)
	}

	var addrs []netip.Addr
	if ip, parseErr := netip.ParseAddr(host); parseErr == nil {
		addrs = []netip.Addr{ip}
	} else { // host is a name
		addrs, err = r.LookupNetIP(ctx, "ip", host)
		if err != nil {
			return nil, err
		}
	}

	for _, a := range addrs {
		all = append(all, netip.AddrPortFrom(a.Unmap(), uint16(number)))
	}
	return all, nil
}

// srvRecord is a peer URL that an SRV record lists.
type srvRecord struct {
	scheme, hostPort string
	addrs            []netip.AddrPort

	// own is the advertised URL of this member with the same address and port, nil if there is
	// none.
	own *url.URL
}

// String returns the URL.
func (r srvRecord) String() string { return r.scheme + "://" + r.hostPort }

func (r srvRecord) isOwn() bool { return r.own != nil }

// isAdvertised reports whether this member advertises the record's address with the record's
// scheme.
func (r srvRecord) isAdvertised() bool { return r.isOwn() && r.own.Scheme == r.scheme }

// sharesPort reports whether two records lead to the same listener.
func (r srvRecord) sharesPort(other srvRecord) bool {
	return slices.ContainsFunc(r.addrs, func(a netip.AddrPort) bool { return slices.Contains(other.addrs, a) })
}

// sharesMachine reports whether two records have an IP address in common.
func (r srvRecord) sharesMachine(other srvRecord) bool {
	return slices.ContainsFunc(r.addrs, func(a netip.AddrPort) bool {
		return slices.ContainsFunc(other.addrs, func(b netip.AddrPort) bool { return a.Addr() == b.Addr() })
	})
}

// lookUpService returns the SRV records of one service, as peer URLs with the given scheme.
// advertised has the peer URLs of this member. If a record has the address and port of one of them,
// srvRecord.own is set to that URL.
//
// If this member advertises such an address with another scheme, lookUpService returns all records
// together with an error. After any other error it returns no records.
func (q srvQuery) lookUpService(
	ctx context.Context, r config.SRVResolver, scheme, service string, advertised []advertisedURL,
) ([]srvRecord, error) {
	_, answers, err := r.LookupSRV(ctx, service, "tcp", q.Domain)
	if err != nil {
		return nil, fmt.Errorf("error querying DNS SRV records for _%s %w", service, err)
	}

	// The resolver shuffles the records. Sort them, because nameMembers names the other members by
	// their order, and these names should be the same at each start.
	answers = slices.Clone(answers)
	slices.SortFunc(answers, func(a, b *net.SRV) int {
		return cmp.Or(strings.Compare(a.Target, b.Target), cmp.Compare(a.Port, b.Port))
	})

	var records []srvRecord
	var failures []error
	for _, answer := range answers {
		host, port := strings.TrimSuffix(answer.Target, "."), strconv.Itoa(int(answer.Port))
		rec := srvRecord{scheme: scheme, hostPort: net.JoinHostPort(host, port)}
		if rec.addrs, err = resolve(ctx, r, host, port); err != nil {
			return nil, fmt.Errorf("%w: _%s._tcp.%s lists %s: %w",
				errUnresolved, service, q.Domain, net.JoinHostPort(host, port), err)
		}

		// Find out whether the record leads to this member.
		sameListener := func(a advertisedURL) bool { return rec.sharesPort(srvRecord{addrs: a.addrs}) }
		if i := slices.IndexFunc(advertised, sameListener); i >= 0 {
			rec.own = &advertised[i].url
		}
		if hasWrongScheme := rec.isOwn() && !rec.isAdvertised(); hasWrongScheme {
			failures = append(failures,
				fmt.Errorf("bootstrap at %s from DNS for %s has scheme mismatch with expected peer %s",
					rec, service, rec.own))
		}
		records = append(records, rec)
	}
	return records, errors.Join(failures...)
}

// groupRecords returns the records of each member, given the records of the services for https and
// http. All members must come to the same result, because the IDs follow from the URLs.
//
// DNS may list a member under both schemes, but does not say whether that member advertises both
// URLs. groupRecords keeps both records of such a member, except in two cases:
//   - The local member has two records and advertises only one of them. All other members are then
//     assumed to advertise only one too.
//   - Both records lead to the same port, which can serve only one scheme.
//
// In these cases groupRecords keeps the https record if the local member advertises an https URL,
// and otherwise the http record.
func groupRecords(secure, plain []srvRecord) [][]srvRecord {
	localUsesSecure := slices.ContainsFunc(secure, srvRecord.isAdvertised)
	localUsesPlain := slices.ContainsFunc(plain, srvRecord.isAdvertised)
	members := pairRecords(secure, plain, localUsesSecure && localUsesPlain)

	// isAdvertised is true only for records of the local member. So two records for which it
	// differs belong to the local member, which advertises exactly one of them.
	localAdvertisesOneOfTwo := slices.ContainsFunc(members, func(records []srvRecord) bool {
		return len(records) == 2 && records[0].isAdvertised() != records[1].isAdvertised()
	})

	for i, records := range members {
		if len(records) != 2 {
			continue
		}
		secureRecord, plainRecord := records[0], records[1]
		keepsOneRecord := localAdvertisesOneOfTwo || secureRecord.sharesPort(plainRecord)
		if !keepsOneRecord {
			continue
		}
		if localUsesSecure {
			members[i] = []srvRecord{secureRecord}
		} else {
			members[i] = []srvRecord{plainRecord}
		}
	}
	return members
}

// pairRecords finds the https and http records that belong to the same member, which DNS does not
// say. It returns the records of each member: one record, or two with the https record first.
// usesBoth says that the local member advertises a URL of each scheme.
func pairRecords(secure, plain []srvRecord, usesBoth bool) (members [][]srvRecord) {
	for _, rec := range secure {
		members = append(members, []srvRecord{rec})
	}

	// pair looks for an http record for each member that has only its https record. It moves the
	// first record that matches from unpaired to that member.
	unpaired := slices.Clone(plain)
	pair := func(matches func(a, b srvRecord) bool) {
		for i, records := range members {
			if isPaired := len(records) == 2; isPaired {
				continue
			}
			at := slices.IndexFunc(unpaired, func(rec srvRecord) bool { return matches(records[0], rec) })
			if at >= 0 {
				members[i] = append(records, unpaired[at])
				unpaired = slices.Delete(unpaired, at, at+1)
			}
		}
	}

	// The most reliable criteria come first: two records have the same address and port, or the
	// local member advertises both.
	pair(srvRecord.sharesPort)
	pair(func(a, b srvRecord) bool { return a.isAdvertised() && b.isAdvertised() })

	// If the cluster spans several machines, two records of one machine are taken for one member.
	// If the whole cluster runs on one machine, they may be two members. They are then paired only
	// if the local member has two URLs too.
	all := slices.Concat(secure, plain)
	onOtherMachine := func(rec srvRecord) bool { return !rec.sharesMachine(all[0]) }
	spansMachines := slices.ContainsFunc(all, onOtherMachine)
	if spansMachines || usesBoth {
		pair(srvRecord.sharesMachine)
	}

	// Each scheme may have a network of its own, so that the records of a member share no address.
	// If the local member has a URL of each scheme, and both schemes have equally many records,
	// assume that every member has one of each. Pair the remaining records in their order.
	if usesBoth && len(secure) == len(plain) {
		pair(func(_, _ srvRecord) bool { return true })
	}

	// Each remaining http record is a member of its own.
	for _, rec := range unpaired {
		members = append(members, []srvRecord{rec})
	}
	return members
}
