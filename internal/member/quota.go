package member

import (
	"context"
	"errors"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// largeQuota is the quota in bytes above which etcd logs a warning.
const largeQuota = 8 << 30

// Quota refuses writes while space is short. It raises the NOSPACE alarm when this member's live
// bytes reach the limit. The alarm then makes the state refuse writes on all members.
type Quota struct {
	Config

	// propose proposes a request about the alarm and returns when that is applied.
	propose func(context.Context, *pb.InternalRaftRequest) error
	marker  *AlarmMarker

	// grown is the channel of Grown, and has capacity 1. addedAtWake is mvcc.View.AddedBytes
	// at its last signal. Only the applier uses it.
	grown       chan struct{}
	addedAtWake int64

	// wake makes Run raise the alarm if the store has no room for a write of this cost. It gets a
	// value when a write has exceeded the quota, and when raiseAlarm has abandoned a proposal because
	// its context ended. It has capacity 1.
	wake chan int64

	mu struct {
		sync.Mutex

		// raising is closed when the proposal in flight has ended. It is nil if there is none.
		raising chan struct{}
	}
}

// newQuota returns the quota of a member, and logs it.
func newQuota(c Config, marker *AlarmMarker, propose func(context.Context, *pb.InternalRaftRequest) error) *Quota {
	q := &Quota{
		Config: c, propose: propose, marker: marker, grown: make(chan struct{}, 1), wake: make(chan int64, 1),
	}
	q.logStart()
	return q
}

// Limit returns the quota for live bytes. A negative value means no limit.
func (q *Quota) Limit() int64 { return q.Live.Load().QuotaBytes }

// enforcedLimit is Limit for a voter. A member without a vote must not stop the cluster's writes,
// so it has no limit.
func (q *Quota) enforcedLimit() int64 {
	if q.Consensus.Status().IsLearner {
		return -1
	}
	return q.Limit()
}

// SpaceOf returns how much of the quota a view uses.
func (q *Quota) SpaceOf(v *state.View) retention.Space {
	return retention.Space{Quota: q.Limit(), Used: v.QuotaBytes, History: v.KV.HistoryBytes()}
}

// wakesPerQuota is how often grown is signalled while one quota is written.
const wakesPerQuota = 200

// noteTurn follows the growth of the store and the end of the alarm. The applier calls it.
func (q *Quota) noteTurn(turn *state.ApplyResult) {
	added := turn.View.KV.AddedBytes() // a snapshot resets it
	if added < q.addedAtWake || added-q.addedAtWake > q.Limit()/wakesPerQuota && q.Limit() > 0 {
		q.addedAtWake = added
		chans.Wake(q.grown)
	}
	q.noteEndedAlarm(turn)
}

// logStart logs the quota at the start of the member, with etcd's messages.
func (q *Quota) logStart() {
	limit := q.Limit()
	size := zap.Int64("quota-size-bytes", limit)
	switch {
	case limit < 0:
		q.Logger.Info("disabled backend quota", size)
		return
	case limit > largeQuota:
		q.Logger.Warn("quota exceeds the maximum value", size, zap.Int64("quota-maximum-size-bytes", largeQuota))
	}
	q.Logger.Info("enabled backend quota", size)
}

// ampleQuota is how many bytes of the quota must be left to admit a write on the non-blocking path.
// It is larger than all writes in flight together. So none of them exceeds the quota and has to
// wait for the alarm.
const ampleQuota = 256 << 20

// Admit checks that the quota and the members' disks have room for a write.
//
// Full disks can stop all writes, even those that add no data. Admit then returns
// request.ErrNoLeader if writes will resume when disconnected members reconnect, and otherwise
// state.ErrNoSpace.
//
// A write that adds data also gets state.ErrNoSpace if it exceeds the quota, or if no majority of
// the members has room for it. If the quota is the reason, Admit first raises this member's alarm.
//
// If ctx must not block, Admit accepts a write that adds data only if the disks have room and more
// than ampleQuota bytes of the quota would remain. Otherwise it returns request.ErrWouldBlock, and
// the caller must call Admit again with a context that may block.
func (q *Quota) Admit(ctx context.Context, req *pb.InternalRaftRequest) error {
	switch {
	case q.Disks.AreFilesGone():
		return request.ErrFilesGone
	case q.Disks.RefusesUntilReconnect():
		return request.ErrNoLeader // unlike ErrNoSpace, it tells clients that the trouble may pass
	case q.Disks.RefusesAll():
		return state.ErrNoSpace
	}

	cost := state.EstimateCost(req)
	if cost == 0 {
		return nil // the request adds no data
	}

	// The non-blocking path only accepts writes. It leaves a possible refusal to a second call,
	// which may have to wait for the quota's alarm. That call also handles disks without room,
	// because it checks the quota first. The margin ampleQuota covers the other writes in flight,
	// which QuotaBytes does not count yet.
	if !request.MayBlock(ctx) {
		if q.Disks.RefusesData() || state.ExceedsQuota(q.State.ChargedBytes(), cost+ampleQuota, q.enforcedLimit()) {
			return request.ErrWouldBlock
		}
		return nil
	}

	// The alarm comes first, because raising it brings an outdated state up to date.
	q.raiseAlarm(ctx, cost, q.ownAlarmRaised)
	if state.ExceedsQuota(q.State.ChargedBytes(), cost, q.enforcedLimit()) || q.Disks.RefusesData() {
		return state.ErrNoSpace
	}
	return nil
}

// deservesAlarm reports whether the store is so full that a write of this cost raises the alarm.
//
// The cost of a transaction with many small puts is about 30 times its size. With limits by prefix,
// the store must really be full, or a tenant could stop all others with one refused request.
func (q *Quota) deservesAlarm(cost int64) bool {
	if settings := q.Live.Load(); settings.PrefixLimits != nil {
		cost = min(cost, int64(settings.MaxRequestBytes))
	}
	return state.ExceedsQuota(q.State.ChargedBytes(), cost, q.enforcedLimit())
}

// reportExceeded reports that an applied write has exceeded the quota. The write may be long past,
// so its cost does not count: the store must be full even for the smallest one. It never blocks.
func (q *Quota) reportExceeded() { q.raiseLater(1) }

// raiseLater leaves the alarm for a write of this cost to Run. It never blocks.
func (q *Quota) raiseLater(cost int64) {
	select {
	case q.wake <- cost:
	default:
	}
}

// Run raises the alarm after reportExceeded. The proposer of the write cannot be relied on to do
// so: it may have timed out or be another member. Run also retries a proposal that raiseAlarm has
// abandoned.
func (q *Quota) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case cost := <-q.wake:
			q.raiseAlarm(ctx, cost, q.anyAlarmRaised)
		}
	}
}

// ownAlarmRaised reports whether this member has raised the alarm.
func (q *Quota) ownAlarmRaised() bool { return q.State.Alarms().IsRaised(q.MemberID, alarm.NoSpace) }

// anyAlarmRaised reports whether any member has raised the alarm.
func (q *Quota) anyAlarmRaised() bool { return q.State.Alarms().NoSpace }

// raiseAlarm proposes this member's NOSPACE alarm if a write of this cost deserves it, and waits
// until the proposal or ctx has ended. Concurrent calls share one proposal. It does nothing if
// isRaised returns true. With isRaised, the caller chooses whether the alarm of another member is
// enough (anyAlarmRaised) or not (ownAlarmRaised).
func (q *Quota) raiseAlarm(ctx context.Context, cost int64, isRaised func() bool) {
	isDue := func() bool { return q.deservesAlarm(cost) && !isRaised() }
	if !isDue() {
		return
	}

	// The first caller proposes the alarm. The others wait for its proposal.
	q.mu.Lock()
	if inFlight := q.mu.raising; inFlight != nil {
		q.mu.Unlock()
		select {
		case <-inFlight:
		case <-ctx.Done():
		}
		return
	}
	raising := make(chan struct{})
	q.mu.raising = raising
	q.mu.Unlock()

	var abandoned bool // ctx has ended before the proposal had a result
	defer func() {
		q.mu.Lock()
		q.mu.raising = nil
		q.mu.Unlock()
		close(raising)

		// An abandoned proposal may not have raised the alarm, and the waiting callers make none of
		// their own. So Run tries again. It is woken only after q.mu.raising is cleared, or it
		// would wait for the abandoned proposal instead of making a new one.
		if abandoned {
			q.raiseLater(cost)
		}
	}()
	abandoned = q.proposeAlarm(ctx, isDue)
}

// proposeAlarm proposes this member's NOSPACE alarm and waits until it is applied. abandoned is
// true if ctx has ended before the proposal had a result.
//
// A member that replays or catches up passes through states in which the store was full. So only
// the present state decides whether the alarm is due.
func (q *Quota) proposeAlarm(ctx context.Context, isDue func() bool) (abandoned bool) {
	err := q.awaitPresent(ctx)
	applied := q.State.AppliedIndex()
	if err == nil {
		err = q.Barrier.Wait(ctx) // the marker names the index
	}
	if err == nil && isDue() {
		q.Logger.Warn("message exceeded backend quota; raising alarm",
			zap.Int64("quota-size-bytes", q.Limit()), zap.Int64("live-bytes", q.State.QuotaBytes()))
		q.marker.set(applied) // first, so that a crash leaves no alarm without it
		err = q.propose(ctx, q.alarmRequest(pb.AlarmRequest_ACTIVATE))
	}

	switch {
	case err == nil || errors.Is(err, consensus.ErrStopped):
		// The alarm is raised or not due, or the member is stopping. None needs a retry.
	case ctx.Err() != nil:
		return true
	default:
		q.Logger.Warn("could not raise the NOSPACE alarm; the next write that exceeds the quota retries it",
			zap.Error(err))
	}
	return false
}

// awaitPresent returns when this member has applied all entries that precede the call. It passes a
// request through the log, which also follows a proposal of the alarm that has timed out.
func (q *Quota) awaitPresent(ctx context.Context) error {
	return q.propose(ctx, q.alarmRequest(pb.AlarmRequest_GET))
}

// alarmRequest returns a request about this member's NOSPACE alarm.
func (q *Quota) alarmRequest(action pb.AlarmRequest_AlarmAction) *pb.InternalRaftRequest {
	return &pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{
		Action: action, MemberID: q.MemberID, Alarm: pb.AlarmType_NOSPACE,
	}}
}

// Grown returns a channel that receives when writes have used so much of the quota that a
// compaction by size may be due.
func (q *Quota) Grown() <-chan struct{} { return q.grown }
