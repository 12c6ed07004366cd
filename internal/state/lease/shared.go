package lease

import "time"

// This file has the methods for leases that clients can also renew at another cluster.

// TakeRenewed returns the leases that were renewed since its last call. If keepCollecting is false,
// the next call returns none.
func (e *Expiry) TakeRenewed(keepCollecting bool) map[int64]struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()

	renewed := e.mu.renewed
	e.mu.renewed = nil
	if keepCollecting {
		e.mu.renewed = map[int64]struct{}{}
	}
	return renewed
}

// Shorten makes a lease expire now, unless TakeRenewed would return it.
func (e *Expiry) Shorten(id int64, now time.Time) {
	e.mu.Lock()
	defer e.mu.Unlock()

	_, isRenewed := e.mu.renewed[id]
	if index, it := e.findLease(id); e.mu.primary && it != nil && !isRenewed && !it.isBeingRevoked() {
		e.scheduleExpiry(index, min(it.expiry, e.itemTime(now)))
	}
}

// Reconsider decides about a lease that ExpiredLeases has returned, and whose revocation the caller
// has not proposed yet. If extra is positive, the lease lives that much longer and can be renewed
// again. Otherwise Reconsider reports whether the lease is still to be revoked.
func (e *Expiry) Reconsider(id int64, now time.Time, extra time.Duration) (isExpired bool) {
	e.mu.Lock()
	defer e.mu.Unlock()

	index, it := e.findLease(id)
	if !e.mu.primary || it == nil || !it.isBeingRevoked() {
		return false
	}
	if extra > 0 {
		e.scheduleExpiry(index, saturatingAdd(e.itemTime(now), extra))
	}
	return extra <= 0
}
