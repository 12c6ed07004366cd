package mvcc

import (
	"math/bits"
	"unsafe"
)

// maxPackedValue is the size of the largest value in a pack. The collector keeps the marks of
// objects up to this size beside them, so each costs it a cache miss.
const maxPackedValue = 512

// pack describes the allocation that the small values of a slotBlock share. Single values lie
// scattered among the garbage of the requests that brought them. There they make a collection
// more expensive, and keep mostly empty pages from the operating system.
//
// A reader retains the whole pack of a value. Responses below a MiB are encoded at once, so only a
// longer one can retain replaced packs, until its client has read it.
//
// Invariant: at least half of a pack's bytes belong to resident values.
type pack struct {
	// members has a bit for each slot whose value is in the pack, and loose for each slot with a
	// small value outside it.
	members, loose uint64

	size, evicted uint32 // in bytes
}

// hasManyLoose reports whether a new pack would copy at most two values for each loose one.
func (p *pack) hasManyLoose() bool { return bits.OnesCount64(p.loose) >= blockSlots/2 }

// isSparse reports whether most of the pack belongs to evicted values.
func (p *pack) isSparse() bool { return 2*p.evicted > p.size }

// remove records that the value in slot i of the block was evicted.
func (p *pack) remove(i, size uint32) {
	if p.members&(1<<i) != 0 {
		p.evicted += size
	}
	p.members &^= 1 << i
	p.loose &^= 1 << i
}

// repack copies the block's small values into a new pack. Readers may go on using the old bytes.
func (b *slotBlock) repack() {
	b.pack = pack{members: b.pack.members | b.pack.loose}
	for rest := b.pack.members; rest != 0; rest &= rest - 1 {
		i := bits.TrailingZeros64(rest)
		b.pack.size += b.sizes[i]
		prefetchValue(b.value(i))
	}

	free := make([]byte, b.pack.size)
	for rest := b.pack.members; rest != 0; rest &= rest - 1 {
		i := bits.TrailingZeros64(rest)
		n := copy(free, b.value(i))
		b.slots[i].data.Store(unsafe.SliceData(free))
		free = free[n:]
	}
}

// value returns the bytes in the used slot i.
func (b *slotBlock) value(i int) []byte { return unsafe.Slice(b.slots[i].data.Load(), b.sizes[i]) }
