package certs

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

const (
	// clientMemory is how long a certificate counts as in use after a handshake, even if the
	// connection has closed. It covers a job that runs once a day.
	clientMemory = 25 * time.Hour

	// maxExpiringClients limits the remembered certificates, and the result of ExpiringClients.
	// Those that expire first are kept.
	maxExpiringClients = 100

	// revokedMemory is how long a refused handshake is reported. gRPC clients retry at least every
	// two minutes.
	revokedMemory = 10 * time.Minute
	// maxRevokedClients limits the remembered handshakes with revoked certificates.
	maxRevokedClients = 100
)

// ClientCertificate is a certificate that a client uses.
type ClientCertificate struct {
	// Subject is shortened. The client may have chosen it, so it can have any characters.
	Subject string
	// Host is the address of one client with the certificate. It is empty for a socket file.
	Host    string
	Expires time.Time
}

// clientUse is a handshake with a client's certificate.
type clientUse struct {
	ClientCertificate
	at time.Time
}

func describeClient(leaf *x509.Certificate, remote net.Addr) ClientCertificate {
	c := ClientCertificate{Subject: fmt.Sprintf("%.200s", leaf.Subject), Expires: leaf.NotAfter}
	if tcp, ok := remote.(*net.TCPAddr); ok {
		c.Host = tcp.IP.String()
	}
	return c
}

// compareClients orders certificates by their expiry. It ignores the hosts.
func compareClients(a, b ClientCertificate) int {
	return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.Subject, b.Subject))
}

// isOwn reports whether a certificate is this member's, whose expiry Collect reports.
func (s *Store) isOwn(leaf *x509.Certificate) bool {
	current := s.latest.Load()
	return slices.ContainsFunc([]int{s.slots.server, s.slots.client}, func(slot int) bool {
		return slot != noSlot && current.chainAt(slot)[0].Equal(leaf)
	})
}

// rememberClient records a handshake if the client's certificate expires soon. It forgets the
// handshakes with the certificates that this one renews. The caller holds the lock of s.open.
func (s *Store) rememberClient(conn *trackedConn) {
	leaf, now := conn.shown[0], s.cfg.Now()
	expiresSoon := leaf.NotAfter.Sub(now) < expiryNotice
	if !expiresSoon && len(s.open.recent) == 0 {
		return
	}

	// A renewed client may have a new address, as a pod does. But certificates without a name have
	// only the address to tell their clients apart.
	use := clientUse{describeClient(leaf, conn.RemoteAddr()), now}
	s.open.recent = slices.DeleteFunc(s.open.recent, func(old clientUse) bool {
		isSameClient := old.Subject == use.Subject && (leaf.Subject.CommonName != "" || old.Host == use.Host)
		return isSameClient && !old.Expires.After(use.Expires) || now.Sub(old.at) > clientMemory
	})
	if !expiresSoon {
		return
	}

	i, _ := slices.BinarySearchFunc(s.open.recent, use, func(a, b clientUse) int {
		return compareClients(a.ClientCertificate, b.ClientCertificate)
	})
	s.open.recent = slices.Insert(s.open.recent, i, use)
	s.open.recent = s.open.recent[:min(len(s.open.recent), maxExpiringClients)]
}

// ExpiringClients returns the certificates of clients that are in use and expire within 30 days, or
// have expired. The first to expire comes first. A nil Store has none.
//
// A certificate is in use while it has a connection. It also is for clientMemory after a handshake,
// unless its client has connected with a renewed one since.
func (s *Store) ExpiringClients() []ClientCertificate {
	if s == nil {
		return nil
	}
	now := s.cfg.Now()

	var all []ClientCertificate
	connected := map[string]*trackedConn{} // one connection for each certificate, by its signature
	s.open.Lock()
	for _, use := range s.open.recent {
		if now.Sub(use.at) <= clientMemory {
			all = append(all, use.ClientCertificate)
		}
	}
	for conn := range s.open.all {
		if leaf := conn.shown[0]; conn.isOfClient && leaf.NotAfter.Sub(now) < expiryNotice {
			connected[string(leaf.Signature)] = conn
		}
	}
	s.open.Unlock()

	for _, conn := range connected {
		all = append(all, describeClient(conn.shown[0], conn.RemoteAddr()))
	}
	slices.SortStableFunc(all, compareClients)
	all = slices.CompactFunc(all, func(a, b ClientCertificate) bool { return compareClients(a, b) == 0 })
	return all[:min(len(all), maxExpiringClients)]
}

// revokedUse is a handshake with a certificate that is revoked by name. Its Subject is that name.
type revokedUse struct {
	clientUse
	issued IssueTime
}

// rememberRevoked records a handshake that checkIssue has refused.
func (s *Store) rememberRevoked(leaf *x509.Certificate, remote net.Addr) {
	use := revokedUse{clientUse: clientUse{describeClient(leaf, remote), s.cfg.Now()}}
	use.Subject, use.issued = IssueOf(leaf)

	s.open.Lock()
	defer s.open.Unlock()
	others := slices.DeleteFunc(s.open.revoked, func(old revokedUse) bool {
		return old.Subject == use.Subject && old.issued == use.issued
	})
	s.open.revoked = slices.Insert(others[:min(len(others), maxRevokedClients-1)], 0, use)
}

// RevokedClients returns the certificates that clients have presented within revokedMemory, and
// that are still revoked by name. Subject is that name. A nil Store has none.
func (s *Store) RevokedClients() (all []ClientCertificate) {
	if s == nil {
		return nil
	}
	s.open.Lock()
	defer s.open.Unlock()
	for _, use := range s.open.revoked {
		if s.cfg.Now().Sub(use.at) <= revokedMemory && s.checkIssue(use.Subject, use.issued) != nil {
			all = append(all, use.ClientCertificate)
		}
	}
	return all
}

// ClientExpiryMetric returns the metric for ExpiringClients. It has no labels, because the names
// and addresses of clients are only for administrators.
func (s *Store) ClientExpiryMetric() prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "dolmen_tls_client_certificate_expiry_seconds",
		Help: "Earliest expiry of the client certificates in use, as Unix time. 0 if none expires within 30 days.",
	}, func() float64 {
		if all := s.ExpiringClients(); len(all) > 0 {
			return float64(all[0].Expires.Unix())
		}
		return 0
	})
}
