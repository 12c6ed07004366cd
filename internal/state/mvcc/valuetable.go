package mvcc

import (
	"math"
	"math/bits"
	"sync/atomic"
	"unsafe"
)

// valueTable has the pointers to the resident values, in numbered slots. It fills free slots in
// ascending order, round after round, so neighbors point to values that were allocated together.
// The collector marks values in that order two to three times faster than in the order of keys.
//
// find takes no lock. All other methods need the lock of the valueCache.
type valueTable struct {
	// blocks has nil for a block without values.
	blocks atomic.Pointer[[]atomic.Pointer[slotBlock]]

	used    []uint64 // for each block, a bit for each slot with a value
	count   int      // of values
	filling int      // the block that gets the next value, unless it is full
	fills   uint32   // counts the calls of add, in the bits of fillMask
}

const (
	blockSlots = 64

	// A round covers a quarter more slots than there are values, so that free ones lie together.
	spareSlotShare = 4
)

type slotBlock struct {
	slots [blockSlots]slot
	sizes [blockSlots]uint32
}

// slot has the encoded KeyValue of one revision. A fill sets stamp first and data last. So a reader
// that finds data between two equal stamps has seen the fields of one fill.
type slot struct {
	data atomic.Pointer[byte] // nil while the slot is free
	main atomic.Int64

	// stamp has the sub-revision in its upper half, valueTable.fills, and readBit.
	stamp atomic.Uint64
}

const (
	readBit  = 1
	fillMask = math.MaxUint32 &^ readBit
)

// wasRead reports whether the value was read since View.EvictUnread last visited its key.
func (s *slot) wasRead() bool { return s.stamp.Load()&readBit != 0 }

// markRead marks the value as read. It may mark the slot's next value instead, which does no harm.
func (s *slot) markRead() {
	if !s.wasRead() {
		s.stamp.Or(readBit)
	}
}

func (s *slot) clearMark() { s.stamp.And(^uint64(readBit)) }

// valueRef names a value in the table without a pointer.
type valueRef struct{ slot, fill, size uint32 }

// block returns the block of a slot, nil if there is none.
func (t *valueTable) block(n uint32) *slotBlock {
	if blocks := t.blocks.Load(); blocks != nil && int(n/blockSlots) < len(*blocks) {
		return (*blocks)[n/blockSlots].Load()
	}
	return nil
}

// find returns the encoded KeyValue of a version and its slot, if slot n has it. Any n is valid.
func (t *valueTable) find(n uint32, v *version) ([]byte, *slot) {
	b := t.block(n)
	if b == nil || v == nil {
		return nil, nil
	}

	s := &b.slots[n%blockSlots]
	stamp := s.stamp.Load()
	data := s.data.Load()
	rev := Revision{Main: s.main.Load(), Sub: int64(stamp >> 32)}
	if data == nil || rev != v.rev() || s.stamp.Load()|readBit != stamp|readBit {
		return nil, nil
	}
	return unsafe.Slice(data, v.size()), s
}

// resolve returns the slot of a value, nil if the value has left it.
func (t *valueTable) resolve(ref valueRef) *slot {
	if t.used[ref.slot/blockSlots]&(1<<(ref.slot%blockSlots)) == 0 {
		return nil
	}
	if s := &t.block(ref.slot).slots[ref.slot%blockSlots]; uint32(s.stamp.Load())&fillMask == ref.fill {
		return s
	}
	return nil
}

// add puts the encoded KeyValue of a revision into a free slot.
func (t *valueTable) add(rev Revision, kv []byte, isRead bool) valueRef {
	b := t.findRoom()
	i := bits.TrailingZeros64(^t.used[t.filling])
	t.used[t.filling] |= 1 << i
	t.count++
	t.fills += readBit << 1
	b.sizes[i] = uint32(len(kv))

	stamp := uint64(rev.Sub)<<32 | uint64(t.fills)
	if isRead {
		stamp |= readBit
	}
	s := &b.slots[i]
	s.stamp.Store(stamp)
	s.main.Store(rev.Main)
	s.data.Store(unsafe.SliceData(kv))
	return valueRef{slot: uint32(t.filling*blockSlots + i), fill: t.fills, size: b.sizes[i]}
}

// roundBlocks returns the number of blocks that get new values. Later ones only drain.
func (t *valueTable) roundBlocks() int { return (t.count+t.count/spareSlotShare)/blockSlots + 1 }

// findRoom advances t.filling to a block with a free slot, and returns that block.
func (t *valueTable) findRoom() *slotBlock {
	round := t.roundBlocks()
	if round > len(t.used) {
		t.grow(2 * round)
	}
	for t.used[t.filling] == math.MaxUint64 {
		if t.filling++; t.filling >= round {
			t.filling = 0
		}
	}

	b := &(*t.blocks.Load())[t.filling]
	if b.Load() == nil {
		b.Store(new(slotBlock))
	}
	return b.Load()
}

// grow makes room for n blocks.
func (t *valueTable) grow(n int) {
	blocks := make([]atomic.Pointer[slotBlock], n)
	for i := range t.used {
		blocks[i].Store(t.block(uint32(i * blockSlots)))
	}
	t.blocks.Store(&blocks)
	t.used = append(t.used, make([]uint64, n-len(t.used))...)
}

// remove frees a slot that has a value, and returns the value's size.
func (t *valueTable) remove(n uint32) int64 {
	b, i := t.block(n), int(n/blockSlots)
	b.slots[n%blockSlots].data.Store(nil)
	t.used[i] &^= 1 << (n % blockSlots)
	t.count--

	if t.used[i] == 0 && i != t.filling {
		(*t.blocks.Load())[i].Store(nil)
	}
	return int64(b.sizes[n%blockSlots])
}
