package remote

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	neturl "net/url"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/errs"
)

// UnreachableError says that no member answers at any endpoint.
type UnreachableError struct {
	Endpoints string // each with its cause in parentheses
}

func (e *UnreachableError) Error() string {
	return fmt.Sprintf("no member answers at %s; correct --endpoints, or start the member", e.Endpoints)
}

// ExplainFailure replaces the error of a request that got no response, if no member answers at any
// endpoint. All commands then report the same causes as "status". Other errors only get their
// advice aimed, see Aim.
func (a *Access) ExplainFailure(ctx context.Context, err error) error {
	// Unlike rpcerr.IsUnavailable, this leaves out the errors that etcd's client has recognized,
	// such as "no leader": a member has sent them.
	var unsent *neturl.Error
	if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded &&
		!errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &unsent) {
		return errs.Reword(err, a.Aim)
	}
	return cmp.Or(a.CheckReachable(ctx), errs.Reword(err, a.Aim))
}

// CheckReachable returns an error if no member answers at any endpoint.
func (a *Access) CheckReachable(ctx context.Context) error {
	var dead *UnreachableError
	if err := a.WithoutUser().CheckEndpoints(ctx); ctx.Err() != nil || !errors.As(err, &dead) {
		return nil
	}
	return dead
}

// FindWithoutGRPC returns the endpoints that a gRPC client should leave out. With TLS, such a
// client connects to a URL of --listen-client-http-urls too, and its share of the requests then
// fails. If there is such a URL, an endpoint that does not answer may be another one, and is left
// out as well.
func (a *Access) FindWithoutGRPC(ctx context.Context) (without []string) {
	hasScheme := func(endpoint string) bool { return strings.HasPrefix(endpoint, "https:") }
	if len(a.Endpoints) < 2 || !a.usesTLS() && !slices.ContainsFunc(a.Endpoints, hasScheme) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, QuickTimeout)
	defer cancel()
	results := chans.Gather(a.Endpoints, func(endpoint string) error { return a.probeGRPC(ctx, endpoint) })

	if !slices.ContainsFunc(results, func(err error) bool { return err != nil && lacksGRPC(err) }) {
		return nil
	}
	for i, err := range results {
		if err != nil {
			without = append(without, a.Endpoints[i])
		}
	}
	return without
}

// probeGRPC calls gRPC's health service at an endpoint. That needs no user and no majority.
func (a *Access) probeGRPC(ctx context.Context, endpoint string) error {
	one := a.WithoutUser()
	one.Endpoints = []string{endpoint}
	client, err := one.Connect()
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	_, err = healthpb.NewHealthClient(client.ActiveConnection()).Check(ctx, &healthpb.HealthCheckRequest{})
	return err
}

// GRPCEndpoints returns the endpoints for a gRPC client.
func (a *Access) GRPCEndpoints() []string {
	isLeftOut := func(endpoint string) bool { return slices.Contains(a.WithoutGRPC, endpoint) }
	if left := slices.DeleteFunc(slices.Clone(a.Endpoints), isLeftOut); len(left) > 0 {
		return left
	}
	return a.Endpoints
}

// CheckEndpoints is CheckConnection with a new connection, which does not log in.
func (a *Access) CheckEndpoints(ctx context.Context) error {
	client, err := a.WithoutUser().Connect()
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	return a.CheckConnection(ctx, client.ActiveConnection())
}

// CheckConnection returns an UnreachableError if conn reaches none of the endpoints. The error
// has the cause for each endpoint. If conn works, CheckConnection sends no request, and so adds
// nothing to the audit log.
func (a *Access) CheckConnection(ctx context.Context, conn *grpc.ClientConn) error {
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
	return &UnreachableError{Endpoints: strings.Join(causes, ", ")}
}

// awaitState waits until a connection has one of the states, at most for the timeout of a dial. It
// returns the last state.
func (a *Access) awaitState(
	ctx context.Context, conn *grpc.ClientConn, states ...connectivity.State,
) connectivity.State {
	ctx, cancel := context.WithTimeout(ctx, max(a.DialTimeout, QuickTimeout))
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
func (a *Access) explainEndpoints(ctx context.Context) (causes []string, isAnswered bool, err error) {
	members, err := NewClient(a)
	if err != nil {
		return nil, false, err
	}
	defer members.Close()
	members.Token = ""

	// The survey asks the URLs in members.URLs. Remove those for which explainMalformed already has
	// a cause: malformed URLs, and Unix sockets, which the HTTP client cannot reach.
	allURLs := members.URLs // one for each of a.Endpoints, in the same order
	hasKnownCause := func(url string) bool { return explainMalformed(url) != "" }
	members.URLs = slices.DeleteFunc(slices.Clone(allURLs), hasKnownCause)
	surveyed := members.Survey(ctx, SurveyOptions{Timeout: QuickTimeout, SkipsReplicas: true}).Members

	// findCause returns why no member has answered at a URL, or "" if it knows no cause. The survey
	// has no result for the URLs that were removed above.
	findCause := func(url string) string {
		for _, m := range surveyed {
			switch {
			case m.Address != url:
			case m.Site().AwaitsFirstCopy():
				return "it is a new standby that still waits for its first copy: see dolmen status"
			case m.Error == "" && m.ReadError != "" && m.Metrics.Value("etcd_server_has_leader") == 0:
				return "it runs, but serves no clients until a majority of the members runs: see dolmen status"
			default:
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
		causes = append(causes, fmt.Sprintf("%s (%s)", a.Endpoints[i], cause))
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
