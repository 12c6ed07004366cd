package etcdapi

import (
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// Field numbers of the responses that are encoded by hand, from etcd's rpc.proto.
const (
	fieldHeader = 1

	fieldClusterID = 1
	fieldMemberID  = 2
	fieldRevision  = 3
	fieldRaftTerm  = 4

	fieldRangeKVs   = 2
	fieldRangeMore  = 3
	fieldRangeCount = 4

	fieldPutPrev = 2

	fieldDeleted    = 2
	fieldDeletePrev = 3

	fieldTxnSucceeded = 2
	fieldTxnResponses = 3

	fieldOpRange  = 1
	fieldOpPut    = 2
	fieldOpDelete = 3
	fieldOpTxn    = 4

	fieldGrantID  = 2
	fieldGrantTTL = 3

	fieldTimeToLiveKeys = 5

	fieldWatchID       = 2
	fieldWatchCreated  = 3
	fieldWatchCanceled = 4
	fieldWatchCompact  = 5
	fieldWatchReason   = 6
	fieldWatchFragment = 7
	fieldWatchEvents   = 11

	fieldEventType = 1
	fieldEventKV   = 2
	fieldEventPrev = 3

	fieldStreamRange = 1
)

// appendUint appends an integer field. As in all proto3 messages, a field with the value 0 is left
// out.
func appendUint(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

func appendBool(b []byte, field protowire.Number, v bool) []byte {
	if !v {
		return b
	}
	return appendUint(b, field, 1)
}

// appendMessage appends an embedded message, even if it is empty.
func appendMessage(b []byte, field protowire.Number, m []byte) []byte {
	return append(openMessage(b, field, len(m)), m...)
}

// openMessage appends the tag and the length of an embedded message of n bytes. The caller then
// appends the message itself.
func openMessage(b []byte, field protowire.Number, n int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.BytesType), uint64(n))
}

// messageSize returns how many bytes an embedded message of n bytes takes, including its tag and
// length. The field number must be below 16, so that the tag takes one byte.
func messageSize(n int) int { return 1 + protowire.SizeBytes(n) }

// uintSize returns the number of bytes that appendUint appends. The field number must be below 16.
func uintSize(v uint64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(v)
}

// appendHeader appends a response header with a revision. header has the other fields. It is nil
// for the response to an operation of a transaction, which has only the revision.
func appendHeader(b []byte, header *request.Header, revision int64) []byte {
	var h request.Header
	if header != nil {
		h = *header
	}

	b = openMessage(b, fieldHeader, uintSize(h.Cluster)+uintSize(h.Member)+uintSize(uint64(revision))+uintSize(h.Term))
	b = appendUint(b, fieldClusterID, h.Cluster)
	b = appendUint(b, fieldMemberID, h.Member)
	b = appendUint(b, fieldRevision, uint64(revision))
	return appendUint(b, fieldRaftTerm, h.Term)
}

func appendKVs(b []byte, field protowire.Number, kvs [][]byte) []byte {
	for _, kv := range kvs {
		b = appendMessage(b, field, kv)
	}
	return b
}

func kvsSize(kvs [][]byte) (n int) {
	for _, kv := range kvs {
		n += messageSize(len(kv))
	}
	return n
}

// headerSize returns the number of bytes that appendHeader appends.
func headerSize(header *request.Header, revision int64) int {
	n := uintSize(uint64(revision))
	if header != nil {
		n += uintSize(header.Cluster) + uintSize(header.Member) + uintSize(header.Term)
	}
	return messageSize(n)
}

func boolSize(v bool) int {
	if v {
		return 2
	}
	return 0
}

// The functions below come in pairs. One appends the encoding of a response, and the other one
// returns its size, which is needed before the response is encoded.

func rangeSize(header *request.Header, res *mvcc.RangeResult) int {
	return headerSize(header, res.Revision) + kvsSize(res.KVs) + boolSize(res.More) + uintSize(uint64(res.Count))
}

func appendRange(b []byte, header *request.Header, res *mvcc.RangeResult) []byte {
	b = appendHeader(b, header, res.Revision)
	return appendRangeEnd(appendKVs(b, fieldRangeKVs, res.KVs), res)
}

// appendRangeEnd appends the fields that follow the key-values in a RangeResponse.
func appendRangeEnd(b []byte, res *mvcc.RangeResult) []byte {
	b = appendBool(b, fieldRangeMore, res.More)
	return appendUint(b, fieldRangeCount, uint64(res.Count))
}

// putSize returns the size of the response to a put.
func putSize(header *request.Header, revision int64, res *state.PutResponse) int {
	n := headerSize(header, revision)
	if res.Prev != nil {
		n += messageSize(len(res.Prev))
	}
	return n
}

// appendPut appends the response to a put.
func appendPut(b []byte, header *request.Header, revision int64, res *state.PutResponse) []byte {
	b = appendHeader(b, header, revision)
	if res.Prev != nil {
		b = appendMessage(b, fieldPutPrev, res.Prev)
	}
	return b
}

func deleteSize(header *request.Header, revision int64, res *state.DeleteResponse) int {
	return headerSize(header, revision) + uintSize(uint64(res.Deleted)) + kvsSize(res.Prev)
}

func appendDelete(b []byte, header *request.Header, revision int64, res *state.DeleteResponse) []byte {
	b = appendHeader(b, header, revision)
	b = appendUint(b, fieldDeleted, uint64(res.Deleted))
	return appendKVs(b, fieldDeletePrev, res.Prev)
}

// txnSize returns the size of the response to a transaction.
func txnSize(header *request.Header, revision int64, res *state.TxnResponse) int {
	n := headerSize(header, revision) + boolSize(res.Succeeded)
	for i := range res.Ops {
		_, inner := opSize(&res.Ops[i])
		n += messageSize(inner)
	}
	return n
}

// appendTxn appends the response to a transaction.
func appendTxn(b []byte, header *request.Header, revision int64, res *state.TxnResponse) []byte {
	b = appendHeader(b, header, revision)
	b = appendBool(b, fieldTxnSucceeded, res.Succeeded)
	for i := range res.Ops {
		b = appendOp(b, &res.Ops[i])
	}
	return b
}

// nestedTxnRevision is the revision in the response to a nested transaction, whose header is empty.
const nestedTxnRevision = 0

// opSize returns the size of the response to one operation of a transaction. bare is the size of
// the response itself. wrapped includes its tag and length in the ResponseOp around it. Both are 0
// for an operation without content.
func opSize(op *state.OpResponse) (bare, wrapped int) {
	switch {
	case op.Range != nil:
		bare = rangeSize(nil, op.Range)
	case op.Put != nil:
		bare = putSize(nil, op.Revision, op.Put)
	case op.Delete != nil:
		bare = deleteSize(nil, op.Revision, op.Delete)
	case op.Txn != nil:
		bare = txnSize(nil, nestedTxnRevision, op.Txn)
	default:
		return 0, 0
	}
	return bare, messageSize(bare)
}

// appendOp appends the response to one operation of a transaction, as a ResponseOp.
func appendOp(b []byte, op *state.OpResponse) []byte {
	bare, wrapped := opSize(op)
	b = openMessage(b, fieldTxnResponses, wrapped)
	switch {
	case op.Range != nil:
		return appendRange(openMessage(b, fieldOpRange, bare), nil, op.Range)
	case op.Put != nil:
		return appendPut(openMessage(b, fieldOpPut, bare), nil, op.Revision, op.Put)
	case op.Delete != nil:
		return appendDelete(openMessage(b, fieldOpDelete, bare), nil, op.Revision, op.Delete)
	case op.Txn != nil:
		return appendTxn(openMessage(b, fieldOpTxn, bare), nil, nestedTxnRevision, op.Txn)
	}
	return b
}

// eventSize returns the size of an event in a watch response, without its tag and length. prev says
// whether the event contains the previous key-value.
func eventSize(e *watch.Event, prev bool) int {
	n := messageSize(len(e.KV)) + boolSize(e.Delete)
	if prev && e.Prev != nil {
		n += messageSize(len(e.Prev))
	}
	return n
}

// appendEvent appends an event to a watch response. prev says whether the event contains the
// previous key-value.
func appendEvent(b []byte, e *watch.Event, prev bool) []byte {
	b = openMessage(b, fieldWatchEvents, eventSize(e, prev))
	b = appendBool(b, fieldEventType, e.Delete) // the type is a number: 0 for PUT, 1 for DELETE
	b = appendMessage(b, fieldEventKV, e.KV)
	if prev && e.Prev != nil {
		b = appendMessage(b, fieldEventPrev, e.Prev)
	}
	return b
}

// watchSize returns the number of bytes that appendWatch appends after the header. The arguments
// are those of appendWatch.
func watchSize(r *watch.Response, events []watch.Event, fragment bool) int {
	n := uintSize(uint64(r.WatchID)) + boolSize(r.Created) + boolSize(r.Canceled) +
		uintSize(uint64(r.CompactRevision)) + boolSize(fragment)
	if r.Reason != "" {
		n += messageSize(len(r.Reason))
	}
	return n + eventsSize(events, r.PrevKV)
}

func eventsSize(events []watch.Event, prev bool) (n int) {
	for i := range events {
		n += messageSize(eventSize(&events[i], prev))
	}
	return n
}

// appendWatch appends a watch response with the given events, which may be only some of those in r.
// header is already encoded. fragment says that a message with further events of r follows.
func appendWatch(b, header []byte, r *watch.Response, events []watch.Event, fragment bool) []byte {
	b = append(b, header...)
	b = appendUint(b, fieldWatchID, uint64(r.WatchID))
	b = appendBool(b, fieldWatchCreated, r.Created)
	b = appendBool(b, fieldWatchCanceled, r.Canceled)
	b = appendUint(b, fieldWatchCompact, uint64(r.CompactRevision))
	if r.Reason != "" {
		b = append(openMessage(b, fieldWatchReason, len(r.Reason)), r.Reason...)
	}
	b = appendBool(b, fieldWatchFragment, fragment)
	for i := range events {
		b = appendEvent(b, &events[i], r.PrevKV)
	}
	return b
}
