package config

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
)

// urlListValue is a comma-separated list of URLs, sorted and without repetitions. A URL may lack
// its scheme, as in "10.0.0.1:2379"; Config.completeURLs adds it later.
type urlListValue struct{ p *[]url.URL }

// Set replaces the list. An empty text changes nothing, as in etcd, because unit files pass
// --listen-metrics-urls="" if a variable is unset.
func (v urlListValue) Set(text string) error {
	if text = trimQuotes(text); text == "" {
		return nil
	}
	if err := CheckSeparators(strings.Split(text, ","), isURL); err != nil {
		return err
	}

	all := types.URLs{}
	for one := range strings.SplitSeq(text, ",") {
		if one = trimURL(one); isAddress(one) {
			all = append(all, url.URL{Host: one}) // Config.completeURLs adds the scheme later
			continue
		}
		parsed, err := types.NewURLs([]string{one})
		if err != nil {
			return err
		}
		all = append(all, parsed...)
	}
	*v.p = sortURLs(all)
	return nil
}

func (v urlListValue) String() string {
	if v.p == nil {
		return ""
	}
	return joinURLs(*v.p)
}

func joinURLs(list []url.URL) string { return types.URLs(list).String() }

// sortURLs sorts list in place, and returns it without repeated URLs.
func sortURLs(list types.URLs) []url.URL {
	list.Sort()
	return slices.CompactFunc(list, func(a, b url.URL) bool { return a.String() == b.String() })
}

// trimURL removes spaces and quotes around a URL, and a slash at its end.
func trimURL(text string) string {
	text = trimQuotes(text)
	if strings.HasPrefix(text, "http") { // the URL of a socket file ends with a path, which is not changed
		text = strings.TrimSuffix(text, "/")
	}
	return text
}

// isAddress reports whether a text has the form "host:port", which is a URL without its scheme.
func isAddress(text string) bool {
	host, port, err := net.SplitHostPort(text)
	if err != nil || host == "unix" || host == "unixs" || strings.ContainsAny(host, "/@?#") {
		return false
	}
	_, err = strconv.ParseUint(port, 10, 16)
	return err == nil
}

// completeURLs adds the scheme to URLs that lack one. A listen URL uses https if the member has
// certificates. An advertised URL gets the scheme of the listen URLs, and the members of a new
// cluster get the scheme of this one.
func (c *Config) completeURLs() {
	client, peer := c.ClientTLS.urlScheme(), c.PeerTLS.urlScheme()
	noteDefaultScheme(&c.OpenByDefault.Clients, client,
		slices.DeleteFunc(slices.Concat(c.ListenClientURLs, c.ListenClientHTTPURLs), hasScheme))
	noteDefaultScheme(&c.OpenByDefault.Peers, peer, slices.DeleteFunc(slices.Clone(c.ListenPeerURLs), hasScheme))

	for _, list := range []*[]url.URL{&c.ListenClientURLs, &c.ListenClientHTTPURLs, &c.ListenMetricsURLs} {
		completeSchemes(list, client)
	}
	completeSchemes(&c.ListenPeerURLs, peer)
	completeSchemes(&c.Join, peer)
	completeSchemes(&c.AdvertiseClientURLs, schemeOf(c.ListenClientURLs, client))
	completeSchemes(&c.AdvertisePeerURLs, schemeOf(c.ListenPeerURLs, peer))
	completeSchemes(&c.GivenPeerURLs, schemeOf(c.ListenPeerURLs, peer))
	c.InitialCluster = completeMembers(c.InitialCluster, schemeOf(c.AdvertisePeerURLs, peer))
}

func hasScheme(u url.URL) bool { return u.Scheme != "" }

// noteDefaultScheme updates a field of OpenByDefault for listen URLs that get a scheme which the
// operator has not written.
func noteDefaultScheme(open *string, scheme string, urls []url.URL) {
	for _, u := range urls {
		if scheme == "http" && !IsLoopback(u.Hostname()) {
			*open = "http://" + u.Host
		}
	}
}

// urlScheme returns the scheme of URLs that are served with these certificates: https if there are
// any.
func (t *TLS) urlScheme() string {
	if t.HasCertificate() || t.AutoTLS {
		return "https"
	}
	return "http"
}

// schemeOf returns the scheme of the first URL in the list that is not a socket file. If there is
// none, it returns fallback.
func schemeOf(list []url.URL, fallback string) string {
	for _, u := range list {
		if !isSocket(u) {
			return u.Scheme
		}
	}
	return fallback
}

// completeSchemes adds the scheme to the URLs in the list that lack one.
func completeSchemes(list *[]url.URL, scheme string) {
	if !slices.ContainsFunc(*list, func(u url.URL) bool { return u.Scheme == "" }) {
		return
	}
	all := slices.Clone(*list)
	for i := range all {
		if all[i].Scheme == "" {
			all[i].Scheme = scheme
		}
	}
	*list = sortURLs(all)
}

// completeMembers adds the scheme to the URLs that lack one in a list of the form
// "name=url,name=url". It does not change parts that it cannot parse.
func completeMembers(text, scheme string) string {
	members := strings.Split(trimQuotes(text), ",")
	for i, member := range members {
		name, one, found := strings.Cut(trimQuotes(member), "=")
		if !found {
			continue
		}
		if one = trimURL(one); isAddress(one) {
			one = scheme + "://" + one
		}
		members[i] = trimQuotes(name) + "=" + one
	}
	return strings.Join(members, ",")
}

// SetPeers sets the initial members and this member's peer URLs, in the same forms as
// --initial-cluster and --initial-advertise-peer-urls.
func (c *Config) SetPeers(initialCluster, advertised string) error {
	if err := (urlListValue{&c.AdvertisePeerURLs}).Set(advertised); err != nil {
		return fmt.Errorf("--initial-advertise-peer-urls: %w", err)
	}
	c.InitialCluster = initialCluster
	c.completeURLs()
	return nil
}

// hostPortValue is an address, which may also be written as a URL without TLS.
type hostPortValue struct{ p *string }

func (v hostPortValue) Set(text string) error {
	*v.p = strings.TrimPrefix(trimURL(text), "http://")
	return nil
}

func (v hostPortValue) String() string { return textValue(v).String() }

// originListValue is a comma-separated list of origins for --cors. An origin is the scheme, host
// and port of a web page.
type originListValue struct{ p *[]string }

// Set replaces the list. "*" allows all origins, and an empty text names none.
func (v originListValue) Set(text string) error {
	switch text = trimQuotes(text); text {
	case "":
		*v.p = nil
		return nil
	case "*":
		*v.p = []string{"*"}
		return nil
	}

	all := strings.Split(text, ",")
	if err := CheckSeparators(all, isURL); err != nil {
		return err
	}

	for i := range all {
		all[i] = completeOrigin(all[i])
	}
	parsed, err := types.NewURLs(all)
	if err != nil {
		return err
	}

	// NewURLs has sorted the origins, so Compact removes all repetitions.
	*v.p = slices.Compact(parsed.StringSlice())
	return nil
}

// completeOrigin adds the default port to an origin without one, such as https://app.example.com/.
// Browsers show origins in this form, but etcd's flag requires a port.
func completeOrigin(text string) string {
	text = trimURL(text)
	scheme, host, _ := strings.Cut(text, "://")
	port, known := map[string]string{"http": "80", "https": "443"}[strings.ToLower(scheme)]
	if u, err := url.Parse(text); !known || err != nil || u.Port() != "" || host == "" {
		return text
	}
	return text + ":" + port
}

func (v originListValue) String() string { return listValue(v).String() }

// CheckSeparators returns an error if an entry of a list consists of several entries, because they
// were separated by spaces, semicolons or bars instead of commas. Without this check, such an entry
// would often be valid but have no effect.
//
// isEntry reports whether a part of an entry is an entry by itself. It is nil if entries never
// contain these separators.
func CheckSeparators(list []string, isEntry func(part string) bool) error {
	for _, entry := range list {
		parts := strings.FieldsFunc(entry, func(r rune) bool { return r == ';' || r == '|' || unicode.IsSpace(r) })
		entries := parts
		if isEntry != nil {
			entries = slices.DeleteFunc(slices.Clone(parts), func(part string) bool { return !isEntry(part) })
		}
		if len(entries) > 1 {
			return fmt.Errorf("%q has several entries; put commas between them, as in %q", entry,
				strings.Join(parts, ","))
		}
	}
	return nil
}

// checkSeparators returns an error if the entries of a list setting are separated by spaces,
// semicolons or bars instead of commas. It leaves out the lists whose Set method checks this
// already, and the allowed common names, which may contain spaces and semicolons.
func (c *Config) checkSeparators() error {
	for _, l := range []struct {
		flag    string
		list    []string
		isEntry func(string) bool // nil if no valid entry contains a separator
	}{
		{"audit-rules", c.Audit.Rules, isAuditRule},
		{"backup-recipients", strings.Split(c.Backup.Recipients, ","), nil},
		{"cipher-suites", c.CipherSuites, nil},
		{"client-cert-allowed-hostname", c.ClientTLS.AllowedHostnames, nil},
		{"discovery-endpoints", c.Discovery.Endpoints, nil},
		{"host-whitelist", c.HostWhitelist, nil},
		{"initial-cluster", strings.Split(c.InitialCluster, ","), func(part string) bool {
			return strings.Contains(part, "=")
		}},
		{"log-outputs", c.Log.Outputs, isLogOutput},
		{"peer-cert-allowed-hostname", c.PeerTLS.AllowedHostnames, nil},
	} {
		if err := CheckSeparators(l.list, l.isEntry); err != nil {
			return fmt.Errorf("--%s: %w", l.flag, err)
		}
	}
	return nil
}

// isAuditRule reports whether a text has the form prefix=level. The prefix may contain any
// characters.
func isAuditRule(part string) bool {
	at := strings.LastIndexByte(part, '=')
	return at > 0 && slices.Contains(audit.LevelNames(), part[at+1:])
}

// isLogOutput reports whether a text is a valid log output: one of a few words, or an absolute
// path.
func isLogOutput(part string) bool {
	return slices.Contains([]string{logDefault, logStderr, logStdout, logJournal}, part) || filepath.IsAbs(part)
}

// isURL reports whether a text is a URL or an address.
func isURL(part string) bool { return strings.Contains(part, "://") || isAddress(part) }

// noteSemicolons adds a notice for each allowed common name that contains a semicolon. Certificates
// may have such names, but more likely the operator has separated two names by a semicolon.
func (c *Config) noteSemicolons(notices *Notices) {
	for _, name := range slices.Concat(c.ClientTLS.AllowedCNs, c.PeerTLS.AllowedCNs) {
		if strings.Contains(name, ";") {
			notices.warn("an allowed common name has a semicolon in it; put commas between names",
				zap.String("name", name))
		}
	}
}

// UsesTLS reports whether a URL asks for TLS.
func UsesTLS(u url.URL) bool { return u.Scheme == "https" || u.Scheme == "unixs" }

// BindAddress returns the address to which a listen URL is bound: host and port, or the path of a
// socket file.
func BindAddress(u url.URL) string {
	if isSocket(u) {
		return u.Host + u.Path
	}
	return u.Host
}

// PeerSourceAddress returns the address from which this member connects to the others, or zero if
// the system chooses it. With the gate SetMemberLocalAddr, it is the first IP address in the
// advertised peer URLs. A loopback address counts only if there is no other.
func (c *Config) PeerSourceAddress() netip.Addr {
	if !c.FeatureGates.Enabled(GateSetMemberLocalAddr) {
		return netip.Addr{}
	}

	var firstLoopback netip.Addr
	for _, u := range c.AdvertisePeerURLs {
		address, err := netip.ParseAddr(u.Hostname())
		if err != nil || address.IsUnspecified() || isSocket(u) {
			continue // the URL has no IP address that could be the source
		}
		if !address.IsLoopback() {
			return address
		}
		if !firstLoopback.IsValid() {
			firstLoopback = address
		}
	}
	return firstLoopback
}

// HasCertificate reports whether a certificate, its key or a cluster key is given.
func (t *TLS) HasCertificate() bool { return t.CertFile != "" || t.KeyFile != "" || t.ClusterKey != "" }

// HasAuthority reports whether the operator has given the CAs of the other side.
func (t *TLS) HasAuthority() bool { return t.TrustedCAFile != "" || t.ClusterKey != "" }

// RequiresCertificate reports whether a client needs a certificate. It does so with a trusted CA
// even without ClientCertAuth.
func (t *TLS) RequiresCertificate() bool { return t.ClientCertAuth || t.HasAuthority() }

// VerifiesClients reports whether URLs with TLS demand a certificate. With a generated certificate
// they never do.
func (t *TLS) VerifiesClients() bool { return t.HasCertificate() && t.RequiresCertificate() }

// NamesUsers reports whether the common name in a client's certificate is its user.
func (t *TLS) NamesUsers() bool { return t.ClientCertAuth || t.ClusterKey != "" }

// ChecksAddress reports whether a client's certificate must match its address. That would prove
// nothing about a holder of the cluster key, and would fail behind NAT.
func (t *TLS) ChecksAddress() bool { return !t.SkipClientSANVerification && t.ClusterKey == "" }

// ServesTLS reports whether one of the client, HTTP or metrics URLs asks for TLS.
func (c *Config) ServesTLS() bool {
	return slices.ContainsFunc(slices.Concat(c.ListenClientURLs, c.ListenClientHTTPURLs, c.ListenMetricsURLs), UsesTLS)
}

// TLSVersions returns the lowest and the highest TLS version as constants of crypto/tls. 0 leaves
// the choice to crypto/tls.
func (c *Config) TLSVersions() (lowest, highest uint16, err error) {
	if lowest, err = tlsutil.GetTLSVersion(c.TLSMinVersion); err != nil {
		return 0, 0, err
	}
	highest, err = tlsutil.GetTLSVersion(c.TLSMaxVersion)
	return lowest, highest, err
}

// CipherSuiteIDs returns the CipherSuites as constants of crypto/tls, nil for its default.
func (c *Config) CipherSuiteIDs() ([]uint16, error) {
	if len(c.CipherSuites) == 0 {
		return nil, nil
	}
	return tlsutil.GetCipherSuites(c.CipherSuites)
}

// checkTLS returns an error if the TLS versions, cipher suites or certificates contradict each
// other or the URLs.
func (c *Config) checkTLS() error {
	lowest, highest, err := c.TLSVersions()
	if err != nil {
		return err
	}
	if highest != 0 && lowest > highest {
		return fmt.Errorf("min version (%s) is greater than max version (%s)", c.TLSMinVersion, c.TLSMaxVersion)
	}
	if _, err := c.CipherSuiteIDs(); err != nil {
		return err
	}
	return c.checkCertificates()
}

// checkCertificates returns an error if a listen URL requires TLS but the member has no certificate
// for it. The texts are those of etcd.
func (c *Config) checkCertificates() error {
	if !c.ClientTLS.HasCertificate() && !c.ClientTLS.AutoTLS {
		for _, u := range slices.Concat(c.ListenClientURLs, c.ListenClientHTTPURLs) {
			if UsesTLS(u) {
				return fmt.Errorf(
					"TLS key/cert (--cert-file, --key-file) must be provided for client url %s with HTTPS scheme",
					u.String())
			}
		}
		if slices.ContainsFunc(c.ListenMetricsURLs, UsesTLS) {
			return errors.New("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")
		}
	}

	if !c.PeerTLS.HasCertificate() && !c.PeerTLS.AutoTLS {
		for _, u := range c.ListenPeerURLs {
			if UsesTLS(u) {
				return fmt.Errorf("cannot listen on TLS for %s: KeyFile and CertFile are not presented", BindAddress(u))
			}
		}
	}
	return nil
}

// addTLSWarnings adds a notice for each TLS setting that has no effect because of another setting,
// or because a URL does not use TLS.
func (c *Config) addTLSWarnings(notices *Notices) {
	if lowest, _, err := c.TLSVersions(); err == nil && lowest == tls.VersionTLS13 && len(c.CipherSuites) > 0 {
		notices.warn(
			"--cipher-suites has no effect with --tls-min-version=TLS1.3, whose suites cannot be chosen; leave it out")
	}

	// --join replaces the default URLs later, by ones whose scheme fits the certificates.
	listens := *c
	if len(c.Join) > 0 {
		listens.completeJoin()
	}

	// The same checks apply to the peer listeners and to the client listeners. role, scheme, flag
	// and field only fill in the texts of the warnings; field is the name of the URL's log field.
	for _, side := range []struct {
		role, scheme, flag, field string
		tls                       *TLS
		urls                      []url.URL
	}{
		{"peer", "HTTP", "--peer-client-cert-auth", "peer-url", &c.PeerTLS, listens.ListenPeerURLs},
		{"client", "http or unix", "--client-cert-auth", "client-url", &c.ClientTLS,
			slices.Concat(listens.ListenClientURLs, c.ListenClientHTTPURLs)},
	} {
		if side.tls.AutoTLS && side.tls.HasCertificate() {
			notices.warn("ignoring " + side.role + " auto TLS since certs given")
		}

		for _, u := range side.urls {
			if UsesTLS(u) {
				continue
			}
			if side.tls.HasCertificate() || side.tls.AutoTLS {
				notices.warn("scheme is "+side.scheme+
					" while key and cert files are present; ignoring key and cert files",
					zap.String(side.field, u.String()))
			}
			if side.tls.ClientCertAuth {
				notices.warn("scheme is "+side.scheme+" while "+side.flag+
					" is enabled; ignoring client cert auth for this URL",
					zap.String(side.field, u.String()))
			}
		}
	}
}
