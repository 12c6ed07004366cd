package peers

import (
	"context"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/socket"
	"github.com/dolmen-io/dolmen/internal/certs"
)

// handshakeTimeout limits a TLS handshake with another member, as in etcd.
const handshakeTimeout = 10 * time.Second

// Dialer opens all connections to other members, for Transport and for Client. Its methods may be
// called from any goroutine.
type Dialer struct {
	lg           *zap.Logger
	certificates *certs.Store // nil without the --peer-* certificates
	source       netip.Addr
	dial         Network
	warnSource   sync.Once
}

// Network opens a connection with the settings of d. SystemNetwork is that of the machine.
type Network func(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error)

// SystemNetwork implements Network.
func SystemNetwork(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	return d.DialContext(ctx, network, address)
}

// NewDialer returns a dialer. certificates has the files of the --peer-* flags, and is nil without
// them. Connections come from the address source. If it is zero, the system chooses the address.
func NewDialer(lg *zap.Logger, network Network, certificates *certs.Store, source netip.Addr) *Dialer {
	return &Dialer{lg: lg, dial: network, certificates: certificates, source: source}
}

// connect opens a connection without TLS. For the network "tcp", address is a host and a port. For
// "unix", it is the name of a socket, or a path that encodeSocketPath has encoded as a host.
//
// A TCP connection has the local address d.source, if that is set. If d.source is unusable, the
// system chooses the local address, and connect logs a warning the first time.
func (d *Dialer) connect(ctx context.Context, network, address string, timeout time.Duration) (net.Conn, error) {
	dialer := net.Dialer{Timeout: timeout}
	if network == "unix" {
		if path, ok := decodeSocketPath(address); ok {
			address = path
		}
		return d.dial(ctx, &dialer, network, address)
	}
	if !d.source.IsValid() {
		return d.dial(ctx, &dialer, network, address)
	}

	bound := dialer
	bound.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(d.source, 0))
	conn, err := d.dial(ctx, &bound, network, address)
	if !isUnusableSource(err) {
		return conn, err
	}

	// d.source is taken from this member's advertised peer URLs. So it may belong to a NAT device,
	// or to another address family than the destination. Dial again without it.
	d.warnSource.Do(func() {
		d.lg.Warn("cannot connect to another member from the advertised peer address; the system chooses the address",
			zap.Stringer("local-address", d.source), zap.Error(err),
			zap.String("advice", "advertise an address of this machine, or turn off SetMemberLocalAddr"))
	})
	return d.dial(ctx, &dialer, network, address)
}

// isUnusableSource reports whether a connection attempt has failed because of its local address.
func isUnusableSource(err error) bool {
	return errs.IsAny(err, syscall.EADDRNOTAVAIL, syscall.EINVAL) || errors.As(err, new(*net.AddrError))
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

	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	secure, err := d.certificates.Handshake(ctx, conn, tls.Client, cfg) // it works on a nil Store too
	if err != nil {
		_ = conn.Close() // the error of the handshake says more
		return nil, err
	}
	return secure, nil
}

// serverName returns the name that the certificate of the member at address must have.
func serverName(address string) string {
	if _, ok := decodeSocketPath(address); ok {
		return "localhost" // a path names no host
	}
	return (&url.URL{Host: address}).Hostname()
}

// dialFunc is the type of the dial functions of an http.Transport.
type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

// dialFuncs returns the functions with which an http.Transport opens connections, without and with
// TLS. They always use network ("tcp" or "unix") and ignore their own network argument, because an
// http.Transport passes "tcp" even for a Unix socket.
//
// timeout limits the time to connect, not counting the TLS handshake. limits applies to each read
// and write on the connection.
func (d *Dialer) dialFuncs(network string, timeout time.Duration, limits deadline.Limits) (plain, secure dialFunc) {
	plain = func(ctx context.Context, _, address string) (net.Conn, error) {
		conn, err := d.connect(ctx, network, address, timeout)
		if err != nil {
			return nil, err
		}
		return limits.Apply(socket.Wrap(conn)), nil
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

// decodeSocketPath returns the path in a host that encodeSocketPath has made.
func decodeSocketPath(address string) (path string, ok bool) {
	encoded, found := strings.CutSuffix(address, socketSuffix)
	if !found {
		return "", false
	}
	decoded, err := hex.DecodeString(encoded)
	return string(decoded), err == nil
}
