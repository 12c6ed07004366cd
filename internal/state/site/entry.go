package site

import (
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/encoding/protowire"
)

var (
	// ErrOutdated rejects an entry that was proposed for an earlier state of the site.
	ErrOutdated = errors.New("the site has changed meanwhile")
	// ErrMismatch rejects a revision that cannot follow the keys of this site.
	ErrMismatch = errors.New("a change of the source does not fit the keys of this site")
	// ErrMalformed is the error for bytes that this version cannot have written.
	ErrMalformed = errors.New("site: malformed data")
)

// Kind says what an Entry does. The numbers are stored.
type Kind byte

const (
	// SetRecord stores Body as the Record, provided that Revision is 0 or the current one. A higher
	// Record.JumpedTo raises the revision, and compacts all history.
	SetRecord Kind = iota + 1
	// Changes writes the revision Revision. Body is a WatchResponse with its events.
	Changes
	// Leases grants and ends leases. Body is from AppendLease.
	Leases
	// Users replaces all users and roles. Body is from AppendPair.
	Users
	// Compact compacts the history below Revision.
	Compact
	// Chunk stores the part Sequence of a copy. Part 0 begins a new one. Body is from AppendPair.
	Chunk
	// Install replaces the data by a copy of Sequence parts, and stores Body as the Record.
	Install
)

// ChunkBytes is the size at which a Chunk ends. It is that of raft's messages.
const ChunkBytes = 1 << 20

// Entry is a request in the log of a site.
type Entry struct {
	Kind Kind
	// Guard must equal Record.Version for SetRecord and Install, and otherwise Record.Tenure.
	Guard    uint64
	Revision int64
	Sequence uint64
	Body     []byte
}

// entryTag begins each entry. It is the tag of field 20000 of an InternalRaftRequest, which etcd
// does not use. The request's usual header follows the field.
const entryTag = "\x82\xe2\x09"

// fixedBytes is the size of the fields before Body. Numbers are big-endian.
const fixedBytes = 1 + 8 + 8 + 8

// IsEntry reports whether the data of a normal log entry is an Entry.
func IsEntry(data []byte) bool {
	return len(data) >= len(entryTag) && string(data[:len(entryTag)]) == entryTag
}

// AppendTo appends the entry as a field of a request.
func (e *Entry) AppendTo(b []byte) []byte {
	b = binary.AppendUvarint(append(b, entryTag...), uint64(fixedBytes+len(e.Body)))
	b = append(b, byte(e.Kind))
	b = binary.BigEndian.AppendUint64(b, e.Guard)
	b = binary.BigEndian.AppendUint64(b, uint64(e.Revision))
	b = binary.BigEndian.AppendUint64(b, e.Sequence)
	return append(b, e.Body...)
}

// DecodeEntry decodes the data of a log entry. Body shares its memory.
func DecodeEntry(data []byte) (Entry, error) {
	if !IsEntry(data) {
		return Entry{}, ErrMalformed
	}
	b, _ := protowire.ConsumeBytes(data[len(entryTag):])
	if len(b) < fixedBytes {
		return Entry{}, ErrMalformed
	}
	return Entry{
		Kind:     Kind(b[0]),
		Guard:    binary.BigEndian.Uint64(b[1:]),
		Revision: int64(binary.BigEndian.Uint64(b[9:])),
		Sequence: binary.BigEndian.Uint64(b[17:]),
		Body:     b[fixedBytes:],
	}, nil
}

// AppendPair appends a key and a value of an engine, each after its length.
func AppendPair(b, key, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendBytes(b, key), value)
}

// ReadPairs calls fn for each pair from AppendPair. Keys and values share the memory of b.
func ReadPairs(b []byte, fn func(key, value []byte)) error {
	for len(b) > 0 {
		key, n := protowire.ConsumeBytes(b)
		if len(key) == 0 {
			return ErrMalformed
		}
		value, m := protowire.ConsumeBytes(b[n:])
		if m < 0 {
			return ErrMalformed
		}
		fn(key, value)
		b = b[n+m:]
	}
	return nil
}

// Ended is the TTL that AppendLease gets for a lease that has ended.
const Ended = 0

// leaseBytes is the size of a lease from AppendLease.
const leaseBytes = 8 + 8

// AppendLease appends the ID of a lease and its granted TTL in seconds.
func AppendLease(b []byte, id, ttl int64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(id)), uint64(ttl))
}

// ReadLeases calls fn for each lease from AppendLease, until it fails.
func ReadLeases(b []byte, fn func(id, ttl int64) error) error {
	if len(b)%leaseBytes != 0 {
		return ErrMalformed
	}
	for ; len(b) > 0; b = b[leaseBytes:] {
		if err := fn(int64(binary.BigEndian.Uint64(b)), int64(binary.BigEndian.Uint64(b[8:]))); err != nil {
			return err
		}
	}
	return nil
}
