package robustness

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// holder grants one lease after the other and attaches a key to each. It keeps the lease alive for
// a while. Then it revokes the lease or lets it expire.
type holder struct {
	number       int
	rng          *rand.Rand
	etcd         *clientv3.Client
	journal      *journal
	leaseChecker *leaseChecker
}

// heldSeconds is the shortest TTL of a holder's lease, in seconds. The longest is twice that.
const heldSeconds = 3

func (h *holder) run(ctx context.Context) {
	for n := 0; ctx.Err() == nil; n++ {
		if err := h.holdLease(ctx, fmt.Sprintf("%s%d/%d", leasePrefix, h.number, n)); err != nil {
			h.journal.recordError(err, fmt.Sprint("a lease of holder ", h.number))
		}
		sleepContext(ctx, time.Duration(h.rng.Int64N(int64(time.Second))))
	}
}

// holderTimeout is the timeout of a holder's request.
const holderTimeout = 5 * time.Second

// holdLease grants a lease and keeps it alive for a while.
func (h *holder) holdLease(ctx context.Context, key string) error {
	asked := h.journal.now()
	call, cancel := context.WithTimeout(ctx, holderTimeout)
	defer cancel()
	granted, err := h.etcd.Grant(call, heldSeconds+h.rng.Int64N(heldSeconds))
	if err != nil {
		return err
	}
	h.leaseChecker.recordExtension(key, asked, granted.TTL)
	h.journal.inFlight.RLock()
	op := &clientcheck.Operation{
		Client: h.number,
		Kind:   clientcheck.Put,
		Key:    key,
		Value:  "of " + key,
		Lease:  int64(granted.ID),
		Called: h.journal.now(),
	}
	err = sendPut(call, h.etcd, op)
	op.Returned = h.journal.now()
	hasEnded := h.leaseEnded(key, err) // it took longer than the lease lives
	if !hasEnded {
		h.journal.add(op, err)
	}
	h.journal.inFlight.RUnlock()
	if hasEnded {
		return nil
	}

	rounds, leave := h.rng.IntN(10), h.rng.IntN(3) == 0
	for range rounds {
		sleepContext(ctx, time.Duration(granted.TTL)*time.Second/3)
		if gone, err := h.renew(ctx, key, granted.ID); gone {
			return nil
		} else if err != nil {
			h.journal.recordError(err, "the renewal of "+key) // the next may be in time
		}
	}
	if leave {
		return nil
	}
	h.leaseChecker.recordRevocation(key, h.journal.now())
	call, cancel = context.WithTimeout(ctx, holderTimeout)
	defer cancel()
	_, err = h.etcd.Revoke(call, granted.ID)
	if h.leaseEnded(key, err) {
		return nil
	}
	return err
}

// renew sends one keep-alive for a lease, and reports whether the lease is gone.
func (h *holder) renew(ctx context.Context, key string, id clientv3.LeaseID) (gone bool, err error) {
	asked := h.journal.now()
	call, cancel := context.WithTimeout(ctx, holderTimeout)
	defer cancel()
	kept, err := h.etcd.KeepAliveOnce(call, id)
	if err == nil {
		h.leaseChecker.recordExtension(key, asked, kept.TTL)
	}
	return h.leaseEnded(key, err), err
}

// leaseEnded reports whether an error says that the lease does not exist. If so, it records that in
// the leaseChecker.
func (h *holder) leaseEnded(key string, err error) bool {
	if err == nil || !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return false
	}
	h.leaseChecker.recordMissing(key, h.journal.now())
	return true
}
