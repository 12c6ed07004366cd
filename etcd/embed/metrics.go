package embed

import (
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
)

// hasExporter is true while the default registry has the metrics of a member. They have no label
// that would tell two members apart.
var hasExporter atomic.Bool

// exportMetrics adds the metrics of a member to Prometheus' default registry, where programs expect
// those of etcd. It does nothing while those of another member are there.
func exportMetrics(source prometheus.Collector) (withdraw func()) {
	if !hasExporter.CompareAndSwap(false, true) {
		return func() {}
	}

	// A registry reveals that a name is taken only by refusing it.
	registry := prometheus.DefaultRegisterer
	exported := &exportedMetrics{source: source, skipped: map[string]bool{}}
	for desc := range receive(source.Describe) {
		// promhttp.Handler registers its own metrics, and would panic if it found the member's.
		isOfHandler := strings.Contains(desc.String(), `"promhttp_`)
		if probe := (descriptors{desc}); !isOfHandler && registry.Register(probe) == nil {
			registry.Unregister(probe)
			exported.descriptors = append(exported.descriptors, desc)
		} else {
			exported.skipped[desc.String()] = true
		}
	}

	isRegistered := registry.Register(exported) == nil
	return func() {
		if isRegistered {
			registry.Unregister(exported)
		}
		hasExporter.Store(false)
	}
}

// descriptors is a prometheus.Collector without samples.
type descriptors []*prometheus.Desc

func (d descriptors) Describe(out chan<- *prometheus.Desc) {
	for _, desc := range d {
		out <- desc
	}
}

func (descriptors) Collect(chan<- prometheus.Metric) {}

// exportedMetrics is a prometheus.Collector for the metrics of source that are not skipped.
type exportedMetrics struct {
	descriptors
	source  prometheus.Collector
	skipped map[string]bool // by Desc.String
}

func (e *exportedMetrics) Collect(out chan<- prometheus.Metric) {
	for m := range receive(e.source.Collect) {
		if !e.skipped[m.Desc().String()] {
			out <- m
		}
	}
}

// receive returns the values of send. The caller must read all of them.
func receive[T any](send func(chan<- T)) <-chan T {
	values := make(chan T)
	go func() {
		defer close(values)
		send(values)
	}()
	return values
}
