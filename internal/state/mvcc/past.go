package mvcc

import (
	"encoding/binary"
	"slices"
	"sync/atomic"
	"unsafe"
)

// past has the versions of a key that newer ones have replaced, oldest first. Between two
// compactions there may be many times more of them than keys, so all those of a key are in one
// allocation without pointers, which the garbage collector does not scan. The values are read from
// the engine.
//
//	past   = header record*
//	record = main sub size<<1|tombstone summary length(1)
//
// Numbers are varints, and summary is the summary form of version.data. The length of a record is
// at its end, because readers begin with the newest.
//
// Only one goroutine at a time appends records: the owner of the store, or one that is loading the
// index. Readers may run at the same time. They read only records below the end that they have
// loaded, and these never change.
type past struct {
	// end is the offset at which the records end, counted from the beginning of the header.
	// Invariant: pastHeader <= end <= capacity.
	end atomic.Int64

	// capacity is the size of the allocation, including the header. It never changes.
	capacity int
}

const (
	pastHeader = int(unsafe.Sizeof(past{}))

	// maxRecord is the maximum length of a record: six long varints, a short one, the form and the
	// length.
	maxRecord = 6*binary.MaxVarintLen64 + binary.MaxVarintLen32 + 2

	// pastSpareShare sets the spare room of a past that grows: its length divided by this number.
	pastSpareShare = 4
)

// bytes returns the whole allocation.
func (p *past) bytes() []byte { return unsafe.Slice((*byte)(unsafe.Pointer(p)), p.capacity) }

// records returns the encoded records.
func (p *past) records() []byte {
	if p == nil {
		return nil
	}
	return p.bytes()[pastHeader:p.end.Load()]
}

// append appends encoded records. It returns p, or a larger copy that replaces it. A nil p is an
// empty past.
func (p *past) append(records []byte) *past {
	old := p.records()
	end := pastHeader + len(old) + len(records)
	if p == nil || end > p.capacity {
		// Allocate bytes for the header, the records and some spare room, and use the first bytes
		// as the header of the new past. slices.Grow rounds up to the allocator's size class.
		grown := slices.Grow([]byte(nil), end+len(old)/pastSpareShare)
		p = (*past)(unsafe.Pointer(unsafe.SliceData(grown)))
		p.capacity = cap(grown)
		copy(p.bytes()[pastHeader:], old)
	}

	// Copy the records first and raise p.end afterwards: readers read everything below p.end.
	copy(p.bytes()[end-len(records):], records)
	p.end.Store(int64(end))
	return p
}

// newPast returns a past with records that are given newest first, nil for none.
func newPast(records []byte) *past {
	if len(records) == 0 {
		return nil
	}

	// This append serves only to allocate a past of the right size. It copies the records newest
	// first, but a past stores the oldest first.
	p := (*past)(nil).append(records)

	// Copy them again, in reverse order. oldestFirst shares p's memory, so the loop writes into p.
	oldestFirst := p.records()[:0]
	for end := len(records); end > 0; {
		begin := end - int(records[end-1]) // the last byte of a record is its length
		oldestFirst = append(oldestFirst, records[begin:end]...)
		end = begin
	}
	return p
}

// appendRecord appends the record of a version.
func appendRecord(b []byte, rev Revision, size int64, tombstone bool, s summary) []byte {
	begin := len(b)
	b = binary.AppendUvarint(b, uint64(rev.Main))
	b = binary.AppendUvarint(b, uint64(rev.Sub))
	mark := uint64(0)
	if tombstone {
		mark = 1
	}
	b = binary.AppendUvarint(b, uint64(size)<<1|mark)
	b = s.appendTo(append(b, formSummary))
	return append(b, byte(len(b)-begin+1))
}

// before returns the position of the record that ends at a position.
func (p *past) before(end int) int { return end - int(p.bytes()[end-1]) }

// decode sets v to the version of the record at a position.
func (p *past) decode(at int, v *version) {
	b := p.bytes()
	main, at := uvarintAt(&b[0], at)
	sub, at := uvarintAt(&b[0], at)
	size, at := uvarintAt(&b[0], at)
	v.main, v.sub = int64(main), uint32(sub)
	state := uint32(size >> 1)
	if size&1 != 0 {
		state |= tombstoneBit
	}
	v.state.Store(state)
	v.data.Store(&b[at])
}

// at returns the newest version at or before main, nil if there is none.
func (p *past) at(main int64) *version {
	if p == nil {
		return nil
	}
	for end := int(p.end.Load()); end > pastHeader; {
		end = p.before(end)
		if at, _ := uvarintAt(&p.bytes()[0], end); int64(at) <= main {
			v := &version{}
			p.decode(end, v)
			return v
		}
	}
	return nil
}

// all calls yield for all versions, newest first. A version is valid only during the call, because
// all of them use the same memory.
func (p *past) all(yield func(*version) bool) {
	if p == nil {
		return
	}
	v := &version{}
	for end := int(p.end.Load()); end > pastHeader; {
		end = p.before(end)
		if p.decode(end, v); !yield(v) {
			return
		}
	}
}

// newest returns a copy with the newest n versions, nil for none.
func (p *past) newest(n int) *past {
	if p == nil || n == 0 {
		return nil
	}
	end := int(p.end.Load())
	from := end
	for ; n > 0 && from > pastHeader; n-- {
		from = p.before(from)
	}
	return (*past)(nil).append(p.bytes()[from:end])
}

// addPast appends a record for v to the past of the item, and drops the value of v from memory.
// v keeps only its summary, so the engine must already have the value. Only one goroutine at a time
// may call addPast for an item: the owner of the store, or one that is loading the index.
func (it *item) addPast(v *version, values *valueCache) {
	var room [maxRecord]byte
	s := v.summary()
	record := appendRecord(room[:0], v.rev(), v.size(), v.tombstone(), s)
	it.past.Store(it.past.Load().append(record))
	if v.size() == 0 {
		return // a version without bytes has no value to replace, see version.summaryOf
	}

	// v gets its own copy of the summary instead of a pointer into the new record. Such a pointer
	// would keep the whole past in memory after a larger one has replaced it. That could last long,
	// because v may share its allocation (a slab) with versions that are still in use.
	summaryForm := exactCopy(s.appendTo(append(room[:0], formSummary)))

	// Drop the value, and deduct it from the cache's size if it was counted there. The cache counts
	// only values that are in memory, and no tombstones. A reader may load the value or the evictor
	// drop it at the same time, so only the result of Swap tells whether it was in memory.
	oldData := v.data.Swap(summaryForm)
	if _, wasResident := v.residentBytes(oldData); wasResident && !v.tombstone() {
		values.bytes.Add(-v.size())
	}
}

// packOverwritten moves all versions but the newest to the past of the item. The engine must have
// them. Readers that already have these versions continue to use them.
func (it *item) packOverwritten(values *valueCache) {
	newest := it.head.Load()
	var room [4]*version
	overwritten := room[:0]
	for v := newest.prev.Load(); v != nil; v = v.prev.Load() {
		overwritten = append(overwritten, v)
	}
	if len(overwritten) == 0 {
		return
	}

	// overwritten has the newest version first, but the past stores the oldest first.
	for _, v := range slices.Backward(overwritten) {
		it.addPast(v, values)
	}
	newest.prev.Store(nil) // last, so that readers find each version in one of the two places
}

// joinOlder moves the versions of another item, which must be older, to the past of this one. The
// other item must not be used afterwards.
func (it *item) joinOlder(older *item, values *valueCache) {
	newer := it.past.Load()
	it.past.Store(older.past.Swap(nil)) // older may share a slab with items in use, which would retain its past
	it.addPast(older.head.Load(), values)
	it.past.Store(it.past.Load().append(newer.records()))
}

// versions calls yield for the versions of the key, newest first. A version is valid only during
// the call, see past.all.
func (it *item) versions(yield func(*version) bool) {
	var last *version // the oldest version yielded; the loop sets it, because every item has a head
	for v := it.head.Load(); v != nil; v = v.prev.Load() {
		if !yield(v) {
			return
		}
		last = v
	}

	for v := range it.past.Load().all {
		// The applier may meanwhile have moved versions that the first loop has yielded into the
		// past. Do not yield them twice.
		isOlder := v.main < last.main || (v.main == last.main && v.sub < last.sub)
		if !isOlder {
			continue
		}
		if !yield(v) {
			return
		}
	}
}

// keepNewest removes all versions but the newest n, at least one.
func (it *item) keepNewest(n int) {
	v := it.head.Load()
	for n--; n > 0 && v.prev.Load() != nil; n-- {
		v = v.prev.Load()
	}

	// Cut the past before the list, so that no reader finds a removed version after those that
	// remain.
	it.past.Store(it.past.Load().newest(n))
	v.prev.Store(nil)
}
