// Package host connects a console to the member that serves it.
//
// The console is a client of its member, over connections in memory. Each request carries the
// address and the certificate of the browser for which it is made, so permissions, audit log and
// limits apply to the browser. The package has no pages, so that programs that embed a member do
// not link them.
//
// The console has no rights of its own. The services accept a browser's certificate only from these
// connections and in forwarded requests (etcdapi.ConsoleAddr). The console asks other members for
// their status with the member's certificate, but with the browser's token or an invalid one. It
// asks no member whose certificate it cannot verify. The peer connections then tell whether that
// member runs.
package host

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/base/panics"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/rpc"
)

// Console is the HTTP handler of a console.
type Console interface {
	http.Handler
	// Close ends all sessions and their streams, and refuses new ones.
	Close()
}

// NewConsole returns the console for a member.
type NewConsole func(*Member) Console

// Member is a member that serves a console.
type Member struct {
	// ClusterName names the cluster and the member. All clients may know it.
	ClusterName string
	// URLs are its advertised client URLs. There is at least one.
	URLs []string
	// Hosts are the names under which browsers without TLS may reach it.
	Hosts []string
	// IsReadOnly says that the console changes no values.
	IsReadOnly bool
	// CertificateNames says that the common name of a client certificate is the name of a user.
	CertificateNames bool
	// Listener leads to its gRPC services, and Handler serves its HTTP paths.
	Listener *rpc.Loopback
	Handler  http.Handler
	// TLS returns a new configuration for a connection to the client URL of another member, nil for
	// Go's default. It must verify the server.
	TLS func() *tls.Config
}

// connectionBuffer is the capacity of each direction of a connection, in bytes. It is small,
// because each session has a connection.
const connectionBuffer = 32 << 10

// Listen returns a listener for the in-memory connections of a console. Only their address lets a
// request name the certificate of a browser.
func Listen() *rpc.Loopback { return rpc.ListenLoopback(etcdapi.ConsoleAddr, connectionBuffer) }

// ClientOf returns the client that has sent a request, as the member's limits name it: an IPv4
// address or an IPv6 network.
func ClientOf(r *http.Request) string {
	return rpc.ClientID(rpc.CallMetadataOf(httpapi.WithPeer(r)), nil)
}

// CertificateOf returns the common name of the verified certificate with which a request was sent,
// "" if there is none.
func CertificateOf(r *http.Request) string {
	name, _ := etcdapi.CommonName(r.TLS)
	return name
}

// IssueOf returns the time of issue of the certificate that CertificateOf names.
func IssueOf(r *http.Request) certs.IssueTime { return etcdapi.IssueTime(r.TLS) }

// Browser makes requests for one browser. It is safe for concurrent use.
type Browser struct {
	member      *Member
	tls         *tls.ConnectionState // nil without TLS
	certificate string               // the common name
	address     atomic.Pointer[string]
}

// NewBrowser returns the Browser that has sent a request. It keeps the certificate of this request.
func (m *Member) NewBrowser(r *http.Request) *Browser {
	b := &Browser{member: m, tls: r.TLS, certificate: CertificateOf(r)}
	b.SetAddress(r.RemoteAddr)
	return b
}

// SetAddress sets the address of further requests.
func (b *Browser) SetAddress(address string) { b.address.Store(&address) }

// HasTLS reports whether the browser has connected with TLS.
func (b *Browser) HasTLS() bool { return b.tls != nil }

// User returns the name of the user that the browser's certificate names, "" if there is none.
func (b *Browser) User() string {
	if !b.member.CertificateNames {
		return ""
	}
	return b.certificate
}

// noUser is a token that is never valid. Other members may demand a certificate, and the console
// has only that of its member. Its common name may be the name of a user. But members never take
// the user from the certificate if a request has a token, so each request to another member has
// one.
const noUser = "none"

// Configure completes the configuration of a gRPC client with one endpoint. If that is the URL of
// another member, the client cannot log in: it has the rights of cfg.Token, or none.
func (b *Browser) Configure(cfg *clientv3.Config) {
	if !slices.Contains(b.member.URLs, cfg.Endpoints[0]) {
		cfg.TLS, cfg.Username, cfg.Password = b.member.TLS(), "", ""
		cfg.Token = cmp.Or(cfg.Token, noUser)
		return
	}
	cfg.DialOptions = append(cfg.DialOptions, b.member.Listener.DialOptions()...)
	cfg.DialOptions = append(cfg.DialOptions, grpc.WithPerRPCCredentials(browserCredentials{b}))
}

// browserCredentials adds the address and the certificate of a browser to gRPC requests.
type browserCredentials struct{ *Browser }

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (c browserCredentials) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return etcdapi.ConsoleMetadata(*c.address.Load(), c.certificate, etcdapi.IssueTime(c.tls)), nil
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (browserCredentials) RequireTransportSecurity() bool { return false }

// RoundTrip implements http.RoundTripper for requests to any member. It accepts only GET requests.
// A request for the console's own member is served in this process, without a connection.
func (b *Browser) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Method != http.MethodGet {
		return nil, fmt.Errorf("the console of a member sends no %s requests", r.Method)
	}
	for _, own := range b.member.URLs {
		if path, found := strings.CutPrefix(r.URL.String(), own+"/"); found {
			return b.askOwnMember(r, "/"+path)
		}
	}

	// The request is for another member. Without a token, that member could take the user from this
	// member's certificate. So a request without a token gets an invalid one.
	r = r.Clone(r.Context())
	if r.Header.Get("Authorization") == "" {
		r.Header.Set("Authorization", noUser)
	}
	return b.askOtherMember(r)
}

// The errors of a request to another member that runs, but with which there is no trusted
// connection. The request was not sent, or not read.
var (
	ErrUnverified = errors.New("the certificate cannot be verified")
	ErrRefused    = errors.New("this member's certificate is not accepted there")
)

// askOtherMember sends a request on a new connection.
func (b *Browser) askOtherMember(r *http.Request) (*http.Response, error) {
	var isRevoked atomic.Bool
	cfg := b.member.TLS()
	if cfg != nil && cfg.VerifyConnection != nil {
		verify := cfg.VerifyConnection
		cfg.VerifyConnection = func(state tls.ConnectionState) error {
			err := verify(state)
			isRevoked.Store(err != nil)
			return err
		}
	}
	res, err := (&http.Transport{TLSClientConfig: cfg, DisableKeepAlives: true}).RoundTrip(r)

	var invalid x509.CertificateInvalidError
	var alert *net.OpError // crypto/tls does not export the type of a received alert
	switch {
	case errors.As(err, &invalid) && invalid.Reason == x509.Expired: // all clients fail, not only the console
	case errors.As(err, new(*tls.CertificateVerificationError)), isRevoked.Load():
		err = ErrUnverified
	case errors.As(err, &alert) && alert.Op == "remote error":
		err = ErrRefused
	}
	return res, err
}

// askOwnMember calls the member's handler as if the browser had requested the path, and returns the
// recorded response.
func (b *Browser) askOwnMember(r *http.Request, path string) (_ *http.Response, err error) {
	// The caller may run outside the goroutine of the browser's request, where no server recovers a
	// panic of the handler. Such a panic would end the member.
	defer panics.Catch(&err)

	// The values of r's context belong to the browser's request for a page, and the handler must
	// not take a token or a peer from them. So the handler gets a new context without values, which
	// is canceled together with r's.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer context.AfterFunc(r.Context(), cancel)() // registers cancel now, unregisters it on return

	inner, err := http.NewRequestWithContext(ctx, http.MethodGet, path, nil)
	if err != nil {
		return nil, err
	}
	inner.Header, inner.TLS, inner.RemoteAddr = r.Header.Clone(), b.tls, *b.address.Load()
	w := &recorder{header: http.Header{}, status: http.StatusOK}
	b.member.Handler.ServeHTTP(w, inner)
	return &http.Response{
		StatusCode: w.status,
		Status:     fmt.Sprint(w.status, " ", http.StatusText(w.status)),
		Header:     w.header,
		Body:       io.NopCloser(&w.Buffer),
		Request:    r,
	}, nil
}

// recorder is an http.ResponseWriter that keeps the response.
type recorder struct {
	bytes.Buffer
	header http.Header
	status int
}

func (r *recorder) Header() http.Header    { return r.header }
func (r *recorder) WriteHeader(status int) { r.status = status }
