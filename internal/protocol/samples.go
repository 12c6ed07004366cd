package protocol

import (
	"maps"
	"slices"
	"time"
)

// A member takes a sample every SampleInterval, and keeps it for SampleAge. That needs 12 KB.
const SampleInterval, SampleAge = 10 * time.Second, time.Hour

// Sample describes the work of a member in one SampleInterval.
type Sample struct {
	// Time is the end of the interval in Unix seconds. It is a multiple of SampleInterval, so the
	// samples of all members have the same times.
	Time int64 `json:"time"`
	// Requests is the number of reads and writes per second.
	Requests float32 `json:"requests_per_second"`
	// Latency is the 99th percentile of their durations, in seconds.
	Latency float32 `json:"p99_seconds"`
	// Bytes is the size of the data that the quota counts.
	Bytes int64 `json:"bytes"`
}

// MergeSamples returns the samples of a cluster, the oldest first. Each has the requests of all
// members, the latency of the slowest member and the size of the largest.
func MergeSamples(members ...[]Sample) (merged []Sample) {
	byTime := map[int64]Sample{}
	for _, s := range slices.Concat(members...) {
		sum := byTime[s.Time]
		byTime[s.Time] = Sample{s.Time, sum.Requests + s.Requests, max(sum.Latency, s.Latency), max(sum.Bytes, s.Bytes)}
	}
	for _, at := range slices.Sorted(maps.Keys(byTime)) {
		merged = append(merged, byTime[at])
	}
	return merged
}
