package remote

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// Members advertise URLs that the operator has not chosen. If the operator has named only endpoints
// with TLS, a URL without it must not reveal the token or the password. The same holds for a
// browser that has reached the console of a member with TLS.
//
// The connections enforce this rule, so it also covers redirects, and the members that etcd's
// client dials by itself. An HTTP request loses its token, because many pages need none. A request
// with a password fails, and so does a gRPC call with a token.

// clearTextRefusal is the error for such a request. Its argument is the address.
const clearTextRefusal = "%s " + clearTextReason +
	"; let the member advertise an https URL, or give an http URL in --endpoints"

// clearTextReason identifies that error, whose type gRPC does not keep.
const clearTextReason = "has no TLS, and would get the user's credentials in clear text"

// completeURL returns the URL of an endpoint, which may lack the scheme.
func (a *Access) completeURL(endpoint string) string {
	switch {
	case strings.Contains(endpoint, "://"):
		return strings.TrimSuffix(endpoint, "/")
	case a.usesTLS():
		return "https://" + strings.TrimSuffix(endpoint, "/")
	}
	return "http://" + strings.TrimSuffix(endpoint, "/")
}

func isPlain(url string) bool { return strings.HasPrefix(strings.ToLower(url), "http:") }

// operatorEndpoints returns the endpoints that the operator has named.
func (a *Access) operatorEndpoints() []string {
	if a.named != nil {
		return a.named
	}
	return a.Endpoints
}

// demandsTLS reports whether credentials may cross the network only with TLS.
func (a *Access) demandsTLS() bool {
	if a.Browser != nil && a.Browser.HasTLS() {
		return true
	}

	// A Unix socket without TLS says nothing about the network, so only the other endpoints count.
	overNetwork := slices.DeleteFunc(slices.Clone(a.operatorEndpoints()), func(e string) bool {
		return strings.HasPrefix(e, "unix:")
	})
	hasNoTLS := func(endpoint string) bool { return isPlain(a.completeURL(endpoint)) }
	return len(overNetwork) > 0 && !slices.ContainsFunc(overNetwork, hasNoTLS)
}

// mayGetCredentials reports whether the password or the token may be sent to a URL.
func (a *Access) mayGetCredentials(url string) bool {
	// The endpoint of a member's console is that member, which is asked in memory.
	isAt := func(endpoint string) bool { return strings.HasPrefix(url+"/", a.completeURL(endpoint)+"/") }
	return !isPlain(url) || !a.demandsTLS() || slices.ContainsFunc(a.operatorEndpoints(), isAt)
}

// ChooseURL returns the first of a member's URLs at which the user can be identified, or else the
// first one. urls must not be empty.
func (a *Access) ChooseURL(urls []string) string {
	if a.User == "" && a.Token == "" {
		return urls[0]
	}
	return urls[max(0, slices.IndexFunc(urls, a.mayGetCredentials))]
}

// WithFallbacks returns a copy of the access that tries the URLs of other members before its
// endpoints. It leaves out those that differ from the first endpoint in TLS, because a gRPC client
// has one setting for all.
func (a *Access) WithFallbacks(urls []string) *Access {
	wider := *a
	wider.named = a.operatorEndpoints()
	isUnfit := func(url string) bool {
		isEndpoint := slices.ContainsFunc(a.Endpoints, func(e string) bool { return a.completeURL(e) == url })
		return isEndpoint || isPlain(url) != isPlain(a.completeURL(a.Endpoints[0]))
	}
	wider.Endpoints = append(slices.DeleteFunc(slices.Clone(urls), isUnfit), a.Endpoints...)
	return &wider
}

// guardedTransport keeps credentials out of HTTP requests to URLs that may not get them.
type guardedTransport struct {
	next   http.RoundTripper
	access *Access
}

// RoundTrip implements http.RoundTripper.
func (t guardedTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if t.access.mayGetCredentials(r.URL.String()) {
		return t.next.RoundTrip(r)
	}
	if r.Body != nil && r.Body != http.NoBody { // it may have a password
		_ = r.Body.Close() // it is in memory
		return nil, fmt.Errorf(clearTextRefusal, r.URL.Host)
	}

	r = r.Clone(r.Context())
	r.Header.Del("Authorization")
	return t.next.RoundTrip(r)
}

// CloseIdleConnections lets http.Client close the idle connections of the next transport.
func (t guardedTransport) CloseIdleConnections() {
	(&http.Client{Transport: t.next}).CloseIdleConnections()
}

// callGuard fails gRPC calls that would carry credentials over TCP without TLS. It has the form of
// credentials, because gRPC asks these when it has chosen the connection and has sent nothing yet.
type callGuard struct {
	hasUser bool // the client adds a token to each call
}

// GetRequestMetadata implements credentials.PerRPCCredentials.
func (g callGuard) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	call, _ := credentials.RequestInfoFromContext(ctx)
	if _, hasTLS := call.AuthInfo.(credentials.TLSInfo); hasTLS {
		return nil, nil
	}

	fields, _ := metadata.FromOutgoingContext(ctx)
	hasToken := g.hasUser || len(fields.Get(rpctypes.TokenFieldNameGRPC)) > 0
	if !hasToken && call.Method != pb.Auth_Authenticate_FullMethodName {
		return nil, nil
	}

	address := "the member"
	if to, isKnown := peer.FromContext(ctx); isKnown {
		if to.Addr.Network() != "tcp" { // a Unix socket, or a member in this process
			return nil, nil
		}
		address = to.Addr.String()
	}
	return nil, status.Errorf(codes.PermissionDenied, clearTextRefusal, address)
}

// RequireTransportSecurity implements credentials.PerRPCCredentials. Calls without credentials need
// no TLS.
func (callGuard) RequireTransportSecurity() bool { return false }
