package integration

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// series are those of a scrape, each with its name as a label.
type series []labels.Labels

// scrape returns a member's metrics.
func scrape(t *testing.T, member *harness.Server) map[string]*dto.MetricFamily {
	t.Helper()
	return scrapeAt(t, member, member.URL())
}

// scrapeAt returns the metrics at one of a member's URLs.
func scrapeAt(t *testing.T, member *harness.Server, url string) map[string]*dto.MetricFamily {
	t.Helper()
	client := member.HTTPClient()
	defer client.CloseIdleConnections()
	resp, err := client.Get(url + "/metrics")
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Equal(t, http.StatusOK, resp.StatusCode)
	parser := expfmt.NewTextParser(model.LegacyValidation)
	families, err := parser.TextToMetricFamilies(resp.Body)
	require.NoError(t, err)
	return families
}

// scraped adds the series of a member, and its metrics to families. Prometheus splits histograms,
// and so does this.
func (s *series) scraped(t *testing.T, member *harness.Server, all map[string]*dto.MetricFamily) {
	t.Helper()
	for name, family := range scrape(t, member) {
		if known := all[name]; known != nil {
			known.Metric = append(known.Metric, family.GetMetric()...)
		} else {
			all[name] = family
		}
		suffixes := []string{""}
		if family.GetType() == dto.MetricType_HISTOGRAM {
			suffixes = []string{"_bucket", "_sum", "_count"}
		}
		for _, m := range family.GetMetric() {
			for _, suffix := range suffixes {
				own := labels.NewBuilder(labels.FromStrings(model.MetricNameLabel, name+suffix))
				for _, l := range m.GetLabel() {
					own.Set(l.GetName(), l.GetValue())
				}
				*s = append(*s, own.Labels())
			}
		}
	}
}

func (s series) has(name string) bool {
	return slices.ContainsFunc(s, func(l labels.Labels) bool { return l.Get(model.MetricNameLabel) == name })
}

// find says whether a selector finds something. Anything that Prometheus adds to a scrape counts as
// found.
func (s series) find(selector *parser.VectorSelector) bool {
	for _, one := range s {
		matches := true
		for _, m := range selector.LabelMatchers {
			matches = matches && (m.Name == "job" || m.Name == "instance" || m.Matches(one.Get(m.Name)))
		}
		if matches {
			return true
		}
	}
	return selector.Name == "up" || selector.Name == "job:dolmen_pods:wanted" // which the Helm chart records
}

// requireAll parses a query and demands that each of its selectors finds something.
func (s series) requireAll(t *testing.T, what, query string) {
	t.Helper()
	expr, err := parser.ParseExpr(query)
	require.NoError(t, err, what)
	selectors := 0
	parser.Inspect(expr, func(n parser.Node, _ []parser.Node) error {
		if selector, ok := n.(*parser.VectorSelector); ok {
			selectors++
			assert.True(t, s.find(selector), "%s: nothing is found by %s", what, selector)
		}
		return nil
	})
	require.NotZero(t, selectors, what)
}

// etcdQueries are what etcd's published alerts and dashboard ask for: each series, with the labels
// by which it is chosen.
var etcdQueries = []string{
	`up`, `etcd_network_peer_sent_failures_total`, `etcd_server_has_leader == 0`,
	`increase(etcd_server_leader_changes_seen_total[15m])`,
	`rate(grpc_server_handled_total{grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])`,
	`histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{grpc_method!="Defragment",grpc_type="unary"}[5m]))`,
	`histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{To=~".+"}[5m]))`,
	`rate(etcd_server_proposals_failed_total[15m])`,
	`histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))`,
	`histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m]))`,
	`last_over_time(etcd_mvcc_db_total_size_in_bytes[5m]) / last_over_time(etcd_server_quota_backend_bytes[5m])`,
	`predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 4*60*60)`,
	`last_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[5m])`,
	`rate(grpc_server_started_total{grpc_type="unary"}[5m])`,
	`grpc_server_started_total{grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} - grpc_server_handled_total{grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`,
	`grpc_server_started_total{grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"} - grpc_server_handled_total{grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}`,
	`process_resident_memory_bytes`, `rate(etcd_network_client_grpc_received_bytes_total[5m])`,
	`rate(etcd_network_client_grpc_sent_bytes_total[5m])`,
	`rate(etcd_network_peer_received_bytes_total[5m])`, `rate(etcd_network_peer_sent_bytes_total[5m])`,
	`etcd_server_proposals_pending`,
	`rate(etcd_server_proposals_committed_total[5m])`, `rate(etcd_server_proposals_applied_total[5m])`,
}

// TestMonitoring holds etcd's alerts and dashboard, and our own, against what running members say
// of themselves.
func TestMonitoring(t *testing.T) {
	cluster := harness.StartCluster(t, harness.SubjectKind(), 3,
		harness.ClusterOptions{Options: harness.Options{Args: []string{"--metrics=extensive"}}})
	for i, m := range cluster.Members {
		_, err := pb.NewKVClient(m.Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte{byte('a' + i)}})
		require.NoError(t, err)
	}
	metricsURL := "http://" + harness.Addresses(t, 1)[0]
	standby := harness.Start(t, harness.SubjectKind(), harness.Options{
		Args: []string{"--standby-of=" + cluster.Members[0].Endpoint(), "--listen-metrics-urls=" + metricsURL},
	})
	_, err := pb.NewMaintenanceClient(cluster.Members[0].Dial()).Alarm(t.Context(), &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE,
	})
	require.NoError(t, err)
	secure := harness.NewTLSFiles(t)
	var alone []*harness.Server
	for _, engine := range harness.Engines() {
		alone = append(alone, harness.Start(t, harness.SubjectKind(), harness.Options{
			TLS: secure.Authority.ClientConfig(nil), Args: secure.Args, Engine: engine,
		}))
	}
	cluster.Members[2].Kill()
	resp, err := alone[0].HTTPClient().Get(alone[0].URL() + "/readyz") // its metrics exist after the first request
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	var all series
	var families map[string]*dto.MetricFamily
	require.Eventually(t, func() bool {
		all, families = nil, map[string]*dto.MetricFamily{}
		for _, m := range append(alone, standby, cluster.Members[0], cluster.Members[1]) {
			all.scraped(t, m, families)
		}
		// Members measure their distance, and find that one is gone, every few seconds.
		return all.has("etcd_network_peer_round_trip_time_seconds_count") &&
			all.has("etcd_network_peer_sent_failures_total") &&
			all.has("dolmen_peer_clock_difference_seconds") && all.has("dolmen_standby_silent_seconds")
	}, time.Minute, 100*time.Millisecond)
	for name, family := range scrapeAt(t, standby, metricsURL) { // client URLs lack some metrics
		families[name] = cmp.Or(families[name], family)
	}
	requireDocumented(t, families)
	for _, query := range etcdQueries {
		all.requireAll(t, "etcd's", query)
	}

	const rules = "../../deploy/prometheus/dolmen.rules.yml"
	groups, errs := rulefmt.ParseFile(rules, false, model.LegacyValidation)
	require.Empty(t, errs)
	for _, group := range groups.Groups {
		for _, rule := range group.Rules {
			all.requireAll(t, rules+": "+rule.Alert, rule.Expr)
		}
	}

	const dashboard = "../../deploy/grafana/dolmen.json"
	text, err := os.ReadFile(dashboard)
	require.NoError(t, err)
	var board struct {
		Panels []struct {
			Title, Type string
			Targets     []struct{ Expr string }
		}
	}
	require.NoError(t, json.Unmarshal(text, &board))
	for _, panel := range board.Panels {
		require.Equal(t, panel.Type == "row", len(panel.Targets) == 0, panel.Title)
		for _, target := range panel.Targets {
			query := strings.ReplaceAll(target.Expr, "$__rate_interval", "5m")
			all.requireAll(t, dashboard+": "+panel.Title, regexp.MustCompile(`\$\w+`).ReplaceAllString(query, ".*"))
		}
	}
}

// updateDocs has TestMonitoring write the list of metrics instead of comparing it.
var updateDocs = flag.Bool("update-docs", false, "write docs/metrics.md anew")

const metricsPage = "../../docs/metrics.md"

// requireDocumented holds the list of metrics against what members have.
func requireDocumented(t *testing.T, families map[string]*dto.MetricFamily) {
	t.Helper()
	rows := map[string]string{}
	for name, family := range families {
		if strings.HasPrefix(name, "go_") || strings.HasPrefix(name, "process_") ||
			strings.HasPrefix(name, "promhttp_") {
			continue // of the library; the page says so
		}
		var names []string
		for _, m := range family.GetMetric() {
			for _, l := range m.GetLabel() {
				names = append(names, "`"+l.GetName()+"`")
			}
		}
		slices.Sort(names)
		rows[name] = fmt.Sprintf("| `%s` | %s | %s | %s |", name, strings.ToLower(family.GetType().String()),
			strings.Join(slices.Compact(names), " "), strings.ReplaceAll(family.GetHelp(), "|", "\\|"))
	}
	page, err := os.ReadFile(metricsPage)
	require.NoError(t, err)
	head, table, found := strings.Cut(string(page), "|---|---|---|---|\n")
	require.True(t, found)
	documented := map[string]string{}
	for line := range strings.Lines(table) {
		fields := strings.SplitN(line, "`", 3)
		require.Len(t, fields, 3, line)
		documented[fields[1]] = strings.TrimSpace(line)
	}
	if *updateDocs {
		maps.Copy(documented, rows) // what a member has only now and then is removed by hand
		lines := slices.Sorted(maps.Values(documented))
		require.NoError(t, os.WriteFile(metricsPage, []byte(head+"|---|---|---|---|\n"+strings.Join(lines, "\n")+"\n"),
			0o644))
		return
	}
	for name, row := range rows {
		assert.Equal(t, row, documented[name], "make docs writes the page anew")
	}
	for name := range documented {
		_, exists := rows[name]
		// Those of rocksdb are there if it is built in, the others after their first event.
		seldom := strings.HasPrefix(name, "dolmen_engine_") || slices.Contains([]string{
			"etcd_network_server_stream_failures_total", "etcd_server_learner_promote_failures",
			"etcd_server_range_duration_seconds",
		}, name)
		assert.True(t, exists || seldom, "%s does not exist", name)
	}
}
