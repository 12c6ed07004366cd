package backend

import (
	"cmp"
	"context"
	"errors"
	"io"
	"net/http"
	"regexp"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

const (
	// silenceTimeout is how long a member may take for a health check that reads only its memory.
	silenceTimeout = 2 * time.Second
	// maxCheckBytes limits the text of a health check.
	maxCheckBytes = 1 << 10
)

// route has the members that a session asks, over gRPC and HTTP.
type route struct {
	access  *remote.Access
	members *remote.Client // without a login
}

// Reach implements console.Cluster. If a member on the session's route is silent, or none can be
// reached, the session continues with all endpoints and known members that are not silent.
func (c *session) Reach(ctx context.Context) (site.Role, error) {
	used := c.route.Load()
	role, responsive := used.probe(ctx)
	if c.Access.Browser != nil { // the connection is in memory
		return role, nil
	}
	var err error
	if len(responsive) == len(used.access.Endpoints) {
		if err = used.access.CheckConnection(ctx, c.ActiveConnection()); err == nil {
			return role, nil
		}
	}

	wider := c.Access.WithFallbacks(c.known.listFallbacks())
	if !slices.Equal(wider.Endpoints, used.access.Endpoints) {
		all, err := newRoute(wider)
		if err != nil {
			return "", err
		}
		role, responsive = all.probe(ctx)
		all.members.Close()
	}
	// If all are silent, the network may only be slow. The page then has its own timeout.
	if len(responsive) == 0 || slices.Equal(responsive, used.access.Endpoints) || ctx.Err() != nil {
		return role, explainEndpoints(err)
	}

	wider.Endpoints = responsive
	if err := c.changeRoute(wider); err != nil {
		return "", err
	}
	return role, explainEndpoints(wider.CheckConnection(ctx, c.ActiveConnection()))
}

func newRoute(a *remote.Access) (*route, error) {
	members, err := remote.NewClient(a.WithoutUser())
	return &route{a, members}, err
}

// changeRoute sends the further requests of the session to the endpoints of an access.
func (c *session) changeRoute(a *remote.Access) error {
	next, err := newRoute(a)
	if err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.route.Swap(next).members.Close()
	c.SetEndpoints(a.GRPCEndpoints()...)
	c.loggedIn = time.Time{} // the client of that login has the old URLs
	return nil
}

// Close implements console.Cluster.
func (c *session) Close() error {
	c.route.Load().members.Close()
	return c.Connection.Close()
}

// anonymous returns the members on the session's route, for the pages that need no login.
func (c *session) anonymous() past.Members { return past.MembersOf(c.route.Load().members) }

// probe asks all members for the role of their site. It also returns the endpoints that are not
// silent. These include the ones that fail at once, which delay no request.
func (r *route) probe(ctx context.Context) (role site.Role, responsive []string) {
	ctx, cancel := context.WithTimeout(ctx, max(silenceTimeout, r.access.DialTimeout))
	defer cancel()
	roles, failures := make([]site.Role, len(r.members.URLs)), make([]error, len(r.members.URLs))
	chans.Each(r.members.URLs, func(i int, url string) { roles[i], failures[i] = askRole(ctx, r.members.HTTP, url) })

	for i, endpoint := range r.access.Endpoints {
		if !errors.Is(failures[i], context.DeadlineExceeded) {
			responsive = append(responsive, endpoint)
		}
	}
	return cmp.Or(roles...), responsive
}

// roleInCheck finds the role in a failure of /readyz/primary, which needs no login.
var roleInCheck = regexp.MustCompile(`the role of this site is (\w+)`)

func askRole(ctx context.Context, client *http.Client, url string) (site.Role, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/readyz/primary", nil)
	if err != nil {
		return "", err
	}
	resp, err := client.Do(req)
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }() // it is only read

	text, err := io.ReadAll(io.LimitReader(resp.Body, maxCheckBytes))
	if found := roleInCheck.FindSubmatch(text); found != nil {
		return site.Role(found[1]), nil
	}
	return "", err
}
