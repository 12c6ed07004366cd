package state

import (
	"encoding/binary"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// Frequent requests are decoded by hand, because protobuf is slower. This works only for messages
// in canonical form, as protobuf encodes them: known fields in order, each once, in the fewest
// bytes, and none with the zero value. The bytes of a client's request can therefore be copied into
// a log entry: every member decodes the same request from them. All decoded slices point into the
// message.

// field is a field of a message in canonical form.
type field struct {
	number  byte
	isBytes bool   // whether the field is length-delimited; otherwise it is a varint
	value   uint64 // unless isBytes is set
	data    []byte // if isBytes is set
}

// fieldReader reads the fields of a message one after the other. bad is set when the message is not
// in canonical form.
type fieldReader struct {
	rest []byte // the unread part of the message
	last byte   // the number of the previous field
	bad  bool
}

// noFields is the empty set of field numbers, see fieldReader.next.
const noFields = 0

// next returns the next field. It returns false at the end of the message, and if the message is
// not in canonical form. repeated and optional are bit sets of field numbers: fields that may occur
// several times, and fields that may have the zero value.
func (f *fieldReader) next(repeated, optional uint16) (field, bool) {
	if len(f.rest) == 0 || f.bad {
		return field{}, false
	}

	f.bad = true // until the field turns out to be canonical

	// A tag is a varint with the wire type in its low three bits, and the field number above them.
	// It must fit into one byte, so it must be below 0x80. Field numbers must ascend, and only two
	// wire types are known.
	tag := f.rest[0]
	wireType := protowire.Type(tag & 7)
	got := field{number: tag >> 3, isBytes: wireType == protowire.BytesType}
	bit := uint16(1) << got.number // stands for this field in repeated and optional
	isRepetition := got.number == f.last && repeated&bit != 0
	isInOrder := got.number > f.last || isRepetition
	isKnownType := got.isBytes || wireType == protowire.VarintType
	if tag >= 0x80 || !isInOrder || !isKnownType {
		return field{}, false
	}

	// v is the value of a varint field, or the length of a bytes field. Its encoding must be
	// minimal, and protobuf leaves out a zero unless the field is repeated or optional.
	v, n := protowire.ConsumeVarint(f.rest[1:])
	if n < 0 || n != protowire.SizeVarint(v) {
		return field{}, false
	}
	if mayBeZero := (repeated|optional)&bit != 0; v == 0 && !mayBeZero {
		return field{}, false
	}
	f.rest, f.last = f.rest[1+n:], got.number

	if got.isBytes {
		if v > uint64(len(f.rest)) { // the message ends within the field
			return field{}, false
		}
		got.data, f.rest = f.rest[:v:v], f.rest[v:]
	} else {
		got.value = v
	}

	f.bad = false
	return got, true
}

// decodeFields calls set for each field of a message, until set returns false for a field that it
// does not accept. It reports whether the message is in canonical form and set has accepted all
// fields.
func decodeFields(b []byte, repeated, optional uint16, set func(field) bool) bool {
	f := fieldReader{rest: b}
	for {
		got, ok := f.next(repeated, optional)
		if !ok {
			return !f.bad
		}
		if !set(got) {
			return false
		}
	}
}

// decodeInto decodes the message b, and stores field number n through the pointer targets[n]. Byte
// slices share the memory of b. It returns false if the message is not in canonical form, or if a
// field has no target or does not fit the target's type.
func decodeInto(b []byte, targets []any) bool {
	f := fieldReader{rest: b}
	for {
		got, ok := f.next(noFields, noFields)
		if !ok {
			return !f.bad
		}
		if int(got.number) >= len(targets) {
			return false
		}

		// The field is stored even if it has the wrong type. The caller then discards the result.
		var fitsTarget bool
		switch to := targets[got.number].(type) {
		case *[]byte:
			*to = got.data
			fitsTarget = got.isBytes
		case *string:
			*to = string(got.data)
			fitsTarget = got.isBytes && utf8.ValidString(*to)
		case *int64:
			*to = int64(got.value)
			fitsTarget = !got.isBytes
		case *uint64:
			*to = got.value
			fitsTarget = !got.isBytes
		case *bool: // canonical messages leave out false
			*to = true
			fitsTarget = !got.isBytes && got.value == 1
		}
		if !fitsTarget {
			return false
		}
	}
}

// DecodePut decodes a PutRequest. It returns false if the message is not in canonical form or has
// an unknown field. Then r may be incomplete, and protobuf must decode the message.
func DecodePut(b []byte, r *pb.PutRequest) bool {
	return decodeInto(b, []any{1: &r.Key, 2: &r.Value, 3: &r.Lease, 4: &r.PrevKv, 5: &r.IgnoreValue, 6: &r.IgnoreLease})
}

// DecodeDelete is DecodePut for a DeleteRangeRequest.
func DecodeDelete(b []byte, r *pb.DeleteRangeRequest) bool {
	return decodeInto(b, []any{1: &r.Key, 2: &r.RangeEnd, 3: &r.PrevKv})
}

// DecodeRange is DecodePut for a RangeRequest that neither sorts nor filters.
func DecodeRange(b []byte, r *pb.RangeRequest) bool {
	return decodeInto(b, []any{
		1: &r.Key,
		2: &r.RangeEnd,
		3: &r.Limit,
		4: &r.Revision,
		7: &r.Serializable,
		8: &r.KeysOnly,
		9: &r.CountOnly,
	})
}

// DecodeGrant is DecodePut for a LeaseGrantRequest.
func DecodeGrant(b []byte, r *pb.LeaseGrantRequest) bool {
	return decodeInto(b, []any{1: &r.TTL, 2: &r.ID})
}

// MaxGrantSize is the maximum number of bytes that AppendGrant appends.
const MaxGrantSize = 2 * (1 + binary.MaxVarintLen64)

// AppendGrant appends a LeaseGrantRequest as protobuf encodes it.
func AppendGrant(b []byte, r *pb.LeaseGrantRequest) []byte {
	for i, v := range [...]int64{r.GetTTL(), r.GetID()} {
		b = appendVarintField(b, protowire.Number(1+i), uint64(v))
	}
	return b
}

// DecodedTxn is a transaction with the memory for one comparison, one put and one range. Most
// transactions have no more.
type DecodedTxn struct {
	Request pb.TxnRequest

	// Request points into the fields below, so a DecodedTxn must not be copied after decoding.
	compare          pb.Compare
	compares         [1]*pb.Compare // backs Request.Compare
	put              putOp
	get              rangeOp
	success, failure [1]*pb.RequestOp // back those of Request
}

// putOp and rangeOp are operations of a transaction, each in one allocation. They are unused while
// their Request is nil.
type (
	putOp struct {
		pb.RequestOp
		oneof pb.RequestOp_RequestPut
		put   pb.PutRequest
	}
	rangeOp struct {
		pb.RequestOp
		oneof pb.RequestOp_RequestRange
		r     pb.RangeRequest
	}
)

// DecodeTxn decodes a TxnRequest into t, which must be zero. It returns false if protobuf must
// decode the message: it is not in canonical form, or contains an unknown field, another
// transaction, a compare of a range, or a range that is sorted or filtered.
func DecodeTxn(b []byte, t *DecodedTxn) bool {
	r := &t.Request

	// All three fields of a TxnRequest are repeated messages. The first element of each list uses
	// the memory of t, which saves allocations.
	const fieldCompare, fieldSuccess, fieldFailure = 1, 2, 3
	const repeated = 1<<fieldCompare | 1<<fieldSuccess | 1<<fieldFailure
	return decodeFields(b, repeated, noFields, func(f field) bool {
		if !f.isBytes {
			return false
		}

		if f.number == fieldCompare {
			return decodeCompare(f.data, t.addCompare())
		}

		op := t.decodeOp(f.data) // nil if protobuf must decode it; the result is then false
		switch f.number {
		case fieldSuccess:
			if r.Success == nil {
				r.Success = t.success[:0]
			}
			r.Success = append(r.Success, op)
		case fieldFailure:
			if r.Failure == nil {
				r.Failure = t.failure[:0]
			}
			r.Failure = append(r.Failure, op)
		default:
			return false
		}
		return op != nil
	})
}

// addCompare appends an empty compare to the request and returns it. The first one uses the memory
// of t.
func (t *DecodedTxn) addCompare() *pb.Compare {
	r, c := &t.Request, &t.compare
	if r.Compare == nil {
		r.Compare = t.compares[:0]
	} else {
		c = &pb.Compare{}
	}
	r.Compare = append(r.Compare, c)
	return c
}

// decodeCompare decodes a Compare of one key into c. It returns false if protobuf must decode the
// message, for example because it compares a range.
func decodeCompare(b []byte, c *pb.Compare) bool {
	const fieldResult, fieldTarget, fieldKey = 1, 2, 3

	// The operand is the value to compare with. A message has one of these five fields, and
	// protobuf encodes it even if it is 0.
	const fieldVersion, fieldCreate, fieldMod, fieldValue, fieldLease = 4, 5, 6, 7, 8
	const operands = 1<<fieldVersion | 1<<fieldCreate | 1<<fieldMod | 1<<fieldValue | 1<<fieldLease

	return decodeFields(b, noFields, operands, func(f field) bool {
		if f.number >= fieldVersion && c.TargetUnion != nil {
			return false // a second operand, or an unknown field
		}

		// Store the field in c, and accept it if it has the right wire type. The two enums must
		// also have a known value: NOT_EQUAL and LEASE are their highest ones.
		switch f.number {
		case fieldResult:
			c.Result = pb.Compare_CompareResult(f.value)
			return !f.isBytes && f.value <= uint64(pb.Compare_NOT_EQUAL)
		case fieldTarget:
			c.Target = pb.Compare_CompareTarget(f.value)
			return !f.isBytes && f.value <= uint64(pb.Compare_LEASE)
		case fieldKey:
			c.Key = f.data
			return f.isBytes
		case fieldVersion:
			c.TargetUnion = &pb.Compare_Version{Version: int64(f.value)}
		case fieldCreate:
			c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: int64(f.value)}
		case fieldMod:
			c.TargetUnion = &pb.Compare_ModRevision{ModRevision: int64(f.value)}
		case fieldValue:
			c.TargetUnion = &pb.Compare_Value{Value: f.data}
			return f.isBytes
		case fieldLease:
			c.TargetUnion = &pb.Compare_Lease{Lease: int64(f.value)}
		default:
			return false
		}
		return !f.isBytes // all operands except the value are numbers
	})
}

// decodeOp decodes an operation of a transaction: a range, a put or a delete. It returns nil if
// protobuf must decode it. The first range and the first put use the memory of t. Any other
// operation takes one allocation, which includes its request and the oneof wrapper.
func (t *DecodedTxn) decodeOp(b []byte) *pb.RequestOp {
	// An operation has exactly one of these fields. Its message may be empty.
	const opRange, opPut, opDelete = 1, 2, 3
	f := fieldReader{rest: b}
	got, ok := f.next(noFields, 1<<opRange|1<<opPut|1<<opDelete)
	if !ok || !got.isBytes || len(f.rest) > 0 {
		return nil
	}

	// Each case links the three parts of op: the RequestOp, the oneof wrapper and the request.
	switch got.number {
	case opRange:
		op := &t.get
		if op.Request != nil { // an earlier range uses t.get
			op = &rangeOp{}
		}
		op.Request, op.oneof.RequestRange = &op.oneof, &op.r
		if DecodeRange(got.data, &op.r) {
			return &op.RequestOp
		}
	case opPut:
		op := &t.put
		if op.Request != nil { // an earlier put uses t.put
			op = &putOp{}
		}
		op.Request, op.oneof.RequestPut = &op.oneof, &op.put
		if DecodePut(got.data, &op.put) {
			return &op.RequestOp
		}
	case opDelete:
		op := &struct {
			pb.RequestOp
			oneof pb.RequestOp_RequestDeleteRange
			del   pb.DeleteRangeRequest
		}{}
		op.Request, op.oneof.RequestDeleteRange = &op.oneof, &op.del
		if DecodeDelete(got.data, &op.del) {
			return &op.RequestOp
		}
	}
	return nil
}
