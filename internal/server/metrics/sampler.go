package metrics

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Sampler keeps the samples of a member's last hour in memory, also without --console. The zero
// value has none. Its methods may be called from any goroutine.
type Sampler struct {
	mu      sync.Mutex
	samples []protocol.Sample // the oldest first
}

// Run takes samples until ctx ends. durations has histograms of the requests' durations, all with
// the same buckets. size returns the value of Sample.Bytes. Run only reads these metrics, so it
// adds no work to a request.
func (s *Sampler) Run(ctx context.Context, durations prometheus.Collector, size func() int64) error {
	registry := prometheus.NewRegistry()
	if err := registry.Register(durations); err != nil {
		return err
	}

	before := countRequests(registry, time.Now())
	for {
		// Wait for the next multiple of SampleInterval, so that all members sample at equal times.
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Until(time.Now().Truncate(protocol.SampleInterval).Add(protocol.SampleInterval))):
		}
		after := countRequests(registry, time.Now())
		s.add(newSample(before, after, size()))
		before = after
	}
}

// add adds a sample, and evicts those that are too old. If the clock was set back, it also evicts
// those that are not before the new one.
func (s *Sampler) add(sample protocol.Sample) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.samples = append(slices.DeleteFunc(s.samples, func(old protocol.Sample) bool {
		return old.Time >= sample.Time || old.Time <= sample.Time-int64(protocol.SampleAge.Seconds())
	}), sample)
}

// Samples returns the samples, the oldest first.
func (s *Sampler) Samples() []protocol.Sample {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.samples)
}

// requestCounts counts the requests from the start of a member up to a time.
type requestCounts struct {
	at    time.Time
	total uint64
	upTo  map[float64]uint64 // the requests that took at most so many seconds
}

// countRequests adds up all histograms of a registry.
func countRequests(registry prometheus.Gatherer, now time.Time) requestCounts {
	counts := requestCounts{at: now, upTo: map[float64]uint64{}}
	families, _ := registry.Gather() // it fails only for inconsistent metrics, and returns the others
	for _, family := range families {
		for _, series := range family.GetMetric() {
			counts.total += series.GetHistogram().GetSampleCount()
			for _, bucket := range series.GetHistogram().GetBucket() {
				counts.upTo[bucket.GetUpperBound()] += bucket.GetCumulativeCount()
			}
		}
	}
	return counts
}

// newSample returns the sample for the time between two counts.
func newSample(before, now requestCounts, size int64) protocol.Sample {
	sample := protocol.Sample{Time: now.at.Round(protocol.SampleInterval).Unix(), Bytes: size}
	requests := float64(now.total - before.total)
	if requests == 0 {
		return sample
	}
	sample.Requests = float32(requests / max(now.at.Sub(before.at).Seconds(), 1))
	sample.Latency = float32(estimateDuration(before, now, 0.99*requests))
	return sample
}

// estimateDuration returns the time in seconds within which the fastest rank requests between two
// counts were answered. Like Prometheus, it interpolates linearly within a bucket. If the time is
// above all buckets, it returns the highest bound.
func estimateDuration(before, now requestCounts, rank float64) float64 {
	// The buckets are cumulative, so the result is in the first one whose count reaches rank.
	var previousBound, previousCount float64
	for _, bound := range slices.Sorted(maps.Keys(now.upTo)) {
		count := float64(now.upTo[bound] - before.upTo[bound])
		if count >= rank {
			return previousBound + (bound-previousBound)*(rank-previousCount)/(count-previousCount)
		}
		previousBound, previousCount = bound, count
	}
	return previousBound
}
