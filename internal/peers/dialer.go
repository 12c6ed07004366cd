package peers

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/deadline"
)

// handshakeTimeout limits a TLS handshake with another member, as in etcd.
const handshakeTimeout = 10 * time.Second

// Dialer opens all connections to other members, for Transport and for Client. It also keeps track
// of the connections with TLS in both directions, and closes those that lose their trust. Its
// methods may be called from any goroutine.
type Dialer struct {
	lg           *zap.Logger
	certificates *certs.Store // nil without the --peer-* certificates
	source       netip.Addr
	warnSource   sync.Once

	mu struct {
		sync.Mutex
		// open has the connections with TLS. The value is the generation of the certificate files
		// with which a connection was last compared.
		open map[*tls.Conn]uint64
	}
}

// NewDialer returns a dialer. certificates has the files of the --peer-* flags, and is nil without
// them. Connections come from the address source. If it is zero, the system chooses the address.
func NewDialer(lg *zap.Logger, certificates *certs.Store, source netip.Addr) *Dialer {
	d := &Dialer{lg: lg, certificates: certificates, source: source}
	d.mu.open = map[*tls.Conn]uint64{}
	return d
}

// connect opens a connection without TLS. network is "tcp" or "unix", and address is the host of a
// URL that encodeSocketPath has returned.
func (d *Dialer) connect(ctx context.Context, network, address string, timeout time.Duration) (net.Conn, error) {
	dialer := net.Dialer{Timeout: timeout}
	if network == "unix" {
		if path, ok := decodeSocketPath(address); ok {
			address = path
		}
		return dialer.DialContext(ctx, network, address)
	}
	if !d.source.IsValid() {
		return dialer.DialContext(ctx, network, address)
	}

	bound := dialer
	bound.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(d.source, 0))
	conn, err := bound.DialContext(ctx, network, address)
	if !isUnusableSource(err) {
		return conn, err
	}

	// The advertised address may belong to a NAT device, or to another address family.
	d.warnSource.Do(func() {
		d.lg.Warn("cannot connect to another member from the advertised peer address; the system chooses the address",
			zap.Stringer("local-address", d.source), zap.Error(err),
			zap.String("advice", "advertise an address of this machine, or turn off SetMemberLocalAddr"))
	})
	return dialer.DialContext(ctx, network, address)
}

// isUnusableSource reports whether a connection attempt has failed because of its local address.
func isUnusableSource(err error) bool {
	var otherFamily *net.AddrError
	return errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EINVAL) || errors.As(err, &otherFamily)
}

// secure makes the TLS handshake on a connection to address, with the certificate files as they are
// now. After an error, conn is closed.
func (d *Dialer) secure(ctx context.Context, conn net.Conn, address string) (net.Conn, error) {
	cfg := &tls.Config{MinVersion: tls.VersionTLS12}
	if d.certificates != nil {
		cfg = d.certificates.ClientConfig()
	}
	if cfg.ServerName == "" {
		cfg.ServerName = serverName(address)
	}

	tracked := &trackedConn{Conn: conn, dialer: d}
	tracked.secure = tls.Client(tracked, cfg)
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	if err := tracked.secure.HandshakeContext(ctx); err != nil {
		_ = conn.Close() // the error of the handshake says more
		return nil, err
	}

	d.track(tracked.secure)
	return tracked.secure, nil
}

// serverName returns the name that the certificate of the member at address must have.
func serverName(address string) string {
	if _, ok := decodeSocketPath(address); ok {
		return "localhost" // a path names no host
	}
	return (&url.URL{Host: address}).Hostname()
}

// trackedConn is the connection below secure. The dialer forgets secure when it is closed.
type trackedConn struct {
	net.Conn
	dialer *Dialer
	secure *tls.Conn
}

// Close implements net.Conn.
func (c *trackedConn) Close() error {
	c.dialer.forget(c.secure)
	return c.Conn.Close()
}

// TrackAccepted is the ConnState function of the HTTP server on the peer URLs. It makes
// CloseDistrusted check the connections that other members have opened. The listener must have
// completed their handshakes.
func (d *Dialer) TrackAccepted(conn net.Conn, state http.ConnState) {
	secure, ok := conn.(*tls.Conn)
	switch {
	case !ok:
	case state == http.StateNew:
		d.track(secure)
	case state == http.StateClosed || state == http.StateHijacked:
		d.forget(secure)
	}
}

// track records a connection with the first generation. So it is compared with the files even if
// they have changed during its handshake.
func (d *Dialer) track(conn *tls.Conn) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mu.open[conn] = 0
}

func (d *Dialer) forget(conn *tls.Conn) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.mu.open, conn)
}

// CloseDistrusted closes the connections on which the other side has shown a certificate that is
// now revoked, or whose authority is no longer trusted. All other connections stay open, whatever
// has changed in the files.
func (d *Dialer) CloseDistrusted() {
	if d.certificates == nil {
		return
	}
	for _, conn := range d.takeUnchecked(d.certificates.Generation()) {
		if err := d.certificates.CheckStillTrusted(conn.ConnectionState()); err != nil {
			d.lg.Warn("closing a connection with another member, whose certificate is no longer trusted",
				zap.Stringer("remote-addr", conn.RemoteAddr()), zap.Error(err))
			_ = conn.NetConn().Close() // without TLS's close_notify, which could block
		}
	}
}

// takeUnchecked returns the connections that were not yet compared with a generation of the
// certificate files, and marks them as compared.
func (d *Dialer) takeUnchecked(generation uint64) (unchecked []*tls.Conn) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for conn, checked := range d.mu.open {
		if checked != generation {
			d.mu.open[conn] = generation
			unchecked = append(unchecked, conn)
		}
	}
	return unchecked
}

// dialFunc is the type of the dial functions of an http.Transport.
type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// dialFuncs returns the functions with which an http.Transport opens connections on a network,
// without and with TLS.
func (d *Dialer) dialFuncs(network string, timeout time.Duration, limits deadline.Limits) (plain, secure dialFunc) {
	plain = func(ctx context.Context, _, address string) (net.Conn, error) {
		conn, err := d.connect(ctx, network, address, timeout)
		if err != nil {
			return nil, err
		}
		return limits.Apply(conn), nil
	}
	secure = func(ctx context.Context, _, address string) (net.Conn, error) {
		conn, err := plain(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return d.secure(ctx, conn, address)
	}
	return plain, secure
}

// probe opens a connection to a peer URL, and closes it again.
func (d *Dialer) probe(ctx context.Context, peerURL string, timeout time.Duration) error {
	u, err := url.Parse(encodeSocketPath(peerURL))
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBadURL, err)
	}
	conn, err := d.connect(ctx, networkOf(u), u.Host, timeout)
	if err != nil {
		return err
	}
	return conn.Close()
}

// networkOf returns the network of a peer URL, "tcp" or "unix".
func networkOf(u *url.URL) string {
	if strings.HasPrefix(u.Scheme, "unix") {
		return "unix"
	}
	return "tcp"
}

// socketSuffix ends a host that encodeSocketPath has made.
const socketSuffix = ".socket-path:0"

// encodeSocketPath moves the path of a URL such as unix:///run/peer.sock into its host, because
// requests need the path for themselves. It returns all other URLs unchanged, also those such as
// unix://localhost:2380, whose host and port are the name of a socket in the working directory.
func encodeSocketPath(peerURL string) string {
	if !strings.HasPrefix(peerURL, "unix") {
		return peerURL
	}
	u, err := url.Parse(peerURL)
	if err != nil || u.Path == "" && u.Port() != "" {
		return peerURL
	}
	return u.Scheme + "://" + hex.EncodeToString([]byte(u.Host+u.Path)) + socketSuffix
}

// encodeSocketPaths applies encodeSocketPath to each URL.
func encodeSocketPaths(urls []string) []string {
	encoded := make([]string, len(urls))
	for i, u := range urls {
		encoded[i] = encodeSocketPath(u)
	}
	return encoded
}

// decodeSocketPath returns the path in a host that encodeSocketPath has made.
func decodeSocketPath(address string) (path string, ok bool) {
	encoded, found := strings.CutSuffix(address, socketSuffix)
	if !found {
		return "", false
	}
	decoded, err := hex.DecodeString(encoded)
	return string(decoded), err == nil
}
