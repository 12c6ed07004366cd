package pebble

import (
	"sync"

	"github.com/cockroachdb/pebble/v2"
)

const (
	// minCacheBytes holds the blocks around recent revisions, and the indexes of a small store.
	minCacheBytes = 4 << 20

	// The cache grows by 1/cacheTablesShare of the tables' size. That is several times the size of
	// their indexes, which compete with data blocks.
	cacheTablesShare = 64

	// usualMemTables is the number of memtables while flushes keep up: one is being filled, and the
	// other is being flushed or waits for reuse. Further ones evict blocks until they are flushed.
	usualMemTables = 2
)

// blockCache is Pebble's cache, limited to a size that suits the tables. Nearly all its gain comes
// from index blocks: the store keeps the values in use, and the operating system caches the files.
// But scans fill a cache of any size. Pebble cannot resize a cache, so the excess is reserved.
type blockCache struct {
	cache *pebble.Cache

	// memTableBytes is the room for usualMemTables, which Pebble charges to the cache.
	memTableBytes int64

	forgetting sync.Once

	mu struct {
		sync.Mutex
		release func() // ends the reservation
	}
}

// newBlockCache returns a cache for the options. The caller must call cache.Unref once Pebble has
// opened the database.
func newBlockCache(o *pebble.Options) *blockCache {
	c := &blockCache{cache: pebble.NewCache(o.CacheSize), memTableBytes: usualMemTables * int64(o.MemTableSize)}
	c.mu.release = func() {}
	return c
}

// fit adapts the size of the cache to the bytes of all tables, and leaves room for the indexes of a
// tableSet.
func (c *blockCache) fit(size, indexBytes int64) {
	needed := c.memTableBytes + minCacheBytes + size/cacheTablesShare

	c.mu.Lock()
	defer c.mu.Unlock()
	c.mu.release()
	c.mu.release = c.cache.Reserve(int(max(c.cache.MaxSize()-needed, indexBytes)))
}

// forgetOnce evicts all blocks, if it has not done so before. The copy of a damaged block would
// make its values seem readable, although the next start cannot read them.
func (c *blockCache) forgetOnce() {
	c.forgetting.Do(func() { c.cache.Reserve(int(c.cache.MaxSize()))() })
}

// tablesSize returns the bytes of all tables. It does not use DB.Metrics, which waits for ever if a
// compaction has failed while it wrote the manifest.
func tablesSize(db *pebble.DB) (bytes int64) {
	levels, _ := db.SSTables() // it fails only for options
	for _, tables := range levels {
		for i := range tables {
			bytes += int64(tables[i].Size)
		}
	}
	return bytes
}
