package measure

import (
	"math"
	"math/bits"
	"time"
)

// Histogram counts latencies in buckets, so that its memory does not grow. Quantiles have an error
// of less than 1 %. The zero value is ready for use.
type Histogram struct {
	buckets [(64 - fineBits + 1) << fineBits]uint32
	count   int
}

// fineBits is how many bits of a latency after the highest one select its bucket: there are 64
// buckets between two powers of two.
const fineBits = 6

// bucketOf returns the bucket of a latency in nanoseconds. Each latency below 64 ns has its own
// bucket.
func bucketOf(ns uint64) int {
	coarse := max(bits.Len64(ns)-fineBits-1, 0)
	return coarse<<fineBits + int(ns>>coarse)
}

// bucketMiddle returns the latency in the middle of a bucket, in nanoseconds.
func bucketMiddle(bucket int) float64 {
	if bucket < 2<<fineBits {
		return float64(bucket)
	}
	coarse := bucket>>fineBits - 1
	low := uint64(bucket-coarse<<fineBits) << coarse
	return float64(low) + float64(uint64(1)<<coarse)/2
}

// Add adds the latency of a request.
func (h *Histogram) Add(d time.Duration) {
	h.buckets[bucketOf(uint64(max(d, 0)))]++
	h.count++
}

// Merge adds all latencies of another histogram.
func (h *Histogram) Merge(other *Histogram) {
	for i, n := range other.buckets {
		h.buckets[i] += n
	}
	h.count += other.count
}

// Reset removes all latencies.
func (h *Histogram) Reset() { *h = Histogram{} }

// Count returns the number of requests.
func (h *Histogram) Count() int { return h.count }

// Quantile returns the q-quantile of the latencies in microseconds, 0 if there are none.
func (h *Histogram) Quantile(q float64) float64 {
	left := int(math.Ceil(q * float64(h.count)))
	for i, n := range h.buckets {
		if left -= int(n); n > 0 && left <= 0 {
			return bucketMiddle(i) / 1000
		}
	}
	return 0
}
