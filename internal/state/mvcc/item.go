package mvcc

import (
	"encoding/binary"
	"errors"
	"sync/atomic"
	"unsafe"
)

// item is a key and its versions. head is the newest. The versions that the current turn has
// replaced follow it, linked by version.prev. past has all older ones. Only the applier changes
// them, and readers may run at the same time. The head always has bytes that begin with the key, so
// the item needs no copy of it.
type item struct {
	head atomic.Pointer[version]
	past atomic.Pointer[past]
}

func newItem(v *version) *item {
	it := &item{}
	it.head.Store(v)
	return it
}

// key returns the key. It is a part of the newest version's bytes: a caller that keeps the key for
// longer than those must copy it.
func (it *item) key() []byte {
	for {
		v := it.head.Load()
		if v.size() == 0 {
			return nil
		}
		// If v has only a summary, the applier has meanwhile added a newer version, which has the
		// key.
		if data := v.data.Load(); *data != formSummary {
			return keyFromData(data)
		}
	}
}

// keyFromKV returns the key of an encoded KeyValue that this package has encoded or checked.
func keyFromKV(kv []byte) []byte {
	if len(kv) == 0 || kv[0] != fieldKey<<3|2 {
		return nil
	}
	n, width := binary.Uvarint(kv[1:])
	return kv[1+width : 1+width+int(n)]
}

// version is the state of a key from one revision on. It has 32 bytes, because there is one for
// each key. Once the version is reachable, main and sub never change, and in state only readBit
// does.
//
// data points to the rest of the version. It has one of three forms, which its first byte
// identifies. The applier, readers and the evictor change the form by replacing the pointer
// atomically. The bytes are never modified, so readers may continue to use the old ones:
//
//	resident  the encoded KeyValue; for a tombstone, the encoded key as in the engine
//	cold      the key and a summary: the newest version of a key whose value is read from the engine
//	summary   a summary: an older version, whose value is read from the engine
//
// An encoded KeyValue begins with the tag of its first field, and no field has the number 0, so
// formCold and formSummary cannot be mistaken for one.
type version struct {
	main int64
	sub  uint32

	// state has the length of the stored bytes (resident or not), tombstoneBit and readBit.
	state atomic.Uint32

	data atomic.Pointer[byte]

	// prev is the version that this one has replaced in the current turn. Readers only load it.
	// It is nil in the newest version once the turn is published.
	prev atomic.Pointer[version]
}

const (
	formSummary = 1
	formCold    = 2

	// tombstoneBit says that the key was deleted, readBit that the value was read recently.
	tombstoneBit = 1 << 31
	readBit      = 1 << 30

	// maxStored is the maximum length of a version's bytes: just below 1 GiB, far above the limit
	// of any request.
	maxStored = 1<<30 - 1
)

// errTooLarge says that a key-value or a transaction exceeds the sizes that a version can store.
var errTooLarge = errors.New("mvcc: too large")

// newVersion returns a version with the given stored bytes, which it keeps.
func newVersion(rev Revision, tombstone bool, stored []byte) (*version, error) {
	v := &version{}
	return v, v.setStored(rev, tombstone, stored)
}

// setStored initializes a new version with stored bytes, which it keeps.
func (v *version) setStored(rev Revision, tombstone bool, stored []byte) error {
	if len(stored) > maxStored || rev.Sub > int64(^uint32(0)) {
		return errTooLarge
	}

	v.main, v.sub = rev.Main, uint32(rev.Sub)
	state := uint32(len(stored))
	if tombstone {
		state |= tombstoneBit
	}
	v.state.Store(state)
	v.data.Store(unsafe.SliceData(stored))
	return nil
}

func (v *version) rev() Revision { return Revision{Main: v.main, Sub: int64(v.sub)} }

func (v *version) tombstone() bool { return v.state.Load()&tombstoneBit != 0 }

// size returns the length of the stored bytes, whether they are resident or not.
func (v *version) size() int64 { return int64(v.state.Load() & maxStored) }

// wasRead reports whether the value was read since View.EvictUnread last visited the key.
func (v *version) wasRead() bool { return v.state.Load()&readBit != 0 }

// markRead marks the value as read.
func (v *version) markRead() {
	if !v.wasRead() {
		v.state.Or(readBit)
	}
}

// isHot reports whether the value is in memory and was read recently.
func (v *version) isHot() bool {
	_, resident := v.residentKV()
	return resident && v.wasRead()
}

// form returns formCold, formSummary, or something else for resident bytes.
func (v *version) form(data *byte) byte {
	if v.size() == 0 {
		return 0
	}
	return *data
}

// residentBytes returns the stored bytes if they are resident, otherwise nil. data must be the data
// of the version.
func (v *version) residentBytes(data *byte) ([]byte, bool) {
	if f := v.form(data); f == formCold || f == formSummary {
		return nil, false
	}
	return unsafe.Slice(data, v.size()), true
}

// residentKV returns the encoded KeyValue; ok is false for a tombstone and for a version that is
// read from the engine.
func (v *version) residentKV() (kv []byte, ok bool) {
	if v.tombstone() {
		return nil, false
	}
	return v.residentBytes(v.data.Load())
}

// keyFromData returns the key from data that begins with it, which is resident or cold.
func keyFromData(data *byte) []byte {
	if *data != fieldKey<<3|2 && *data != formCold {
		return nil
	}
	n, at := uvarintAt(data, 1)
	return unsafe.Slice(byteAt(data, at), n)
}

func byteAt(data *byte, at int) *byte { return (*byte)(unsafe.Add(unsafe.Pointer(data), at)) }

// uvarintAt decodes a varint that this package has written, and returns the position after it.
func uvarintAt(data *byte, at int) (n uint64, end int) {
	for shift := 0; ; shift += 7 {
		b := *byteAt(data, at)
		at++
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			return n, at
		}
	}
}

// summary is the metadata of a version: everything except the value.
type summary struct {
	// create is the revision at which the key was last created. ver counts its changes since then,
	// from 1. A tombstone has ver 0.
	create, ver, lease int64
}

func (v *version) summary() summary { return v.summaryOf(v.data.Load()) }

// summaryOf returns the summary in data, which must be the data of the version.
func (v *version) summaryOf(data *byte) (s summary) {
	if v.tombstone() {
		return summary{}
	}

	if kv, ok := v.residentBytes(data); ok {
		if len(kv) == 0 {
			// "snapshot restore --bump-revision" writes a revision without bytes, to raise the
			// current revision. etcd's index has it as a change of a key with an empty name.
			// Compactions and checksums include it, but no read finds it.
			return summary{create: v.main, ver: 1}
		}
		d, _ := DecodeKeyValue(kv) // checked when it was loaded, or encoded here
		return summary{create: d.CreateRevision, ver: d.Version, lease: d.LeaseID}
	}

	// The version has the cold or the summary form. Both begin with a byte that names the form, and
	// end with the summary. Between these, the cold form has the length of the key and the key.
	at := 1
	if *data == formCold {
		n, end := uvarintAt(data, at)
		at = end + int(n)
	}
	for _, field := range []*int64{&s.create, &s.ver, &s.lease} {
		n, end := uvarintAt(data, at)
		*field, at = int64(n), end
	}
	return s
}

// appendTo appends the encoded summary, which is the end of both the cold and the summary form.
func (s summary) appendTo(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(s.create))
	b = binary.AppendUvarint(b, uint64(s.ver))
	return binary.AppendUvarint(b, uint64(s.lease))
}

// appendCold appends the cold form of a version to a buffer.
func appendCold(b, key []byte, s summary) []byte {
	b = append(b, formCold)
	b = binary.AppendUvarint(b, uint64(len(key)))
	b = append(b, key...)
	return s.appendTo(b)
}

// encodeCold returns the cold form of a version.
func encodeCold(key []byte, s summary) *byte {
	var room [128]byte // on the stack, enough for most keys
	return exactCopy(appendCold(room[:0], key, s))
}

// maxColdSize returns the maximum length of the bytes that appendCold appends.
func maxColdSize(key []byte) int { return 1 + 4*binary.MaxVarintLen64 + len(key) }

// exactCopy returns a copy of b without spare capacity.
func exactCopy(b []byte) *byte { return unsafe.SliceData(append(make([]byte, 0, len(b)), b...)) }

// exists reports whether the key exists at the newest revision.
func (it *item) exists() bool {
	v := it.head.Load()
	return !v.tombstone() && v.size() > 0
}

// memorySize returns the memory, in bytes, of an item whose only version is a tombstone.
func (it *item) memorySize() int64 {
	return int64(unsafe.Sizeof(*it)+unsafe.Sizeof(version{})) + it.head.Load().size()
}

// at returns the newest version at or before main, nil if the key did not exist yet. The result may
// be a tombstone.
func (it *item) at(main int64) *version {
	v := it.head.Load()
	for v != nil && v.main > main {
		v = v.prev.Load()
	}
	if v == nil {
		v = it.past.Load().at(main)
	}
	return v
}

// liveAt is like at, but returns nil for a tombstone.
func (it *item) liveAt(main int64) *version {
	if v := it.at(main); v != nil && !v.tombstone() {
		return v
	}
	return nil
}

// slab allocates the parts of keys, many in one allocation. This leaves fewer objects to the
// garbage collector, and makes loading faster. Parts that are allocated one after the other should
// also become garbage together.
type slab struct {
	items    []item
	versions []version
	free     []byte
	records  []byte // a buffer for the records of one key
}

// slabSize is the number of items and versions that are allocated at once. slabBytes is the size of
// the allocation for the bytes of about as many. The memory is freed when none of them is in use
// any more.
const (
	slabSize  = 32
	slabBytes = 2 << 10
)

// allocItem returns an empty item.
func (s *slab) allocItem() (it *item) {
	if len(s.items) == 0 {
		s.items = make([]item, slabSize)
	}
	it, s.items = &s.items[0], s.items[1:]
	return it
}

// allocVersion returns an empty version.
func (s *slab) allocVersion() (v *version) {
	if len(s.versions) == 0 {
		s.versions = make([]version, slabSize)
	}
	v, s.versions = &s.versions[0], s.versions[1:]
	return v
}

// allocBytes returns an empty slice with room for n bytes.
func (s *slab) allocBytes(n int) []byte {
	if len(s.free) < n {
		s.free = make([]byte, max(n, slabBytes))
	}
	return s.free[:0:n]
}

// consumeBytes records how many of the bytes from allocBytes were used.
func (s *slab) consumeBytes(n int) {
	if n > 0 {
		s.free = s.free[n:]
	}
}
