package etcdapi

import (
	"fmt"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// encodedResponse is a response, or a message of a stream, that encodes itself into the buffer of
// its connection. appendTo appends the encoding, which has size bytes.
type encodedResponse struct {
	reservationHolder
	revision int64 // of the response header, for the audit log
	size     int
	appendTo func(b []byte) []byte
}

// Size implements rpc.Marshaler.
func (r *encodedResponse) Size() int { return r.size }

// AppendTo implements rpc.Marshaler.
func (r *encodedResponse) AppendTo(b []byte) []byte { return r.appendTo(b) }

func (r *encodedResponse) headerRevision() int64 { return r.revision }

// rangeResponse is the response to a Range. It encodes itself into the buffer of its connection.
type rangeResponse struct {
	reserver
	header request.Header
	result mvcc.RangeResult
	size   int // 0 until readRange has succeeded

	// backing is the memory of result.KVs if there is a single key-value. It saves an allocation.
	backing [1][]byte

	// encoded is the progress of NextPart, nil before its first call.
	encoded *encodedPart
}

// encodedPart is the part of a rangeResponse that NextPart has encoded: the header, as many whole
// key-values as keys says, and kvOffset bytes of the next key-value.
type encodedPart struct{ keys, kvOffset int }

// Size implements rpc.Marshaler.
func (r *rangeResponse) Size() int { return r.size }

// AppendTo implements rpc.Marshaler.
func (r *rangeResponse) AppendTo(b []byte) []byte { return appendRange(b, &r.header, &r.result) }

// NextPart implements rpc.PartMarshaler. It appends as much of the response to b as fits the
// capacity of b, and continues there in the next call. b is empty and has room for at least 1 KiB.
// The caller stops calling when it has received Size bytes.
func (r *rangeResponse) NextPart(b []byte) []byte {
	// The bytes of a key-value can be divided between two parts. Its tag and length cannot, and
	// neither can the fields after the last key-value. These are appended only if b has minRoom
	// bytes left.
	//
	// minRoom is more than a tag and a length need, so at least one byte of the key-value follows
	// them in the same part. A kvOffset of 0 therefore means that they are not written yet.
	const minRoom = 64

	if r.encoded == nil { // the first part begins with the header, which always fits
		r.encoded = &encodedPart{}
		b = appendHeader(b, &r.header, r.result.Revision)
	}

	progress := r.encoded
	for progress.keys < len(r.result.KVs) {
		kv := r.result.KVs[progress.keys]
		if progress.kvOffset == 0 { // the key-value begins here
			if cap(b)-len(b) < minRoom {
				return b
			}
			b = openMessage(b, fieldRangeKVs, len(kv))
		}

		part := kv[progress.kvOffset:]
		part = part[:min(len(part), cap(b)-len(b))]
		b = append(b, part...)
		progress.kvOffset += len(part)
		if progress.kvOffset < len(kv) { // b is full
			return b
		}
		progress.keys++
		progress.kvOffset = 0
	}

	if cap(b)-len(b) < minRoom {
		return b
	}
	return appendRangeEnd(b, &r.result)
}

func (r *rangeResponse) headerRevision() int64 { return r.result.Revision }

// GetCount returns the number of keys, for the log of slow requests.
func (r *rangeResponse) GetCount() int64 { return r.result.Count }

// readRange reads the range o from a view, and reserves memory for the response. After an error it
// has released the reservation.
func (r *rangeResponse) readRange(v *state.View, o mvcc.RangeOptions) (err error) {
	o.Reserve = &r.reserver
	defer r.releaseUnfinished()
	if r.result, err = v.Range(o); err != nil {
		return err
	}

	size := rangeSize(&r.header, &r.result)
	if err = r.resizeToMessage(size); err == nil {
		r.size = size
	}
	return err
}

// releaseUnfinished releases the reservation if readRange has not succeeded, also after a panic.
func (r *rangeResponse) releaseUnfinished() {
	if r.size == 0 {
		r.reservation.Release()
	}
}

// grantResponse is the response to a LeaseGrant.
type grantResponse struct {
	header   request.Header
	revision int64
	lease    state.LeaseResponse
}

// Size implements rpc.Marshaler.
func (r *grantResponse) Size() int {
	return headerSize(&r.header, r.revision) + uintSize(uint64(r.lease.ID)) + uintSize(uint64(r.lease.TTL))
}

// AppendTo implements rpc.Marshaler.
func (r *grantResponse) AppendTo(b []byte) []byte {
	b = appendHeader(b, &r.header, r.revision)
	b = appendUint(b, fieldGrantID, uint64(r.lease.ID))
	return appendUint(b, fieldGrantTTL, uint64(r.lease.TTL))
}

func (r *grantResponse) headerRevision() int64 { return r.revision }

// GetID and GetTTL are needed for the rate limit of keep-alives and for the audit log.
func (r *grantResponse) GetID() int64 { return r.lease.ID }

func (r *grantResponse) GetTTL() int64 { return r.lease.TTL }

// kvResponse is the response to a put, a delete or a transaction. It encodes itself into the buffer
// of its connection.
type kvResponse struct {
	reservationHolder
	header   request.Header
	revision int64
	response any // a *state.PutResponse, *state.DeleteResponse or *state.TxnResponse
	size     int
}

// buildResponse sets *out to the response for res, the result of an executed request. It fails only
// if the response is too long for gRPC. --max-response-bytes does not apply, because the request
// has already taken effect.
//
// reserved has the memory that was reserved for the response, if any. buildResponse takes it over:
// the reservation is adjusted to the actual size and stored in out, or released after an error.
func (s *Services) buildResponse(out *kvResponse, res request.Result, reserved reserver) error {
	*out = kvResponse{header: s.member.Header(), revision: res.Revision, response: res.Response}
	switch r := out.response.(type) {
	case *state.PutResponse:
		out.size = putSize(&out.header, out.revision, r)
	case *state.DeleteResponse:
		out.size = deleteSize(&out.header, out.revision, r)
	case *state.TxnResponse:
		out.size = txnSize(&out.header, out.revision, r)
	}

	reserved.maxBytes = maxResponseSize
	if err := reserved.resizeToMessage(out.size); err != nil {
		return err
	}
	out.reservation = reserved.reservation
	return nil
}

// Size implements rpc.Marshaler.
func (k *kvResponse) Size() int { return k.size }

// AppendTo implements rpc.Marshaler.
func (k *kvResponse) AppendTo(b []byte) []byte {
	switch r := k.response.(type) {
	case *state.PutResponse:
		return appendPut(b, &k.header, k.revision, r)
	case *state.DeleteResponse:
		return appendDelete(b, &k.header, k.revision, r)
	case *state.TxnResponse:
		return appendTxn(b, &k.header, k.revision, r)
	}
	return b
}

func (k *kvResponse) headerRevision() int64 { return k.revision }

// GetDeleted returns the number of deleted keys, for the log of slow requests.
func (k *kvResponse) GetDeleted() int64 {
	if r, ok := k.response.(*state.DeleteResponse); ok {
		return r.Deleted
	}
	return 0
}

// GetSucceeded reports whether the comparisons of a transaction have succeeded, for the log of slow
// requests.
func (k *kvResponse) GetSucceeded() bool {
	r, ok := k.response.(*state.TxnResponse)
	return ok && r.Succeeded
}

// maxResponseSize is the longest response message, in bytes, as in etcd.
const maxResponseSize = math.MaxInt32

// checkSize returns an error if a message of n bytes is longer than limit. The text of the error
// depends on the cause: limit is --max-response-bytes, or maxResponseSize. For maxResponseSize it
// is the error that etcd's transport returns.
func checkSize(n, limit int64) error {
	if n <= limit {
		return nil
	}
	if limit < maxResponseSize {
		cause := fmt.Sprintf("dolmen: the answer is longer than %d bytes: %d", limit, n)
		return refusal.New(refusal.ResponseSize, cause, "ask for pages (--max-response-bytes)")
	}
	return status.Errorf(codes.ResourceExhausted, "grpc: trying to send message larger than max (%d vs. %d)", n, limit)
}

// reservationHolder has the memory that a response has reserved from the budget for responses. The
// transport releases it when the response is sent.
type reservationHolder struct{ reservation *request.Reservation }

// Reservation implements transport.ReservationHolder.
func (h *reservationHolder) Reservation() *request.Reservation { return h.reservation }
