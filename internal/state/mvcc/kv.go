package mvcc

import (
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
)

// Lengths of encoded revisions: 8 bytes main, '_', 8 bytes sub, and a final 't' for deletes.
const (
	revisionLen  = 17
	tombstoneLen = revisionLen + 1

	revisionSeparator = '_'
	tombstoneMark     = 't'
)

// Revision is a point in history. Main counts transactions from 1, Sub the changes inside one
// from 0.
type Revision struct{ Main, Sub int64 }

// appendKey appends the engine key of the revision, etcd's own encoding, to b.
func (r Revision) appendKey(b []byte, tombstone bool) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(r.Main))
	b = append(b, revisionSeparator)
	b = binary.BigEndian.AppendUint64(b, uint64(r.Sub))
	if tombstone {
		b = append(b, tombstoneMark)
	}
	return b
}

// EngineKey returns the key under which the engine holds this revision.
func (r Revision) EngineKey(tombstone bool) []byte {
	return r.appendKey(make([]byte, 0, tombstoneLen), tombstone)
}

// mainRevisionKey returns the lowest engine key of a main revision. It sorts after all changes of
// earlier revisions, so it can be the bound of a scan.
func mainRevisionKey(main int64) []byte { return Revision{Main: main}.EngineKey(false) }

// ParseEngineKey is the inverse of EngineKey. It returns an error that describes the defect of a
// malformed key.
func ParseEngineKey(k []byte) (r Revision, tombstone bool, err error) {
	switch {
	case len(k) != revisionLen && len(k) != tombstoneLen:
		return r, false, fmt.Errorf("mvcc: revision key %x is %d bytes long, want %d or %d", k, len(k),
			revisionLen, tombstoneLen)
	case k[8] != revisionSeparator:
		return r, false, fmt.Errorf("mvcc: revision key %x has no separator at byte 8", k)
	case len(k) == tombstoneLen && k[revisionLen] != tombstoneMark:
		return r, false, fmt.Errorf("mvcc: revision key %x ends in 0x%02x, want 't'", k, k[revisionLen])
	}

	r.Main = int64(binary.BigEndian.Uint64(k))
	r.Sub = int64(binary.BigEndian.Uint64(k[9:]))
	if r.Main < 0 || r.Sub < 0 {
		return r, false, fmt.Errorf("mvcc: revision key %x is negative", k)
	}
	return r, len(k) == tombstoneLen, nil
}

// Field numbers of mvccpb.KeyValue.
const (
	fieldKey     = 1
	fieldCreate  = 2
	fieldMod     = 3
	fieldVersion = 4
	fieldValue   = 5
	fieldLease   = 6
)

// KeyValue is a decoded mvccpb.KeyValue. Key and Value refer to the encoded bytes.
type KeyValue struct {
	Key, Value                                    []byte
	CreateRevision, ModRevision, Version, LeaseID int64
}

var errBadKeyValue = errors.New("mvcc: not an encoded KeyValue")

func sizeBytesField(n int) int {
	if n == 0 {
		return 0
	}
	return 1 + protowire.SizeBytes(n)
}

func sizeIntField(v int64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(uint64(v))
}

// appendBytesField appends a field, unless it is empty: protobuf does not encode empty fields.
func appendBytesField(b []byte, field protowire.Number, v []byte) []byte {
	if len(v) == 0 {
		return b
	}
	b = protowire.AppendTag(b, field, protowire.BytesType)
	return protowire.AppendBytes(b, v)
}

// appendIntField appends a field, unless it is 0.
func appendIntField(b []byte, field protowire.Number, v int64) []byte {
	if v == 0 {
		return b
	}
	b = protowire.AppendTag(b, field, protowire.VarintType)
	return protowire.AppendVarint(b, uint64(v))
}

// size returns the length of Encode's result.
func (kv *KeyValue) size() int {
	return sizeBytesField(len(kv.Key)) + sizeIntField(kv.CreateRevision) + sizeIntField(kv.ModRevision) +
		sizeIntField(kv.Version) + sizeBytesField(len(kv.Value)) + sizeIntField(kv.LeaseID)
}

// Encode returns the protobuf encoding of kv in one allocation of the exact size, the same bytes
// that protobuf's deterministic marshalling gives. HashKV hashes these bytes, so they must be the
// same on every member.
func (kv *KeyValue) Encode() []byte { return kv.appendTo(make([]byte, 0, kv.size())) }

// appendTo appends the result of Encode to b.
func (kv *KeyValue) appendTo(b []byte) []byte {
	b = appendBytesField(b, fieldKey, kv.Key)
	b = appendIntField(b, fieldCreate, kv.CreateRevision)
	b = appendIntField(b, fieldMod, kv.ModRevision)
	b = appendIntField(b, fieldVersion, kv.Version)
	b = appendBytesField(b, fieldValue, kv.Value)
	return appendIntField(b, fieldLease, kv.LeaseID)
}

// DecodeKeyValue decodes an mvccpb.KeyValue. It skips unknown fields, and fails if b is not valid
// protobuf. The Key and Value of the result point into b.
func DecodeKeyValue(b []byte) (kv KeyValue, err error) {
	for len(b) > 0 {
		num, typ, n := protowire.ConsumeTag(b)
		if n < 0 {
			return KeyValue{}, errBadKeyValue
		}
		b = b[n:]

		isIntField := num == fieldCreate || num == fieldMod || num == fieldVersion || num == fieldLease
		switch {
		case typ == protowire.BytesType && num == fieldKey:
			kv.Key, n = protowire.ConsumeBytes(b)
		case typ == protowire.BytesType && num == fieldValue:
			kv.Value, n = protowire.ConsumeBytes(b)
		case typ == protowire.VarintType && isIntField:
			var v uint64
			v, n = protowire.ConsumeVarint(b)
			*kv.intField(num) = int64(v)
		default:
			n = protowire.ConsumeFieldValue(num, typ, b)
		}
		if n < 0 {
			return KeyValue{}, errBadKeyValue
		}
		b = b[n:]
	}
	return kv, nil
}

// keyFromKV returns the key of an encoded KeyValue that this package has encoded or checked.
func keyFromKV(kv []byte) []byte {
	if len(kv) == 0 || kv[0] != fieldKey<<3|2 {
		return nil
	}
	n, width := binary.Uvarint(kv[1:])
	return kv[1+width : 1+width+int(n)]
}

// intField returns the integer field with a field number of the protocol.
func (kv *KeyValue) intField(num protowire.Number) *int64 {
	switch num {
	case fieldCreate:
		return &kv.CreateRevision
	case fieldMod:
		return &kv.ModRevision
	case fieldVersion:
		return &kv.Version
	default:
		return &kv.LeaseID
	}
}
