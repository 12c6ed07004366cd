package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// withMemory calls attempt, the part of the request req that reserves the memory for its response.
// After a request.NoRoomError it waits for the memory, and calls attempt again with the granted
// reservation. That is nil only in the first call.
//
// A failed attempt must have no effect, and must release the views and the memory that it has taken
// itself. A successful one owns the granted reservation.
func withMemory[T any](
	ctx context.Context, s *Services, req proto.Message, attempt func(granted *request.Reservation) (T, error),
) (T, error) {
	var waiter *request.Waiter
	var granted *request.Reservation
	defer func() { granted.Release() }() // also after a panic

	for {
		res, err := attempt(granted)
		if err == nil {
			granted = nil
			return res, nil
		}
		lack, mustWait := errors.AsType[request.NoRoomError](err)
		if !mustWait {
			return res, err
		}
		granted.Release()

		if waiter == nil {
			waiter = s.options.ResponseBudget.NewWaiter(rpc.ClientAddr(rpc.CallMetadataOf(ctx)), proto.Size(req))
		}
		begun := time.Now()
		granted, err = waiter.Wait(ctx, lack.Bytes)
		request.StagesOf(ctx).Memory += time.Since(begun)
		if err != nil {
			return res, err
		}
	}
}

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

	// relay is set if the JSON gateway converts the response.
	relay *request.Relay
}

// makeReserver returns a reserver for a response that cannot be large.
func (s *Services) makeReserver() reserver {
	return reserver{budget: s.options.ResponseBudget, maxBytes: s.maxResponseBytes()}
}

// newReserver returns a reserver for the response to a request, which may be large. granted comes
// from withMemory.
func (s *Services) newReserver(ctx context.Context, granted *request.Reservation) *reserver {
	r := s.makeReserver()
	r.reservation, r.relay = granted, s.relayOf(ctx)
	r.memory = s.newMemoryCheck(ctx, false)
	return &r
}

// relayOf returns the relay of a call of the JSON gateway, nil for other calls.
func (s *Services) relayOf(ctx context.Context) *request.Relay {
	if !rpc.IsInProcess(ctx) {
		return nil
	}
	return s.options.ResponseBudget.FindRelay(rpc.CallMetadataOf(ctx).LastField(request.RelayMetadata))
}

// maxResponseBytes returns the length of the longest response that is allowed: the value of
// --max-response-bytes, but at most the limit of gRPC.
func (s *Services) maxResponseBytes() int64 {
	return min(cmp.Or(s.options.Live.Load().MaxResponseBytes, maxResponseSize), maxResponseSize)
}

// Reserve implements mvcc.Reserver. memory is the number of bytes that are about to be allocated,
// and returned is the part of them that adds to the length of the response. Errors: an error for
// the client if the response is too long or if the process has too little memory for it, or
// a request.NoRoomError if other responses use the budget.
func (r *reserver) Reserve(memory, returned int64) error {
	r.reservedBytes += memory
	r.messageBytes += returned

	err := checkSize(r.messageBytes, r.maxBytes)
	if err != nil {
		return err
	}

	needed := r.reservedBytes
	if r.relay != nil && r.messageBytes > request.SmallResponse {
		needed += (request.RelayFactor - 1) * r.messageBytes
	}
	if r.reservation, err = r.budget.Grow(r.reservation, needed); err != nil {
		return err
	}

	// The free memory is checked last. Before this response has its turn, another large one may
	// occupy it.
	if r.memory != nil && r.reservedBytes > r.budget.LargeResponse() {
		return r.memory.check(r.reservedBytes)
	}
	return nil
}

// resizeToMessage changes the reservation to the n bytes of the finished message. If the message is
// too long, it releases the reservation and returns an error.
func (r *reserver) resizeToMessage(n int) error {
	if err := checkSize(int64(n), r.maxBytes); err != nil {
		r.reservation.Release()
		return err
	}
	if r.relay != nil {
		r.reservation = r.relay.Keep(r.reservation, int64(n))
	} else {
		r.reservation = r.budget.Resize(r.reservation, int64(n))
	}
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
	earlier := earlierPuts{ops: ops}
	for i, op := range ops {
		earlier.before = i
		if err := r.reserveOperation(v, op, &earlier); err != nil {
			return err
		}
	}
	return nil
}

// reserveOperation reserves memory for the key-values that one operation of a transaction returns.
// earlier has the puts before it in its branch.
func (r *reserver) reserveOperation(v *mvcc.View, op *pb.RequestOp, earlier *earlierPuts) error {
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
// earlier puts in its branch. reserveRange does not count these key-values, because they are not in
// the data yet.
func (r *reserver) reservePuts(ranged *pb.RangeRequest, earlier *earlierPuts) error {
	if ranged.GetRevision() > 0 || ranged.GetCountOnly() || ranged.GetKeysOnly() {
		return nil // the range returns none of the new values
	}

	n := earlier.bytesIn(ranged.GetKey(), ranged.GetRangeEnd())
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
