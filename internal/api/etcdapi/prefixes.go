package etcdapi

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/prefixes"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/rpc"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// checkPrefixLimits returns the error for the client if a put of the write exceeds a limit of its
// prefix. It must be the last check, because it counts the write for the rate of the prefix. If it
// returns nil, the caller must call endFlight. It returns request.ErrWouldBlock if the write has to
// wait and ctx forbids blocking.
func (w *write) checkPrefixLimits(ctx context.Context, who auth.Identity, users *auth.View) (err error) {
	if w.options.Prefixes == nil {
		return nil
	}
	var reserved int64
	if w.reserver != nil {
		reserved = w.reserver.reservation.Bytes()
	}
	if w.flight, err = w.options.Prefixes.Admit(ctx, &w.req, who, users, reserved); err == nil {
		return nil
	}

	if refused, ok := errors.AsType[*prefixes.LimitError](err); ok {
		err = refused.Unwrap()
	}
	if !request.MayBlock(ctx) && w.waitsForRate(err) {
		return request.ErrWouldBlock
	}
	return err
}

// endFlight tells the limits by prefix that the write has ended. Further calls do nothing.
func (w *write) endFlight(outcome prefixes.Outcome) {
	if w.flight != nil {
		w.flight.End(outcome)
		w.flight = nil
	}
}

// outcomeOf returns the outcome of a write whose proposal has ended with res and err.
func outcomeOf(res request.Result, err error) prefixes.Outcome {
	if err == nil || hasCertainlyFailed(res, err) {
		return prefixes.Settled
	}
	return prefixes.Unknown
}

// The pause of a lock that waits for the rate of its prefix doubles from minRatePause to
// maxRatePause. The lock reserves no part of the rate, so that the holder can still write.
const (
	minRatePause = 20 * time.Millisecond
	maxRatePause = time.Second
)

// prepareInTurn runs prepare in the gRPC handler, and repeats it while the write has to wait for
// memory or for the rate of its prefix. All checks run again, because users or free space may have
// changed.
func (w *write) prepareInTurn(ctx context.Context) error {
	prepare := func(granted *request.Reservation) (any, error) { return nil, w.prepare(ctx, granted) }
	for pause := minRatePause; ; pause = min(2*pause, maxRatePause) {
		// The Lock and Election services send transactions that cannot be canceled. They repeat
		// these themselves.
		_, err := withMemory(ctx, w.Services, &w.req, prepare)
		if err == nil || ctx.Done() == nil || !w.waitsForRate(err) {
			return err
		}

		if w.reserver != nil {
			w.reserver.reservation.Release()
			w.reserver = nil
		}
		select {
		case <-time.After(pause/2 + rand.N(pause/2)):
		case <-ctx.Done():
			return ctx.Err()
		case <-w.options.Stopping:
			return consensus.ErrStopped
		}
	}
}

// waitsForRate reports whether err is a refusal because of a rate, and the write belongs to a lock
// or an election of etcd's clients. These clients do not repeat the write, although their callers
// are ready to wait. They name the key after its lease. A large write does not wait, because it
// would keep its memory meanwhile.
func (w *write) waitsForRate(err error) bool {
	putsLockKey := func(op *pb.RequestOp) bool {
		put := op.GetRequestPut()
		return put.GetLease() != 0 && bytes.HasSuffix(put.GetKey(), fmt.Appendf(nil, "/%x", put.GetLease()))
	}
	return slices.ContainsFunc(w.req.Txn.GetSuccess(), putsLockKey) && refusal.ReasonOf(err) == refusal.Rate &&
		proto.Size(w.req.Txn) <= rpc.MaxNonBlockingMessage
}
