package remote

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Connection is a gRPC connection to one member, which logs in as needed. Unlike etcd's client, it
// never changes the member, so its answers do not go back in time. It does not reconnect.
type Connection struct {
	URL string
	TLS *tls.Config // nil for a connection without TLS

	access *Access
	socket net.Conn
	conn   *grpc.ClientConn
	token  atomic.Pointer[string] // nil before the first login; empty if authentication is off

	wasAskedForCertificate atomic.Bool
}

// Dial connects to an endpoint over TCP. The caller must close the connection.
func (a *Access) Dial(ctx context.Context, endpoint string) (_ *Connection, err error) {
	c := &Connection{URL: a.completeURL(endpoint), access: a}
	_, host, _ := strings.Cut(c.URL, "://")
	if a.User != "" && !a.mayGetCredentials(c.URL) {
		return nil, fmt.Errorf("%s %s", host, clearTextReason)
	}
	security := insecure.NewCredentials()
	if !isPlain(c.URL) {
		if c.TLS, err = a.TLSConfig(); err != nil {
			return nil, err
		}
		security = credentials.NewTLS(c.noteCertificateRequest(c.TLS))
	}

	// gRPC gets one connection. It would log each failure to make one, and behind a load balancer,
	// the next one could lead to another member.
	if c.socket, err = (&net.Dialer{Timeout: a.DialTimeout}).DialContext(ctx, "tcp", host); err != nil {
		return nil, err
	}
	var isUsed atomic.Bool
	dial := func(context.Context, string) (net.Conn, error) {
		if isUsed.Swap(true) {
			return nil, errors.New("the connection has ended")
		}
		return c.socket, nil
	}

	// etcd closes connections that ping more often than every 5 s. On a slow link, the answer waits
	// behind the data of a snapshot.
	pings := keepalive.ClientParameters{Time: 30 * time.Second, Timeout: time.Minute}
	c.conn, err = grpc.NewClient("passthrough:///"+host, grpc.WithTransportCredentials(security),
		grpc.WithContextDialer(dial), grpc.WithIdleTimeout(0),
		grpc.WithKeepaliveParams(pings), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, errors.Join(err, c.socket.Close())
	}
	return c, nil
}

// noteCertificateRequest returns a copy of cfg that records a request for the client's certificate.
func (c *Connection) noteCertificateRequest(cfg *tls.Config) *tls.Config {
	noting := cfg.Clone()
	noting.GetClientCertificate = func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		c.wasAskedForCertificate.Store(true)
		if cfg.GetClientCertificate == nil {
			return &tls.Certificate{}, nil
		}
		return cfg.GetClientCertificate(request)
	}
	return noting
}

// DemandsCertificate reports whether the member has asked for a client certificate, which neither
// etcd nor Dolmen does without demanding one. It is valid after the first response.
func (c *Connection) DemandsCertificate() bool { return c.wasAskedForCertificate.Load() }

// Redial returns a second connection to the same address, with the same token.
func (c *Connection) Redial(ctx context.Context) (*Connection, error) {
	second, err := c.access.Dial(ctx, c.URL)
	if err == nil {
		second.token.Store(c.token.Load())
	}
	return second, err
}

// Close ends the connection and its calls.
func (c *Connection) Close() {
	_, _ = c.conn.Close(), c.socket.Close() // gRPC takes the socket only with the first request
}

// Token returns the token of the last login, or "".
func (c *Connection) Token() string {
	if token := c.token.Load(); token != nil {
		return *token
	}
	return ""
}

// Invoke implements grpc.ClientConnInterface. It repeats a call only after the member has refused
// its user, and so has not executed it.
func (c *Connection) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if c.access.User == "" || c.token.Load() != nil {
		err := c.conn.Invoke(c.withToken(ctx), method, req, resp, opts...)
		if c.access.User == "" || !rpcerr.IsAboutUser(err) && !NeedsOtherLogin(err) {
			return err
		}
	}

	name, password, _ := c.access.Credentials() // the member judges a missing password
	login, err := pb.NewAuthClient(c.conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: password})
	if err != nil && !errors.Is(err, rpctypes.ErrGRPCAuthNotEnabled) {
		return err
	}
	c.token.Store(new(login.GetToken()))
	return c.conn.Invoke(c.withToken(ctx), method, req, resp, opts...)
}

// NewStream implements grpc.ClientConnInterface. It uses the token of the last request.
func (c *Connection) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return c.conn.NewStream(c.withToken(ctx), desc, method, opts...)
}

func (c *Connection) withToken(ctx context.Context) context.Context {
	if token := c.Token(); token != "" {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
	}
	return ctx
}
