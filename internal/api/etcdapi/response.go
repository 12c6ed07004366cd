package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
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
// reserved is the memory that was reserved for the response, or nil. buildResponse takes it over:
// the reservation is adjusted to the actual size and stored in out, or released after an error.
func (s *Services) buildResponse(out *kvResponse, res request.Result, reserved *request.Reservation) error {
	*out = kvResponse{header: s.member.Header(), revision: res.Revision, response: res.Response}
	switch r := out.response.(type) {
	case *state.PutResponse:
		out.size = putSize(&out.header, out.revision, r)
	case *state.DeleteResponse:
		out.size = deleteSize(&out.header, out.revision, r)
	case *state.TxnResponse:
		out.size = txnSize(&out.header, out.revision, r)
	}

	if err := checkSize(int64(out.size), maxResponseSize); err != nil {
		reserved.Release()
		return err
	}
	out.reservation = s.options.ResponseBudget.Resize(reserved, int64(out.size))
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

// memoryCheck checks whether the process has enough memory for a large response. The budget for
// responses does not ensure this, because it allows one response that is larger than the whole
// budget.
type memoryCheck struct {
	ctx context.Context // of the request

	// copies is the number of copies of the response that can be in memory at a time.
	copies int64

	freeMemory func(ctx context.Context, collect bool) (int64, error) // Options.FreeMemory

	// spareBytes is the last result of freeMemory, 0 before the first call.
	spareBytes int64

	// collected says that spareBytes was measured after a garbage collection.
	collected bool
}

// newMemoryCheck returns the check for the response to a request, nil if the free memory is
// unknown. inParts says that the response is an rpc.PartMarshaler, of which fewer copies are in
// memory.
func (s *Services) newMemoryCheck(ctx context.Context, inParts bool) *memoryCheck {
	if s.options.FreeMemory == nil {
		return nil
	}
	return &memoryCheck{ctx: ctx, copies: rpc.ResponseCopies(ctx, inParts), freeMemory: s.options.FreeMemory}
}

// check returns an error if the process has too little memory for m.copies copies of a response of
// the given size. It first measures the free memory. If that is too little, it measures once more
// after a garbage collection, which takes time. If the request ends meanwhile, check returns the
// context's error.
//
// The caller repeats check as the response grows. Later calls reuse the measurements, so a response
// causes at most one garbage collection.
func (m *memoryCheck) check(bytes int64) error {
	needed := m.copies * bytes
	if needed <= m.spareBytes { // an earlier measurement has found enough
		return nil
	}

	if hasMeasured := m.spareBytes != 0; !hasMeasured {
		if err := m.measure(withoutCollection); err != nil {
			return err
		}
	}
	if needed > m.spareBytes && !m.collected {
		if err := m.measure(afterCollection); err != nil {
			return err
		}
	}

	if needed > m.spareBytes { // even a garbage collection has not freed enough
		cause := fmt.Sprintf("dolmen: the answer needs %d MiB of memory or more, and this member has %d MiB left",
			needed>>20, m.spareBytes>>20)
		return refusal.New(refusal.ResponseSize, cause, "ask for pages (--limit)")
	}
	return nil
}

// Values for the argument collect of memoryCheck.measure.
const (
	withoutCollection = false
	afterCollection   = true
)

// measure sets spareBytes to the free memory. If collect is true, it first collects garbage.
func (m *memoryCheck) measure(collect bool) error {
	m.collected = collect
	free, err := m.freeMemory(m.ctx, collect)
	if err != nil {
		return err
	}
	m.spareBytes = max(free, 1) // at least 1, because 0 means that there was no measurement
	return nil
}

// reserver reserves the memory for a response while the response is being built. It implements
// mvcc.Reserver.
type reserver struct {
	reservationHolder
	budget *request.Budget

	// maxBytes is the length of the longest response that is allowed.
	maxBytes int64

	// reservedBytes is the memory that the response needs so far, and messageBytes is the length of
	// its key-values.
	reservedBytes, messageBytes int64

	// memory checks the memory of the process. It is nil for a response that cannot be large.
	memory *memoryCheck
}

// makeReserver returns a reserver for a response that cannot be large.
func (s *Services) makeReserver() reserver {
	return reserver{budget: s.options.ResponseBudget, maxBytes: s.maxResponseBytes()}
}

// newReserver returns a reserver for the response to a request, which may be large.
func (s *Services) newReserver(ctx context.Context) *reserver {
	r := s.makeReserver()
	r.memory = s.newMemoryCheck(ctx, false)
	return &r
}

// maxResponseBytes returns the length of the longest response that is allowed: the value of
// --max-response-bytes, but at most the limit of gRPC.
func (s *Services) maxResponseBytes() int64 {
	return min(cmp.Or(s.options.Live.Load().MaxResponseBytes, maxResponseSize), maxResponseSize)
}

// Reserve implements mvcc.Reserver. memory is the number of bytes that are about to be allocated,
// and returned is the part of them that adds to the length of the response. Errors: an error for
// the client if the response is too long or if the process has too little memory for it, or
// rpctypes.ErrGRPCRequestTooManyRequests if other responses use the budget.
func (r *reserver) Reserve(memory, returned int64) error {
	r.reservedBytes += memory
	r.messageBytes += returned

	err := checkSize(r.messageBytes, r.maxBytes)
	if err == nil && r.memory != nil && r.reservedBytes > r.budget.LargeResponse() {
		err = r.memory.check(r.reservedBytes)
	}
	if err == nil {
		r.reservation, err = r.budget.Grow(r.reservation, r.reservedBytes)
	}
	return err
}

// resizeToMessage changes the reservation to the n bytes of the finished message. If the message is
// too long, it releases the reservation and returns an error.
func (r *reserver) resizeToMessage(n int) error {
	if err := checkSize(int64(n), r.maxBytes); err != nil {
		r.reservation.Release()
		return err
	}
	r.reservation = r.budget.Resize(r.reservation, int64(n))
	return nil
}

// reserveTxn reserves memory for the response to a transaction that goes through the log, before
// the transaction is proposed. It estimates the size from the current data. It is unknown which
// branch will be executed, so reserveTxn computes both and reserves enough for the larger response.
// Errors: those of Reserve.
func (r *reserver) reserveTxn(v *mvcc.View, t *pb.TxnRequest) error {
	memoryBefore, messageBefore := r.reservedBytes, r.messageBytes
	if err := r.reserveBranch(v, t.GetSuccess()); err != nil {
		return err
	}

	// Only one branch is executed, so the failure branch is counted from the same starting point.
	successMemory, successMessage := r.reservedBytes, r.messageBytes
	r.reservedBytes, r.messageBytes = memoryBefore, messageBefore
	err := r.reserveBranch(v, t.GetFailure())
	r.reservedBytes, r.messageBytes = max(r.reservedBytes, successMemory), max(r.messageBytes, successMessage)
	return err
}

// reserveBranch reserves memory for the responses to the operations of one branch of a transaction.
func (r *reserver) reserveBranch(v *mvcc.View, ops []*pb.RequestOp) error {
	for i, op := range ops {
		if err := r.reserveOperation(v, op, ops[:i]); err != nil {
			return err
		}
	}
	return nil
}

// reserveOperation reserves memory for the key-values that one operation of a transaction returns.
// earlier has the operations before it in its branch.
func (r *reserver) reserveOperation(v *mvcc.View, op *pb.RequestOp, earlier []*pb.RequestOp) error {
	switch t := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		// A range returns the current data, and also what earlier puts of the branch write.
		if err := r.reserveRange(v, state.RangeOptions(t.RequestRange)); err != nil {
			return err
		}
		return r.reservePuts(t.RequestRange, earlier)
	case *pb.RequestOp_RequestPut:
		if p := t.RequestPut; p.GetPrevKv() {
			return r.reserveRange(v, mvcc.RangeOptions{Key: p.GetKey()})
		}
	case *pb.RequestOp_RequestDeleteRange:
		if d := t.RequestDeleteRange; d.GetPrevKv() {
			return r.reserveRange(v, mvcc.RangeOptions{Key: d.GetKey(), End: d.GetRangeEnd()})
		}
	case *pb.RequestOp_RequestTxn:
		return r.reserveTxn(v, t.RequestTxn)
	}
	return nil
}

// reservePuts reserves memory for the key-values that a range of a transaction returns because of
// earlier puts in its branch. before has the earlier operations. reserveRange does not count these
// key-values, because they are not in the data yet.
func (r *reserver) reservePuts(ranged *pb.RangeRequest, before []*pb.RequestOp) error {
	if ranged.GetRevision() > 0 || ranged.GetCountOnly() || ranged.GetKeysOnly() {
		return nil // the range returns none of the new values
	}

	n := int64(0)
	for _, op := range before {
		if p := op.GetRequestPut(); p != nil && mvcc.RangeContains(p.GetKey(), ranged.GetKey(), ranged.GetRangeEnd()) {
			n += int64(len(p.GetKey()) + len(p.GetValue()))
		}
	}
	return r.Reserve(n, n)
}

// reserveRange reserves memory for the key-values that a range has in the current data, without
// reading them.
func (r *reserver) reserveRange(v *mvcc.View, o mvcc.RangeOptions) error {
	o.Reserve, o.ReserveOnly = r, true
	_, err := v.Range(o)
	if errors.Is(err, mvcc.ErrCompacted) || errors.Is(err, mvcc.ErrFuture) {
		return nil // the request will fail with the same error when it is applied
	}
	return err
}

// countReturned estimates how many key-values a transaction can return. It uses the branch that
// returns more. A range of several keys counts as 2, whatever its size. The caller only needs to
// know whether the result is more than 1: a single key-value is not longer than a request, so no
// memory has to be reserved for it.
func countReturned(t *pb.TxnRequest) int {
	return max(countReturnedBy(t.GetSuccess()), countReturnedBy(t.GetFailure()))
}

// countReturnedBy estimates how many key-values one branch of a transaction can return. A range of
// several keys counts as 2, because the caller only needs to know whether the sum is more than 1.
func countReturnedBy(ops []*pb.RequestOp) (n int) {
	for _, op := range ops {
		switch t := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			if !t.RequestRange.GetCountOnly() {
				n += countForRange(t.RequestRange.GetRangeEnd())
			}
		case *pb.RequestOp_RequestPut:
			if t.RequestPut.GetPrevKv() {
				n++
			}
		case *pb.RequestOp_RequestDeleteRange:
			if t.RequestDeleteRange.GetPrevKv() {
				n += countForRange(t.RequestDeleteRange.GetRangeEnd())
			}
		case *pb.RequestOp_RequestTxn:
			n += countReturned(t.RequestTxn)
		}
	}
	return n
}

// countForRange returns countReturned's estimate for a range with the given end: 1 for a single
// key, which has no end, and otherwise 2.
func countForRange(end []byte) int {
	if len(end) == 0 {
		return 1
	}
	return 2
}
