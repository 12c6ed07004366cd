package mvcc

import (
	"encoding/binary"
	"errors"
	"math"
)

// versionInfo is the state of a key from one revision on, without the value.
type versionInfo struct {
	rev       Revision
	size      uint32 // of the stored bytes
	tombstone bool
	summary
}

// summary is the metadata that a KeyValue has besides its key and revision. It is zero for a
// tombstone.
type summary struct {
	// create is the revision at which the key was last created. ver counts its changes since then,
	// from 1.
	create, ver, lease int64
}

// maxStored is the maximum length of a version's bytes: just below 1 GiB, far above the limit of
// any request.
const maxStored = 1<<30 - 1

// errTooLarge says that a key-value or a transaction exceeds the sizes that a version can store.
var errTooLarge = errors.New("mvcc: too large")

// describeVersion returns the version for which the engine stores size bytes that decode to kv.
func describeVersion(rev Revision, tombstone bool, size int, kv *KeyValue) (versionInfo, error) {
	if size > maxStored || rev.Sub > math.MaxUint32 {
		return versionInfo{}, errTooLarge
	}

	v := versionInfo{rev: rev, size: uint32(size), tombstone: tombstone}
	switch {
	case tombstone:
	case size == 0:
		// "snapshot restore --bump-revision" writes a revision without bytes, to raise the current
		// revision. etcd's index has it as a change of a key with an empty name. Compactions and
		// checksums include it, but no read finds it.
		v.summary = summary{create: rev.Main, ver: 1}
	default:
		v.summary = summary{create: kv.CreateRevision, ver: kv.Version, lease: kv.LeaseID}
	}
	return v, nil
}

// version is an encoded versionInfo in a chunk of the versionLog. It never changes. Most versions
// take about 20 bytes, and the rest of the array belongs to the next ones, so it must not be copied.
//
//	version = main(8) size<<1|tombstone(4) sub previous<<1|skips [rank(1) skip] main-create ver lease
//
// A range reads the first two fields of each key, so they have fixed lengths. The others are
// varints. See links for previous, rank and skip.
type version [versionHeader + 1 + 6*binary.MaxVarintLen64]byte

const versionHeader = 8 + 4

// links lead from a version to older ones of its key. They are distances in the versionLog.
//
// The skips divide the versions like the digits of a skew binary number, so a search among n
// versions takes O(log n) steps, and a new version needs only two older ones (see linksTo).
type links struct {
	previous uint64 // 0 for the oldest version

	// skip passes 2^(rank+1)-1 versions. With rank 0, it equals previous, and is not stored.
	skip uint64
	rank uint8
}

// encode fills a new version, and returns its length.
func (v *version) encode(info *versionInfo, l links) int {
	sizeAndMark := info.size << 1
	if info.tombstone {
		sizeAndMark++
	}

	b := binary.LittleEndian.AppendUint64(v[:0], uint64(info.rev.Main))
	b = binary.LittleEndian.AppendUint32(b, sizeAndMark)
	b = binary.AppendUvarint(b, uint64(info.rev.Sub))
	if l.rank == 0 {
		b = binary.AppendUvarint(b, l.previous<<1)
	} else {
		b = binary.AppendUvarint(b, l.previous<<1|1)
		b = binary.AppendUvarint(append(b, l.rank), l.skip)
	}
	b = binary.AppendUvarint(b, uint64(info.rev.Main-info.create))
	b = binary.AppendUvarint(b, uint64(info.ver))
	return len(binary.AppendUvarint(b, uint64(info.lease)))
}

// uvarint decodes the varint at an offset, and returns the offset after it.
func (v *version) uvarint(at int) (n uint64, end int) {
	for shift := uint(0); ; shift += 7 {
		b := v[at]
		at++
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			return n, at
		}
	}
}

func (v *version) main() int64 { return int64(binary.LittleEndian.Uint64(v[:])) }

// size returns the length of the stored bytes.
func (v *version) size() int64 { return int64(binary.LittleEndian.Uint32(v[8:]) >> 1) }

func (v *version) tombstone() bool { return v[8]&1 != 0 }

// hasValue reports whether the key exists from this version on.
func (v *version) hasValue() bool { return !v.tombstone() && v.size() > 0 }

func (v *version) rev() Revision {
	sub, _ := v.uvarint(versionHeader)
	return Revision{Main: v.main(), Sub: int64(sub)}
}

// links returns the links, and the offset after them.
func (v *version) links() (l links, end int) {
	_, at := v.uvarint(versionHeader)
	previousAndMark, at := v.uvarint(at)
	l.previous = previousAndMark >> 1
	if previousAndMark&1 == 0 {
		l.skip = l.previous
		return l, at
	}

	l.rank = v[at]
	l.skip, end = v.uvarint(at + 1)
	return l, end
}

func (v *version) summary() summary {
	_, at := v.links()
	age, at := v.uvarint(at)
	ver, at := v.uvarint(at)
	lease, _ := v.uvarint(at)
	return summary{create: v.main() - int64(age), ver: int64(ver), lease: int64(lease)}
}

func (v *version) info() versionInfo {
	return versionInfo{rev: v.rev(), size: uint32(v.size()), tombstone: v.tombstone(), summary: v.summary()}
}
