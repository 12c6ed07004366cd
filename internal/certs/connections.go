package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"
)

// CheckInterval is how often the owner of a Store calls CloseDistrusted.
const CheckInterval = time.Second

// openConns has the open connections on which the other side has shown a certificate.
type openConns struct {
	sync.Mutex
	all map[*trackedConn]struct{}

	// recent has the handshakes of clients whose certificates expire soon, ordered by the expiry.
	recent []clientUse
	// revoked has the last refused handshake of each revoked certificate, the latest first.
	revoked []revokedUse
}

// trackedConn is the connection below a *tls.Conn. The store forgets it when it is closed.
type trackedConn struct {
	net.Conn
	open *openConns

	// shown and verified are the certificates of the handshake, and their chains to an authority.
	shown    []*x509.Certificate
	verified [][]*x509.Certificate
	// name and issued are the result of IssueOf for the first of shown.
	name   string
	issued IssueTime
	// expires is the latest expiry of the verified chains, zero if there is no chain.
	expires time.Time
	// checked is the generation of the files with which the connection was last compared. It begins
	// at 0, because the files may change during the handshake. The lock of open guards it.
	checked uint64
	// isOfClient is true if the connection counts for ExpiringClients.
	isOfClient bool
}

// NetConn returns the underlying connection.
func (c *trackedConn) NetConn() net.Conn { return c.Conn }

// Close implements net.Conn.
func (c *trackedConn) Close() error {
	c.open.Lock()
	delete(c.open.all, c)
	c.open.Unlock()
	return c.Conn.Close()
}

// Handshake makes a TLS handshake on conn. side is tls.Server or tls.Client. If the other side
// shows a certificate, Handshake records the connection for CloseDistrusted. A nil Store records
// nothing. Handshake also returns the connection after an error, and the caller must always close
// it or its NetConn.
func (s *Store) Handshake(
	ctx context.Context, conn net.Conn, side func(net.Conn, *tls.Config) *tls.Conn, cfg *tls.Config,
) (*tls.Conn, error) {
	if s == nil {
		secure := side(conn, cfg)
		return secure, secure.HandshakeContext(ctx)
	}

	tracked := &trackedConn{Conn: conn, open: &s.open}
	secure := side(tracked, cfg)
	if err := secure.HandshakeContext(ctx); err != nil {
		if IsOtherClusterKey(err) {
			err = fmt.Errorf("%w (the two sides do not have the same cluster key)", err)
		}
		return secure, err
	}

	// A connection without a certificate cannot lose its trust, and is not recorded.
	state := secure.ConnectionState()
	if len(state.PeerCertificates) == 0 {
		return secure, nil
	}

	// A chain expires as soon as one of its certificates does. The connection needs only one valid
	// chain, so it gets the latest expiry of all chains.
	tracked.shown, tracked.verified = state.PeerCertificates, state.VerifiedChains
	for _, chain := range tracked.verified {
		if end := slices.MinFunc(chain, compareExpiry).NotAfter; end.After(tracked.expires) {
			tracked.expires = end
		}
	}

	tracked.name, tracked.issued = IssueOf(tracked.shown[0])
	tracked.isOfClient = s.cfg.Role == "client" && !s.isOwn(tracked.shown[0])

	s.open.Lock()
	defer s.open.Unlock()
	s.open.all[tracked] = struct{}{}
	if tracked.isOfClient {
		s.rememberClient(tracked)
	}
	return secure, nil
}

func compareExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// CloseDistrusted closes each connection that Handshake has recorded if the certificate of the
// other side:
//   - is revoked, by a list or by its name,
//   - has expired, with Config.EndsAtExpiry, or
//   - has no authority in Config.TrustedCAFile any more.
//
// Other changes of the store's files close no connection. A nil Store does nothing.
func (s *Store) CloseDistrusted() {
	if s == nil {
		return
	}
	current, now := s.checkFiles(), s.cfg.Now()
	for _, conn := range s.takeUnchecked(current.generation, now) {
		err := s.checkStillTrusted(current, conn, now)
		if err == nil {
			continue
		}

		fields := []zap.Field{zap.Stringer("remote-addr", conn.RemoteAddr()), LogField(conn.shown), zap.Error(err)}
		if s.cfg.Role == "peer" {
			s.cfg.Logger.Warn("closing a connection with another member, whose certificate is no longer trusted",
				fields...)
		} else {
			s.cfg.Logger.Warn("closing a connection with a client, whose certificate is no longer trusted", fields...)
		}
		_ = conn.Close() // without TLS's close_notify, which could block
	}
}

// takeUnchecked returns the connections that have expired, are revoked by name, or were not yet
// compared with a generation of the files. It marks them as compared.
func (s *Store) takeUnchecked(generation uint64, now time.Time) (unchecked []*trackedConn) {
	s.open.Lock()
	defer s.open.Unlock()
	for conn := range s.open.all {
		if conn.checked != generation || s.hasExpired(conn, now) || s.checkIssue(conn.name, conn.issued) != nil {
			conn.checked = generation
			unchecked = append(unchecked, conn)
		}
	}
	return unchecked
}

func (s *Store) hasExpired(conn *trackedConn, now time.Time) bool {
	return s.cfg.EndsAtExpiry && len(conn.verified) > 0 && now.After(conn.expires)
}

// checkStillTrusted returns the reason for which an open connection must end, nil if there is none.
// current is the present content of the store's files.
func (s *Store) checkStillTrusted(current *fileSet, conn *trackedConn, now time.Time) error {
	if err := s.checkRevoked(current, conn.shown, conn.verified); err != nil {
		return err
	}
	if err := s.checkIssue(conn.name, conn.issued); err != nil {
		return err
	}
	if s.hasExpired(conn, now) {
		return fmt.Errorf("the certificate or its authority has expired at %s", conn.expires.Format(time.RFC3339))
	}

	// Only a connection that was verified with TrustedCAFile can lose its authority.
	hasTrustedCAFile := s.slots.trusted != noSlot
	hasAuthority := hasTrustedCAFile && len(conn.verified) > 0
	if !hasAuthority {
		return nil
	}

	// One trusted certificate in any chain is enough. Search backward, because a chain ends with
	// its authority, which vouchFor recognizes without verifying a signature.
	trusted := current.authoritiesAt(s.slots.trusted)
	for _, cert := range slices.Backward(slices.Concat(conn.verified...)) {
		if trusted.vouchFor(cert) {
			return nil
		}
	}
	return fmt.Errorf("the authority %q is no longer in %s", conn.shown[0].Issuer, s.units[s.slots.trusted].paths[0])
}

// LogField returns a field that names the first of the certificates that the other side has shown.
// It adds nothing to a log line if there is none.
func LogField(shown []*x509.Certificate) zap.Field {
	if len(shown) == 0 {
		return zap.Skip()
	}
	// The other side may have chosen the names, so their length is limited.
	leaf := shown[0]
	return zap.String("certificate",
		fmt.Sprintf("%.200s (serial %.64s of %.200s)", leaf.Subject, leaf.SerialNumber.Text(16), leaf.Issuer))
}
