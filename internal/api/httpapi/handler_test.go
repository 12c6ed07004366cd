package httpapi

import (
	"compress/gzip"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/state/alarm"
)

// member answers the questions of the handlers; the zero value is healthy.
type member struct {
	alarms        []alarm.Alarm
	leaderless    bool
	learner       bool
	local, quorum error // what the probes return
	blocks        bool  // probes wait for their context
	versions      Versions
}

func (m *member) Alarms() []alarm.Alarm { return m.alarms }
func (m *member) HasLeader() bool       { return !m.leaderless }
func (m *member) ServesAll() bool       { return !m.learner }
func (m *member) Versions() Versions    { return m.versions }

func (m *member) Probe(ctx context.Context, serializable bool) error {
	if m.blocks {
		<-ctx.Done()
		return ctx.Err()
	}
	if serializable {
		return m.local
	}
	return m.quorum
}

type fixture struct {
	*Handlers
	member   *member
	registry *prometheus.Registry
	logs     *observer.ObservedLogs
}

func newFixture(t *testing.T, m *member, change func(*Config)) *fixture {
	core, logs := observer.New(zapcore.DebugLevel)
	f := &fixture{member: m, registry: prometheus.NewRegistry(), logs: logs}
	cfg := Config{
		HealthConfig: HealthConfig{
			Alarms:       m.Alarms,
			HasLeader:    m.HasLeader,
			ServesAll:    m.ServesAll,
			Probe:        m.Probe,
			ProbeTimeout: time.Millisecond,
		},
		Logger: zap.New(core), Registry: f.registry, Process: prometheus.DefaultGatherer, Versions: m.Versions,
	}
	if change != nil {
		change(&cfg)
	}
	var err error
	f.Handlers, err = New(cfg)
	require.NoError(t, err)
	return f
}

func do(h http.Handler, method, path string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(method, path, nil))
	return w
}

const (
	plain   = "text/plain; charset=utf-8"
	nosniff = "nosniff"
)

// TestResponses compares the responses of the handlers with those of etcd 3.7.3.
func TestResponses(t *testing.T) {
	healthy, decided := member{}, member{versions: Versions{Server: "3.7.3", Cluster: "3.7.0", Storage: "3.7.0"}}
	timeout := errors.New("etcdserver: request timed out")
	noSpace, corrupt := alarm.Alarm{Member: 1, Type: alarm.NoSpace}, alarm.Alarm{Member: 1, Type: alarm.Corrupt}
	const (
		good    = `{"health":"true","reason":""}`
		refused = "Method Not Allowed\n"
		missing = "404 page not found\n"
	)
	bad := func(reason string) string { return `{"health":"false","reason":"` + reason + `"}` + "\n" }
	for _, test := range []struct {
		member            member
		method, path      string
		status            int
		contentType, body string
	}{
		{decided, "GET", "/version", 200, "application/json",
			`{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}`},
		{member{versions: Versions{Server: "3.7.3"}}, "GET", "/version", 200, "application/json",
			`{"etcdserver":"3.7.3","etcdcluster":"not_decided","storage":"unknown"}`},
		{healthy, "POST", "/version", 405, plain, refused},
		{healthy, "POST", "/debug/vars", 405, plain, refused},
		{healthy, "GET", "/", 404, plain, missing},
		{healthy, "GET", "/nothing", 404, plain, missing},
		{healthy, "GET", "/debug/pprof/", 404, plain, missing},

		{healthy, "GET", "/health", 200, plain, good},
		{healthy, "POST", "/health", 405, plain, refused},
		{healthy, "HEAD", "/health", 405, plain, refused},
		{member{leaderless: true}, "GET", "/health", 503, plain, bad("RAFT NO LEADER")},
		{member{leaderless: true}, "GET", "/health?serializable=true", 200, plain, good},
		{member{leaderless: true}, "GET", "/health?serializable=nonsense", 503, plain, bad("RAFT NO LEADER")},
		{member{quorum: timeout}, "GET", "/health", 503, plain, bad("RANGE ERROR:etcdserver: request timed out")},
		{member{quorum: timeout}, "GET", "/health?serializable=true", 200, plain, good},
		{
			member{local: timeout},
			"GET",
			"/health?serializable=true",
			503,
			plain,
			bad("RANGE ERROR:etcdserver: request timed out"),
		},
		{member{blocks: true}, "GET", "/health", 503, plain, bad("RANGE ERROR:context deadline exceeded")},
		{
			member{alarms: []alarm.Alarm{noSpace, corrupt}, leaderless: true},
			"GET",
			"/health",
			503,
			plain,
			bad("ALARM NOSPACE"),
		},
		{
			member{alarms: []alarm.Alarm{noSpace, corrupt}},
			"GET",
			"/health?exclude=NOSPACE",
			503,
			plain,
			bad("ALARM CORRUPT"),
		},
		{
			member{alarms: []alarm.Alarm{noSpace, corrupt}},
			"GET",
			"/health?exclude=NOSPACE&exclude=CORRUPT",
			200,
			plain,
			good,
		},
		{member{alarms: []alarm.Alarm{{Member: 1, Type: 9}}}, "GET", "/health", 503, plain, bad("ALARM UNKNOWN")},

		{healthy, "GET", "/livez", 200, plain, "ok\n"},
		{healthy, "GET", "/livez?verbose", 200, plain, "[+]serializable_read ok\nok\n"},
		{healthy, "GET", "/livez/serializable_read", 200, plain, "ok\n"},
		{healthy, "GET", "/livez/linearizable_read", 404, plain, missing},
		{healthy, "POST", "/livez", 405, plain, refused},
		{healthy, "POST", "/readyz/non_learner", 405, plain, refused},
		{
			member{local: timeout},
			"GET",
			"/livez",
			503,
			plain,
			"[-]serializable_read failed: etcdserver: request timed out\n\n",
		},
		{healthy, "GET", "/readyz?verbose", 200, plain,
			"[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n"},
		{member{quorum: timeout}, "GET", "/readyz?verbose&exclude=linearizable_read", 200, plain,
			"[+]data_corruption ok\n[+]serializable_read ok\n[+]non_learner ok\nok\n"},
		{member{quorum: timeout, learner: true, alarms: []alarm.Alarm{noSpace, corrupt}}, "GET", "/readyz", 503, plain,
			"[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n" +
				"[-]linearizable_read failed: etcdserver: request timed out\n[-]non_learner failed: not supported for learner\n\n"},
		{member{alarms: []alarm.Alarm{noSpace}}, "GET", "/readyz/data_corruption", 200, plain, "ok\n"},
		{healthy, "GET", "/readyz?exclude=nothing&exclude=", 200, plain, "ok\n"},
		{healthy, "GET", "/readyz/nothing", 404, plain, missing},
	} {
		f := newFixture(t, &test.member, nil)
		w := do(f.Client, test.method, test.path)
		require.Equal(t, test.status, w.Code, "%s %s", test.method, test.path)
		require.Equal(t, test.body, w.Body.String(), "%s %s", test.method, test.path)
		require.Equal(t, test.contentType, w.Header().Get("Content-Type"), "%s %s", test.method, test.path)
		if test.status == 405 {
			require.Equal(t, "GET", w.Header().Get("Allow"))
		}
		if test.status != 200 || strings.HasSuffix(test.body, "ok\n") {
			require.Equal(t, nosniff, w.Header().Get("X-Content-Type-Options"), "%s %s", test.method, test.path)
		}
		require.Empty(t, w.Header().Get("Access-Control-Allow-Origin"))
	}
}

func TestHealthIsCountedAndLogged(t *testing.T) {
	f := newFixture(t, &member{quorum: errors.New("no")}, nil)
	do(f.Metrics, "GET", "/health")
	do(f.Metrics, "GET", "/health?serializable=true")
	do(f.Metrics, "POST", "/health")
	do(f.Metrics, "GET", "/readyz?exclude=serializable_read&exclude=other")
	body := do(f.Metrics, "GET", "/metrics").Body.String()
	for _, line := range []string{
		"etcd_server_health_success 1", "etcd_server_health_failures 1",
		`etcd_server_healthcheck{name="non_learner",type="readyz"} 1`,
		`etcd_server_healthcheck{name="linearizable_read",type="readyz"} 0`,
		`etcd_server_healthchecks_total{name="linearizable_read",status="error",type="readyz"} 1`,
	} {
		require.Contains(t, body, line+"\n")
	}
	require.NotContains(t, body, `etcd_server_healthcheck{name="serializable_read"`)
	require.Equal(t, 2, f.logs.FilterMessage("/health error").Len())
	require.Equal(t, 1, f.logs.FilterMessage("Health check error").Len())
	require.Equal(t, 1, f.logs.FilterMessage("some health checks cannot be excluded").Len())
	require.Equal(t, 404, do(f.Metrics, "GET", "/version").Code)
	require.Empty(t, do(f.Metrics, "GET", "/health").Header().Get("Access-Control-Allow-Origin"))
}

func TestMetrics(t *testing.T) {
	process := prometheus.NewRegistry()
	f := newFixture(t, &member{}, func(c *Config) { c.Process = prometheus.Gatherers{process, broken{}} })
	both := prometheus.CounterOpts{Name: "both", Help: "x"}
	shared := prometheus.NewCounter(both)
	shared.Add(7)
	process.MustRegister(shared, prometheus.NewCounter(prometheus.CounterOpts{Name: "a_process", Help: "x"}))
	f.registry.MustRegister(prometheus.NewCounter(both))
	for _, method := range []string{"GET", "POST"} {
		w := do(f.Client, method, "/metrics")
		require.Equal(t, 200, w.Code)
		require.Equal(t, "text/plain; version=0.0.4; charset=utf-8; escaping=underscores",
			w.Header().Get("Content-Type"))
		body := w.Body.String()
		require.Equal(t, 1, strings.Count(body, "# TYPE both counter\n"))
		require.Contains(t, body, "\nboth 0\n")
		require.Contains(t, body, "a_process 0\n")
		require.Contains(t, body, "promhttp_metric_handler_requests_total{")
		require.Less(t, strings.Index(body, "a_process"), strings.Index(body, "both"))
	}
}

// A client that accepts gzip gets the same page, compressed at the fastest level.
func TestMetricsAreCompressed(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) { c.Process = prometheus.NewRegistry() })
	f.registry.MustRegister(prometheus.NewCounter(prometheus.CounterOpts{Name: "a", Help: strings.Repeat("x", 5000)}))
	plain, _, _ := strings.Cut(do(f.Metrics, "GET", "/metrics").Body.String(), "promhttp_") // which counts scrapes

	r, w := httptest.NewRequest(http.MethodGet, "/metrics", nil), httptest.NewRecorder()
	r.Header.Set("Accept-Encoding", "zstd, gzip")
	f.Metrics.ServeHTTP(w, r)
	require.Equal(t, "gzip", w.Header().Get("Content-Encoding"))
	const extraFlags, fastest = 8, 4 // RFC 1952
	require.EqualValues(t, fastest, w.Body.Bytes()[extraFlags])

	unzipped, err := gzip.NewReader(w.Body)
	require.NoError(t, err)
	page, err := io.ReadAll(unzipped)
	require.NoError(t, err)
	require.Contains(t, string(page), plain)
}

// broken is a source of metrics that fails.
type broken struct{}

func (broken) Gather() ([]*dto.MetricFamily, error) { return nil, errors.New("broken") }

func TestVars(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) {
		c.Vars = map[string]func() any{
			"file_descriptor_limit": func() any { return 20000 },
			"raft.status":           func() any { return map[string]int{"term": 2} },
			"bad":                   func() any { return func() {} },
		}
	})
	w := do(f.Client, "GET", "/debug/vars")
	require.Equal(t, "application/json; charset=utf-8", w.Header().Get("Content-Type"))
	var got map[string]any
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &got))
	require.Equal(t, 20000.0, got["file_descriptor_limit"])
	require.Equal(t, map[string]any{"term": 2.0}, got["raft.status"])
	require.Contains(t, got, "cmdline")
	require.Contains(t, got, "memstats")
	require.NotContains(t, got, "bad")
	require.Contains(t, w.Body.String(), ",\n\"file_descriptor_limit\": 20000,\n")
}

func TestPprof(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) { c.Pprof = true })
	require.Contains(t, do(f.Client, "GET", "/debug/pprof/").Body.String(), "goroutine")
	require.Equal(t, 200, do(f.Client, "GET", "/debug/pprof/heap").Code)
	require.Equal(t, 200, do(f.Client, "GET", "/debug/pprof/cmdline").Code)
	require.Equal(t, 404, do(f.Metrics, "GET", "/debug/pprof/").Code)
}

func TestPeer(t *testing.T) {
	f := newFixture(t, &member{versions: Versions{Server: "3.7.3", Cluster: "3.7.0", Storage: "3.7.0"}}, nil)
	require.Equal(t, `{"etcdserver":"3.7.3","etcdcluster":"3.7.0","storage":"3.7.0"}`,
		do(f.Peer, "GET", "/version").Body.String())
	require.Equal(t, 405, do(f.Peer, "POST", "/version").Code)
	for _, path := range []string{"/", "/metrics", "/health"} {
		w := do(f.Peer, "GET", path)
		require.Equal(t, "404 page not found\n", w.Body.String(), path)
		require.Empty(t, w.Header().Get("Access-Control-Allow-Origin"))
	}
}

func TestAccess(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) {
		c.HostWhitelist, c.CORS = []string{"good", "::1"}, []string{"http://app"}
	})
	for _, test := range []struct {
		host, origin string
		tls          bool
		status       int
		allow        string
	}{
		{"good:2379", "http://app", false, 200, "http://app"},
		{"good", "http://other", false, 403, ""},
		{"[::1]:2379", "", false, 200, ""},
		{"bad:2379", "http://app", false, 421, ""},
		{"bad", "http://app", true, 200, "http://app"},
	} {
		r := httptest.NewRequest(http.MethodGet, "/livez", nil)
		r.Host = test.host
		if test.origin != "" {
			r.Header.Set("Origin", test.origin)
		}
		if test.tls {
			r.TLS = &tls.ConnectionState{}
		}
		w := httptest.NewRecorder()
		f.Client.ServeHTTP(w, r)
		require.Equal(t, test.status, w.Code, "%+v", test)
		require.Equal(t, test.allow, w.Header().Get("Access-Control-Allow-Origin"), "%+v", test)
		if test.status == 421 {
			require.True(t, strings.HasPrefix(w.Body.String(),
				"\netcd received your request, but the Host header was unrecognized."))
			require.Contains(t, w.Body.String(), `etcd --host-whitelist "bad"`)
		}
	}
	require.Equal(t, 1, f.logs.FilterMessage("rejecting HTTP request to prevent DNS rebinding attacks").Len())

	open := newFixture(t, &member{}, func(c *Config) { c.CORS = []string{"*"} })
	w := do(open.Client, "OPTIONS", "/nothing")
	require.Equal(t, 200, w.Code)
	require.Empty(t, w.Body.String())
	require.Equal(t, "POST, GET, OPTIONS, PUT, DELETE", w.Header().Get("Access-Control-Allow-Methods"))
	require.Equal(t, "accept, content-type, authorization", w.Header().Get("Access-Control-Allow-Headers"))
}

// muxOf returns a Mux that serves all paths with one handler.
func muxOf(h http.HandlerFunc) *Mux {
	m := &Mux{}
	m.Handle("/", h)
	return m
}

// TestOriginsOfWebsockets: --cors also applies to websockets. Pages from the member's own host are
// always allowed.
func TestOriginsOfWebsockets(t *testing.T) {
	for _, test := range []struct {
		cors   []string
		origin string
		status int
	}{
		{[]string{"*"}, "https://other.example", http.StatusTeapot},
		{nil, "https://other.example", http.StatusForbidden},
		{[]string{"https://App.example:443"}, "https://other.example", http.StatusForbidden},
		{[]string{"https://App.example:443"}, "https://app.example", http.StatusTeapot},
		{[]string{"https://App.example:443"}, "http://app.example", http.StatusForbidden},
		{[]string{"https://App.example:443"}, "null", http.StatusForbidden},
		{[]string{"https://App.example:443"}, "", http.StatusTeapot}, // the client is no browser
		{[]string{"https://App.example:443"}, "http://member:2379", http.StatusTeapot},
		{[]string{"https://App.example:443"}, "https://member:2379", http.StatusTeapot}, // through a proxy
	} {
		h := newAccessControl(Config{Logger: zap.NewNop(), AccessConfig: AccessConfig{CORS: test.cors}},
			muxOf(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusTeapot) }))
		r := httptest.NewRequest(http.MethodGet, "/v3/watch", nil)
		r.Host = "member:2379"
		r.Header.Set("Connection", "keep-alive, Upgrade")
		r.Header.Set("Upgrade", "websocket")
		if test.origin != "" {
			r.Header.Set("Origin", test.origin)
		}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		require.Equal(t, test.status, w.Code, "%+v", test)
	}
}

func TestFormerGatewayName(t *testing.T) {
	var path string
	h := newAccessControl(Config{Logger: zap.NewNop()},
		muxOf(func(_ http.ResponseWriter, r *http.Request) { path = r.URL.Path }))
	for _, former := range []string{"/v3beta/kv/put", "/v3alpha/kv/put"} {
		do(h, "POST", former)
		require.Equal(t, "/v3/kv/put", path)
	}
}

func TestNewRefuses(t *testing.T) {
	_, err := New(Config{})
	require.ErrorContains(t, err, "need a logger")
	cfg := Config{Logger: zap.NewNop(), Registry: prometheus.NewRegistry(), Process: prometheus.DefaultGatherer}
	_, err = New(cfg)
	require.NoError(t, err)
	_, err = New(cfg)
	require.ErrorAs(t, err, &prometheus.AlreadyRegisteredError{})
}

// TestOwnChecks: the member's own checks affect the result. If they pass, the response is the same
// as etcd's.
func TestOwnChecks(t *testing.T) {
	check := func(name string, err error) Check {
		return Check{Name: name, Run: func(context.Context) error { return err }}
	}
	bad := errors.New("bad")
	f := newFixture(t, &member{}, func(c *Config) {
		c.Checks = Checks{
			Live:   []Check{check("lives", nil)},
			Ready:  []Check{check("good", nil), check("ill", bad)},
			Named:  []Check{check("apart", bad)},
			Health: []Check{check("sick", bad)},
		}
	})
	const etcds = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\n"
	for _, test := range []struct {
		path   string
		status int
		body   string
	}{
		{"/livez?verbose", 200, "[+]serializable_read ok\nok\n"},
		{"/livez/lives?verbose", 200, "[+]lives ok\nok\n"},
		{"/readyz", 503, etcds + "[-]ill failed: bad\n\n"},
		{"/readyz?exclude=ill&verbose", 200, etcds + "ok\n"},
		{"/readyz/ill", 503, "[-]ill failed: bad\n\n"},
		{"/readyz/good", 200, "ok\n"},
		{"/readyz/apart", 503, "[-]apart failed: bad\n\n"},
		{"/health", 503, `{"health":"false","reason":"sick: bad"}` + "\n"},
		{"/health?exclude=sick", 200, `{"health":"true","reason":""}`},
		{"/health?serializable=true", 200, `{"health":"true","reason":""}`},
		{"/livez/ill", 404, "404 page not found\n"},
	} {
		w := do(f.Metrics, http.MethodGet, test.path)
		require.Equal(t, test.status, w.Code, test.path)
		require.Equal(t, test.body, w.Body.String(), test.path)
	}
	require.Zero(t, f.logs.FilterMessage("some health checks cannot be excluded").Len())
	body := do(f.Metrics, http.MethodGet, "/metrics").Body.String()
	for _, line := range []string{
		`etcd_server_healthcheck{name="ill",type="readyz"} 0`, `etcd_server_healthcheck{name="good",type="readyz"} 1`,
		`etcd_server_healthcheck{name="lives",type="livez"} 1`,
		`etcd_server_healthchecks_total{name="apart",status="error",type="readyz"} 1`,
	} {
		require.Contains(t, body, line+"\n")
	}
}

// TestTopIsForAdministrators: only administrators may see the names of keys and users.
func TestTopIsForAdministrators(t *testing.T) {
	f := newFixture(t, &member{}, func(c *Config) {
		c.Top = func() any { return map[string]int{"seconds": 50} }
		c.AuthorizeAdmin = func(_ context.Context, _, token string) error {
			if token != "root.1" {
				return errors.New("etcdserver: permission denied")
			}
			return nil
		}
	})
	for header, want := range map[string]struct {
		status int
		body   string
	}{
		"":             {http.StatusForbidden, "etcdserver: permission denied\n"},
		"Bearer other": {http.StatusForbidden, "etcdserver: permission denied\n"},
		"root.1":       {http.StatusOK, "{\"seconds\":50}\n"}, "Bearer root.1": {http.StatusOK, "{\"seconds\":50}\n"},
	} {
		req := httptest.NewRequest(http.MethodGet, "/debug/top", nil)
		req.Header.Set("Authorization", header)
		w := httptest.NewRecorder()
		f.Client.ServeHTTP(w, req)
		require.Equal(t, want.status, w.Code, header)
		require.Equal(t, want.body, w.Body.String())
	}

	// A client can also be identified by its certificate, over HTTP/1.1 too.
	f = newFixture(t, &member{}, func(c *Config) {
		c.Top = func() any { return 1 }
		c.AuthorizeAdmin = func(ctx context.Context, _, _ string) error {
			if p, ok := peer.FromContext(ctx); ok && p.AuthInfo.(credentials.TLSInfo).State.ServerName == "member" {
				return nil
			}
			return errors.New("nobody")
		}
	})
	r := httptest.NewRequest(http.MethodGet, "/debug/top", nil)
	r.TLS = &tls.ConnectionState{ServerName: "member"}
	answer := httptest.NewRecorder()
	f.Client.ServeHTTP(answer, r)
	require.Equal(t, http.StatusOK, answer.Code)

	w := httptest.NewRecorder()
	newFixture(t, &member{}, nil).Client.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/debug/top", nil))
	require.Equal(t, http.StatusNotFound, w.Code)
}
