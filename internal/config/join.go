package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
)

const (
	peerPort   = "2380"
	clientPort = "2379"
)

// peerListValue is a comma-separated list of the addresses of other members, in any order. An
// address may lack its scheme, which Config.completeURLs adds later, and its port, which is 2380
// then.
type peerListValue struct{ p *[]url.URL }

// Set replaces the list by the comma-separated addresses in text. It sorts them, and drops empty
// and repeated ones.
func (v peerListValue) Set(text string) error { return v.setWithPort(text, peerPort) }

func (v peerListValue) setWithPort(text, defaultPort string) error {
	entries := strings.Split(trimQuotes(text), ",")

	// Refuse addresses that are separated by something other than commas. An address can be a plain
	// host name, so any word counts as one.
	isEntry := func(part string) bool { return part != "" }
	if err := CheckSeparators(entries, isEntry); err != nil {
		return err
	}

	all := types.URLs{}
	for _, entry := range entries {
		if entry = trimQuotes(entry); entry == "" {
			continue
		}
		u, err := parseAddress(entry, defaultPort)
		if err != nil {
			return err
		}
		all = append(all, u)
	}
	*v.p = sortURLs(all)
	return nil
}

func (v peerListValue) String() string { return urlListValue(v).String() }

// parseAddress parses an address of the form [scheme://]host[:port]. The port has a default,
// and a missing scheme stays empty. It normalizes the spelling, because the machines that found a
// cluster compare their lists of addresses.
func parseAddress(text, defaultPort string) (u url.URL, err error) {
	address := strings.TrimRight(strings.ToLower(text), "/")
	if scheme, rest, found := strings.Cut(address, "://"); found {
		u.Scheme, address = scheme, rest
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil { // there is no port, but an IPv6 address may still be in brackets
		host, port = strings.TrimSuffix(strings.TrimPrefix(address, "["), "]"), defaultPort
	}

	// Give the host its canonical spelling: ::ffff:10.0.0.1 becomes 10.0.0.1, and a name loses the
	// dot at its end.
	ip, ipErr := netip.ParseAddr(host)
	if ipErr == nil {
		host = ip.Unmap().String()
	}
	host = strings.TrimSuffix(host, ".")

	// A host of only digits and dots is a mistyped IP address, such as two without a comma between
	// them. It must not pass as a name.
	isName := ipErr != nil
	isWrongIP := isName && strings.Contains(host, ".") && strings.Trim(host, "0123456789.") == ""

	isWrongName := isName && strings.ContainsAny(host, ":/?#@[]%")
	isWrongScheme := !slices.Contains([]string{"", "http", "https"}, u.Scheme)
	_, portErr := strconv.ParseUint(port, 10, 16)
	if portErr != nil || host == "" || isWrongIP || isWrongName || isWrongScheme {
		return u, fmt.Errorf(
			"%q is no address of a machine; write it as 10.0.0.1, 10.0.0.1:%[2]s, node1 or https://node1:%[2]s",
			text, defaultPort)
	}

	u.Host = net.JoinHostPort(host, port)
	return u, nil
}

// clusterIDValue is the ID of a cluster, in hexadecimal digits as logs show it.
type clusterIDValue struct{ p *uint64 }

// Set implements flag.Value.
func (i clusterIDValue) Set(text string) error {
	id, err := types.IDFromString(trimQuotes(text))
	if err != nil {
		return errors.New("give the ID of a cluster as the log shows it, such as cdf818194e3a8c32")
	}
	*i.p = uint64(id)
	return nil
}

func (i clusterIDValue) String() string {
	if i.p == nil {
		return ""
	}
	return types.ID(*i.p).String()
}

// checkJoin returns an error if --join and --expect do not fit each other or the other flags.
// Without --join, it only refuses --expect and --read-replica.
func (c *Config) checkJoin() error {
	hasHostName := slices.ContainsFunc(c.Join, func(u url.URL) bool {
		_, err := netip.ParseAddr(u.Hostname())
		return err != nil
	})
	isForClients := func(u url.URL) bool {
		return slices.ContainsFunc(c.ListenClientURLs, func(l url.URL) bool { return l.Port() == u.Port() })
	}

	switch {
	case c.ReadReplica && len(c.Join) == 0:
		return errors.New("--read-replica needs --join with the addresses of the cluster's voters")
	case c.ReadReplica && c.Expect > 0:
		return errors.New("a read replica cannot found a cluster; remove --expect, or remove --read-replica")
	case len(c.Join) == 0 && c.Expect > 0:
		return errors.New("--expect needs --join with the addresses of the machines that found the cluster")
	case len(c.Join) == 0:
		return nil
	case c.InitialCluster != "" || c.Discovery.SRVDomain != "" || len(c.Discovery.Endpoints) > 0:
		return errors.New(
			"--join finds the other members by itself; remove --initial-cluster and the --discovery flags, or remove --join")
	case slices.ContainsFunc(c.Join, isForClients):
		return errors.New("--join has a port of --listen-client-urls; it needs the port for members, which is " +
			peerPort + " by default")
	case c.Expect > uint(len(c.Join)) && !hasHostName: // a name can have several addresses
		return fmt.Errorf("--expect=%d needs the addresses of as many machines, with this one, but --join has %d",
			c.Expect, len(c.Join))
	}
	return nil
}

// completeJoin sets the name and the URLs of a member that finds its cluster by --join, if they
// still have their defaults. c.Join must not be empty. The member is named after its host. It
// listens on localhost if --join has only loopback addresses, and otherwise on 0.0.0.0. Package
// start replaces 0.0.0.0 in advertised URLs by the address at which other members reach this
// member.
func (c *Config) completeJoin() {
	if host, err := os.Hostname(); c.Name == defaultName && err == nil {
		c.Name = host
	}

	listenHost := "localhost"
	if slices.ContainsFunc(c.Join, func(u url.URL) bool { return !IsLoopback(u.Hostname()) }) {
		listenHost = "0.0.0.0"
	}

	// If all addresses of --join have the same port, the member listens for peers on that port.
	// Otherwise it uses the default peer port.
	port := c.Join[0].Port()
	if slices.ContainsFunc(c.Join, func(u url.URL) bool { return u.Port() != c.Join[0].Port() }) {
		port = peerPort
	}

	// A list of URLs is replaced only if it still has its default.
	if c.ListensForPeersByDefault() {
		c.ListenPeerURLs = []url.URL{{Scheme: c.PeerTLS.urlScheme(), Host: net.JoinHostPort(listenHost, port)}}
		noteDefaultScheme(&c.OpenByDefault.Peers, c.PeerTLS.urlScheme(), c.ListenPeerURLs)
	}
	if slices.Equal(c.AdvertisePeerURLs, c.defaultURLs(peerPort)) {
		c.AdvertisePeerURLs = c.ListenPeerURLs
	}
	if slices.Equal(c.ListenClientURLs, c.defaultURLs(clientPort)) {
		address := net.JoinHostPort(listenHost, clientPort)
		c.ListenClientURLs = []url.URL{{Scheme: c.ClientTLS.urlScheme(), Host: address}}
		noteDefaultScheme(&c.OpenByDefault.Clients, c.ClientTLS.urlScheme(), c.ListenClientURLs)
	}
	if slices.Equal(c.AdvertiseClientURLs, c.defaultURLs(clientPort)) {
		c.AdvertiseClientURLs = c.ListenClientURLs
	}
}

// ListensForPeersByDefault reports whether --listen-peer-urls has its default, on localhost.
func (c *Config) ListensForPeersByDefault() bool {
	return slices.Equal(c.ListenPeerURLs, c.defaultURLs(peerPort))
}

// IsLoopback reports whether a host is this machine by its name or address.
func IsLoopback(host string) bool {
	addr, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && addr.IsLoopback()
}
