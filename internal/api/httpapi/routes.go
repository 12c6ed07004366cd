package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"expvar"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/klauspost/compress/gzhttp"
	"github.com/klauspost/compress/gzip"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/zap"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/backup/history"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// newMetricsHandler returns the handler of /metrics.
func newMetricsHandler(cfg Config, all prometheus.Gatherer) http.Handler {
	// If a metric cannot be gathered, the others are still served, because operators need them most
	// in such a situation.
	opts := promhttp.HandlerOpts{ErrorHandling: promhttp.ContinueOnError, DisableCompression: true}

	// The compression of promhttp has a fixed level, and would take a third of a scrape's CPU time.
	compress, _ := gzhttp.NewWrapper(gzhttp.CompressionLevel(gzip.BestSpeed), gzhttp.EnableZstd(false),
		gzhttp.ContentTypeFilter(gzhttp.CompressAllContentTypeFilter)) // it fails only for an invalid level
	return promhttp.InstrumentMetricHandler(cfg.Registry, compress(promhttp.HandlerFor(all, opts)))
}

// mergedGatherer gathers metrics from several sources. If two sources have a metric with the same
// name, it uses the one of the first source. This is necessary because etcd's libraries register
// metrics with the process, and Dolmen's own metrics of the same names must replace them.
type mergedGatherer []prometheus.Gatherer

// Gather returns the metrics of all sources, ordered by name. Of metrics with the same name, it
// keeps only the first. If a source fails, Gather returns the error together with the metrics that
// it could gather.
func (g mergedGatherer) Gather() ([]*dto.MetricFamily, error) {
	var (
		all  []*dto.MetricFamily
		errs []error
	)
	seen := map[string]bool{}
	for _, source := range g {
		families, err := source.Gather()
		errs = append(errs, err)
		for _, f := range families {
			if !seen[f.GetName()] {
				seen[f.GetName()] = true
				all = append(all, f)
			}
		}
	}

	slices.SortFunc(all, func(a, b *dto.MetricFamily) int { return strings.Compare(a.GetName(), b.GetName()) })
	return all, errors.Join(errs...)
}

// serveVars serves the variables of the process and of the member, one in each line, ordered by
// name.
func serveVars(cfg Config) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		jsonByName := map[string]string{}
		expvar.Do(func(kv expvar.KeyValue) { jsonByName[kv.Key] = kv.Value.String() })
		// expvar's own cmdline would show secrets.
		args, _ := json.Marshal(commandLine()) // strings always encode
		jsonByName["cmdline"] = string(args)

		for name, value := range cfg.Vars {
			encoded, err := json.Marshal(value())
			if err != nil {
				cfg.Logger.Warn("left out a variable of /debug/vars that cannot be encoded", zap.String("name", name),
					zap.Error(err))
				continue
			}
			jsonByName[name] = string(encoded)
		}

		// The values are JSON already, so the object around them is written by hand.
		var body strings.Builder
		body.WriteString("{\n")
		for i, name := range slices.Sorted(maps.Keys(jsonByName)) {
			if i > 0 {
				body.WriteString(",\n")
			}
			quoted, _ := json.Marshal(name) // a string always encodes
			body.Write(quoted)
			body.WriteString(": " + jsonByName[name])
		}
		body.WriteString("\n}\n")

		w.Header().Set("Content-Type", "application/json; charset=utf-8")
		_, _ = w.Write([]byte(body.String())) // it fails only if the client has gone
	}
}

// serveTop serves the report on the requests that keep the member busy. It is for administrators
// only, because it contains the names of keys and users.
func serveTop(cfg Config) http.HandlerFunc {
	return onlyAdministrators(cfg, func(w http.ResponseWriter, r *http.Request) { writeJSON(cfg, w, r, cfg.Top()) })
}

// WithPeer returns the context of a request, in which the address and the certificate of the client
// are where gRPC services look for them. The contexts of gRPC requests have them there already.
func WithPeer(r *http.Request) context.Context {
	ctx := r.Context()
	if _, known := peer.FromContext(ctx); known {
		return ctx
	}
	p := &peer.Peer{Addr: remoteAddr(r.RemoteAddr)}
	if r.TLS != nil {
		p.AuthInfo = credentials.TLSInfo{State: *r.TLS}
	}
	return peer.NewContext(ctx, p)
}

// remoteAddr is the address from which an HTTP request has come.
type remoteAddr string

func (remoteAddr) Network() string  { return "tcp" }
func (a remoteAddr) String() string { return string(a) }

// Backup has the functions of a member's continuous backup. Their results are encoded as JSON.
type Backup struct {
	// Status returns the response of BackupStatusPath.
	Status func() any
	// Listed takes its place for a request with protocol.RangesParameter.
	Listed func(ctx context.Context) any
	// Now archives a full snapshot and returns the response of BackupNowPath.
	Now func(ctx context.Context) (any, error)
}

// installHandlers registers the paths of the continuous backup.
func (b *Backup) installHandlers(mux *Mux, cfg Config) {
	mux.Handle(protocol.BackupStatusPath, onlyGET(onlyAdministrators(cfg, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has(protocol.RangesParameter) {
			writeJSON(cfg, w, r, b.Listed(r.Context()))
			return
		}
		writeJSON(cfg, w, r, b.Status())
	})))
	mux.Handle(protocol.BackupNowPath,
		onlyMethod(http.MethodPost, onlyAdministrators(cfg, func(w http.ResponseWriter, r *http.Request) {
			snapshot, err := b.Now(r.Context())
			if err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
				return
			}
			writeJSON(cfg, w, r, snapshot)
		})))
}

// onlyAdministrators returns a handler that refuses requests that do not come from an
// administrator. While authentication is off, it refuses none.
func onlyAdministrators(cfg Config, next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if err := cfg.AuthorizeAdmin(WithPeer(r), r.URL.Path,
			strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")); err != nil {
			http.Error(w, err.Error(), http.StatusForbidden)
			return
		}
		next(w, r)
	}
}

// RevisionFinder knows which revision was current at which time, and which user wrote each
// revision.
type RevisionFinder interface {
	// RefreshRevisions reads the current revision of the cluster, so that the results of the next
	// calls include all writes that were acknowledged before. If it fails, the results may lack the
	// last writes.
	RefreshRevisions(ctx context.Context)
	// RevisionAt returns the revision that was current at a time.
	RevisionAt(t time.Time) (int64, error)
	// TimeOf returns the time at which a revision was written.
	TimeOf(revision int64) (time.Time, error)
	// WriterOf returns the writer of a revision, nil if the writer is unknown.
	WriterOf(revision int64) *protocol.Writer
}

// serveWriters returns the handler that tells which users have written the given revisions. Each
// query parameter "of" is a revision, and gets one RevisionWriter in the response.
func serveWriters(cfg Config) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		// The parser also accepts times, including the word "now", and gives them the revision 0.
		// This path refuses all times, so the current time that the parser gets does not matter.
		queries, err := parseRevisionsOrTimes(r.URL.Query()["of"], time.Time{})
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		isTime := func(q revisionOrTime) bool { return q.revision == 0 }
		if slices.ContainsFunc(queries, isTime) {
			http.Error(w, "give revisions, as in "+protocol.WritersPath+"?of=1377", http.StatusBadRequest)
			return
		}

		results := make([]protocol.RevisionWriter, len(queries))
		for i, q := range queries {
			results[i] = protocol.RevisionWriter{Revision: q.revision}
			if writer := cfg.Revisions.WriterOf(q.revision); writer != nil {
				results[i].Writer = *writer
			} else {
				results[i].Unknown = true
			}
		}
		writeJSON(cfg, w, r, results)
	}
}

// maxRevisions limits the revisions or times in one request.
const maxRevisions = 1000

// revisionResult is a revision and a time at which it was current.
type revisionResult struct {
	Revision int64     `json:"revision,omitempty"`
	Time     time.Time `json:"time,omitzero"`
	Error    string    `json:"error,omitempty"` // why the revision or the time is missing

	// Candidates are the revisions that a time in doubt may mean. Error is set then.
	Candidates []int64 `json:"candidates,omitempty"`
}

// serveRevisions returns the handler of /revision. Each query parameter "at" is an RFC 3339 time,
// "now" or a revision. The response has a revisionResult for each of them: a time with the revision
// that was current then, or a revision with its time. No permission is needed, because /metrics
// shows the current revision too.
func serveRevisions(cfg Config) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), cfg.ProbeTimeout)
		defer cancel()
		cfg.Revisions.RefreshRevisions(ctx)

		// "now" is read after the refresh, so that it resolves to the refreshed revision.
		queries, err := parseRevisionsOrTimes(r.URL.Query()["at"], time.Now())
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		results := make([]revisionResult, 0, len(queries))
		for _, q := range queries {
			results = append(results, findRevision(cfg.Revisions, q))
		}
		writeJSON(cfg, w, r, results)
	}
}

// revisionOrTime is a revision, or a time if revision is 0.
type revisionOrTime struct {
	revision int64
	time     time.Time
}

// parseRevisionsOrTimes parses texts that are revisions, RFC 3339 times or the word "now". That
// word stands for the argument now. No other forms of times are accepted: parsing must be fast,
// because clients without any permission can send these texts.
func parseRevisionsOrTimes(texts []string, now time.Time) ([]revisionOrTime, error) {
	if len(texts) == 0 || len(texts) > maxRevisions {
		return nil, fmt.Errorf("give 1 to %d times or revisions, as in /revision?at=2026-12-19T14:03:00Z", maxRevisions)
	}

	parsed := make([]revisionOrTime, len(texts))
	for i, text := range texts {
		if text == "now" {
			parsed[i].time = now
			continue
		}
		if revision, err := strconv.ParseInt(text, 10, 64); err == nil && revision > 0 {
			parsed[i].revision = revision
			continue
		}

		// A plus sign that is not escaped in a URL arrives as a space.
		t, err := time.Parse(time.RFC3339, strings.ReplaceAll(text, " ", "+"))
		if err != nil {
			return nil, fmt.Errorf("%q is neither an RFC 3339 time nor a revision", text)
		}
		parsed[i].time = t
	}
	return parsed, nil
}

// findRevision returns the time of a revision, or the revision that was current at a time.
func findRevision(f RevisionFinder, query revisionOrTime) revisionResult {
	result := revisionResult{Revision: query.revision, Time: query.time}
	var err error
	if query.revision != 0 {
		result.Time, err = f.TimeOf(query.revision)
	} else {
		result.Revision, err = f.RevisionAt(query.time)
	}
	if err != nil {
		result.Error = err.Error()
	}
	if doubt, ok := errors.AsType[*history.DoubtError](err); ok {
		result.Candidates = doubt.Candidates
	}
	return result
}

func serveDolmenVersion(cfg Config) http.HandlerFunc {
	started := time.Now()
	return func(w http.ResponseWriter, r *http.Request) {
		v := protocol.DolmenVersion{Dolmen: release.Version(), Sealed: cfg.Versions().Sealed}
		if cfg.TrustsClusterKey != nil && cfg.TrustsClusterKey() {
			v.Revokes, v.Now = true, time.Now()
		}
		if r.URL.Query().Has(protocol.UptimeParameter) {
			v.Uptime = time.Since(started)
		}
		if r.URL.Query().Has(protocol.UserParameter) {
			v.User = cfg.certificateUser(r)
		}
		writeJSON(cfg, w, r, v)
	}
}
