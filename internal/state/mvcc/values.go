package mvcc

import (
	"sync/atomic"
	"unsafe"
)

// valueCache counts the bytes of the values in memory (resident values) of a store and its views,
// and enforces their limit. A value becomes resident when it is written, or when it is read and
// there is room. A range of several keys makes a value resident only if it was read before, see
// reader.loadKV. A value is evicted when its key is overwritten, when it leaves the writtenValues
// without having been read, or by View.EvictUnread if it was not read for a while.
type valueCache struct {
	// maxBytes is LoadOptions.MaxValueBytes, 0 for no limit. It does not change after Load.
	maxBytes int64

	// stable says that the engine keeps the bytes in memory anyway. It does not change after Load.
	stable bool

	// bytes is the size of all resident versions other than tombstones. The applier, readers and
	// the evictor change it concurrently.
	bytes atomic.Int64
}

// overLimit reports whether the limit is exceeded.
func (c *valueCache) overLimit() bool { return c.maxBytes > 0 && c.bytes.Load() > c.maxBytes }

// tryReserve reserves n bytes and reports whether there was room for them.
func (c *valueCache) tryReserve(n int64) bool {
	if c.maxBytes <= 0 {
		c.bytes.Add(n)
		return true
	}
	if c.bytes.Add(n) <= c.maxBytes {
		return true
	}
	c.bytes.Add(-n)
	return false
}

// evictNewest evicts the value of a key's newest version, and keeps the key and the metadata. The
// engine must have the value. It returns the number of bytes that it evicted.
func (c *valueCache) evictNewest(v *version) int64 {
	data := v.data.Load()
	kv, isResident := v.residentBytes(data)
	if !isResident || len(kv) == 0 || v.tombstone() {
		return 0 // the value is already evicted, or the version has no value
	}

	// The swap fails if another goroutine has evicted or overwritten the version. That goroutine
	// then subtracts the version's size from c.bytes.
	if !v.data.CompareAndSwap(data, encodeCold(keyFromKV(kv), v.summaryOf(data))) {
		return 0
	}
	c.bytes.Add(-v.size())
	return v.size()
}

// makeResident keeps the value of a cold version in memory from now on, if there is room, and marks
// the version as read. kv is the encoded KeyValue, which the caller has read from the engine.
func (c *valueCache) makeResident(v *version, kv []byte) {
	data := v.data.Load()
	if v.form(data) != formCold || int64(len(kv)) != v.size() || !c.tryReserve(v.size()) {
		return
	}

	v.markRead() // first, so that the evictor does not find it unread
	if !v.data.CompareAndSwap(data, unsafe.SliceData(kv)) {
		// Another reader was first, or the version was overwritten.
		c.bytes.Add(-v.size())
	}
}

// ResidentBytes returns the bytes of values in memory and their limit, 0 for none.
func (v *View) ResidentBytes() (bytes, most int64) { return v.values.bytes.Load(), v.values.maxBytes }

// EvictUnread evicts values that were not read since it last visited them. It visits up to limit
// keys, beginning with from, or with the first key if from is nil. next is the key to continue
// with, or nil if no key is left. freed is the number of bytes that it evicted.
//
// The caller must acquire the newest view for the call. The applier may write newer versions
// meanwhile, and readers may run too. Only one goroutine at a time may call EvictUnread.
func (v *View) EvictUnread(from []byte, limit int) (next []byte, freed int64) {
	if v.values.stable { // the engine keeps all values in memory, so evicting would free nothing
		return nil, 0
	}

	seen := 0
	v.root.ascend(span{lo: from, open: true}, skipDeleted, func(it *item) bool {
		if seen == limit {
			next = append([]byte(nil), it.key()...)
			return false
		}
		seen++

		ver := it.head.Load()
		switch {
		case ver.main > v.current:
			// The applier has written this version after the view was published. The value stays,
			// because the engine may not have it yet.
		case ver.wasRead():
			// Clear the mark. The next visit evicts the value unless it is read again.
			ver.state.And(^uint32(readBit))
		default:
			freed += v.values.evictNewest(ver)
		}
		return true
	})
	return next, freed
}
