package online

import (
	"context"
	"errors"
	"fmt"
	neturl "net/url"
	"slices"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/console"
)

// warnOfAccess prints a warning for each endpoint at which no member answers. It also warns if the
// user in the flags cannot log in. The console runs anyway, because the cluster may start later.
func (c *consoleCall) warnOfAccess(ctx context.Context) {
	warn := func(err error) {
		if ctx.Err() == nil { // otherwise the console is ending, which may have caused err
			fmt.Fprintln(c.Stderr, "Warning:", command.PrintableLines(err.Error()))
		}
	}
	isReachable := false
	for _, endpoint := range c.access.endpoints {
		one := *c.access
		one.endpoints = []string{endpoint}
		if err := one.checkEndpoints(ctx); err != nil {
			warn(err)
		} else {
			isReachable = true
		}
	}

	canTryLogin := isReachable && c.access.user != ""
	if !canTryLogin || ctx.Err() != nil {
		return
	}
	// This connection only tests the password. With an empty name, connect uses the flags' user.
	cluster, err := c.connect(nil, "", "")
	if err != nil {
		warn(err)
		return
	}
	_ = cluster.Close() // no request is in flight
}

// findWithoutGRPC returns the endpoints that a gRPC client should leave out. With TLS, such a
// client connects to a URL of --listen-client-http-urls too, and its share of the requests then
// fails. If there is such a URL, an endpoint that does not answer may be another one, and is left
// out as well.
func (a *access) findWithoutGRPC(ctx context.Context) (without []string) {
	hasScheme := func(endpoint string) bool { return strings.HasPrefix(endpoint, "https:") }
	if len(a.endpoints) < 2 || !a.usesTLS() && !slices.ContainsFunc(a.endpoints, hasScheme) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	results := make([]error, len(a.endpoints))
	var probes sync.WaitGroup
	for i, endpoint := range a.endpoints {
		probes.Go(func() { results[i] = a.probeGRPC(ctx, endpoint) })
	}
	probes.Wait()

	if !slices.ContainsFunc(results, func(err error) bool { return err != nil && lacksGRPC(err) }) {
		return nil
	}
	for i, err := range results {
		if err != nil {
			without = append(without, a.endpoints[i])
		}
	}
	return without
}

// probeGRPC calls gRPC's health service at an endpoint. That needs no user and no majority.
func (a *access) probeGRPC(ctx context.Context, endpoint string) error {
	one := a.withoutUser()
	one.endpoints = []string{endpoint}
	client, err := one.connect(nil, nil)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	_, err = healthpb.NewHealthClient(client.ActiveConnection()).Check(ctx, &healthpb.HealthCheckRequest{})
	return err
}

// grpcEndpoints returns the endpoints for a gRPC client.
func (a *access) grpcEndpoints() []string {
	isLeftOut := func(endpoint string) bool { return slices.Contains(a.withoutGRPC, endpoint) }
	if left := slices.DeleteFunc(slices.Clone(a.endpoints), isLeftOut); len(left) > 0 {
		return left
	}
	return a.endpoints
}

// explainLogin returns the error of the console for a client that has failed to connect or to log
// in.
func explainLogin(err error) error {
	if errors.Is(err, rpctypes.ErrAuthFailed) {
		return rpctypes.ErrAuthFailed
	}
	// A member may notice the deadline before the client does.
	if errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded {
		return console.ErrLoginTimeout
	}
	return errors.New(trimRPCPrefix(err))
}

// CheckConnection implements console.Cluster.
func (c *consoleCluster) CheckConnection(ctx context.Context) error {
	if c.access.browser != nil { // the connection is in memory
		return nil
	}
	return c.access.checkConnection(ctx, c.ActiveConnection())
}

// checkEndpoints is checkConnection with a new connection, which does not log in.
func (a *access) checkEndpoints(ctx context.Context) error {
	client, err := a.withoutUser().connect(nil, nil)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	return a.checkConnection(ctx, client.ActiveConnection())
}

// checkConnection returns a console.EndpointError if conn reaches none of the endpoints. The error
// has the cause for each endpoint. If conn works, checkConnection sends no request, and so adds
// nothing to the audit log.
func (a *access) checkConnection(ctx context.Context, conn *grpc.ClientConn) error {
	// Wait until the attempt to connect has succeeded or failed.
	if a.awaitState(ctx, conn, connectivity.Ready, connectivity.TransientFailure) == connectivity.Ready {
		return nil
	}

	// The cluster may be back already, but gRPC waits up to two minutes between its attempts. Make
	// it try again now, while explainEndpoints looks for the causes.
	conn.ResetConnectBackoff()
	causes, isAnswered, err := a.explainEndpoints(ctx)
	if err != nil {
		return err
	}
	if conn.GetState() == connectivity.Ready { // conn has reconnected while the causes were sought
		return nil
	}
	// A member that has answered over HTTP may have just started, so gRPC gets more time.
	if isAnswered && a.awaitState(ctx, conn, connectivity.Ready) == connectivity.Ready {
		return nil
	}
	return &console.EndpointError{Endpoints: strings.Join(causes, ", ")}
}

// awaitState waits until a connection has one of the states, at most for the timeout of a dial. It
// returns the last state.
func (a *access) awaitState(
	ctx context.Context, conn *grpc.ClientConn, states ...connectivity.State,
) connectivity.State {
	ctx, cancel := context.WithTimeout(ctx, max(a.dialTimeout, surveyTimeout))
	defer cancel()
	for {
		conn.Connect()
		if state := conn.GetState(); slices.Contains(states, state) || !conn.WaitForStateChange(ctx, state) {
			return state
		}
	}
}

// explainEndpoints finds out why gRPC cannot connect. It asks the endpoints over HTTP, in the same
// way as "dolmen status". causes has one text "endpoint (cause)" for each endpoint. isAnswered
// reports whether a member has answered over HTTP at any of them.
func (a *access) explainEndpoints(ctx context.Context) (causes []string, isAnswered bool, err error) {
	members, err := newMemberClient(a.withoutUser(), nil, nil)
	if err != nil {
		return nil, false, err
	}
	defer members.client.CloseIdleConnections()

	// The survey asks the URLs in members.urls. Remove those for which explainMalformed already has
	// a cause: malformed URLs, and Unix sockets, which the HTTP client cannot reach.
	allURLs := members.urls // one for each of a.endpoints, in the same order
	hasKnownCause := func(url string) bool { return explainMalformed(url) != "" }
	members.urls = slices.DeleteFunc(slices.Clone(allURLs), hasKnownCause)
	call := &statusCall{access: a, client: members, timeout: surveyTimeout}
	surveyed := call.survey(ctx).Members

	// findCause returns why no member has answered at a URL, or "" if it knows no cause. The survey
	// has no result for the URLs that were removed above.
	findCause := func(url string) string {
		for _, m := range surveyed {
			if m.Address == url {
				return m.Error
			}
		}
		return explainMalformed(url)
	}
	for i, url := range allURLs {
		cause := findCause(url)
		if cause == "" { // a member has answered over HTTP, although gRPC cannot connect to it
			isAnswered = true
			cause = "it serves only HTTP: give one of the member's --listen-client-urls"
		}
		causes = append(causes, fmt.Sprintf("%s (%s)", a.endpoints[i], cause))
	}
	return causes, isAnswered, nil
}

// explainMalformed returns why gRPC has failed to connect to a URL, if the URL alone tells that,
// and otherwise "". A missing port is such a cause, because gRPC, unlike HTTP, has no default port.
// A Unix socket always gets a cause, even if its URL is well-formed.
func explainMalformed(url string) string {
	u, err := neturl.Parse(url)
	switch {
	case strings.HasPrefix(url, "unix"):
		return "its socket accepts no connection"
	case err != nil:
		return "it is no address: write one as in 10.0.0.1:2379"
	case u.Scheme != "http" && u.Scheme != "https":
		return "its scheme is unknown: write http:// or https://"
	case u.Port() == "":
		return "it has no port: add one, usually :2379"
	}
	return ""
}
