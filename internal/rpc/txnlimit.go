package rpc

import (
	"cmp"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// FewElements is how many list elements a request may have to be decoded before its limits are
// checked. An element takes as little as two bytes in a message, but over a hundred once decoded.
// Up to this number that is harmless, and the service refuses the request in etcd's order of
// checks, with metrics and an audit line.
const FewElements = 1024

// Field numbers of TxnRequest and RequestOp, from etcd's rpc.proto.
const (
	fieldCompare   = 1
	fieldFailure   = 3 // the success branch is between these two
	fieldNestedTxn = 4
)

// limitTxn returns a service like desc, but whose method Txn refuses a transaction with too many
// operations before it is decoded.
func (s *Server) limitTxn(desc *grpc.ServiceDesc) *grpc.ServiceDesc {
	at := slices.IndexFunc(desc.Methods, func(m grpc.MethodDesc) bool {
		return "/"+desc.ServiceName+"/"+m.MethodName == pb.KV_Txn_FullMethodName
	})
	if at < 0 {
		return desc
	}

	limited, handle := *desc, desc.Methods[at].Handler
	limited.Methods = slices.Clone(desc.Methods)
	limited.Methods[at].Handler = func(
		srv any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		return handle(srv, ctx, func(req any) error {
			txn := &limitedTxn{request: req.(proto.Message), maxOps: s.cfg.Live.Load().MaxTxnOps}
			err := decode(txn)
			return cmp.Or(err, txn.refusal)
		}, intercept)
	}
	return &limited
}

// limitedTxn decodes a TxnRequest unless it has too many operations.
type limitedTxn struct {
	request proto.Message
	maxOps  int

	// refusal is the error for the client. UnmarshalFrom cannot return it, because the transport
	// reports its errors as Internal.
	refusal error
}

// UnmarshalFrom implements transport.Unmarshaler.
func (t *limitedTxn) UnmarshalFrom(data []byte) error {
	size := txnSize{}.add(data, protowire.DefaultRecursionLimit)
	if size.elements > FewElements && size.ops() > t.maxOps {
		t.refusal = rpctypes.ErrGRPCTooManyOps
		return nil
	}
	return proto.Unmarshal(data, t.request)
}

// txnSize measures an encoded transaction without allocating memory.
type txnSize struct {
	lists     [fieldFailure + 1]int // the lengths of its lists, by field number
	nestedOps int                   // the highest ops of a nested transaction
	elements  int                   // the comparisons and operations on all levels
}

// ops returns the lowest --max-txn-ops that allows the transaction: the length of its longest list,
// plus what its nested transactions need.
func (s txnSize) ops() int { return slices.Max(s.lists[:]) + s.nestedOps }

// add returns s plus the content of an encoded TxnRequest, down to depth levels. It ignores what
// protobuf will refuse to decode. With a pointer as receiver, nested would move to the heap.
func (s txnSize) add(txn []byte, depth int) txnSize {
	for len(txn) > 0 && depth > 0 {
		var field protowire.Number
		var element []byte
		if field, element, txn = cutMessageField(txn); field < fieldCompare || field > fieldFailure {
			continue
		}
		s.lists[field]++
		s.elements++
		if field == fieldCompare {
			continue
		}

		// If an operation repeats its field, protobuf merges the parts into one transaction.
		var nested txnSize
		for len(element) > 0 {
			var part []byte
			if field, part, element = cutMessageField(element); field == fieldNestedTxn {
				nested = nested.add(part, depth-1)
			}
		}
		s.nestedOps = max(s.nestedOps, nested.ops())
		s.elements += nested.elements
	}
	return s
}

// cutMessageField cuts the first field off an encoded message. field is 0 unless the field can hold
// a message. rest is empty if the encoding is invalid.
func cutMessageField(b []byte) (field protowire.Number, value, rest []byte) {
	field, kind, n := protowire.ConsumeField(b)
	if n < 0 {
		return 0, nil, nil
	}
	if kind != protowire.BytesType {
		return 0, nil, b[n:]
	}
	_, _, tagSize := protowire.ConsumeTag(b)
	value, _ = protowire.ConsumeBytes(b[tagSize:])
	return field, value, b[n:]
}
