// Package volume imitates rented block volumes, which limit operations and bytes.
//
// A volume is ext4 on a loop device. The device's file is served from memory, through FUSE, by a
// process that delays each operation:
//
//	member -> ext4 -> loop device -> FUSE -> server process
//
// The kernel's own limits would be simpler, but version 1 of control groups misses buffered writes.
// A completed write is durable, as on a volume without a write cache. It needs Linux and root.
package volume

import "time"

// Limits describe a volume. The zero value has none.
type Limits struct {
	IOPS float64
	// MBPerSecond limits reads and writes together.
	MBPerSecond float64
	// Latency is added to each operation. Operations overlap.
	Latency time.Duration
}

// burst is how long unused allowance lasts.
const burst = 50 * time.Millisecond

// queue decides when the operations of a volume complete. Reads and writes share it. All times
// count from one arbitrary moment.
type queue struct {
	limits Limits

	// The earlier operations have used up each allowance until this time.
	operationsUsed, bytesUsed time.Duration
}

// admit returns when an operation that arrives now completes.
func (q *queue) admit(now time.Duration, bytes int) time.Duration {
	use := func(used *time.Duration, amount, perSecond float64) {
		*used = max(*used, now-burst)
		if perSecond > 0 {
			*used += time.Duration(amount / perSecond * float64(time.Second))
		}
	}
	use(&q.operationsUsed, 1, q.limits.IOPS)
	use(&q.bytesUsed, float64(bytes), q.limits.MBPerSecond*1e6)
	return max(now, q.operationsUsed, q.bytesUsed) + q.limits.Latency
}
