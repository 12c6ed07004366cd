// Package metrics provides the metrics of a running member. Some are recorded while the member
// works, and others are read from its parts when metrics are gathered. The metrics that etcd has
// too have the same names.
package metrics

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// Recorder records the work of a member in metrics.
type Recorder struct {
	Engine engineRecorder
	Leases leaseRecorder
	// Sampler has the last hour, for the charts of the console.
	Sampler Sampler

	requests, applied, ranges *durations
	turns                     prometheus.Histogram
	slowApplies               prometheus.Counter
	hash, hashKV, backup      prometheus.Histogram

	slowWrites, throttledPeriods recentShare

	all metricSet
}

// NewRecorder returns a recorder. It can record at once, but its metrics are served only after
// Register.
func NewRecorder() *Recorder {
	// The two numbers of each histogram are the upper bound of its first bucket and the number of
	// its buckets. The strings after them are the names of its labels.
	set := &metricSet{}
	m := &Recorder{
		Engine: newEngineRecorder(set), Leases: newLeaseRecorder(set),
		requests: newDurations(set.newHistogramVec("etcd_server_request_duration_seconds",
			"How long requests took, by request type.", 0.001, 14, "type", "success")),
		applied: newDurations(set.newHistogramVec("etcd_server_apply_duration_seconds",
			"How long it took to apply requests from the raft log. Requests are applied in batches, and each "+
				"request is recorded with the duration of its whole batch. Membership changes are not recorded.",
			0.0001, 20, "version", "op", "success"), "v3"), // the label version is always "v3"
		ranges: newDurations(set.newHistogramVec("etcd_server_range_duration_seconds",
			"How long Range requests took, including the time that they waited.", 0.0001, 20, "success")),
		turns: set.newHistogram("dolmen_apply_turn_entries", "Raft log entries applied in one batch.", 1, 14),
		slowApplies: set.newCounter("etcd_server_slow_apply_total",
			"Entries of the log whose batch took longer to apply than --warning-apply-duration."),
		hash:   set.newHistogram("etcd_mvcc_hash_duration_seconds", "How long Hash requests took.", .01, 15),
		hashKV: set.newHistogram("etcd_mvcc_hash_rev_duration_seconds", "How long HashKV requests took.", .01, 15),
		backup: set.newHistogram("etcd_disk_backend_snapshot_duration_seconds",
			"How long Snapshot requests took, sending included.", .01, 17),
	}
	m.all = *set
	return m
}

// engineRecorder records the work of the engine. It implements engine.Observer.
type engineRecorder struct {
	commit, write prometheus.Histogram
	snapshots     prometheus.Gauge
	defragment    prometheus.Histogram
	defragmenting prometheus.Gauge
}

// newEngineRecorder creates the metrics of an engineRecorder and adds them to f.
func newEngineRecorder(f *metricSet) engineRecorder {
	return engineRecorder{
		commit: f.newHistogram("etcd_disk_backend_commit_duration_seconds",
			"How long the engine took to commit entries that were applied together. They were already durable in the raft log.", 0.001, 14),
		write: f.newHistogram("etcd_debugging_disk_backend_commit_write_duration_seconds",
			"The same as etcd_disk_backend_commit_duration_seconds, because Dolmen's commits have only a write phase.",
			0.001, 14),
		snapshots: f.newGauge("etcd_mvcc_db_open_read_transactions", "Open read views of the storage engine."),
		defragment: f.newHistogram("etcd_disk_backend_defrag_duration_seconds",
			"How long the engine took to reclaim space for Defragment requests. The member keeps serving meanwhile.",
			.1, 13),
		defragmenting: f.newGauge("etcd_disk_defrag_inflight",
			"1 while the engine reclaims space for a Defragment request."),
	}
}

// Committed implements engine.Observer.
func (r *engineRecorder) Committed(took time.Duration) {
	r.commit.Observe(took.Seconds())
	r.write.Observe(took.Seconds())
}

// SnapshotOpened implements engine.Observer.
func (r *engineRecorder) SnapshotOpened() { r.snapshots.Inc() }

// SnapshotClosed implements engine.Observer.
func (r *engineRecorder) SnapshotClosed() { r.snapshots.Dec() }

// CompactionStarted implements engine.Observer. The engine calls done when the compaction for a
// Defragment request has ended.
func (r *engineRecorder) CompactionStarted() (done func()) {
	r.defragmenting.Inc()
	begun := time.Now()
	return func() {
		r.defragmenting.Dec()
		r.defragment.Observe(time.Since(begun).Seconds())
	}
}

// leaseRecorder records what becomes of leases.
type leaseRecorder struct {
	ttl                                prometheus.Histogram
	granted, revoked, renewed, expired prometheus.Counter
}

// newLeaseRecorder creates the metrics of a leaseRecorder and adds them to f.
func newLeaseRecorder(f *metricSet) leaseRecorder {
	return leaseRecorder{
		ttl: f.newHistogram("etcd_debugging_lease_ttl_total",
			"TTLs of granted leases, in seconds.", 1, 24),
		granted: f.newCounter("etcd_debugging_lease_granted_total", "Leases that were granted."),
		revoked: f.newCounter("etcd_debugging_lease_revoked_total",
			"Leases that were revoked, by clients or because they expired."),
		renewed: f.newCounter("etcd_debugging_lease_renewed_total",
			"Leases that this member renewed as the leader."),
		expired: f.newCounter("etcd_debugging_server_lease_expired_total",
			"Leases that expired while this member was the leader."),
	}
}

// Renewed records that this member has renewed a lease while it led.
func (r *leaseRecorder) Renewed() { r.renewed.Inc() }

// Expired records that a lease has expired while this member led.
func (r *leaseRecorder) Expired() { r.expired.Inc() }

// RecordTurn records one turn of the applier, and the leases that the turn has granted and revoked.
// Only the applier calls it.
//
// entries is the number of log entries in the turn, and outcomes has the results of those with a
// request ID. took is the duration of the whole turn, and is recorded for each request in it. If
// took exceeds slowThreshold, all entries count as slow.
func (rec *Recorder) RecordTurn(outcomes []state.Outcome, entries int, took, slowThreshold time.Duration) {
	rec.turns.Observe(float64(entries))
	if took > slowThreshold {
		rec.slowApplies.Add(float64(entries))
	}

	for i := range outcomes {
		o := &outcomes[i]
		if o.Request == nil { // a membership change, or an entry of a site
			continue
		}

		err := o.Result.Err
		countsAsSuccess := err == nil || errors.Is(err, mvcc.ErrCompacted) // as in etcd's metric
		rec.applied.observe(state.RequestKind(o.Request), countsAsSuccess, took)

		if err != nil {
			continue // a rejected request has granted or revoked no lease
		}
		if grant, ok := o.Result.Response.(state.LeaseResponse); ok {
			rec.Leases.granted.Inc()
			rec.Leases.ttl.Observe(float64(grant.TTL))
		} else if o.Request.LeaseRevoke != nil {
			rec.Leases.revoked.Inc()
		}
	}
}

// RecordProposal records that a proposed request has ended. known is false if its outcome is
// unknown, for example after a timeout.
func (rec *Recorder) RecordProposal(r *pb.InternalRaftRequest, known bool, took time.Duration) {
	rec.requests.observe(state.RequestKind(r), known, took)
}

// RecordRPC records the duration of a finished gRPC request if it is a Range, a read-only Txn, a
// Hash, a HashKV or a Snapshot. It ignores all other requests. RecordProposal records those that go
// through the raft log, such as a Txn that writes.
//
// e.Request is nil for a Txn that began on its connection's reader. Such a Txn always writes, so it
// is ignored too.
func (rec *Recorder) RecordRPC(e rpc.FinishedRequest) {
	succeeded := !e.Failed
	switch e.Method {
	case pb.KV_Range_FullMethodName:
		rec.requests.observe("Range", succeeded, e.Took)
		rec.ranges.observe("", succeeded, e.Took) // this metric has no label for the kind
	case pb.KV_Txn_FullMethodName:
		if r, _ := e.Request.(*pb.TxnRequest); r != nil && etcdapi.IsReadOnly(r) {
			rec.requests.observe("ReadonlyTxn", succeeded, e.Took)
		}
	case pb.Maintenance_Hash_FullMethodName:
		rec.hash.Observe(e.Took.Seconds())
	case pb.Maintenance_HashKV_FullMethodName:
		rec.hashKV.Observe(e.Took.Seconds())
	case pb.Maintenance_Snapshot_FullMethodName:
		rec.backup.Observe(e.Took.Seconds())
	}
}

// durations is a metric with a histogram for each kind of operation and for success and failure. As
// in etcd, a histogram is served from its first value on.
type durations struct {
	all    *prometheus.HistogramVec
	labels []string // the values of the labels before those for kind and success
	// successes caches the histograms of successful operations by kind, because looking up a
	// histogram in all takes longer than adding a value to it. A published map is never changed,
	// only replaced.
	successes atomic.Pointer[map[string]prometheus.Observer]
}

// newDurations returns the durations with the histograms in all. labels has the values of the
// labels that are equal for all operations.
func newDurations(all *prometheus.HistogramVec, labels ...string) *durations {
	d := &durations{all: all, labels: labels}
	d.successes.Store(&map[string]prometheus.Observer{})
	return d
}

// observe adds the duration of an operation. kind is "" if the metric has no label for the kind.
// Any goroutine may call observe.
func (d *durations) observe(kind string, succeeded bool, took time.Duration) {
	// Fast path: the histograms for successes are cached by kind.
	if succeeded {
		if h := (*d.successes.Load())[kind]; h != nil {
			h.Observe(took.Seconds())
			return
		}
	}

	// Slow path: a failure, or the first success of its kind.
	labels := slices.Clone(d.labels)
	if kind != "" {
		labels = append(labels, kind)
	}
	h := d.all.WithLabelValues(append(labels, strconv.FormatBool(succeeded))...)
	if succeeded {
		cache := maps.Clone(*d.successes.Load())
		cache[kind] = h
		// If another goroutine stores a map at the same time, one kind is missing in the cache
		// until its next operation.
		d.successes.Store(&cache)
	}
	h.Observe(took.Seconds())
}

// metricSet is a list of metrics that are registered together. Its methods create a metric and add
// it.
type metricSet []prometheus.Collector

func (m *metricSet) add(all ...prometheus.Collector) { *m = append(*m, all...) }

// register registers all metrics of the set.
func (m *metricSet) register(r prometheus.Registerer) error {
	var errs []error
	for _, c := range *m {
		errs = append(errs, r.Register(c))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("register metrics: %w", err)
	}
	return nil
}

func (m *metricSet) newCounter(name, help string) prometheus.Counter {
	c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	m.add(c)
	return c
}

func (m *metricSet) newGauge(name, help string) prometheus.Gauge {
	g := prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	m.add(g)
	return g
}

// addCounterFunc and addGaugeFunc add metrics that read their value when metrics are gathered.
func (m *metricSet) addCounterFunc(name, help string, value func() float64) {
	m.add(prometheus.NewCounterFunc(prometheus.CounterOpts{Name: name, Help: help}, value))
}

func (m *metricSet) addGaugeFunc(name, help string, value func() float64) {
	m.add(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value))
}

// addInfoMetric adds a gauge that is always 1. Its information is in a label, for example a
// version.
func (m *metricSet) addInfoMetric(metric, label, value string) {
	m.add(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: metric, Help: "Always 1. The information is in the label.", ConstLabels: prometheus.Labels{label: value},
	}, func() float64 { return 1 }))
}

// newHistogram adds a histogram. The upper bound of its first bucket is start, and each further
// bucket has twice the bound of the previous one.
func (m *metricSet) newHistogram(name, help string, start float64, buckets int) prometheus.Histogram {
	h := prometheus.NewHistogram(histogramOpts(name, help, start, buckets))
	m.add(h)
	return h
}

func (m *metricSet) newHistogramVec(
	name, help string, start float64, buckets int, labels ...string,
) *prometheus.HistogramVec {
	h := prometheus.NewHistogramVec(histogramOpts(name, help, start, buckets), labels)
	m.add(h)
	return h
}

func histogramOpts(name, help string, start float64, buckets int) prometheus.HistogramOpts {
	return prometheus.HistogramOpts{Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(start, 2, buckets)}
}

// engineCollector collects the metrics of the engine in use. Each kind of engine has its own
// metrics, so they are not known before the engine is open.
type engineCollector struct{ eng *engine.Swappable }

// Describe implements prometheus.Collector. It describes no metrics, so that Collect may return
// any.
func (c engineCollector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector. It returns four sizes that all engines have, and then
// the engine's own metrics. Each name gets the prefix dolmen_engine_.
func (c engineCollector) Collect(out chan<- prometheus.Metric) {
	s := c.eng.Stats()
	sizes := []engine.Metric{
		{
			Name:  "disk_bytes",
			Help:  "Bytes of the engine's files, obsolete ones included.",
			Level: engine.NoLevel,
			Value: float64(s.DiskBytes + s.RetainedBytes),
		},
		{
			Name:  "live_bytes",
			Help:  "Bytes of the engine's files that are not known to be obsolete.",
			Level: engine.NoLevel,
			Value: float64(s.LiveBytes),
		},
		{
			Name:  "memory_bytes",
			Help:  "Memory of the caches and of unflushed writes, or of all data with the memory engine.",
			Level: engine.NoLevel,
			Value: float64(s.MemoryBytes),
		},
		{
			Name:  "heap_bytes",
			Help:  "The part of dolmen_engine_memory_bytes that is in Go's heap.",
			Level: engine.NoLevel,
			Value: float64(s.HeapBytes),
		},
	}

	for _, m := range append(sizes, c.eng.Metrics()...) {
		kind := prometheus.GaugeValue
		if m.Counter {
			kind = prometheus.CounterValue
		}

		var labels, values []string
		if m.Level != engine.NoLevel { // the metric is about one level of an LSM tree
			labels, values = []string{"level"}, []string{strconv.Itoa(m.Level)}
		}
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("dolmen_engine_"+m.Name, m.Help, labels, nil), kind,
			m.Value, values...)
	}
}
