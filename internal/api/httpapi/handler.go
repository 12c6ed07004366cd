// Package httpapi serves plain HTTP requests: those of probes, dashboards and operators, and the
// JSON gateway. Paths, bodies, headers and status codes are the same as in etcd.
package httpapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/socket"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Versions is the response of /version.
type Versions struct {
	// Server is the version that this member runs, "3.7.3".
	Server string `json:"etcdserver"`
	// Cluster is the version that the members have agreed on, "3.7.0", or "" before they have.
	Cluster string `json:"etcdcluster"`
	// Storage is the version of the stored data, "3.7.0", or "" before it is set.
	Storage string `json:"storage"`
	// Sealed says that the cluster no longer accepts members of etcd; see DolmenVersion.
	Sealed bool `json:"-"`
}

// Config configures the handlers. Its functions are called from many goroutines. Only Probe may
// take long.
type Config struct {
	Logger *zap.Logger
	HealthConfig
	AccessConfig
	// Versions returns the current versions.
	Versions func() Versions
	// TrustsClusterKey reports whether clients can have certificates from a cluster key. It may be
	// nil if they cannot.
	TrustsClusterKey func() bool
	// Registry has the metrics of the member, to which New adds the metrics of the handlers.
	// Process has the metrics of the process, and is usually prometheus.DefaultGatherer. If both
	// have a metric with the same name, the one in Registry is served.
	Registry *prometheus.Registry
	Process  prometheus.Gatherer
	// Vars are served at /debug/vars, together with the variables of the process. Their results
	// must encode as JSON.
	Vars map[string]func() any
	// Top returns the response of /debug/top, which is encoded as JSON. If Top is nil, the path is
	// not served.
	Top func() any
	// Status returns the response to a request for protocol.StatusPath, which is encoded as JSON.
	// It checks the permissions itself. If Status is nil, the path is not served.
	Status func(*http.Request) any
	// AuthorizeAdmin returns an error if the token of a request for a path does not belong to an
	// administrator.
	AuthorizeAdmin func(ctx context.Context, path, token string) error
	// Prefixes is the usage of key prefixes. If it is nil, its path is not served.
	Prefixes *Prefixes
	// Backup is the continuous backup. If it is nil, its paths are not served.
	Backup *Backup
	// Revisions answers /revision. If it is nil, the path is not served.
	Revisions RevisionFinder
	// Pprof enables /debug/pprof at the client URLs.
	Pprof bool
	// GuardsDebugPaths serves /debug/vars and /debug/pprof only to administrators.
	GuardsDebugPaths bool
	// Gateway serves /v3/. If it is nil, the path is not served.
	Gateway *Gateway
	// ProgramRoutes has the handlers of a program that embeds the member, and may be nil. On the
	// client URLs they take precedence over the member's own, as in etcd.
	ProgramRoutes *http.ServeMux
}

// Handlers has one handler for each of the three kinds of URLs of a member.
type Handlers struct {
	// Client serves the client URLs.
	Client *AccessControl
	// Metrics serves the metrics URLs: metrics and health checks, without access control.
	Metrics *Mux
	// Peer serves the versions at the peer URLs. Package peers has the other routes.
	Peer *Mux
	// Gatherer has the metrics that the metrics URLs serve.
	Gatherer prometheus.Gatherer
}

// Mux is an http.ServeMux that lists its routes, so that a test can check the permissions of each
// route. The zero value is ready to use.
type Mux struct {
	mux    http.ServeMux
	routes []string
}

// Handle registers a handler for a pattern of http.ServeMux.
func (m *Mux) Handle(pattern string, h http.Handler) {
	m.mux.Handle(pattern, h)
	m.routes = append(m.routes, pattern)
}

// ServeHTTP implements http.Handler.
func (m *Mux) ServeHTTP(w http.ResponseWriter, r *http.Request) { m.mux.ServeHTTP(w, r) }

// Routes returns the registered patterns.
func (m *Mux) Routes() []string { return m.routes }

// New returns the handlers for the three kinds of URLs. It returns an error if a required field of
// cfg is missing, or if the registry already has one of the handlers' metrics.
func New(cfg Config) (*Handlers, error) {
	if cfg.Logger == nil || cfg.Registry == nil || cfg.Process == nil {
		return nil, errors.New("httpapi: handlers need a logger, a registry and a gatherer")
	}
	healthChecks, err := newHealth(cfg)
	if err != nil {
		return nil, err
	}
	all := mergedGatherer{cfg.Registry, cfg.Process}
	metrics := newMetricsHandler(cfg, all)

	metricsURLs := &Mux{}
	metricsURLs.Handle("/metrics", metrics)
	healthChecks.installHandlers(metricsURLs)

	client := newClientMux(cfg, healthChecks, all, metrics)

	peer := &Mux{}
	peer.Handle("/version", onlyGET(serveVersion(cfg)))
	peer.Handle(protocol.DolmenVersionPath, onlyGET(serveDolmenVersion(cfg)))
	return &Handlers{Client: newAccessControl(cfg, client), Metrics: metricsURLs, Peer: peer, Gatherer: all}, nil
}

// newClientMux returns the routes of the client URLs. The caller must wrap them with
// newAccessControl. /metrics serves the metrics of gatherer: through metricsHandler, or through a
// handler of cfg.Prefixes if that is set.
func newClientMux(cfg Config, healthChecks *health, gatherer mergedGatherer, metricsHandler http.Handler) *Mux {
	client := &Mux{}
	if cfg.Prefixes != nil {
		// This also registers /metrics, with a handler that can hide the names of the prefixes.
		cfg.Prefixes.installHandlers(client, cfg, gatherer)
	} else {
		client.Handle("/metrics", metricsHandler)
	}
	healthChecks.installHandlers(client)
	client.Handle("/version", onlyGET(serveVersion(cfg)))
	client.Handle(protocol.DolmenVersionPath, onlyGET(serveDolmenVersion(cfg)))
	installDebugPaths(client, cfg)
	if cfg.Top != nil {
		client.Handle(protocol.TopPath, onlyGET(serveTop(cfg)))
	}
	if cfg.Status != nil {
		client.Handle(protocol.StatusPath, onlyGET(func(w http.ResponseWriter, r *http.Request) {
			writeJSON(cfg, w, r, cfg.Status(r))
		}))
	}
	if cfg.Backup != nil {
		cfg.Backup.installHandlers(client, cfg)
	}
	if cfg.Revisions != nil {
		client.Handle("/revision", onlyGET(serveRevisions(cfg)))
		client.Handle(protocol.WritersPath, onlyGET(onlyAdministrators(cfg, serveWriters(cfg))))
	}
	if cfg.Gateway != nil {
		client.Handle("/v3/", cfg.Gateway)
	}
	return client
}

// onlyGET returns a handler that accepts only the method GET.
func onlyGET(next http.HandlerFunc) http.Handler { return onlyMethod(http.MethodGet, next) }

// onlyMethod returns a handler that accepts only one method.
func onlyMethod(method string, next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != method {
			w.Header().Set("Allow", method)
			http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed)
			return
		}
		next(w, r)
	})
}

// serveVersion returns the handler of /version. As in etcd, versions that are not known yet are
// "not_decided" and "unknown".
func serveVersion(cfg Config) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		v := cfg.Versions()
		v.Cluster = cmp.Or(v.Cluster, "not_decided")
		v.Storage = cmp.Or(v.Storage, "unknown")
		body, _ := json.Marshal(v) // strings always encode
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(body) // it fails only if the client has gone
	}
}

// writeJSON answers a request with a value, encoded as JSON.
func writeJSON(cfg Config, w http.ResponseWriter, r *http.Request, value any) {
	w.Header().Set("Content-Type", "application/json")
	if err := json.NewEncoder(w).Encode(value); err != nil {
		cfg.Logger.Debug("could not send a response", zap.String("path", r.URL.Path), zap.Error(err))
	}
}

// AccessConfig says which clients may use the client URLs.
type AccessConfig struct {
	// CORS lists the origins of pages whose scripts may use the client URLs in a browser, besides
	// the member's own pages. "*" allows all.
	CORS []string
	// OwnHosts lists the host names that are known to mean this member, besides localhost.
	OwnHosts []string
	// HostWhitelist lists the host names under which clients without TLS may reach the member. An
	// empty list or "*" allows all.
	HostWhitelist []string
	// HasUsers reports whether authentication is on. It may be nil.
	HasUsers func() bool
	// CertificatesNameUsers is true if authentication identifies users by the common name of their
	// certificates. AccessControl refuses requests of such users to the JSON gateway, which does
	// not pass their names on to the services.
	CertificatesNameUsers bool
}

func (c *AccessConfig) hasUsers() bool { return c.HasUsers != nil && c.HasUsers() }

// certificateUser returns the user that the certificate of a request names while authentication is
// on, or "".
func (c *AccessConfig) certificateUser(r *http.Request) string {
	if !c.CertificatesNameUsers || r.TLS == nil {
		return ""
	}
	for _, chain := range r.TLS.VerifiedChains {
		if len(chain) > 0 && chain[0].Subject.CommonName != "" {
			return chain[0].Subject.CommonName
		}
	}
	return ""
}

// AccessControl is the handler of the client URLs. It checks each request by an AccessConfig, and
// passes allowed requests to its Mux.
type AccessControl struct {
	*Mux
	cfg Config

	// logOrigin logs only the first refused origin, because any web page can cause more.
	logOrigin sync.Once
}

// newAccessControl returns an AccessControl in front of next.
func newAccessControl(cfg Config, next *Mux) *AccessControl {
	cfg.CORS = slices.Clone(cfg.CORS)
	for i := range cfg.CORS {
		cfg.CORS[i] = canonicalOrigin(cfg.CORS[i])
	}
	return &AccessControl{Mux: next, cfg: cfg}
}

// listAllows reports whether a list contains the value or allows all values.
func listAllows(list []string, value string) bool {
	return len(list) == 0 || slices.Contains(list, "*") || slices.Contains(list, value)
}

// ServeHTTP implements http.Handler. It sets the CORS headers, answers OPTIONS itself, and passes
// other requests to the Mux. It refuses three kinds of requests first:
//   - a request without TLS to a host name that HostWhitelist does not allow
//   - a request to the JSON gateway whose certificate names a user, which the gateway would ignore
//   - a browser's request for a page whose origin is not allowed
func (a *AccessControl) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// Some clients still call the former paths of the gateway.
	for _, former := range [...]string{"/v3beta/", "/v3alpha/"} {
		if rest, found := strings.CutPrefix(r.URL.Path, former); found {
			r.URL.Path = "/v3/" + rest
		}
	}

	if host := socket.StripPort(r.Host); r.TLS == nil && !listAllows(a.cfg.HostWhitelist, host) {
		a.cfg.Logger.Warn("rejecting HTTP request to prevent DNS rebinding attacks", zap.String("host", host))
		http.Error(w, unknownHostText(host), http.StatusMisdirectedRequest)
		return
	}
	if a.losesIdentity(r) {
		http.Error(w, "CommonName of client sending a request against gateway will be ignored and not used as expected",
			http.StatusBadRequest)
		return
	}

	if err := a.admitOrigin(w, r); err != nil {
		a.logOrigin.Do(func() { // WebSocket libraries do not show the body of the response
			a.cfg.Logger.Warn("refused a request for its origin; if the client is yours, add the origin to --cors, or "+
				"let your proxy pass the Host header on. Further such requests are not logged",
				zap.String("origin", fmt.Sprintf("%.200s", r.Header.Get("Origin"))),
				zap.String("host", fmt.Sprintf("%.200s", r.Host)), zap.String("remote-addr", r.RemoteAddr))
		})
		http.Error(w, err.Error(), http.StatusForbidden)
		return
	}

	if r.Method == http.MethodOptions { // a browser asks for the CORS headers before the actual request
		w.WriteHeader(http.StatusOK)
		return
	}
	if routes := a.cfg.ProgramRoutes; routes != nil {
		if _, pattern := routes.Handler(r); pattern != "" {
			routes.ServeHTTP(w, r)
			return
		}
	}
	a.Mux.ServeHTTP(w, r)
}

// losesIdentity reports whether a request to the JSON gateway comes from a client whose certificate
// names a user. The gateway does not pass this user on to the services, so the request would be
// executed without it.
func (a *AccessControl) losesIdentity(r *http.Request) bool {
	return a.cfg.Gateway != nil && strings.HasPrefix(r.URL.Path, "/v3/") &&
		a.cfg.certificateUser(r) != "" && a.cfg.hasUsers()
}

// unknownHostText returns the text for a refused host name. It begins with etcd's sentence, which
// tools look for.
func unknownHostText(host string) string {
	return fmt.Sprintf(`
etcd received your request, but the Host header was unrecognized.

A page in a browser can reach this member through a name that its author controls (DNS rebinding), so
without TLS only listed names are served. Either use https, or allow this name:
  etcd --host-whitelist %q
`, host)
}
