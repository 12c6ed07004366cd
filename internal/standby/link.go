package standby

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
)

// requestTimeout limits a request to the other site, including the connection and the login. It
// outlasts an election there.
const requestTimeout = 5 * time.Second

// link is a connection to one member of the other site, which logs in as needed. Unlike etcd's
// client, it never changes the member, so its answers do not go back in time.
type link struct {
	endpoint string
	socket   net.Conn
	conn     *grpc.ClientConn
	user     string // name:password, or empty

	// host and tls are for requests over HTTP, see gateway. tls is nil without TLS.
	host string
	tls  *tls.Config

	token  atomic.Pointer[string] // nil before the first login; empty if authentication is off
	isEtcd atomic.Bool            // the member lacks the service for sites
}

// newLink connects to an endpoint.
func newLink(ctx context.Context, flags *config.Config, endpoint string) (*link, error) {
	scheme, host, hasScheme := strings.Cut(endpoint, "://")
	if !hasScheme {
		host = endpoint
	}

	given, own := &flags.Standby, &flags.ClientTLS
	files := transport.TLSInfo{
		TrustedCAFile: cmp.Or(given.CAFile, own.TrustedCAFile),
		CertFile:      cmp.Or(given.CertFile, own.ClientCertFile, own.CertFile),
		KeyFile:       cmp.Or(given.KeyFile, own.ClientKeyFile, own.KeyFile),
	}
	var secure *tls.Config
	security := insecure.NewCredentials()
	if scheme == "https" || !hasScheme && files.TrustedCAFile+files.CertFile != "" {
		var err error
		if secure, err = files.ClientConfig(); err != nil {
			return nil, fmt.Errorf("use --standby-cacert, --standby-cert and --standby-key: %w", err)
		}
		security = credentials.NewTLS(secure)
	}

	// gRPC gets one connection. It would log each failure to make one, and behind a load balancer, the
	// next one could lead to another member.
	socket, err := (&net.Dialer{Timeout: requestTimeout}).DialContext(ctx, "tcp", host)
	if err != nil {
		return nil, err
	}
	var isUsed atomic.Bool
	dial := func(context.Context, string) (net.Conn, error) {
		if isUsed.Swap(true) {
			return nil, errors.New("the connection has ended")
		}
		return socket, nil
	}

	// etcd closes connections that ping more often than every 5 s. On a slow line, the answer waits
	// behind the data of a copy.
	pings := keepalive.ClientParameters{Time: 30 * time.Second, Timeout: time.Minute}
	conn, err := grpc.NewClient("passthrough:///"+host, grpc.WithTransportCredentials(security),
		grpc.WithContextDialer(dial), grpc.WithIdleTimeout(0),
		grpc.WithKeepaliveParams(pings), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	return &link{endpoint: endpoint, socket: socket, conn: conn, user: given.Login(), host: host, tls: secure}, nil
}

// close may be called on nil.
func (l *link) close() {
	if l != nil {
		_, _ = l.conn.Close(), l.socket.Close() // gRPC takes the socket only with the first request
	}
}

// Invoke implements grpc.ClientConnInterface.
func (l *link) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	if l.user == "" || l.token.Load() != nil {
		err := l.conn.Invoke(l.withToken(ctx), method, req, resp, opts...)
		isStale := isOneOf(err, rpctypes.ErrGRPCInvalidAuthToken, rpctypes.ErrGRPCAuthOldRevision)
		if l.user == "" || !isStale && !isLoginError(err) {
			return err
		}
	}

	name, password, _ := strings.Cut(l.user, ":")
	login, err := pb.NewAuthClient(l.conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: password})
	if err != nil && !isOneOf(err, rpctypes.ErrGRPCAuthNotEnabled) {
		return err
	}
	l.token.Store(new(login.GetToken()))
	return l.conn.Invoke(l.withToken(ctx), method, req, resp, opts...)
}

// NewStream implements grpc.ClientConnInterface. It uses the token of the last request.
func (l *link) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return l.conn.NewStream(l.withToken(ctx), desc, method, opts...)
}

func (l *link) withToken(ctx context.Context) context.Context {
	if token := l.token.Load(); token != nil && *token != "" {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, *token)
	}
	return ctx
}

func isOneOf(err error, known ...error) bool {
	return slices.ContainsFunc(known, func(k error) bool { return errors.Is(err, k) })
}

// isLoginError reports whether the other site has refused the user. etcd 3.5 gives some of these
// errors other codes and prefixes, so only their texts tell.
func isLoginError(err error) bool {
	known := []error{
		rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCUserNotFound, rpctypes.ErrGRPCAuthFailed,
		rpctypes.ErrGRPCPermissionDenied,
	}
	var remote interface{ GRPCStatus() *status.Status }
	return errors.As(err, &remote) && slices.ContainsFunc(known, func(k error) bool {
		_, text, _ := strings.Cut(remote.GRPCStatus().Message(), ": ")
		return "etcdserver: "+text == rpctypes.ErrorDesc(k)
	})
}

// isCertificateError reports whether a server has answered, but one side distrusts the other. gRPC
// passes on only the text.
func isCertificateError(err error) bool {
	return strings.Contains(err.Error(), "x509: ") || strings.Contains(err.Error(), "remote error: tls: ")
}

// isProtocolError reports whether a server has accepted the connection, but has not spoken gRPC. A
// load balancer without members does that too.
func isProtocolError(err error) bool {
	return strings.Contains(err.Error(), "server preface") || strings.Contains(err.Error(), "handshake failed")
}

// needsOperator reports whether an error comes from a running member, and will not pass by itself.
func needsOperator(err error) bool {
	return err != nil && (isLoginError(err) || isCertificateError(err) || errors.As(err, new(*partedError)))
}

// describe returns an error as a text for the operator.
func describe(err error) string {
	if err == nil {
		return ""
	}
	text := err.Error()
	if before, rest, found := strings.Cut(text, "rpc error: code = "); found {
		_, message, _ := strings.Cut(rest, "desc = ")
		text = before + message
	}
	switch {
	case isLoginError(err):
		text += "; set --standby-user or --standby-cert to a user with the role root"
	case isCertificateError(err):
		text += "; check --standby-cacert and --standby-cert, and that this is a port for clients"
	case isProtocolError(err):
		text += "; check http:// or https://, and that this is a port for clients"
	}
	return text
}

// pauseAfter returns how long to wait after an error. Each login costs the other site a bcrypt hash,
// so errors that need an operator get a long pause.
func pauseAfter(err error) time.Duration {
	switch {
	case needsOperator(err):
		return requestTimeout
	case err != nil && isProtocolError(err):
		return time.Second // both sides log each attempt
	}
	return retryPause
}

// connect tries all endpoints at once, and returns the first link on which ask succeeds. If none
// does, it returns the error that says most.
func (s *Site) connect(
	ctx context.Context, endpoints []string, ask func(context.Context, *link) (*position, error),
) (found *link, at *position, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	type attempt struct {
		link *link
		at   *position
		err  error
	}
	attempts := make(chan attempt)
	for _, endpoint := range endpoints {
		go func() {
			var a attempt
			if a.link, a.err = newLink(ctx, s.Flags, endpoint); a.err == nil {
				a.at, a.err = ask(ctx, a.link)
			}
			if a.err != nil {
				a.err = fmt.Errorf("%s: %w", endpoint, a.err)
			}
			attempts <- a
		}()
	}

	allParted := true
	for range endpoints {
		a := <-attempts
		allParted = allParted && errors.As(a.err, new(*partedError))
		if a.err == nil && found == nil {
			found, at = a.link, a.at
			cancel()
			continue
		}
		a.link.close()
		if err == nil || needsOperator(a.err) && !needsOperator(err) {
			err = a.err
		}
	}
	if found != nil {
		return found, at, nil
	}
	if end, ok := errors.AsType[*partedError](err); ok && end.isForeign && !allParted {
		err = errors.New(err.Error() + "; if it was restored or founded anew, run `dolmen cluster follow`")
	}
	return nil, nil, cmp.Or(err, errors.New("no address of the other site is known"))
}
