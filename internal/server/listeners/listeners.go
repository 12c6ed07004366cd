// Package listeners binds the addresses of a member, loads their TLS certificates, and serves them.
//
// A member binds its addresses first (Bind), so that a mistake in them leaves the data untouched.
// Server then serves other members and metrics at once, and clients when the member is ready. Until
// then, it answers only `dolmen status` at the client URLs.
package listeners

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
)

// Set holds the bound addresses of a member, and their TLS certificates.
type Set struct {
	lg *zap.Logger

	// Registry gets the metrics of certificates.
	Registry *prometheus.Registry

	// files gets the generated certificates. If it is nil, none are generated.
	files files.System

	Client, ClientHTTP, Metrics, Peer []*Listener

	// ClientTLS and PeerTLS hold the certificates. Each is nil if its role has none.
	ClientTLS, PeerTLS *certs.Store

	// PeerDialer opens all connections to other members, with PeerTLS. LoadCertificates sets it.
	PeerDialer *peers.Dialer
}

// Listener is a bound address. Several client URLs may share it, with and without TLS.
type Listener struct {
	net.Listener
	URL url.URL // the first URL with this address

	// Plain enables connections without TLS, and Secure enables connections with TLS. Both may be
	// set.
	Plain, Secure bool
}

// PeerListeners returns the listeners of the peer URLs for package start. A member that is about to
// found a cluster listens there for a moment, to notice members of an existing cluster that know
// it.
func (l *Set) PeerListeners() (all []start.PeerListener) {
	for _, bound := range l.Peer {
		p := start.PeerListener{Listener: bound.Listener}
		if bound.Secure {
			p.TLS = l.PeerTLS.ServerConfig(false, protocolHTTP1)
		}
		all = append(all, p)
	}
	return all
}

// enableScheme enables connections with or without TLS, as the scheme of u says.
func (l *Listener) enableScheme(u url.URL) {
	if config.UsesTLS(u) {
		l.Secure = true
	} else {
		l.Plain = true
	}
}

// Bind binds the addresses of the --listen-* flags, but accepts no connections yet. URLs of the
// same flag share a listener if they have the same address. A peer listener cannot serve both TLS
// and plain connections, so peer URLs share one only if they also have the same scheme.
//
// fsys is the file system on which LoadCertificates writes generated certificates.
func Bind(cfg *config.Config, fsys files.System, lg *zap.Logger) (l *Set, err error) {
	l = &Set{lg: lg, files: fsys, Registry: prometheus.NewRegistry()}
	for _, group := range []struct {
		urls []url.URL
		into *[]*Listener
		flag string
		// mixed allows a listener to serve connections both with and without TLS.
		mixed bool
	}{
		{cfg.ListenPeerURLs, &l.Peer, "--listen-peer-urls", false},
		{cfg.ListenClientURLs, &l.Client, "--listen-client-urls", true},
		{cfg.ListenClientHTTPURLs, &l.ClientHTTP, "--listen-client-http-urls", true},
		{cfg.ListenMetricsURLs, &l.Metrics, "--listen-metrics-urls", true},
	} {
		for _, u := range group.urls {
			canShare := func(bound *Listener) bool {
				sameAddress := config.BindAddress(bound.URL) == config.BindAddress(u)
				return sameAddress && (group.mixed || bound.URL.Scheme == u.Scheme)
			}
			if i := slices.IndexFunc(*group.into, canShare); i >= 0 {
				(*group.into)[i].enableScheme(u)
				continue
			}

			ln, err := bindURL(lg, u, socketOptions(cfg))
			if err != nil {
				return nil, errors.Join(fmt.Errorf("listen on %s of %s: %w", u.String(), group.flag, err), l.Close())
			}
			bound := &Listener{Listener: ln, URL: u}
			bound.enableScheme(u)
			*group.into = append(*group.into, bound)
		}
	}
	return l, nil
}

// socketOptions returns the socket options that the configuration sets on listeners.
func socketOptions(cfg *config.Config) (options []int) {
	if cfg.SocketReusePort {
		options = append(options, unix.SO_REUSEPORT)
	}
	if cfg.SocketReuseAddress {
		options = append(options, unix.SO_REUSEADDR)
	}
	return options
}

// bindURL binds the TCP address or the unix socket that u names. For a unix socket, it creates the
// directory and removes a socket file that a killed process has left behind. It fails if another
// process still uses the socket. options are socket options, and apply only to TCP.
func bindURL(lg *zap.Logger, u url.URL, options []int) (net.Listener, error) {
	if !strings.HasPrefix(u.Scheme, "unix") {
		return bindTCP(u.Host, options)
	}

	// If path accepts a connection, a running process uses it.
	path := config.BindAddress(u)
	if c, err := net.Dial("unix", path); err == nil {
		return nil, errors.Join(errors.New("the socket is in use"), c.Close())
	}
	if err := clearSocketPath(lg, path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	return net.Listen("unix", path)
}

// ErrNotSocket says that a unix URL names a file that must not be replaced by a socket.
var ErrNotSocket = errors.New("exists and is not a socket; correct the URL, or move the file away")

// clearSocketPath removes a stale socket. With a warning, it also removes a placeholder that holds
// no data, such as the empty file that mktemp leaves. It refuses other files.
func clearSocketPath(lg *zap.Logger, path string) error {
	info, err := os.Lstat(path)
	if err != nil {
		return err
	}
	mode := info.Mode()
	if mode.IsRegular() && info.Size() > 0 || mode&fs.ModeDevice != 0 {
		return fmt.Errorf("%q %w", path, ErrNotSocket)
	}

	switch err := os.Remove(path); {
	case errors.Is(err, fs.ErrExist): // a directory that is not empty
		return fmt.Errorf("%q %w", path, ErrNotSocket)
	case err != nil:
		return err
	case mode&fs.ModeSocket == 0:
		lg.Warn("replaced an empty file or a link by the socket of a unix URL", zap.String("path", path))
	}
	return nil
}

// bindTCP binds a TCP address, after it has turned the given socket options on.
func bindTCP(address string, options []int) (net.Listener, error) {
	lc := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		var errs []error
		err := c.Control(func(fd uintptr) {
			for _, option := range options {
				errs = append(errs, unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, option, 1))
			}
		})
		return errors.Join(append(errs, err)...)
	}}
	return lc.Listen(context.Background(), "tcp", address)
}

// ClientURLs returns a URL for each client listener. If a listener accepts connections with and
// without TLS, its URL is the one without TLS.
func (l *Set) ClientURLs() (urls []string) {
	for _, bound := range l.Client {
		scheme, network := "http://", "unix:"
		if !bound.Plain {
			scheme, network = "https://", "unixs:"
		}
		if strings.HasPrefix(bound.URL.Scheme, "unix") {
			urls = append(urls, network+bound.Addr().String())
		} else {
			urls = append(urls, scheme+bound.Addr().String())
		}
	}
	return urls
}

// Close releases the addresses.
func (l *Set) Close() error {
	var errs []error
	for _, bound := range slices.Concat(l.Peer, l.Client, l.ClientHTTP, l.Metrics) {
		errs = append(errs, bound.Close())
	}
	return errors.Join(errs...)
}

// GeneratedDir is the directory of generated certificates, inside the data directory.
const GeneratedDir = "fixtures"

// The protocols that listeners offer in TLS handshakes.
const (
	protocolHTTP2 = "h2"
	protocolHTTP1 = "http/1.1"
)

// LoadCertificates loads the certificates of the listeners with TLS, or generates them if the flags
// say so. It writes generated certificates to the data directory, so the member must have locked
// the directory before. It also creates PeerDialer on network, with or without certificates.
func (l *Set) LoadCertificates(cfg *config.Config, network peers.Network) (err error) {
	if cfg.ServesTLS() {
		hosts := hostsOf(cfg.ListenClientURLs, cfg.ListenClientHTTPURLs)
		if l.ClientTLS, err = l.openCertificates(cfg, "client", cfg.ClientTLS, hosts); err != nil {
			return err
		}
		if err := l.Registry.Register(l.ClientTLS.ClientExpiryMetric()); err != nil {
			return fmt.Errorf("register metrics of certificates: %w", err)
		}
	}

	// Connections to other members need the certificates even if this member's own peer URLs do not
	// use TLS.
	if cfg.PeerTLS.HasCertificate() || cfg.PeerTLS.AutoTLS {
		if l.PeerTLS, err = l.openCertificates(cfg, "peer", cfg.PeerTLS, hostsOf(cfg.ListenPeerURLs)); err != nil {
			return err
		}
	}
	l.PeerDialer = peers.NewDialer(l.lg, network, l.PeerTLS, cfg.PeerSourceAddress())
	return nil
}

// NewReadOnlyDialer returns the PeerDialer that a start would have, but binds no address, generates
// no certificate and logs nothing.
func NewReadOnlyDialer(cfg *config.Config) (*peers.Dialer, error) {
	l := &Set{lg: zap.NewNop(), Registry: prometheus.NewRegistry()}
	err := l.LoadCertificates(cfg, peers.SystemNetwork)
	return l.PeerDialer, err
}

// CoverAddresses makes certificates from the cluster key valid for the final URLs in cfg, and for
// the peer URLs by which the cluster knows this member. The settings may no longer have those.
func (l *Set) CoverAddresses(cfg *config.Config, storedURLs []string) error {
	hosts := cfg.CertificateHosts()
	for _, text := range storedURLs {
		if u, err := url.Parse(text); err == nil {
			hosts = append(hosts, u.Hostname())
		}
	}
	return errors.Join(l.ClientTLS.AddHosts(hosts), l.PeerTLS.AddHosts(hosts))
}

// CheckCertificates returns an error if a start could not load the TLS files that cfg names.
func CheckCertificates(cfg *config.Config) error {
	l := &Set{lg: zap.NewNop(), Registry: prometheus.NewRegistry()}
	var clientErr, peerErr error
	if cfg.ServesTLS() && cfg.ClientTLS.HasCertificate() {
		_, clientErr = l.openCertificates(cfg, "client", cfg.ClientTLS, nil)
	}
	if cfg.PeerTLS.HasCertificate() {
		_, peerErr = l.openCertificates(cfg, "peer", cfg.PeerTLS, nil)
	}
	return cmp.Or(clientErr, peerErr)
}

// hostsOf returns the hosts of URLs, for which a certificate is generated.
func hostsOf(lists ...[]url.URL) (hosts []string) {
	for _, u := range slices.Concat(lists...) {
		hosts = append(hosts, u.Host)
	}
	return hosts
}

// openCertificates opens the certificate store for a role, "client" or "peer", and registers its
// metrics. t has the TLS flags of that role. If they name no certificate, openCertificates
// generates a self-signed one for hosts in the data directory, and ignores the rest of t.
func (l *Set) openCertificates(
	cfg *config.Config, role string, t config.TLS, hosts []string,
) (*certs.Store, error) {
	generated := !t.HasCertificate()
	if generated {
		dir := filepath.Join(cfg.DataDir, GeneratedDir, role)
		certFile, keyFile, found := certs.FindSelfSigned(dir, time.Now())
		if l.files != nil {
			var err error
			certFile, keyFile, err = certs.GenerateSelfSigned(
				l.files, dir, hosts, cfg.SelfSignedCertValidity, time.Now(), l.lg)
			if err != nil {
				return nil, fmt.Errorf("failed to get %s self-signed certs: %w", role, err)
			}
		} else if !found {
			return nil, nil // the start will generate one
		}
		// No CA has signed a generated certificate, so none is trusted. This member then does not
		// verify the servers to which it connects (TrustAnyServer below).
		t = config.TLS{CertFile: certFile, KeyFile: keyFile}
	}

	suites, err := cfg.CipherSuiteIDs()
	if err != nil {
		return nil, err
	}
	if len(t.CipherSuites) > 0 {
		suites = t.CipherSuites
	}
	lowest, highest, err := cfg.TLSVersions()
	if err != nil {
		return nil, err
	}

	source := zap.String("tls-info", fmt.Sprintf(
		"cert = %s, key = %s, client-cert=%s, client-key=%s, trusted-ca = %s, client-cert-auth = %v, crl-file = %s",
		t.CertFile, t.KeyFile, t.ClientCertFile, t.ClientKeyFile, t.TrustedCAFile, t.ClientCertAuth, t.CRLFile))
	var issuedFor []string
	if t.ClusterKey != "" {
		source = zap.String("cluster-key", t.ClusterKey)
		issuedFor = slices.Concat(cfg.CertificateHosts(), certs.MachineHosts())
	}
	l.lg.Info("starting with "+role+" TLS", source, zap.Strings("cipher-suites", cfg.CipherSuites))

	store, err := certs.Open(certs.Config{
		Role: role,
		Files: certs.Files{
			ClusterKeyFile: t.ClusterKey,
			CertFile:       t.CertFile,
			KeyFile:        t.KeyFile,
			ClientCertFile: t.ClientCertFile,
			ClientKeyFile:  t.ClientKeyFile,
			TrustedCAFile:  t.TrustedCAFile,
			CRLFile:        t.CRLFile,
			OtherCRLFile:   otherCRLFile(cfg, role),
		},
		Hosts:            issuedFor,
		ClientCertAuth:   t.ClientCertAuth,
		AllowedCNs:       t.AllowedCNs,
		AllowedHostnames: t.AllowedHostnames,
		TrustAnyServer:   generated || t.TrustAnyServer,
		ServerName:       cmp.Or(serverName(cfg, role), t.ServerName),
		EndsAtExpiry:     role == "client" && cfg.StrictSecurity,
		CipherSuites:     suites,
		MinVersion:       lowest,
		MaxVersion:       highest,
		Logger:           l.lg,
		Now:              time.Now,
		Resolver:         net.DefaultResolver,
	})
	if err != nil {
		return nil, err
	}

	if err := l.Registry.Register(store); err != nil {
		return nil, fmt.Errorf("register metrics of certificates: %w", err)
	}
	return store, nil
}

// otherCRLFile returns the file with the revocation lists of the other role, "" if that role uses
// none.
func otherCRLFile(cfg *config.Config, role string) string {
	switch {
	case role == "client" && cfg.PeerTLS.HasCertificate():
		return cfg.PeerTLS.CRLFile
	case role == "peer" && cfg.ServesTLS() && cfg.ClientTLS.HasCertificate():
		return cfg.ClientTLS.CRLFile
	}
	return ""
}

// serverName returns the name that must be in the certificates of other members. If it is "", the
// certificates must have the host of the member's URL. As in etcd, members that were found by DNS
// discovery need the discovery domain, unless --peer-trusted-ca-file is set.
func serverName(cfg *config.Config, role string) string {
	if role == "peer" && !cfg.PeerTLS.HasAuthority() {
		return cfg.Discovery.SRVDomain
	}
	return ""
}

// anyClientAddress, as the argument checkAddress of clientTLSConfig, accepts a client's certificate
// from any address.
const anyClientAddress = false

// clientTLSConfig returns the TLS configuration of a client listener, nil if the listener does not
// use TLS. checkAddress says whether a client's address must match its certificate. protocols are
// those offered in the TLS handshake.
func (l *Set) clientTLSConfig(of *Listener, checkAddress bool, protocols ...string) *tls.Config {
	if !of.Secure {
		return nil
	}
	return l.ClientTLS.ServerConfig(checkAddress, protocols...)
}

// WithClientTLS returns a listener for clients or metrics that a plain HTTP server can serve. It
// demands TLS, unless one of its URLs has none.
func (l *Set) WithClientTLS(of *Listener) net.Listener {
	if of.Plain || !of.Secure {
		return of.Listener
	}
	return tls.NewListener(of.Listener, l.clientTLSConfig(of, anyClientAddress, protocolHTTP1))
}

// WithBoundPorts returns a copy of the configuration in which no advertised URL has port 0. A
// listen URL with port 0 lets the system choose a port, and the advertised URLs need the chosen
// one: that of the first client or peer listener with port 0.
func (l *Set) WithBoundPorts(cfg *config.Config) *config.Config {
	bound := *cfg
	bound.AdvertiseClientURLs = withPort(cfg.AdvertiseClientURLs, boundPort(l.Client))
	bound.AdvertisePeerURLs = withPort(cfg.AdvertisePeerURLs, boundPort(l.Peer))
	if cfg.InitialCluster == cfg.InitialClusterFromName() { // it has only the advertised peer URLs of this member
		bound.InitialCluster = bound.InitialClusterFromName()
	}
	return &bound
}

// boundPort returns the port of the first listener whose URL has port 0, "" if there is none.
func boundPort(bound []*Listener) string {
	for _, l := range bound {
		if addr, ok := l.Addr().(*net.TCPAddr); ok && l.URL.Port() == "0" {
			return strconv.Itoa(addr.Port)
		}
	}
	return ""
}

// withPort returns the URLs with port in the place of port 0. If port is "", it returns them
// unchanged.
func withPort(urls []url.URL, port string) []url.URL {
	if port == "" {
		return urls
	}
	out := make([]url.URL, 0, len(urls))
	for _, u := range urls {
		if u.Port() == "0" {
			u.Host = net.JoinHostPort(u.Hostname(), port)
		}
		out = append(out, u)
	}
	return out
}
