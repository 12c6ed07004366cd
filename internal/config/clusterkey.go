package config

import (
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"github.com/dolmen-io/dolmen/internal/certs"
)

// ClusterKeyFlag is the flag that names the file of the cluster key, for members and for tools.
const ClusterKeyFlag = "cluster-key"

// addClusterKeyOptions adds the options for certificates that the member issues itself.
func (t *optionTable) addClusterKeyOptions(c *Config) {
	t.value(clusterKeyValue{textValue{&c.ClientTLS.ClusterKey}, &c.PeerTLS.ClusterKey}, ClusterKeyFlag, formText,
		"Path of the cluster key, a file that holds the cluster's CAs. `dolmen certs create` writes this "+
			"file. The member issues its own certificates from these CAs. On the client and peer ports, it "+
			"requires certificates that these CAs have signed. Dolmen only.").reloadsFiles()
	t.value(certificateHostsValue{listValue{&c.ClusterKeyHosts}}, "cluster-key-hosts", formList,
		"Additional host names and IP addresses, such as a load balancer's, to include in the certificates "+
			"that the member issues from --cluster-key. Dolmen only.")
	t.value(listValue{&c.RemovedSettings}, "removed-settings", formList,
		"Confirm that these settings were removed on purpose, as in 'client-crl-file'. A member that has had a "+
			"revocation list or allowed names does not start without them otherwise. The confirmation is needed "+
			"only once. Dolmen only.").reloads()
}

// clusterKeyValue sets the cluster key of both ports.
type clusterKeyValue struct {
	textValue
	peer *string
}

// Set implements flag.Value.
func (v clusterKeyValue) Set(text string) error {
	err := v.textValue.Set(text)
	*v.peer = *v.p
	return err
}

// certificateHostsValue is a list for ParseHosts.
type certificateHostsValue struct{ listValue }

// Set implements flag.Value.
func (v certificateHostsValue) Set(text string) (err error) {
	*v.p, err = ParseHosts(text)
	return err
}

// ParseHosts returns the names and IP addresses in a comma-separated list. It drops schemes and
// ports.
func ParseHosts(text string) ([]string, error) {
	var urls []url.URL
	if err := (peerListValue{&urls}).setWithPort(text, clientPort); err != nil {
		return nil, err
	}

	var hosts []string
	for _, u := range urls {
		if strings.ContainsFunc(u.Hostname(), func(r rune) bool { return r > unicode.MaxASCII }) {
			return nil, fmt.Errorf("a certificate cannot have %q; write the name in Punycode", u.Hostname())
		}
		hosts = append(hosts, u.Hostname())
	}
	return hosts, nil
}

// ClusterKey returns the file of --cluster-key, or "".
func (c *Config) ClusterKey() string { return c.ClientTLS.ClusterKey }

// defaultURLs returns the default of the listen and advertised URLs with a port.
func (c *Config) defaultURLs(port string) []url.URL {
	urls := localURL(port)
	if c.ClusterKey() != "" || port == clientPort && c.Image.AddsTLS {
		urls[0].Scheme = "https"
	}
	return urls
}

// defaultInitialCluster returns the default of --initial-cluster.
func (c *Config) defaultInitialCluster() string {
	return defaultName + "=" + joinURLs(c.defaultURLs(peerPort))
}

// portURLs returns the listen and advertised URLs of the client and peer ports, by their flags.
func (c *Config) portURLs() map[string][]url.URL {
	return map[string][]url.URL{
		"listen-client-urls": c.ListenClientURLs, "listen-client-http-urls": c.ListenClientHTTPURLs,
		"advertise-client-urls": c.AdvertiseClientURLs,
		"listen-peer-urls":      c.ListenPeerURLs, "initial-advertise-peer-urls": c.AdvertisePeerURLs,
	}
}

// secureDefaults turns TLS on for the URLs that the operator has not given, if there is a cluster
// key.
func (c *Config) secureDefaults(given map[string]bool) {
	if c.ClusterKey() == "" {
		return
	}
	for flag, urls := range c.portURLs() {
		if !given[flag] && len(urls) == 1 {
			urls[0].Scheme = "https"
		}
	}
	if !given["initial-cluster"] && c.InitialCluster != "" {
		c.InitialCluster = c.defaultInitialCluster()
	}
}

// CertificateHosts returns the hosts for which the member issues its certificates from the cluster
// key, besides those of its machine. They include all of --join, because a machine finds itself
// there only by a connection. A member could issue a certificate for any host anyway.
func (c *Config) CertificateHosts() []string {
	urls := slices.Concat(c.Join, c.ListenMetricsURLs)
	for _, list := range c.portURLs() {
		urls = append(urls, list...)
	}
	moved, _ := c.ReadNewPeerURLs() // Validate reports the error
	for _, list := range moved {
		urls = append(urls, list...)
	}

	hosts := slices.Clone(c.ClusterKeyHosts)
	for _, u := range urls {
		hosts = append(hosts, u.Hostname())
	}
	return hosts
}

// checkClusterKey returns an error if another setting contradicts --cluster-key.
func (c *Config) checkClusterKey() error {
	switch {
	case c.ClusterKey() == "" && len(c.ClusterKeyHosts) > 0:
		return fmt.Errorf("--cluster-key-hosts needs --%s", ClusterKeyFlag)
	case c.ClusterKey() == "":
		return nil
	case certs.IsKeyContent(c.ClusterKey()):
		return certs.ErrKeyAsName
	}

	isSet := c.changedOptions()
	for _, flag := range []string{
		"cert-file", "key-file", "client-cert-file", "client-key-file", "trusted-ca-file", "client-crl-file",
		"client-cert-allowed-cn", "client-cert-allowed-hostname", "auto-tls",
		"peer-cert-file", "peer-key-file", "peer-client-cert-file", "peer-client-key-file", "peer-trusted-ca-file",
		"peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname", "peer-auto-tls",
	} {
		if isSet[flag] {
			return fmt.Errorf("--cluster-key provides all certificates of the member; remove --%s, or the key", flag)
		}
	}

	// Other checks report the lists that cannot be parsed.
	urls := c.portURLs()
	urls["join"] = c.Join
	initial, _ := c.InitialMembers()
	moved, _ := c.ReadNewPeerURLs()
	for _, list := range initial {
		urls["initial-cluster"] = append(urls["initial-cluster"], list...)
	}
	for _, list := range moved {
		urls["new-peer-urls"] = append(urls["new-peer-urls"], list...)
	}
	for _, flag := range slices.Sorted(maps.Keys(urls)) {
		if slices.ContainsFunc(urls[flag], func(u url.URL) bool { return u.Scheme == "http" }) {
			return fmt.Errorf("--cluster-key requires TLS on both ports, but --%s has an http URL; write https", flag)
		}
	}
	return nil
}
