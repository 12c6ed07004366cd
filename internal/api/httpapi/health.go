package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/state/alarm"
)

// HealthConfig has the functions by which the health checks examine the member.
type HealthConfig struct {
	// Alarms returns the raised alarms.
	Alarms func() []alarm.Alarm
	// HasLeader reports whether this member knows a leader, and ServesAll whether it serves the
	// requests that etcd's learners refuse.
	HasLeader, ServesAll func() bool
	// Probe checks whether the member could answer a read of one key. If serializable is false,
	// this also needs a majority of the members. Clients without any permission can see the text of
	// its error.
	Probe func(ctx context.Context, serializable bool) error
	// ProbeTimeout is the timeout of the read that /health makes.
	ProbeTimeout time.Duration
	// Checks are health checks in addition to etcd's.
	Checks Checks
}

// Check is one named condition of /livez or /readyz.
type Check struct {
	Name string
	Run  func(context.Context) error
	// IsRole is true if a healthy member can fail the check. Its own path then logs no failure.
	IsRole bool
}

// Checks are health checks that etcd does not have. The responses of /livez and /readyz list them
// only if they fail, so that a healthy member responds like one of etcd. As in etcd, each check
// also has a path of its own, for example /livez/NAME.
type Checks struct {
	Live, Ready []Check
	// Named checks are served only at /readyz/NAME and affect neither /livez nor /readyz.
	Named []Check
	// Health checks affect /health, unless it is asked with serializable=true, as liveness probes
	// do.
	Health []Check
}

// health serves /health, /livez and /readyz.
type health struct {
	cfg             Config
	success, failed prometheus.Counter
	result          *prometheus.GaugeVec
	runs            *prometheus.CounterVec
}

// newHealth returns the handlers of health checks, and registers their metrics.
func newHealth(cfg Config) (*health, error) {
	h := &health{
		cfg: cfg,
		success: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "etcd_server_health_success", Help: "Requests to /health that found the member healthy.",
		}),
		failed: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "etcd_server_health_failures", Help: "Requests to /health that did not find the member healthy.",
		}),
		result: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "etcd_server_healthcheck", Help: "Whether a check of /livez or /readyz passed when it last ran.",
		}, []string{"type", "name"}),
		runs: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "etcd_server_healthchecks_total", Help: "Runs of the checks of /livez and /readyz by their outcome.",
		}, []string{"type", "name", "status"}),
	}
	for _, c := range []prometheus.Collector{h.success, h.failed, h.result, h.runs} {
		if err := cfg.Registry.Register(c); err != nil {
			return nil, fmt.Errorf("httpapi: register metrics: %w", err)
		}
	}
	return h, nil
}

// installHandlers registers the paths of all health checks.
func (h *health) installHandlers(mux *Mux) {
	mux.Handle("/health", h.logWrongMethod("/health error", onlyGET(h.serveHealth)))
	local := Check{Name: "serializable_read", Run: func(ctx context.Context) error { return h.cfg.Probe(ctx, true) }}
	own := h.cfg.Checks
	h.installChecks(mux, "livez", []Check{local}, own.Live)
	h.installChecks(mux, "readyz", []Check{
		{Name: "data_corruption", Run: h.checkCorruption},
		local,
		{Name: "linearizable_read", Run: func(ctx context.Context) error { return h.cfg.Probe(ctx, false) }},
		{Name: "non_learner", Run: h.checkLearner},
	}, own.Ready)
	h.installEach(mux, "readyz", own.Named)
}

// logWrongMethod returns a handler that logs requests with another method than GET, which next
// refuses. Without the log line, it would be hard to find out why a probe with the wrong method
// reports the member as unhealthy.
func (h *health) logWrongMethod(line string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			h.cfg.Logger.Warn(line, zap.String("path", r.URL.Path), zap.Int("status-code", http.StatusMethodNotAllowed))
		}
		next.ServeHTTP(w, r)
	})
}

// healthResponse is the response of /health.
type healthResponse struct {
	Health string `json:"health"`
	Reason string `json:"reason"`
}

// serveHealth answers a request to /health, with etcd's status codes and body. It counts and logs
// failures.
func (h *health) serveHealth(w http.ResponseWriter, r *http.Request) {
	reason := h.unhealthyReason(r)
	isHealthy := reason == ""
	body, _ := json.Marshal(healthResponse{Health: strconv.FormatBool(isHealthy), Reason: reason}) // it cannot fail

	if !isHealthy {
		h.failed.Inc()
		http.Error(w, string(body), http.StatusServiceUnavailable)
		h.cfg.Logger.Warn("/health error", zap.ByteString("output", body),
			zap.Int("status-code", http.StatusServiceUnavailable))
		return
	}

	h.success.Inc()
	_, _ = w.Write(body) // it fails only if the client has gone
}

// unhealthyReason returns the reason why /health fails, or "" if the member is healthy. For the
// checks that etcd also has, the reason is the same text as in etcd.
//
// The query parameter exclude names alarms and checks to ignore. With serializable=true, which
// liveness probes set, only an alarm or a failed local read makes the member unhealthy.
func (h *health) unhealthyReason(r *http.Request) string {
	query := r.URL.Query()
	for _, a := range h.cfg.Alarms() {
		if slices.Contains(query["exclude"], a.Type.String()) {
			continue
		}
		if a.Type == alarm.NoSpace || a.Type == alarm.Corrupt {
			return "ALARM " + a.Type.String()
		}
		return "ALARM UNKNOWN"
	}

	// A failed liveness probe restarts the member, which is no cure for a missing leader or a
	// failed check. So with serializable, both are ignored: the checks still run, but cannot make
	// the member unhealthy.
	serializable := query.Get("serializable") == "true"
	if !serializable && !h.cfg.HasLeader() {
		return "RAFT NO LEADER"
	}
	for _, c := range excludeChecks(h.cfg.Checks.Health, query["exclude"]) {
		if err := c.Run(r.Context()); err != nil && !serializable {
			return c.Name + ": " + err.Error()
		}
	}

	ctx, cancel := context.WithTimeout(r.Context(), h.cfg.ProbeTimeout)
	defer cancel()
	if err := h.cfg.Probe(ctx, serializable); err != nil {
		return "RANGE ERROR:" + err.Error()
	}
	return ""
}

// checkCorruption returns an error if the alarm CORRUPT is raised for any member.
func (h *health) checkCorruption(context.Context) error {
	for _, a := range h.cfg.Alarms() {
		if a.Type == alarm.Corrupt {
			return fmt.Errorf("alarm activated: %s", a.Type)
		}
	}
	return nil
}

func (h *health) checkLearner(context.Context) error {
	if !h.cfg.ServesAll() {
		return errors.New("not supported for learner")
	}
	return nil
}

// installChecks registers /livez or /readyz, as kind says, with all checks, and a path for each
// single check below it. The response lists the checks in quiet only if they fail.
func (h *health) installChecks(mux *Mux, kind string, checks, quiet []Check) {
	all := slices.Concat(checks, quiet)
	mux.Handle("/"+kind, h.logWrongMethod("Health request error", onlyGET(func(w http.ResponseWriter, r *http.Request) {
		excluded := r.URL.Query()["exclude"]
		h.logUnknownChecks(all, excluded)
		text, ok := h.runChecks(r.Context(), kind, excludeChecks(checks, excluded), false)
		own, ownOK := h.runChecks(r.Context(), kind, excludeChecks(quiet, excluded), true)
		h.writeResult(w, r, text+own, ok && ownOK)
	})))
	h.installEach(mux, kind, all)
}

// installEach registers a path for each check, for example /readyz/NAME if kind is "readyz".
func (h *health) installEach(mux *Mux, kind string, checks []Check) {
	for _, c := range checks {
		mux.Handle("/"+kind+"/"+c.Name,
			h.logWrongMethod("Health request error", onlyGET(func(w http.ResponseWriter, r *http.Request) {
				text, ok := h.runChecks(r.Context(), kind, []Check{c}, false)
				if !ok && c.IsRole {
					http.Error(w, text, http.StatusServiceUnavailable)
					return
				}
				h.writeResult(w, r, text, ok)
			})))
	}
}

func excludeChecks(checks []Check, excluded []string) []Check {
	return slices.DeleteFunc(slices.Clone(checks), func(c Check) bool { return slices.Contains(excluded, c.Name) })
}

// logUnknownChecks logs the names in excluded for which there is no check. A request may exclude
// such names, so that the same probe works with several versions.
func (h *health) logUnknownChecks(checks []Check, excluded []string) {
	var unknown []string
	for _, name := range excluded {
		if name != "" && !slices.ContainsFunc(checks, func(c Check) bool { return c.Name == name }) {
			unknown = append(unknown, name)
		}
	}
	if len(unknown) > 0 {
		h.cfg.Logger.Warn("some health checks cannot be excluded", zap.Strings("missing-health-checks", unknown))
	}
}

// writeResult answers a request for health checks. text has a line for each check. If all checks
// have passed, the client gets these lines only with the query parameter verbose.
func (h *health) writeResult(w http.ResponseWriter, r *http.Request, text string, ok bool) {
	if !ok {
		http.Error(w, text, http.StatusServiceUnavailable)
		h.cfg.Logger.Error("Health check error",
			zap.String("path", r.URL.Path), zap.String("reason", text),
			zap.Int("status-code", http.StatusServiceUnavailable))
		return
	}

	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if !r.URL.Query().Has("verbose") {
		text = ""
	}
	_, _ = fmt.Fprint(w, text, "ok\n") // it fails only if the client has gone
}

// runChecks runs the checks and records the results in metrics. kind, "livez" or "readyz", is the
// value of their label "type". text has a line for each check, or with quiet only for those that
// have failed. ok says whether all checks have passed.
func (h *health) runChecks(ctx context.Context, kind string, checks []Check, quiet bool) (text string, ok bool) {
	var lines strings.Builder
	ok = true
	for _, c := range checks {
		status, gauge := "success", 1.0
		if err := c.Run(ctx); err != nil {
			status, gauge = "error", 0
			ok = false
			fmt.Fprintf(&lines, "[-]%s failed: %v\n", c.Name, err)
		} else if !quiet {
			fmt.Fprintf(&lines, "[+]%s ok\n", c.Name)
		}

		h.result.WithLabelValues(kind, c.Name).Set(gauge)
		h.runs.WithLabelValues(kind, c.Name, status).Inc()
	}
	return lines.String(), ok
}
