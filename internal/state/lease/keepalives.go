package lease

import (
	"slices"
	"sort"
	"time"
)

// maxWaitingKeepAlives is the maximum number of leases with waiting keep-alives on one stream, and
// of waiting keep-alives for one lease.
const maxWaitingKeepAlives = 4096

// keptLeases is the number of leases whose entries a stream retains between keep-alives. Most
// streams have fewer, so they need no allocation for a keep-alive.
const keptLeases = 16

// NothingWaits is the time that KeepAlives.Take returns if no keep-alive is waiting.
const NothingWaits time.Duration = -1

// KeepAlive is a lease that is to be renewed now. Requests is the number of keep-alives that the
// client has sent for it: it gets one response for each.
type KeepAlive struct {
	ID       int64
	Requests int
}

// KeepAlives is the queue of the keep-alives that wait on one stream of a client. The zero value is
// ready to use. It has no clock, and it is not safe for concurrent use.
//
// etcd's client repeats a keep-alive every 500 ms until it gets a response. So the waiting
// keep-alives of one lease are merged: the lease is renewed once, and the response is sent once for
// each keep-alive. A keep-alive that arrives during a renewal waits for the next renewal, because
// the client may count the lease's time from its latest request.
//
// If the client's rate of requests is limited, keep-alives wait until the rate allows them, but
// never longer than half of the time that their lease has left. If the expiry of the lease is
// unknown, the keep-alive does not wait.
type KeepAlives struct {
	// leases has an entry for each lease in waiting, and for some leases that were renewed earlier.
	leases map[int64]*streamLease

	// sweepAt is the size of leases at which leaseEntry removes the entries that are no longer
	// needed. No sweep happens below maxWaitingKeepAlives.
	sweepAt int

	// waiting has the leases with waiting keep-alives, ordered by due. Invariant: a lease is in
	// waiting if and only if its queued is above 0.
	waiting []*streamLease

	// full is the last result of Add, until Take has returned a lease.
	full bool
}

// streamLease is a lease for which the stream has sent a keep-alive.
type streamLease struct {
	id      int64
	expires time.Time // the lease does not expire before this time; zero if its expiry is unknown
	queued  int       // the number of waiting keep-alives
	due     time.Time // the latest time at which the lease should be renewed
	retryAt time.Time // the earliest time at which the lease can be renewed; zero if it can be renewed at any time
}

// Add queues a keep-alive for the lease id. It returns true if the queue is full. The caller should
// then add no further keep-alive until a call of Take has returned a lease.
func (a *KeepAlives) Add(id int64, now time.Time) (full bool) {
	l := a.leaseEntry(id, now)

	// The first waiting keep-alive puts the lease into the queue. It is due after half of the time
	// that the lease has left.
	l.queued++
	isFirst := l.queued == 1
	if isFirst {
		l.retryAt = time.Time{}            // an earlier Retry does not postpone this keep-alive
		left := max(l.expires.Sub(now), 0) // 0 if the expiry has passed or is unknown
		a.insert(l, now.Add(left/2))
	}

	// maxWaitingKeepAlives limits both the number of waiting leases and the keep-alives of each.
	// A repeated keep-alive adds no lease, so only the second limit applies to it. Reporting a full
	// queue needlessly would stop the reading of the stream, and could delay an urgent keep-alive.
	tooManyLeases := isFirst && len(a.waiting) >= maxWaitingKeepAlives
	tooManyRepeats := l.queued >= maxWaitingKeepAlives
	a.full = tooManyLeases || tooManyRepeats
	return a.full
}

// insert adds a lease to the waiting ones.
func (a *KeepAlives) insert(l *streamLease, due time.Time) {
	l.due = due
	at := sort.Search(len(a.waiting), func(i int) bool { return a.waiting[i].due.After(due) })
	a.waiting = slices.Insert(a.waiting, at, l)
}

// leaseEntry returns the entry of a lease, and creates it if there is none. Before it adds to a
// large map, it removes the entries that are no longer needed.
func (a *KeepAlives) leaseEntry(id int64, now time.Time) *streamLease {
	if l := a.leases[id]; l != nil {
		return l
	}

	if a.leases == nil {
		a.leases = map[int64]*streamLease{}
	}

	// An entry without waiting keep-alives serves only to remember the expiry of its lease. If that
	// time has passed or is unknown (zero), the entry is no better than a new one, and can go.
	if len(a.leases) >= max(a.sweepAt, maxWaitingKeepAlives) {
		for oldID, old := range a.leases {
			if old.queued == 0 && old.expires.Before(now) {
				delete(a.leases, oldID)
			}
		}
		// The next sweep waits until the map has doubled, so sweeps cost little for each entry.
		a.sweepAt = 2 * len(a.leases)
	}

	l := &streamLease{id: id}
	a.leases[id] = l
	return l
}

// Take removes the leases that are to be renewed now from the queue and returns them. wait is the
// time until the next of the remaining leases can be renewed, or NothingWaits. The caller must call
// Take again after wait, and also after it has added a keep-alive.
//
// A lease whose due time has not come is returned only if the client's rate of requests allows a
// keep-alive. Take calls delay to find that out. If the rate allows a keep-alive now, delay counts
// it and returns 0. Otherwise delay returns the time until the next keep-alive is allowed.
//
// If the queue is full, the caller has stopped reading the stream, whose next keep-alive may be
// urgent. To make room, Take then returns one lease without regard to the rate. But it never
// returns a lease that is still postponed by Retry.
func (a *KeepAlives) Take(now time.Time, delay func() time.Duration) (renewNow []KeepAlive, wait time.Duration) {
	// askRate calls delay until the client's rate is exhausted. From then on, the same delay holds
	// for all further leases.
	var rateDelay time.Duration
	askRate := func() time.Duration {
		if rateDelay == 0 {
			rateDelay = delay()
		}
		return rateDelay
	}

	wait = NothingWaits
	stillWaiting := a.waiting[:0]
	for _, l := range a.waiting {
		var leaseWait time.Duration // how long this lease still has to wait
		untilRetry, untilDue := l.retryAt.Sub(now), l.due.Sub(now)
		switch {
		case untilRetry > 0: // Retry has postponed the lease
			leaseWait = untilRetry
		case untilDue <= 0, a.full: // the lease is renewed now, without regard to the rate
			leaseWait = 0
		default: // the lease waits until the rate allows a keep-alive, but not beyond its due time
			leaseWait = min(untilDue, askRate())
		}

		if leaseWait > 0 {
			stillWaiting = append(stillWaiting, l)
			if wait == NothingWaits || leaseWait < wait {
				wait = leaseWait
			}
			continue
		}

		renewNow = append(renewNow, KeepAlive{ID: l.id, Requests: l.queued})
		l.queued = 0
		a.full = false // a full queue lets only one lease bypass the rate
	}

	clear(a.waiting[len(stillWaiting):])
	a.waiting = stillWaiting
	return renewNow, wait
}

// Retry queues the keep-alives of a lease that could not be renewed yet. Take does not return the
// lease before the time at.
func (a *KeepAlives) Retry(k KeepAlive, at, now time.Time) {
	l := a.leaseEntry(k.ID, now)
	if l.queued == 0 {
		a.insert(l, at)
	}
	l.queued += k.Requests
	l.retryAt = at
}

// Renewed records that a lease was renewed for ttl. If the lease does not exist, ttl is 0. limited
// says that the client's rate of requests is limited. Keep-alives wait for the rate only in that
// case, so only then does the queue need the expiry of the lease.
func (a *KeepAlives) Renewed(id int64, ttl time.Duration, now time.Time, limited bool) {
	l := a.leaseEntry(id, now)
	l.expires = time.Time{} // unknown
	if limited {
		l.expires = now.Add(ttl)
	} else if l.queued == 0 && len(a.leases) > keptLeases {
		delete(a.leases, id)
	}
}
