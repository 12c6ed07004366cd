package certs

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
)

// errNotAllowed is etcd's text for a certificate without an allowed name.
var errNotAllowed = errors.New("client certificate authentication failed")

// errNotOwnCertificate is the error of a connection to this member's own address on which the
// server shows another certificate.
var errNotOwnCertificate = errors.New("certs: the server does not show this member's own certificate")

// ServerConfig returns the TLS configuration of a listener. protocols are those that it offers, the
// most preferred first. Each handshake uses the contents that the files have when it begins. With
// checkAddress, a client's certificate must also match the address from which the client connects.
func (s *Store) ServerConfig(checkAddress bool, protocols ...string) *tls.Config {
	base := s.baseConfig()
	base.NextProtos = protocols
	if s.requiresClientCert() {
		base.ClientAuth = tls.RequireAndVerifyClientCert
	}

	// The listener uses outer only to call GetConfigForClient. That function gives each handshake
	// its own configuration, with the present contents of the files.
	outer := base.Clone()
	outer.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		current := s.checkFiles()
		cfg := base.Clone()
		cfg.Certificates = []tls.Certificate{*current.certificateAt(s.slots.server)}
		if s.slots.trusted != noSlot {
			cfg.ClientCAs = current.authoritiesAt(s.slots.trusted).pool
		}

		// crypto/tls also calls VerifyConnection when a session is resumed. So a revocation applies
		// to resumed sessions too.
		cfg.VerifyConnection = func(cs tls.ConnectionState) error {
			if len(cs.PeerCertificates) == 0 {
				return nil // the configuration requires no certificate
			}
			if err := s.checkNames(cs.VerifiedChains); err != nil {
				return err
			}
			if checkAddress {
				if err := s.checkAddress(hello.Context(), cs.PeerCertificates[0], hello.Conn.RemoteAddr()); err != nil {
					return err
				}
			}
			if err := s.checkIssue(IssueOf(cs.PeerCertificates[0])); err != nil {
				s.rememberRevoked(cs.PeerCertificates[0], hello.Conn.RemoteAddr())
				return err
			}
			return s.checkRevoked(current, cs.PeerCertificates, cs.VerifiedChains)
		}
		return cfg, nil
	}
	return outer
}

// baseConfig returns the part of the TLS configuration that is the same for servers and clients.
func (s *Store) baseConfig() *tls.Config {
	lowest := cmp.Or(s.cfg.MinVersion, tls.VersionTLS12)
	return &tls.Config{
		MinVersion:   lowest,
		MaxVersion:   s.cfg.MaxVersion,
		CipherSuites: s.cfg.CipherSuites,
		Time:         s.cfg.Now,
	}
}

func (s *Store) requiresClientCert() bool { return s.slots.trusted != noSlot || s.cfg.ClientCertAuth }

// ClientConfig returns the TLS configuration for outgoing connections. The caller must set
// ServerName if its dialer does not.
//
// The configuration has the authorities and revocations that the files contain now, and does not
// follow later changes of them. So the caller needs a new configuration for each connection, or
// whenever Generation changes. Only the client certificate is looked up at each handshake.
func (s *Store) ClientConfig() *tls.Config {
	cfg := s.baseConfig()
	cfg.ServerName = s.cfg.ServerName
	cfg.InsecureSkipVerify = s.cfg.TrustAnyServer //nolint:gosec // generated certificates cannot be verified

	current := s.checkFiles()
	if s.slots.trusted != noSlot { // otherwise the system's authorities apply
		cfg.RootCAs = current.authoritiesAt(s.slots.trusted).pool
	}
	cfg.GetClientCertificate = s.clientCertificate
	cfg.VerifyConnection = func(cs tls.ConnectionState) error {
		if err := s.checkNames(cs.VerifiedChains); err != nil {
			return err
		}
		return s.checkRevoked(current, cs.PeerCertificates, cs.VerifiedChains)
	}
	return cfg
}

// VerifyingConfig is ClientConfig for connections that carry the tokens of users. It always
// verifies the server, even if this member's own certificate is generated. It ignores the allowed
// names, which are those of clients.
func (s *Store) VerifyingConfig() *tls.Config {
	cfg, current := s.ClientConfig(), s.checkFiles()
	cfg.InsecureSkipVerify = false
	cfg.VerifyConnection = func(cs tls.ConnectionState) error {
		return s.checkRevoked(current, cs.PeerCertificates, cs.VerifiedChains)
	}
	return cfg
}

// LoopbackConfig returns the TLS configuration for connections of this member to itself. It accepts
// only the member's own certificate, whatever its names and authority are.
func (s *Store) LoopbackConfig() *tls.Config {
	cfg := s.baseConfig()
	cfg.InsecureSkipVerify = true //nolint:gosec // VerifyConnection compares the certificate
	cfg.GetClientCertificate = s.clientCertificate
	cfg.VerifyConnection = func(cs tls.ConnectionState) error {
		own := s.checkFiles().certificateAt(s.slots.server).Certificate[0]
		if len(cs.PeerCertificates) == 0 || !bytes.Equal(cs.PeerCertificates[0].Raw, own) {
			return errNotOwnCertificate
		}
		return nil
	}
	return cfg
}

// clientCertificate returns the newest certificate for outgoing connections. crypto/tls calls it at
// each handshake.
func (s *Store) clientCertificate(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	slot := s.slots.server
	if s.slots.client != noSlot {
		slot = s.slots.client
	}
	return s.checkFiles().certificateAt(slot), nil
}

// checkNames returns an error unless a verified leaf certificate has one of the allowed names.
func (s *Store) checkNames(chains [][]*x509.Certificate) error {
	if len(s.cfg.AllowedCNs) == 0 && len(s.cfg.AllowedHostnames) == 0 {
		return nil
	}
	for _, chain := range chains {
		if len(chain) > 0 && s.hasAllowedName(chain[0]) {
			return nil
		}
	}
	return errNotAllowed
}

// hasAllowedName reports whether a certificate has one of AllowedCNs or AllowedHostnames.
func (s *Store) hasAllowedName(leaf *x509.Certificate) bool {
	return slices.Contains(s.cfg.AllowedCNs, leaf.Subject.CommonName) ||
		slices.ContainsFunc(s.cfg.AllowedHostnames, func(name string) bool { return leaf.VerifyHostname(name) == nil })
}

// checkAddress returns an error if the certificate of a client does not match the client's address.
func (s *Store) checkAddress(ctx context.Context, leaf *x509.Certificate, remote net.Addr) error {
	tcp, ok := remote.(*net.TCPAddr)
	if !ok {
		return nil // a socket file has no address
	}
	return checkAddress(ctx, s.cfg.Resolver, leaf, tcp.IP.String())
}

// maxNames is the number of DNS names in a client's certificate that are checked. Looking up a name
// can take seconds, so a certificate with many names would block the handshake.
const maxNames = 100

// Resolver finds the names of addresses and the addresses of names, as *net.Resolver does.
type Resolver interface {
	LookupAddr(ctx context.Context, address string) (names []string, err error)
	LookupHost(ctx context.Context, host string) (addresses []string, err error)
}

// checkAddress returns an error unless a certificate may be used from the address ip. The
// certificate must list ip, or one of its first maxNames DNS names must belong to ip. A certificate
// with neither addresses nor names may be used from anywhere. The rules and error texts are etcd's.
func checkAddress(ctx context.Context, r Resolver, leaf *x509.Certificate, ip string) error {
	if len(leaf.IPAddresses) > 0 {
		err := leaf.VerifyHostname(ip) // compares an IP address only with leaf.IPAddresses
		if err == nil {
			return nil
		}
		if len(leaf.DNSNames) == 0 {
			return err
		}
		// No address matches, but one of the names may still match.
	}
	if len(leaf.DNSNames) == 0 {
		return nil // the certificate has neither addresses nor names
	}

	found, err := matchesAddress(ctx, r, ip, leaf.DNSNames[:min(len(leaf.DNSNames), maxNames)])
	if found {
		return nil
	}
	if err != nil {
		return fmt.Errorf("tls: %q does not match any of DNSNames %q (%w)", ip, leaf.DNSNames, err)
	}
	return fmt.Errorf("tls: %q does not match any of DNSNames %q", ip, leaf.DNSNames)
}

// matchesAddress reports whether one of the allowed DNS names belongs to the IP address. A name
// belongs to it if a reverse lookup of ip returns the name, or if the name resolves to ip.
// Wildcards such as *.example.com can match only in the reverse lookup. If no name matches, err is
// the error of the last failed lookup, if any.
func matchesAddress(ctx context.Context, r Resolver, ip string, allowed []string) (found bool, err error) {
	var names, suffixes []string
	for _, name := range allowed {
		if rest, wildcard := strings.CutPrefix(name, "*"); wildcard && strings.HasPrefix(rest, ".") {
			suffixes = append(suffixes, rest)
		} else {
			names = append(names, name)
		}
	}

	// A failed reverse lookup does not end the search: a forward lookup may still match.
	reverse, err := r.LookupAddr(ctx, ip)
	for _, name := range reverse {
		name = strings.TrimSuffix(name, ".")
		if slices.Contains(names, name) ||
			slices.ContainsFunc(suffixes, func(s string) bool { return strings.HasSuffix(name, s) }) {
			return true, nil
		}
	}

	for _, name := range names {
		addresses, lookupErr := r.LookupHost(ctx, name)
		if lookupErr != nil {
			err = lookupErr
		}
		if slices.Contains(addresses, ip) {
			return true, nil
		}
	}
	return false, err
}
