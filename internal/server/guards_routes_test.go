package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"regexp"
	"runtime/pprof"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/tools/console"
)

// guardedRoute is a route of HTTP, and the least privileged caller that may use it.
type guardedRoute struct {
	route string // as its router lists it
	needs caller
	// request has the method, the address and an optional body. If it is empty, it is GET of the
	// route.
	request string
	// status is that of a permitted request, 200 if it is 0.
	status int
	// shows, if it is not empty, is a regular expression that matches the response exactly if the
	// request is permitted. Otherwise the status of a refusal is 403.
	shows string
	// line is the method in the request's audit line, empty if it has none.
	line string
}

func metricsRoutes() (routes []guardedRoute) {
	for _, path := range []string{
		"/metrics", "/health", "/livez", "/livez/serializable_read", "/livez/apply_hang",
		"/readyz", "/readyz/data_corruption", "/readyz/serializable_read", "/readyz/linearizable_read",
		"/readyz/non_learner",
		"/readyz/disk_stall", "/readyz/apply_lag", "/readyz/disk_space", "/readyz/leader", "/readyz/alarms",
		"/readyz/disks",
		"/readyz/audit_log", "/readyz/renewals",
		"/readyz/first_copy", "/readyz/primary",
	} {
		routes = append(routes, guardedRoute{route: path})
	}
	return routes
}

// clientRoutes returns the routes of the client port, with or without --strict-security.
func clientRoutes(isStrict bool) []guardedRoute {
	debug := []guardedRoute{
		{route: "/debug/vars"}, {route: "/debug/pprof/"}, {route: "/debug/pprof/symbol"},
		{route: "/debug/pprof/cmdline"},
		{route: "/debug/pprof/trace", request: "GET /debug/pprof/trace?seconds=0.001"},
		{route: "/debug/pprof/profile", status: http.StatusInternalServerError}, // the test occupies the profiler
	}
	for i := range debug {
		if isStrict {
			debug[i].needs, debug[i].line = administrators, debug[i].route
		}
	}

	return slices.Concat(metricsRoutes(), debug, []guardedRoute{
		{route: "/version"},
		{route: "/dolmen/version"},
		{route: "/revision", request: "GET /revision?at=now"},
		{route: "/dolmen/status", needs: signedIn, shows: `"members"`, line: "/dolmen/status"},
		{route: "/dolmen/status", needs: administrators, shows: `"settings"`, line: "/dolmen/status"},
		{route: "/dolmen/status", needs: administrators, shows: `"security"`, line: "/dolmen/status"},
		{route: "/dolmen/status", needs: administrators, shows: `"prefixes":{`, line: "/dolmen/status"},
		{
			route:   "/revision/writers",
			needs:   administrators,
			request: "GET /revision/writers?of=2",
			line:    "/revision/writers",
		},
		{route: "/debug/prefixes", needs: administrators, line: "/debug/prefixes"},
		{route: "/debug/top", needs: administrators, line: "/debug/top"},
		{route: "/backup/status", needs: administrators, line: "/backup/status"},
		{ // the cluster has no backup
			route:   "/backup/now",
			needs:   administrators,
			request: "POST /backup/now",
			status:  http.StatusServiceUnavailable,
			line:    "/backup/now",
		},
		{route: "/console/", status: http.StatusSeeOther}, // see consoleRoutes
		{route: "/v3/", request: "OPTIONS /v3/"},          // see guardedMethods
	})
}

// fileRoutes returns the further routes of a member whose engine has files to exchange. Files leave
// only for a token, which goes to a stored URL: see TestOffersGoOnlyToStoredURLs.
func fileRoutes() []guardedRoute {
	return []guardedRoute{
		{route: "POST /dolmen/files/fetch", status: http.StatusBadRequest},
		{route: "POST /dolmen/files/end", status: http.StatusBadRequest},
		{route: "POST /dolmen/repair/offer", status: http.StatusBadRequest},
	}
}

// peerRoutes returns the routes of the peer port, as a machine with a member's certificate sees
// them. Requests that would change something are malformed.
func peerRoutes() []guardedRoute {
	return []guardedRoute{
		{route: "/version"}, {route: "/dolmen/version"}, {route: "/members"}, {route: "/downgrade/enabled"},
		{route: "GET /dolmen/joining"}, {route: "GET /dolmen/candidate"}, {route: "GET /dolmen/backup"},
		{route: "GET /dolmen/settings"}, {route: "GET /dolmen/identity"}, {route: "GET /dolmen/progress"},
		{route: "GET /dolmen/learners"}, {route: "GET /dolmen/committed", status: http.StatusBadRequest},
		{route: "/members/hashkv", request: "GET /members/hashkv {}"},
		{route: "/raft", status: http.StatusMethodNotAllowed},
		{route: "/raft/", request: "GET /raft/probing"},
		{route: "/raft/", request: "GET /raft/stream/dolmen/link", status: http.StatusPreconditionFailed},
		{route: "/leases", status: http.StatusMethodNotAllowed},
		{route: "/leases/internal", status: http.StatusMethodNotAllowed},
		{route: "POST /dolmen/leases", request: "POST /dolmen/leases x", status: http.StatusBadRequest},
		{route: "POST /dolmen/disk", status: http.StatusBadRequest},
		{route: "POST /dolmen/files/format", status: http.StatusBadRequest},
		{route: "POST /dolmen/files/copying", status: http.StatusBadRequest},
		{route: "POST /dolmen/repair/ask", status: http.StatusBadRequest},
		{route: "POST /dolmen/repair/turn", status: http.StatusBadRequest},
		{route: "POST /dolmen/change-members", status: http.StatusBadRequest},  // see etcdapi.TestChangeMembers
		{route: "POST /dolmen/forward", status: http.StatusMisdirectedRequest}, // see TestForwardedRights
		{route: "POST /dolmen/join", status: http.StatusConflict, line: "/dolmen/join"},
		{route: "POST /dolmen/join-replica", status: http.StatusConflict, line: "/dolmen/join"},
		{
			route: "/members/promote/", needs: administrators, request: "POST /members/promote/1",
			status: http.StatusNotFound, shows: "member not found", line: "/members/promote",
		},
	}
}

// consoleRoutes returns the routes of the console. Their lines are those of its requests to the
// member. {now} stands for a revision that has the prepared keys.
func consoleRoutes() []guardedRoute {
	const read, txn = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
	return []guardedRoute{
		{route: "GET style.css"}, {route: "GET script.js"}, {route: "GET sign-in"},
		{route: "GET ", status: http.StatusSeeOther}, {route: "GET upload", status: http.StatusSeeOther},

		{route: "GET keys", needs: keyOwner, request: "GET keys?prefix=a/", shows: "treasure", line: read},
		{
			route:   "GET search",
			needs:   keyOwner,
			request: "GET search?prefix=a/&text=emeralds",
			shows:   "treasure",
			line:    read,
		},
		{route: "GET size", needs: keyOwner, request: "GET size?prefix=a/treasure", shows: "Keys: 1 ", line: read},
		{route: "GET live", needs: keyOwner, request: "GET live?prefix=a/", shows: "data-events", line: txn},
		{route: "GET events", needs: keyOwner, request: "GET events?prefix=a/", line: "/etcdserverpb.Watch/Watch"},
		{route: "GET key", needs: keyOwner, request: "GET key?key=a/treasure", shows: "emeralds", line: read},
		{route: "POST key", needs: keyOwner, request: "POST key?key=a/treasure reveal=", shows: "emeralds", line: read},
		{route: "GET versions", needs: keyOwner, request: "GET versions?key=a/treasure", shows: "emeralds", line: read},
		{
			route:   "POST versions",
			needs:   keyOwner,
			request: "POST versions?key=a/treasure reveal=",
			shows:   "emeralds",
			line:    read,
		},
		{route: "GET edit", needs: keyOwner, request: "GET edit?key=a/treasure", shows: "emeralds", line: read},
		{
			route: "POST edit", needs: keyOwner, request: "POST edit key=a/new&value=x&revision=0&write=yes",
			status: http.StatusSeeOther, line: txn,
		},
		{route: "GET new", needs: keyOwner, request: "GET new?prefix=a/", line: txn},
		{route: "GET changed", needs: keyOwner, request: "GET changed?prefix=a/&since=1", line: read},
		{
			route: "POST changed", needs: keyOwner, status: http.StatusSeeOther, line: read,
			request: "POST changed?key=a/treasure&since={now}&found={now}&preview={now}",
		},
		{route: "GET delete", needs: keyOwner, request: "GET delete?key=a/treasure", shows: "emeralds", line: read},
		{ // the key has a lease, and so stays
			route: "POST delete", needs: keyOwner, request: "POST delete?key=a/treasure&preview={now}",
			status: http.StatusSeeOther, line: read,
		},
		{ // only administrators may read /registry/, in which nothing was deleted
			route: "GET undelete", needs: administrators, request: "GET undelete?namespace=a",
			status: http.StatusNotFound, line: read,
		},
		{
			route: "POST undelete", needs: administrators, request: "POST undelete?namespace=a&found={now}",
			status: http.StatusNotFound, line: read,
		},
		{route: "GET undeleted", status: http.StatusGone}, // it shows only the user's own results
		{route: "GET done"}, // it only repeats its address
		{route: "GET export", needs: keyOwner, request: "GET export?prefix=a/", line: read},
		{
			route: "POST export", needs: keyOwner, request: "POST export?prefix=a/&preview={now} leased=on",
			shows: "emeralds", line: read,
		},
		{route: "GET import", needs: keyOwner, request: "GET import?prefix=a/", line: txn},
		{route: "POST upload", needs: keyOwner, request: "POST upload?prefix=a/", status: http.StatusBadRequest, line: txn},
		{
			route: "POST import", needs: keyOwner, request: "POST import?prefix=a/&preview={now}&file=none",
			status: http.StatusGone, line: txn,
		},
		{route: "GET leases", needs: keyOwner, shows: `lease\?id=7`, line: "/etcdserverpb.Lease/LeaseLeases"},
		{
			route:   "GET lease",
			needs:   keyOwner,
			request: "GET lease?id=7",
			shows:   "treasure",
			line:    "/etcdserverpb.Lease/LeaseTimeToLive",
		},
		{route: "GET cluster", needs: signedIn, shows: `m0</td><td>127\.0\.0\.1:`, line: "/dolmen/status"},
		{route: "GET overview", needs: signedIn, shows: `<b>m0</b>.*127\.0\.0\.1:`, line: "/dolmen/status"},
		{route: "GET load", needs: administrators, shows: "Busiest users", line: "/debug/top"},
		{route: "GET backup", needs: administrators, shows: "--backup-to", line: "/backup/status"},
		{route: "GET users", needs: administrators, shows: "bystander", line: "/etcdserverpb.Auth/UserList"},

		{
			route: "POST sign-in", request: "POST sign-in name=bystander&password=secret", status: http.StatusSeeOther,
			line: "/etcdserverpb.Auth/Authenticate",
		},
		{route: "POST sign-out", status: http.StatusSeeOther},
	}
}

// requireListed fails the test unless a table has exactly the routes of a router.
func requireListed(t *testing.T, table []guardedRoute, routes []string) {
	t.Helper()
	var listed []string
	for _, r := range table {
		listed = append(listed, r.route)
	}
	require.ElementsMatch(t, slices.Compact(listed), routes, "each route needs an entry, and each entry a route")
}

// webClient sends requests below a URL.
type webClient struct {
	*http.Client
	base, token string
}

// newWebClient returns a client for a host and a path. It uses TLS unless secure is nil.
func newWebClient(t *testing.T, address string, secure *tls.Config) *webClient {
	transport := httpTransport(t, false)
	jar, err := cookiejar.New(nil)
	require.NoError(t, err)
	c := &webClient{base: "http://" + address, Client: &http.Client{
		Transport: transport, Jar: jar,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}
	if secure != nil {
		transport.TLSClientConfig, c.base = secure, "https://"+address
	}
	return c
}

// browse returns the client of a visitor, which uses TLS if it has a certificate.
func (g *guarded) browse(t *testing.T, address string, v visitor, token string) *webClient {
	if v.certificate != "" {
		return newWebClient(t, address, g.tlsOf(v))
	}
	c := newWebClient(t, address, nil)
	c.token = token
	return c
}

// send makes the request of a route. It leaves a stream of events open until the test ends.
func (c *webClient) send(t *testing.T, r guardedRoute) (status int, body string, err error) {
	request := cmp.Or(r.request, r.route)
	if !strings.Contains(request, " ") {
		request = "GET " + request
	}
	method, rest, _ := strings.Cut(request, " ")
	address, form, _ := strings.Cut(rest, " ")

	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	t.Cleanup(cancel)
	req, err := http.NewRequestWithContext(ctx, method, c.base+address, strings.NewReader(form))
	require.NoError(t, err)
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if c.token != "" {
		req.Header.Set("Authorization", c.token)
	}

	res, err := c.Do(req)
	if err != nil {
		return 0, "", err
	}
	t.Cleanup(func() { res.Body.Close() })
	if res.Header.Get("Content-Type") == "text/event-stream" {
		return res.StatusCode, "", nil
	}
	text, err := io.ReadAll(res.Body)
	return res.StatusCode, string(text), err
}

// checkAnswer makes the request of a route as a visitor, checks the answer, and returns the lines.
// It returns nil if the request must have no line, which it checks itself. A revoked visitor must
// not even get a connection.
func (g *guarded) checkAnswer(t *testing.T, member int, c *webClient, v visitor, r guardedRoute) *auditTail {
	t.Helper()
	log := g.followAudit(t, member, fmt.Sprintf("%s at member %d by %s", r.route, member, v.name))
	status, body, err := c.send(t, r)
	if v.isRevoked {
		assert.Regexp(t, closedConnection, err, log.request)
		log.expectNone("")
		return nil
	}
	require.NoError(t, err, log.request)

	isPermitted := v.rights >= r.needs
	if r.shows != "" {
		assert.Equal(t, isPermitted, regexp.MustCompile(r.shows).MatchString(body), "%s: %s", log.request, body)
	}
	switch {
	case isPermitted:
		assert.Equal(t, cmp.Or(r.status, http.StatusOK), status, "%s: %s", log.request, body)
	case r.shows == "":
		assert.Equal(t, http.StatusForbidden, status, "%s: %s", log.request, body)
	}

	if r.line == "" {
		log.expectNone("")
		return nil
	}
	return log
}

// testClientRoutes requests all routes of the client and metrics ports.
func (g *guarded) testClientRoutes(t *testing.T) {
	if pprof.StartCPUProfile(io.Discard) == nil { // or each request for a profile would take a second
		defer pprof.StopCPUProfile()
	}
	tokens := g.prepare(t, nil)

	for at, m := range g.members {
		routes := clientRoutes(g.cfgs[at].StrictSecurity)
		requireListed(t, routes, m.frontend.handlers.Client.Routes())
		requireListed(t, metricsRoutes(), m.frontend.handlers.Metrics.Routes())

		for _, v := range visitors(g.cfgs[at].StrictSecurity) {
			c := g.browse(t, m.frontend.Metrics[0].Addr().String(), v, tokens[v.user])
			for _, r := range metricsRoutes() {
				g.checkAnswer(t, at, c, v, r)
			}

			c = g.browse(t, clientAddress(m), v, tokens[v.user])
			for _, r := range routes {
				if r.route == "/v3/" && v.certificate != "" {
					r.status = http.StatusBadRequest
				}
				switch log := g.checkAnswer(t, at, c, v, r); {
				case log == nil:
				case r.shows != "": // the page has a part for all callers
					log.expectLine(r.line, v.matches)
				default:
					log.expect(v, r.line, v.rights >= r.needs)
				}
			}
		}
	}
}

// testPeerRoutes requests all routes of the peer port. No certificate of a client gets a
// connection. With that of a member, the visitors without a certificate then show their tokens.
func (g *guarded) testPeerRoutes(t *testing.T) {
	tokens := g.prepare(t, nil)
	for at, m := range g.members {
		routes := peerRoutes()
		if m.repairer != nil {
			routes = append(routes, fileRoutes()...)
		}
		requireListed(t, routes, m.frontend.handlers.Peer.Routes())
		address := g.cfgs[at].AdvertisePeerURLs[0].Host

		for _, v := range visitors(g.cfgs[at].StrictSecurity) {
			own := g.peers.ClientConfig(nil)
			if v.certificate != "" {
				own.GetClientCertificate = g.tlsOf(v).GetClientCertificate
			}
			asClient := newWebClient(t, address, own)
			asMember := newWebClient(t, address, g.peers.ClientConfig(g.peers.Issue("member", nil)))
			asClient.token, asMember.token = tokens[v.user], tokens[v.user]

			for _, r := range routes {
				g.checkAnswer(t, at, asClient, visitor{name: v.name, isRevoked: true}, r)
				if v.certificate != "" {
					continue
				}
				if log := g.checkAnswer(t, at, asMember, v, r); log != nil {
					member := visitor{certificate: "member"}
					if r.needs > nobody {
						member.user = v.user
					}
					log.expect(member, r.line, false)
				}
			}
		}
	}
}

// testConsole requests all routes of the console. Visitors with a password sign in first.
func (g *guarded) testConsole(t *testing.T) {
	requireListed(t, consoleRoutes(), console.Routes())
	for _, v := range visitors(g.cfgs[following].StrictSecurity) {
		t.Run(v.name, func(t *testing.T) {
			c := g.browse(t, clientAddress(g.members[following])+"/console/", v, "")
			g.prepare(t, func() {
				if v.user != "" && v.certificate == "" {
					status, body, err := c.send(t, guardedRoute{request: "POST sign-in password=secret&name=" + v.user})
					require.NoError(t, err)
					require.Equal(t, http.StatusSeeOther, status, body)
				}
			})

			now := fmt.Sprint(read(t, g.members[leading], "a/treasure").ModRevision)
			for _, r := range consoleRoutes() {
				r.request = strings.ReplaceAll(r.request, "{now}", now)
				switch log := g.checkAnswer(t, following, c, v, r); {
				case log == nil:
				case r.needs == nobody: // a login
					log.expectLine(r.line, func(r auditedRequest) bool { return r.Code == "OK" })
				case v.rights >= r.needs:
					log.expect(v, r.line, true)
				default: // the page may fail at an earlier request
					log.expectLine("", v.matches)
				}
			}

			written := read(t, g.members[leading], "a/new").Version > 0
			require.Equal(t, v.rights >= keyOwner, written)
			deletion := &pb.DeleteRangeRequest{Key: []byte("a/new")}
			require.NoError(t, as(t, g.members[leading], "root", &pb.InternalRaftRequest{DeleteRange: deletion}))
		})
	}
}

// testBrowsers sends requests for hosts and from origins that browsers must not use.
func (g *guarded) testBrowsers(t *testing.T) {
	for _, m := range g.members {
		for _, http2 := range []bool{false, true} {
			for _, path := range m.frontend.handlers.Client.Routes() {
				header := http.Header{"Origin": {"http://other.example"}}
				status, _, _ := fetch(t, http2, http.MethodOptions, "http://"+clientAddress(m)+path,
					"other.example", header)
				require.Equal(t, http.StatusMisdirectedRequest, status, "--host-whitelist: %s", path)
				_, got, _ := fetch(t, http2, http.MethodOptions, "http://"+clientAddress(m)+path, "", header)
				require.Empty(t, got.Get("Access-Control-Allow-Origin"), "--cors: %s", path)
			}
		}
	}
}
