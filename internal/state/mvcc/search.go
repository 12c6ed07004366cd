package mvcc

import (
	"bytes"
	"encoding/binary"
	"sort"
	"strings"
	"unsafe"

	"github.com/dolmen-io/dolmen/internal/request"
)

// hint32 returns the first four bytes of a key after the prefix of its node, as a number that
// orders like them.
func hint32(rest []byte) uint32 {
	if len(rest) >= 4 {
		return binary.BigEndian.Uint32(rest)
	}
	var b [4]byte
	copy(b[:], rest)
	return binary.BigEndian.Uint32(b[:])
}

// hint64 is hint32 with eight bytes.
func hint64(rest []byte) uint64 {
	if len(rest) >= 8 {
		return binary.BigEndian.Uint64(rest)
	}
	var b [8]byte
	copy(b[:], rest)
	return binary.BigEndian.Uint64(b[:])
}

// comparePrefix compares the beginning of a key with a prefix. It returns 0 if the key begins with
// the prefix.
func comparePrefix(key []byte, prefix string) int {
	head := key[:min(len(key), len(prefix))]
	return strings.Compare(unsafe.String(unsafe.SliceData(head), len(head)), prefix)
}

// lowerBound returns the position of the first element that is not less than one. all must be in
// ascending order. The loop chooses a half without a branch, because the processor would mispredict
// it every other time.
func lowerBound[T uint32 | uint64](all []T, one T) (at int) {
	for n := len(all); n > 0; {
		half := (n + 1) / 2
		next := at
		if all[at+half-1] < one {
			next = at + half
		}
		at = next
		n -= half
	}
	return at
}

// equalRange returns the positions [from, to) of the elements that equal one. all must be in
// ascending order.
func equalRange[T uint32 | uint64](all []T, one T) (from, to int) {
	from = lowerBound(all, one)
	for to = from; to < len(all) && all[to] == one; to++ {
	}
	return from, to
}

// find returns the position of the first item of a leaf with a key >= key, and whether it is equal.
func (n *node) find(key []byte) (int, bool) {
	if c := comparePrefix(key, n.prefix); c < 0 {
		return 0, false
	} else if c > 0 {
		return len(n.items), false
	}

	// Only keys with the same hint must be read and compared.
	lo, hi := equalRange(n.hints, hint32(key[len(n.prefix):]))
	i, found := sort.Find(hi-lo, func(i int) int { return bytes.Compare(key, n.items[lo+i].key()) })
	return lo + i, found
}

// childIndex returns the position of the child whose range holds key.
func (n *node) childIndex(key []byte) int {
	if c := comparePrefix(key, n.prefix); c < 0 {
		return 0
	} else if c > 0 {
		return len(n.seps)
	}
	lo, hi := equalRange(n.sepHints, hint64(key[len(n.prefix):]))
	return lo + sort.Search(hi-lo, func(i int) bool { return string(key) < n.seps[lo+i] })
}

// span is a range of keys as requests give it, in the form that comparisons need.
type span struct {
	lo, hi []byte // [lo, hi); hi is not used if open is set
	open   bool   // no upper limit
}

// newSpan converts a range of the protocol. An empty end selects only key. An end of one zero byte
// selects all keys from key on. Any other end selects [key, end).
func newSpan(key, end []byte) span {
	switch {
	case len(end) == 0:
		return span{lo: key, hi: append(key[:len(key):len(key)], 0)}
	case request.IsOpenEnd(end):
		return span{lo: key, open: true}
	}
	return span{lo: key, hi: end}
}

func (s span) endsAfter(key []byte) bool { return s.open || bytes.Compare(key, s.hi) < 0 }

func (s span) endsAfterString(key string) bool { return s.open || key < string(s.hi) }

func (s span) empty() bool { return !s.open && bytes.Compare(s.lo, s.hi) >= 0 }

// contains reports whether key lies in the span.
func (s span) contains(key []byte) bool { return bytes.Compare(key, s.lo) >= 0 && s.endsAfter(key) }

// RangeContains reports whether a key lies in the range that Key and End of RangeOptions would
// give.
func RangeContains(key, from, end []byte) bool {
	if len(end) == 0 {
		return bytes.Equal(key, from)
	}
	return newSpan(from, end).contains(key)
}
