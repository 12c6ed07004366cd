package peers

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/client/pkg/v3/types"
)

// linkMetrics are the counters of rafthttp for one peer. Links add to them, so that the metrics
// cover all raft messages.
type linkMetrics struct {
	sentBytes, receivedBytes prometheus.Counter

	// countFailure counts messages that were not sent. As in etcd, the series appears with the
	// first one.
	countFailure func()
}

func newLinkMetrics(peer types.ID) linkMetrics {
	id := peer.String()
	sent := findCounter("peer_sent_bytes_total", "The total number of bytes sent to peers.", "To")
	received := findCounter("peer_received_bytes_total", "The total number of bytes received from peers.", "From")
	failures := findCounter("peer_sent_failures_total", "The total number of send failures from peers.", "To")
	return linkMetrics{
		sentBytes:     sent.WithLabelValues(id),
		receivedBytes: received.WithLabelValues(id),
		countFailure:  func() { failures.WithLabelValues(id).Inc() },
	}
}

// findCounter returns a counter of rafthttp. rafthttp does not export its counters, but the
// registry returns one when an equal one is registered.
func findCounter(name, help, label string) *prometheus.CounterVec {
	opts := prometheus.CounterOpts{Namespace: "etcd", Subsystem: "network", Name: name, Help: help}
	counter := prometheus.NewCounterVec(opts, []string{label})
	if registered, ok := errors.AsType[prometheus.AlreadyRegisteredError](prometheus.Register(counter)); ok {
		if theirs, ok := registered.ExistingCollector.(*prometheus.CounterVec); ok {
			return theirs
		}
	}
	return counter
}
