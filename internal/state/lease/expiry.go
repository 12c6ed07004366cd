package lease

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"sync"
	"time"
)

// Options configure an Expiry. A zero field gets its default.
type Options struct {
	// RevokeRate is the maximum number of leases that may expire in a second after a change of
	// leader. If more would expire, some of them get more time. Default 1000, as in etcd.
	RevokeRate int

	// RetryAfter is the time after which ExpiredLeases returns a lease again if it still exists,
	// because the proposal to revoke it may be lost. Default 7 s, the deadline of a proposal at
	// default timeouts.
	RetryAfter time.Duration

	// CheckpointEvery is how often the remaining time of a lease is checkpointed. Leases with less
	// time left have no checkpoints. Default 5 min, as in etcd.
	CheckpointEvery time.Duration
}

func (o Options) withDefaults() Options {
	o.RevokeRate = cmp.Or(o.RevokeRate, 1000)
	o.RetryAfter = cmp.Or(o.RetryAfter, 7*time.Second)
	o.CheckpointEvery = cmp.Or(o.CheckpointEvery, 5*time.Minute)
	return o
}

// forever is the expiry of a lease on a member that is not the leader.
const forever = time.Duration(math.MaxInt64)

// Expiry has the leases with their expiry times. On every member it follows the changes of the
// Table. But only the leader decides which leases have expired, so an Expiry has times only between
// Promote and Demote.
//
// All methods are safe for concurrent use. Each takes the current time as an argument; a clock that
// steps back only makes leases live longer. The cost is O(log n) for each lease changed, except for
// methods that visit all leases, such as Promote and IDsByExpiry.
type Expiry struct {
	opts Options

	// base is the origin of all times in items. A duration since base needs less memory than a
	// time.Time. base never changes.
	base time.Time

	mu struct {
		sync.Mutex

		// primary is true between Promote and Demote. Only then are the times in items valid.
		// Otherwise both queues are empty.
		primary   bool
		suspended bool // see Suspend

		// renewed has the leases that were renewed since TakeRenewed. It is nil if no caller wants
		// them.
		renewed map[int64]struct{}

		// leases maps the ID of each lease to its item in arena.
		leases map[int64]itemIndex
		arena  itemArena

		// expire has every lease while primary is set. checkpoints has only the leases for which a
		// checkpoint is scheduled.
		expire      queue
		checkpoints queue
	}
}

// NewExpiry returns an Expiry without leases, for a member that is not the leader yet. now must not
// be later than the time in the first call of a method.
func NewExpiry(opts Options, now time.Time) *Expiry {
	e := &Expiry{opts: opts.withDefaults(), base: now}
	e.mu.leases = make(map[int64]itemIndex)
	e.dropQueues()
	return e
}

// dropQueues empties both queues. The caller must hold e.mu, unless e is not shared yet.
func (e *Expiry) dropQueues() {
	e.mu.expire = queue{kind: expiryQueue, arena: &e.mu.arena}
	e.mu.checkpoints = queue{kind: checkpointQueue, arena: &e.mu.arena}
}

// itemTime converts a time to the time since base, as items store it.
func (e *Expiry) itemTime(now time.Time) time.Duration { return now.Sub(e.base) }

// ApplyChanges applies the changes that a turn has made to the Table. Every member records the
// leases. Only the leader (e.mu.primary) also schedules their expiries and checkpoints.
func (e *Expiry) ApplyChanges(changes []Change, now time.Time) {
	e.mu.Lock()
	defer e.mu.Unlock()

	at := e.itemTime(now)
	for _, c := range changes {
		switch c.Kind {
		case Granted:
			// ReloadLeases also passes grants of leases that already exist. They are replaced.
			e.removeLease(c.Lease.ID)
			index := e.mu.arena.add(item{Lease: c.Lease, expiry: forever, wasRenewed: e.mu.primary})
			e.mu.leases[c.Lease.ID] = index
			if e.mu.primary {
				e.scheduleExpiry(index, saturatingAdd(at, c.Lease.startTTL()))
				e.scheduleCheckpoint(index, at)
			}
		case Revoked:
			e.removeLease(c.Lease.ID)
		case Checkpointed:
			if index, it := e.findLease(c.Lease.ID); it != nil {
				it.RemainingTTL = c.Lease.RemainingTTL
				it.checkpointEnded(it.RemainingTTL) // the checkpoint is no longer in flight
				if e.mu.primary {
					e.scheduleCheckpoint(index, at)
				}
			}
		}
	}
}

// ReloadLeases replaces all leases with those in loaded, which has a grant for each lease of a new
// Table. It is called after a snapshot of another member has replaced the Table.
func (e *Expiry) ReloadLeases(loaded []Change, now time.Time) {
	known := make(map[int64]bool, len(loaded))
	for _, c := range loaded {
		known[c.Lease.ID] = true
	}

	e.mu.Lock()
	for id := range e.mu.leases {
		if !known[id] {
			e.removeLease(id)
		}
	}
	e.mu.Unlock()

	e.ApplyChanges(loaded, now)
}

// findLease returns the item of a lease and its index in the arena. The item is nil if there is no
// such lease. The caller must hold e.mu.
func (e *Expiry) findLease(id int64) (itemIndex, *item) {
	index, ok := e.mu.leases[id]
	if !ok {
		return 0, nil
	}
	return index, e.mu.arena.itemAt(index)
}

// removeLease removes a lease from the queues and from the arena, if it exists. The caller must
// hold e.mu.
func (e *Expiry) removeLease(id int64) {
	index, it := e.findLease(id)
	if it == nil {
		return
	}
	delete(e.mu.leases, id)
	e.mu.expire.remove(index)
	e.mu.checkpoints.remove(index)
	e.mu.arena.remove(index)
}

// scheduleExpiry sets the expiry of a lease and queues the lease for that time. The caller must
// hold e.mu.
func (e *Expiry) scheduleExpiry(index itemIndex, expiry time.Duration) {
	e.mu.arena.itemAt(index).expiry = expiry
	e.mu.expire.scheduleItem(index, expiry)
}

// scheduleCheckpoint schedules the next checkpoint of a lease, CheckpointEvery after the time at. A
// lease with less time left needs none. The caller must hold e.mu.
func (e *Expiry) scheduleCheckpoint(index itemIndex, at time.Duration) {
	if e.mu.arena.itemAt(index).startTTL() > e.opts.CheckpointEvery {
		e.mu.checkpoints.scheduleItem(index, saturatingAdd(at, e.opts.CheckpointEvery))
		return
	}
	e.mu.checkpoints.remove(index)
}

// saturatingAdd adds without overflow, which a lease with a time to live of MaxTTL would cause:
// that is 97 % of the largest Duration.
func saturatingAdd(at, d time.Duration) time.Duration {
	if at > forever-1-d {
		return forever - 1
	}
	return at + d
}

// Promote sets the expiry times of all leases when this member has become the leader. Each lease
// gets the remaining time of its last checkpoint, or its whole time to live if it has no
// checkpoint. extend is added to make up for the time without a leader, in which clients could not
// renew their leases.
//
// Leases with the same time to live would now all expire at once. So if there are at least
// RevokeRate leases, some may get more time, which spreads their revocations (see spreadExpiries).
func (e *Expiry) Promote(now time.Time, extend time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()

	e.mu.primary = true
	e.scheduleAll(now, extend)
}

// Suspend stops or resumes the time of all leases. At a site that accepts no renewals, no lease
// expires or gets a checkpoint. Afterwards the times begin anew, as after Promote.
func (e *Expiry) Suspend(suspended bool, now time.Time, extend time.Duration) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if e.mu.suspended && !suspended && e.mu.primary {
		e.scheduleAll(now, extend)
	}
	e.mu.suspended = suspended
}

// scheduleAll begins the time of each lease at now plus extend. e.mu is held.
func (e *Expiry) scheduleAll(now time.Time, extend time.Duration) {
	e.dropQueues()

	at := e.itemTime(now)
	all := make([]leaseExpiry, 0, len(e.mu.leases))
	for id, index := range e.mu.leases {
		it := e.mu.arena.itemAt(index)
		it.pendingCheckpoints, it.clearing = 0, false // checkpoints from earlier terms are applied by now, or lost
		it.wasRenewed = false
		expiry := saturatingAdd(saturatingAdd(at, it.startTTL()), extend)
		all = append(all, leaseExpiry{expiry: expiry, id: id, index: index})
	}

	slices.SortFunc(all, leaseExpiry.compare)
	// With fewer than RevokeRate leases in all, the rate cannot be exceeded.
	if len(all) >= e.opts.RevokeRate {
		e.spreadExpiries(all)
	}

	// Queue the leases in the order of their expiry. That is fast, because the heap then needs no
	// reordering.
	for _, l := range all {
		e.scheduleExpiry(l.index, l.expiry)
		e.scheduleCheckpoint(l.index, at)
	}
}

// spreadExpiries delays expiries so that, on average, leases expire at no more than three quarters
// of RevokeRate. The rest of the rate is for leases that are granted or renewed later. The slice
// all must not be empty, and must be sorted by expiry. It is changed in place, and remains sorted.
// The algorithm is that of etcd's lessor.
//
// A window begins at the expiry of a lease and lasts a second. If too many leases expire in the
// window, the surplus ones are delayed at even intervals, and the window is extended to include
// them.
func (e *Expiry) spreadExpiries(all []leaseExpiry) {
	rate := max(1, 3*e.opts.RevokeRate/4)
	windowStart := all[0].expiry
	windowEnd := saturatingAdd(windowStart, time.Second)
	inWindow := 0 // the number of leases in the window

	for i := range all {
		l := &all[i]
		if l.expiry > windowEnd { // this lease begins a new window
			windowStart, windowEnd = l.expiry, saturatingAdd(l.expiry, time.Second)
			inWindow = 1
			continue
		}

		inWindow++
		if inWindow > rate {
			// At the allowed rate, the leases of the window need this long to expire.
			needed := time.Duration(float64(time.Second) * float64(inWindow) / float64(rate))
			l.expiry = max(l.expiry, saturatingAdd(windowStart, needed))
			windowEnd = max(windowEnd, l.expiry)
		}
	}
}

// Demote drops all expiry times, because this member is no longer the leader.
func (e *Expiry) Demote() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.mu.primary = false
	e.dropQueues()
}

const (
	// RenewLater is the result of RenewAll for a lease that cannot be renewed yet.
	RenewLater int64 = -1

	// RenewalRetry is the time after which the caller should try again to renew a lease whose
	// result was RenewLater.
	RenewalRetry = 50 * time.Millisecond
)

// RenewAll restarts the time to live of several leases. ttls has one result for each ID: the time
// to live in seconds, 0 if the lease does not exist, or RenewLater. RenewLater means that the lease
// is being revoked, or that its checkpoint must be cleared first.
//
// The caller must propose the checkpoints in clearing. Each has 0 seconds, which clears the
// checkpoint of its lease. The only error is ErrNotPrimary.
func (e *Expiry) RenewAll(ids []int64, now time.Time) (ttls []int64, clearing []Checkpoint, err error) {
	ttls = make([]int64, len(ids))
	for i, id := range ids {
		r, err := e.Renew(id, now)
		switch {
		case err == nil && r.ClearCheckpoint:
			clearing = append(clearing, Checkpoint{ID: id})
			ttls[i] = RenewLater
		case err == nil:
			ttls[i] = r.TTL
		case errors.Is(err, ErrExpired), errors.Is(err, ErrClearing):
			ttls[i] = RenewLater
		case errors.Is(err, ErrNotFound):
			ttls[i] = 0
		default:
			return nil, nil, err
		}
	}
	return ttls, clearing, nil
}

// Renewal is the result of a keep-alive.
type Renewal struct {
	// TTL is the renewed time to live, in seconds.
	TTL int64

	// ClearCheckpoint says that the lease has an older checkpoint, which is stored or in flight.
	// From this checkpoint, the next leader would give the lease less time than the client expects.
	// So the caller must propose a checkpoint of 0 seconds, which clears it. It must not answer the
	// client before another call of Renew has succeeded without ClearCheckpoint. (etcd ignores
	// checkpoints in flight.)
	ClearCheckpoint bool
}

// Renew restarts the time to live of a lease. If the result has ClearCheckpoint set, the caller
// must propose a checkpoint of 0 seconds, and must not answer the client yet (see Renewal).
//
// An expired lease can still be renewed until ExpiredLeases has returned it: its keys exist, and
// its client may have sent the keep-alive in time.
//
// Errors: ErrNotPrimary, ErrNotFound, and these two, after which the caller should try again a
// little later:
//   - ErrExpired: ExpiredLeases has returned the lease. It is about to be revoked, and a proposal
//     to revoke cannot be undone.
//   - ErrClearing: an earlier call has set ClearCheckpoint, and the checkpoint of 0 seconds is not
//     applied yet.
func (e *Expiry) Renew(id int64, now time.Time) (Renewal, error) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if !e.mu.primary {
		return Renewal{}, ErrNotPrimary
	}
	index, it := e.findLease(id)
	if it == nil {
		return Renewal{}, ErrNotFound
	}
	if it.isBeingRevoked() {
		return Renewal{}, ErrExpired
	}

	// The expiry is extended even if the client must wait for a checkpoint to be cleared.
	e.scheduleExpiry(index, saturatingAdd(e.itemTime(now), ttlDuration(it.TTL)))
	it.wasRenewed = true
	if e.mu.renewed != nil {
		e.mu.renewed[id] = struct{}{}
	}
	if it.clearing {
		return Renewal{}, ErrClearing
	}

	// If the lease has a checkpoint, this caller must clear it. Further calls get ErrClearing until
	// that is done.
	it.clearing = it.hasCheckpoint()
	return Renewal{TTL: it.TTL, ClearCheckpoint: it.clearing}, nil
}

// RemainingTTL returns the remaining time of a lease, and its granted time to live in seconds. The
// remaining time is negative if the lease has expired but is not revoked yet. Errors:
// ErrNotPrimary, ErrNotFound.
func (e *Expiry) RemainingTTL(id int64, now time.Time) (left time.Duration, granted int64, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if !e.mu.primary {
		return 0, 0, ErrNotPrimary
	}
	_, it := e.findLease(id)
	if it == nil {
		return 0, 0, ErrNotFound
	}
	if e.mu.suspended {
		return ttlDuration(it.TTL), it.TTL, nil
	}
	return it.expiry - e.itemTime(now), it.TTL, nil
}

// ExpiredLeases returns up to limit expired leases, which the caller proposes to revoke. Those that
// expired first come first. If a lease still exists after Options.RetryAfter, it is returned again.
// On a member that is not the leader there are none.
func (e *Expiry) ExpiredLeases(now time.Time, limit int) []int64 {
	e.mu.Lock()
	defer e.mu.Unlock()

	at := e.itemTime(now)
	var ids []int64
	q := &e.mu.expire
	for !e.mu.suspended && len(ids) < limit && len(q.items) > 0 {
		index := q.items[0]
		it := e.mu.arena.itemAt(index)
		if it.dueAt[expiryQueue] > at {
			break
		}

		ids = append(ids, it.ID)

		// Queue the lease again for the retry, but leave it.expiry as it is. Being due later than
		// it expires marks the lease as being revoked (see item.isBeingRevoked).
		//
		// The retry is at least 1 ns away, so that this loop does not meet the lease again.
		q.scheduleItem(index, saturatingAdd(at, max(e.opts.RetryAfter, 1)))
	}
	return ids
}

// IsAnyDue reports whether ExpiredLeases would return a lease at a time, unless it is renewed.
func (e *Expiry) IsAnyDue(at time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	q := &e.mu.expire
	return !e.mu.suspended && len(q.items) > 0 && e.mu.arena.itemAt(q.items[0]).dueAt[expiryQueue] <= e.itemTime(at)
}

// Checkpoint is the remaining time of a lease, in whole seconds rounded up.
type Checkpoint struct {
	ID           int64
	RemainingTTL int64
}

// DueCheckpoints returns up to limit checkpoints that are due, which the caller proposes. A lease
// is due again after Options.CheckpointEvery, even if this checkpoint is lost. On a member that is
// not the leader there are none.
func (e *Expiry) DueCheckpoints(now time.Time, limit int) []Checkpoint {
	e.mu.Lock()
	defer e.mu.Unlock()

	at := e.itemTime(now)
	var due []Checkpoint
	q := &e.mu.checkpoints
	for !e.mu.suspended && len(due) < limit && len(q.items) > 0 {
		index := q.items[0]
		it := e.mu.arena.itemAt(index)
		if it.dueAt[checkpointQueue] > at {
			break
		}

		left := it.expiry - at
		if left <= 0 { // the lease is about to be revoked
			q.remove(index)
			continue
		}

		// The next checkpoint is at least 1 ns away, so that this loop does not meet the lease
		// again.
		q.scheduleItem(index, saturatingAdd(at, max(e.opts.CheckpointEvery, 1)))

		// A lease that was just renewed, or extended past its time to live by Promote, needs no
		// checkpoint.
		if remaining := roundUpSeconds(left); remaining < it.TTL {
			due = append(due, Checkpoint{ID: it.ID, RemainingTTL: remaining})
			it.pendingCheckpoints++ // so that Renew knows of this checkpoint before it is applied
		}
	}
	return due
}

// FinalCheckpoints returns the checkpoints that a leader proposes before it stops, ordered by lease
// ID. Without them, the next leader would restart the whole time to live of each lease. A lease
// needs no checkpoint if it has its whole time left, unless an older checkpoint must be
// overwritten. On a member that is not the leader there are no checkpoints.
//
// A lease of up to CheckpointEvery that was granted or renewed at this leader starts anew, because
// its client may miss a renewal during the stop. An abandoned lease gains that time only once.
func (e *Expiry) FinalCheckpoints(now time.Time) []Checkpoint {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.mu.primary || e.mu.suspended {
		return nil
	}

	at := e.itemTime(now)
	var all []Checkpoint
	for id, index := range e.mu.leases {
		it := e.mu.arena.itemAt(index)

		// An expired lease gets one second, because 0 would mean that it has no checkpoint.
		remaining := max(roundUpSeconds(it.expiry-at), 1)
		if it.wasRenewed && it.expiry > at && ttlDuration(it.TTL) <= e.opts.CheckpointEvery {
			remaining = it.TTL
		}
		hasWholeTTL := remaining >= it.TTL
		hasNoCheckpoint := it.RemainingTTL == 0 && it.pendingCheckpoints == 0
		if hasWholeTTL && hasNoCheckpoint {
			continue
		}

		// remaining can exceed the time to live, because Promote extends leases.
		all = append(all, Checkpoint{ID: id, RemainingTTL: min(remaining, it.TTL)})
		it.pendingCheckpoints++ // so that Renew knows of this checkpoint before it is applied
	}

	slices.SortFunc(all, func(a, b Checkpoint) int { return cmp.Compare(a.ID, b.ID) })
	return all
}

// roundUpSeconds converts to whole seconds. It rounds up, so that no client loses a part of the
// time it was promised.
func roundUpSeconds(left time.Duration) int64 { return 1 + int64((left-1)/time.Second) }

// ClearingCheckpoints returns a checkpoint of 0 seconds for each lease that has a checkpoint stored
// or in flight, but for at most limit leases. A checkpoint of 0 seconds clears the older one. On a
// member that is not the leader, the result is empty.
//
// The leader proposes these checkpoints if another member runs etcd. By default, etcd never clears
// a checkpoint. If that member became the leader, it would renew a lease only for the checkpointed
// time.
func (e *Expiry) ClearingCheckpoints(limit int) []Checkpoint {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.mu.primary {
		return nil
	}

	var due []Checkpoint
	for id, index := range e.mu.leases {
		if len(due) == limit {
			break
		}
		if e.mu.arena.itemAt(index).hasCheckpoint() {
			due = append(due, Checkpoint{ID: id})
		}
	}

	slices.SortFunc(due, func(a, b Checkpoint) int { return cmp.Compare(a.ID, b.ID) })
	return due
}

// CheckpointsDropped records that proposed checkpoints are no longer in flight, because they will
// certainly never be in the log. The caller need not report checkpoints that are lost because this
// member is no longer the leader: Promote assumes that none are in flight.
func (e *Expiry) CheckpointsDropped(checkpoints []Checkpoint) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, c := range checkpoints {
		if _, it := e.findLease(c.ID); it != nil {
			it.checkpointEnded(c.RemainingTTL)
		}
	}
}

// IDsByExpiry returns the IDs of all leases, ordered by remaining time and then by ID. On a member
// that is not the leader they are ordered by ID.
func (e *Expiry) IDsByExpiry() []int64 {
	e.mu.Lock()
	all := make([]leaseExpiry, 0, len(e.mu.leases))
	for id, index := range e.mu.leases {
		l := leaseExpiry{expiry: forever, id: id}
		if e.mu.primary {
			l.expiry = e.mu.arena.itemAt(index).expiry
		}
		all = append(all, l)
	}
	e.mu.Unlock()

	// Sort without the lock, so that renewals do not wait for it.
	slices.SortFunc(all, leaseExpiry.compare)
	ids := make([]int64, len(all))
	for i, l := range all {
		ids[i] = l.id
	}
	return ids
}

// Len returns the number of leases.
func (e *Expiry) Len() int {
	e.mu.Lock()
	defer e.mu.Unlock()
	return len(e.mu.leases)
}

// leaseExpiry is the expiry of a lease and the index of its item. Promote sorts these instead of
// items: with a million leases, sorting takes most of its time.
type leaseExpiry struct {
	expiry time.Duration
	id     int64
	index  itemIndex
}

// compare orders leases by their expiry, and then by ID.
func (l leaseExpiry) compare(m leaseExpiry) int {
	switch {
	case l.expiry < m.expiry:
		return -1
	case l.expiry > m.expiry:
		return 1
	}
	return cmp.Compare(l.id, m.id)
}
