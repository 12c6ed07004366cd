package pebble

import (
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// largeValueBytes separates Kubernetes' pods from its leases, and from the values of most other
// clients.
const largeValueBytes = 1 << 10

// flushCompression decides whether a flush compresses its tables, which a compaction soon rewrites.
//
// With small values, the CPU limits the rate of puts, and compression would take 3 to 5 % of their
// time. With large values, the bytes that a volume accepts limit it. So a flush compresses if large
// values have most of the recent bytes.
type flushCompression struct {
	// excess is the bytes of large values minus those of small ones. Its limit of one memtable makes
	// it forget older commits.
	excess atomic.Int64
}

// noteCommit counts the values of a batch. Concurrent calls may lose a count, which does no harm.
func (c *flushCompression) noteCommit(ops []engine.Op) {
	excess := c.excess.Load()
	for i := range ops {
		if size := int64(len(ops[i].Value)); size >= largeValueBytes {
			excess += size
		} else {
			excess -= size
		}
	}
	c.excess.Store(min(max(excess, -maxMemTableBytes), maxMemTableBytes))
}

// chooseProfile returns the compression for the next table of L0.
func (c *flushCompression) chooseProfile() *sstable.CompressionProfile {
	if c.excess.Load() > 0 {
		return sstable.SnappyCompression
	}
	return sstable.NoCompression
}
