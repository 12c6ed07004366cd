package compat

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// counted are metrics whose values say how much was done, which is not for each server to decide.
var counted = []string{
	"etcd_cluster_version", "etcd_debugging_auth_revision", "etcd_debugging_server_alarms",
	"etcd_debugging_lease_granted_total", "etcd_debugging_lease_revoked_total",
	"etcd_debugging_lease_renewed_total", "etcd_debugging_lease_ttl_total", "etcd_debugging_mvcc_compact_revision",
	"etcd_debugging_mvcc_current_revision", "etcd_debugging_mvcc_keys_total",
	"etcd_debugging_mvcc_total_put_size_in_bytes",
	"etcd_debugging_mvcc_watch_stream_total", "etcd_debugging_mvcc_watcher_total", "etcd_mvcc_delete_total",
	"etcd_mvcc_put_total",
	"etcd_mvcc_range_total", "etcd_mvcc_txn_total", "etcd_network_client_grpc_received_bytes_total",
	"etcd_server_apply_duration_seconds",
	"etcd_server_has_leader", "etcd_server_is_leader", "etcd_server_is_learner", "etcd_server_proposals_failed_total",
	"etcd_server_quota_backend_bytes", "etcd_server_range_duration_seconds", "etcd_server_request_duration_seconds",
	"etcd_server_version",
	"grpc_server_handled_total", "grpc_server_msg_received_total", "grpc_server_msg_sent_total",
	"grpc_server_started_total",
}

// recordMetrics records which metrics there are with which types and labels, and how often what was
// counted.
func (r *Recorder) recordMetrics() {
	status, header, body, err := r.request(http.MethodGet, "/metrics")
	if err != nil {
		r.fatalf("get metrics: %v", err)
	}
	r.notef("< %d %q", status, header.Get("Content-Type"))
	parser := expfmt.NewTextParser(model.LegacyValidation)
	families, err := parser.TextToMetricFamilies(strings.NewReader(body))
	if err != nil {
		r.fatalf("read metrics: %v", err)
	}
	var lines []string
	for name, family := range families {
		if strings.HasPrefix(name, "dolmen_") || name == "etcd_server_requests_total" { // etcd lacks them
			continue
		}
		lines = append(lines, name+" "+strings.ToLower(family.GetType().String()))
		for _, m := range family.GetMetric() {
			var names, labels []string
			for _, l := range m.GetLabel() {
				names, labels = append(names, l.GetName()),
					append(labels, fmt.Sprintf("%s=%q", l.GetName(), l.GetValue()))
			}
			if slices.Contains(labels, `grpc_method="Status"`) {
				continue // the test itself asks for it, until something is so
			}
			if slices.Contains(counted, name) {
				lines = append(lines, fmt.Sprintf("%s{%s} %v", name, strings.Join(labels, ","), amount(m)))
			} else {
				lines = append(lines, fmt.Sprintf("%s{%s}", name, strings.Join(names, ",")))
			}
		}
	}
	slices.Sort(lines)
	for _, line := range slices.Compact(lines) {
		r.notef("< %s", line)
	}
}

// amount is a metric's value, or how many values a histogram has.
func amount(m *dto.Metric) float64 {
	switch {
	case m.GetHistogram() != nil:
		return float64(m.GetHistogram().GetSampleCount())
	case m.GetCounter() != nil:
		return m.GetCounter().GetValue()
	}
	return m.GetGauge().GetValue()
}

// TestMetrics: whatever asks etcd's metrics for something finds it, and after the same work the
// same counts.
func TestMetrics(t *testing.T) {
	compare(t, harness.Options{}, func(r *Recorder) {
		r.awaitStorageVersion()
		r.recordMetrics()
		r.DoAll(put("a", "1"), put("b", "2"), &pb.PutRequest{Key: []byte("a"), Value: []byte("23"), PrevKv: true},
			putLease("c", "3", 99))
		r.DoAll(&pb.PutRequest{Key: []byte("a"), IgnoreValue: true},
			&pb.PutRequest{Key: []byte("none"), IgnoreLease: true, Value: []byte("1")})
		r.DoAll(get("a", ""), get("a", "z"), &pb.RangeRequest{Key: []byte("a"), Revision: 1000})
		r.DoAll(txn(get("a", "")), txn(get("a", ""), get("b", "")), txn(put("d", "1")),
			txn(put("d", "1"), get("d", ""), del("e", "")))
		r.Do(&pb.TxnRequest{
			Compare: []*pb.Compare{valueIs("a", "23"), valueIs("b", "x")},
			Failure: ops(put("e", "4"), txn(get("a", ""))),
		})
		r.Do(&pb.TxnRequest{Compare: []*pb.Compare{valueIs("a", "23")}, Success: ops(get("b", ""))})
		r.DoAll(&pb.LeaseGrantRequest{ID: 7, TTL: 1000}, &pb.LeaseGrantRequest{ID: 7, TTL: 1000},
			&pb.LeaseGrantRequest{ID: 8, TTL: 2000})
		r.DoAll(putLease("l", "1", 7), putLease("m", "1", 7), &pb.LeaseRevokeRequest{ID: 7},
			&pb.LeaseRevokeRequest{ID: 7})
		r.DoAll(del("a", ""), del("a", "z"), del("a", "z"), &pb.DeleteRangeRequest{Key: []byte("x"), PrevKv: true})
		r.DoAll(&pb.HashKVRequest{}, &pb.AlarmRequest{})
		r.Do(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 5, Alarm: pb.AlarmType_NOSPACE})
		// No compaction: etcd reads a key for each, to learn the current revision, and counts that.
		r.recordMetrics()
	})
}
