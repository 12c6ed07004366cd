// Package forwarding passes the calls of clients on to another member while this one cannot serve
// them. For that, Forwarder polls the other members, and so knows their faults and round trips.
package forwarding

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// progressInterval is how often a member asks the others for their Progress, and how long it
	// waits for the responses. It has to ask, because raft does not tell a follower how far it
	// lags.
	progressInterval = time.Second

	// lagRounds is the number of intervals within which a member must apply the entries that
	// another one has applied. That time is well below the timeout of a request. A Progress stays
	// valid for the same number of intervals.
	lagRounds = 3

	// watchMoveTime is how long clients have to move their watches to another member.
	watchMoveTime = 5 * time.Second

	// maxRefusals limits how many logged refusals are remembered, because other members choose
	// their text.
	maxRefusals = 16
)

// Slots returns how many calls with a timeout a member forwards at once, given its limit
// of open files. Calls without a timeout get the same number of slots again. Each call takes a
// connection. The upper bound protects an executing member that has a lower limit of open files.
func Slots(openFiles int) int { return min(max(openFiles/16, 8), 64) }

// Progress tells another member whether this one can execute forwarded calls.
type Progress struct {
	Member      uint64 `json:"member"`
	Applied     uint64 `json:"applied"`
	CanServe    bool   `json:"canServe"`
	KnowsLeader bool   `json:"knowsLeader"`

	Faults membership.Faults `json:"faults,omitempty"`

	// Refusal is set if the member is sound, but accepts no calls from the asking member.
	Refusal request.SettingError `json:"refusal,omitempty"`

	// Standing is nil for etcd.
	Standing *Standing `json:"standing,omitempty"`
}

// Config configures a Forwarder.
type Config struct {
	member.Config

	// Stopping is closed when the member begins to stop.
	Stopping <-chan struct{}

	// Slots is the result of Slots.
	Slots int

	// Certificates returns the state of this member's certificates.
	Certificates func() CertificateState

	// IsOutvoted reports whether this member is leaving because a majority has other data.
	IsOutvoted func() bool

	// Damage returns the faults of this member's own files that are known.
	Damage func() membership.Faults

	// Roster has the members. The Forwarder polls its Contacts.
	Roster membership.Roster

	// AskProgress asks another member for its Progress. The result is zero for members of etcd and
	// of older versions.
	AskProgress func(context.Context, membership.Member) (Progress, error)

	// Send sends a call to another member; see Forwarder.Forward.
	Send func(
		context.Context, membership.Member, *request.ForwardedCall, func(int64) error,
	) (request.ForwardedResult, error)
}

// Forwarder decides whether this member passes the calls of its clients on, and to which member.
// It does so while its disk is full, its raft log hangs, or it lags behind a member that has none
// of these troubles. A member also lags if it hears no leader while such a member does. A lag or a
// loss of the leader that all members share is therefore no reason to forward.
//
// Its methods may be called from any goroutine.
type Forwarder struct {
	cfg Config

	// view is the result of the last round of Run. Only Run replaces it.
	view atomic.Pointer[forwardingView]

	// answers has the answers of the last round by member ID. A stored map never changes.
	answers atomic.Pointer[map[uint64]Progress]

	// roundTrips has the durations of the polls.
	roundTrips roundTrips

	// shown is the index of the newest log entry whose effect a client may have seen in a forwarded
	// response. It only grows.
	shown atomic.Uint64

	// written is like shown, but only for acknowledged writes of keys.
	written atomic.Uint64

	// timedSlots and untimedSlots are semaphores with one element for each call in flight. Calls
	// without a timeout have their own slots, so that they cannot starve the others.
	timedSlots, untimedSlots chan struct{}

	// listSlots keeps lists from taking all timedSlots, which keep-alives and writes need too.
	listSlots chan struct{}

	mu struct {
		sync.Mutex

		// logged has the refusals that were logged, at most maxRefusals.
		logged []request.SettingError
	}
}

// forwardingView is the result of one round of Run. It is immutable once it is published.
type forwardingView struct {
	// targets are the members that can execute calls, the best one first.
	targets []target

	// lags is true if this member lags behind a sound member; see the methods of lagDetector.
	lags bool

	// following ends when this member stops following the cluster's changes while another member
	// continues. abandon cancels it.
	following context.Context
	abandon   context.CancelFunc

	// abandoned is the time at which following ended, or zero.
	abandoned time.Time
}

// target is a sound member: one that can serve forwarded calls, or whose only obstacle is that it
// refuses the calls of the local member. age is the number of rounds since it sent progress.
type target struct {
	member   membership.Member
	progress Progress
	age      int
}

// hearsLeader reports whether the target has answered in the last round that it hears a leader.
func (t target) hearsLeader() bool { return t.age == 0 && t.progress.KnowsLeader }

// New returns a Forwarder that forwards nothing until Run has found a target.
func New(c Config) *Forwarder {
	f, v := &Forwarder{cfg: c}, &forwardingView{}
	f.timedSlots, f.untimedSlots = make(chan struct{}, c.Slots), make(chan struct{}, c.Slots)
	f.listSlots = make(chan struct{}, (c.Slots+1)/2)
	v.following, v.abandon = context.WithCancel(context.Background())
	f.view.Store(v)
	f.answers.Store(new(map[uint64]Progress)) // nil until the first round
	return f
}

// Run compares this member with the others until ctx ends. Each round publishes a new
// forwardingView, and logs when forwarding begins or ends.
func (f *Forwarder) Run(ctx context.Context) error {
	var lag lagDetector
	var sound []target     // the result of findTargets in the latest round
	wasForwarding := false // the result of IsForwarding that was logged last

	round := func(time.Time) {
		previous := f.view.Load()
		sound = f.findTargets(ctx, sound)
		view := f.nextView(previous, sound, &lag)
		f.view.Store(view)

		// Log the members that refuse calls, but only while this member has a reason to forward.
		for _, t := range sound {
			if t.progress.Refusal != "" && f.isTroubled(view) {
				f.logRefusal(t.member, t.progress.Refusal)
			}
		}

		// Log a change, except during a stop: the end of ctx may have cut this round short.
		if forwarding := f.IsForwarding(); forwarding != wasForwarding && ctx.Err() == nil {
			wasForwarding = forwarding
			f.logChange(forwarding)
		}
	}

	round(time.Now())
	deadline.Every(ctx, progressInterval, round)
	return nil
}

// nextView returns the view that follows previous: which members can take forwarded calls, and
// whether this member lags. sound has the other members that can serve forwarded calls, or could if
// they did not refuse this member's calls.
//
// nextView also records the applied indexes in lag, which compares them with those of earlier
// calls. If this member no longer receives the cluster's changes, nextView cancels the context that
// Following returns.
func (f *Forwarder) nextView(previous *forwardingView, sound []target, lag *lagDetector) *forwardingView {
	next := *previous // a copy, because a published view is immutable
	next.targets = slices.DeleteFunc(slices.Clone(sound), func(t target) bool { return !t.progress.CanServe })

	// Compare with all sound members, also with those that refuse forwarded calls and so are not in
	// next.targets. They can still show that this member lags, and can still serve watches.
	var highestApplied uint64
	for _, t := range sound {
		highestApplied = max(highestApplied, t.progress.Applied)
	}
	lags, isStuck := lag.record(f.cfg.State.AppliedIndex(), highestApplied)
	isCut := lag.recordContact(HearsLeader(f.cfg.Consensus.Status()), sound)
	next.lags = lags || isCut

	// This member is left behind if it receives no changes while a sound member continues. Either
	// it lags and has applied nothing for lagRounds (isStuck), or its disk is full.
	leftBehind := len(sound) > 0 && (isStuck || f.cfg.Disks.IsLeftBehind())
	next.setLeftBehind(leftBehind)
	return &next
}

// setLeftBehind cancels v.following when this member is left behind, and replaces it with a new
// context when this member follows the cluster again. v must not be published yet.
func (v *forwardingView) setLeftBehind(leftBehind bool) {
	wasLeftBehind := !v.abandoned.IsZero()
	switch {
	case leftBehind && !wasLeftBehind:
		v.abandoned = time.Now()
		v.abandon()
	case !leftBehind && wasLeftBehind:
		v.abandoned = time.Time{}
		v.following, v.abandon = context.WithCancel(context.Background())
	}
}

func (f *Forwarder) logChange(forwards bool) {
	if !forwards {
		f.cfg.Logger.Info("this member no longer forwards the requests of its clients")
		return
	}
	f.cfg.Logger.Warn(
		"this member forwards the requests of its clients to another member; check its disk and its network",
		zap.Bool("disk-full", f.cfg.Disks.IsHalted()), zap.Bool("disk-stalled", f.cfg.Consensus.Status().DiskStalled),
		zap.Uint64("applied-index", f.cfg.State.AppliedIndex()))
}

// logRefusal logs each reason once.
func (f *Forwarder) logRefusal(m membership.Member, reason request.SettingError) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.mu.logged) >= maxRefusals || slices.Contains(f.mu.logged, reason) {
		return
	}
	f.mu.logged = append(f.mu.logged, reason)
	f.cfg.Logger.Warn("cannot forward requests to another member", zap.String("member", m.Name), zap.Error(reason))
}

// findTargets asks the contacts for their progress, and returns the sound ones, best first. A
// member is sound if it can serve forwarded calls, or if the only obstacle is that it refuses the
// calls of the local member (Progress.Refusal). previous is the result of the last round. A member
// in previous that does not answer is kept until its progress is lagRounds rounds old.
func (f *Forwarder) findTargets(ctx context.Context, previous []target) []target {
	ctx, cancel := context.WithTimeout(ctx, progressInterval)
	defer cancel()

	members := f.cfg.Roster.Contacts()
	targets, hasAnswered := make([]target, len(members)), make([]bool, len(members))
	chans.Each(members, func(i int, m membership.Member) {
		asked := time.Now()
		progress, err := f.cfg.AskProgress(ctx, m)
		if err == nil {
			f.roundTrips.add(m.ID, time.Since(asked))
			targets[i], hasAnswered[i] = target{member: m, progress: progress}, true
			return
		}

		// The member does not answer. If it was no target before, its element stays zero, and
		// rankTargets removes that element.
		if at := slices.IndexFunc(previous, func(t target) bool { return t.member.ID == m.ID }); at >= 0 {
			targets[i] = previous[at]
			targets[i].age++
		}
	})
	f.roundTrips.retain(members)

	answers := map[uint64]Progress{}
	for i, t := range targets {
		if hasAnswered[i] {
			answers[t.member.ID] = t.progress
		}
	}
	f.answers.Store(&answers)
	return rankTargets(targets)
}

// rankTargets removes the unusable targets and sorts the others, in place. A target is unusable if
// it is not sound (see target), if its progress is from another member, or if that progress is at
// least lagRounds rounds old.
//
// The best target comes first. Members that know a leader are preferred, then undamaged ones, then
// those with newer progress, then those with a higher applied index.
func rankTargets(targets []target) []target {
	targets = slices.DeleteFunc(targets, func(t target) bool {
		isSound := t.progress.CanServe || t.progress.Refusal != ""
		// After a replacement, another member may answer at the same URL.
		isOtherMember := t.progress.Member != t.member.ID
		return !isSound || isOtherMember || t.age >= lagRounds
	})

	leaderRank := func(t target) int {
		if t.progress.KnowsLeader {
			return 0
		}
		return 1
	}
	slices.SortFunc(targets, func(a, b target) int {
		return cmp.Or(
			cmp.Compare(leaderRank(a), leaderRank(b)),
			cmp.Compare(a.progress.Faults&membership.Damaged, b.progress.Faults&membership.Damaged),
			cmp.Compare(a.age, b.age),
			cmp.Compare(b.progress.Applied, a.progress.Applied),
		)
	})
	return targets
}

// lagDetector has the applied indexes of the last rounds, oldest first. It counts rounds instead of
// time, so that a suspended process has time to catch up.
type lagDetector struct {
	rounds [lagRounds]struct{ own, best uint64 }

	// cutRounds counts the consecutive rounds in which only other members have heard a leader.
	cutRounds int
}

// record records the applied index of this member and the highest one of the sound members. lags
// says that this member lacks entries that a sound member had applied lagRounds ago. isStuck says
// that this member lags, and has also applied nothing since that round.
func (d *lagDetector) record(own, best uint64) (lags, isStuck bool) {
	oldest := d.rounds[0]
	copy(d.rounds[:], d.rounds[1:])
	d.rounds[lagRounds-1].own, d.rounds[lagRounds-1].best = own, best

	lags = own < oldest.best
	return lags, lags && own == oldest.own
}

// recordContact records whether this member hears a leader. It reports whether a sound member has
// heard one instead since lagRounds ago. This member then lags, even if no write shows that.
func (d *lagDetector) recordContact(hears bool, sound []target) (isCut bool) {
	otherHears := slices.ContainsFunc(sound, target.hearsLeader)
	if hears || !otherHears {
		d.cutRounds = 0
		return false
	}
	d.cutRounds++
	return d.cutRounds > lagRounds
}

// HearsLeader reports whether a member leads, or knows a leader that is not silent.
func HearsLeader(st consensus.Status) bool { return st.Lead != 0 && !st.LeaderSilent }

// isTroubled reports whether this member has a reason to forward calls: it lags, or its disk is
// full or stalled.
func (f *Forwarder) isTroubled(v *forwardingView) bool {
	return v.lags || f.cfg.Disks.IsHalted() || f.cfg.Consensus.Status().DiskStalled
}

// IsForwarding reports whether this member cannot serve calls that need the log, and another can.
func (f *Forwarder) IsForwarding() bool {
	v := f.view.Load()
	return len(v.targets) > 0 && f.isTroubled(v)
}

// MayHaveUndamagedVoter reports whether there is another voter that is not known to be damaged. It
// may be starting, or may not have been asked yet.
func (f *Forwarder) MayHaveUndamagedVoter() bool {
	st := f.cfg.Consensus.Status()
	return slices.ContainsFunc(st.Voters, func(id uint64) bool {
		return id != st.ID && f.FaultsOf(id)&membership.Damaged == 0
	})
}

// IsCutFromLeader reports whether this member forwards calls, and hears no leader. Otherwise it can
// pass renewals of leases to the leader itself, which is faster.
func (f *Forwarder) IsCutFromLeader() bool {
	return f.IsForwarding() && !HearsLeader(f.cfg.Consensus.Status())
}

// ForwardsToLeader reports whether this member forwards calls, and these can reach a leader: this
// member knows one, or the best target heard one in the last round.
func (f *Forwarder) ForwardsToLeader() bool {
	v := f.view.Load()
	if len(v.targets) == 0 || !f.isTroubled(v) {
		return false
	}
	return f.cfg.Consensus.Status().Lead != 0 || v.targets[0].hearsLeader()
}

// MissingIndex returns a log entry that this member has not applied, although a client may have
// seen its effect in a forwarded response. It returns 0 if there is none.
func (f *Forwarder) MissingIndex() uint64 {
	if shown := f.shown.Load(); shown > f.cfg.State.AppliedIndex() {
		return shown
	}
	return 0
}

// LacksWrite reports whether this member has acknowledged a forwarded write of keys that it has not
// applied. Its data is then older than a client of etcd can expect. A read replica is exempt,
// because its purpose is to serve reads while it is cut off.
func (f *Forwarder) LacksWrite() bool {
	written := f.written.Load()
	return written != 0 && written > f.cfg.State.AppliedIndex() && f.cfg.Roster.Role() != membership.Replica
}

// Following returns a context that is cancelled while this member receives no changes and another
// member does.
func (f *Forwarder) Following() context.Context { return f.view.Load().following }

// IsMovingWatches reports whether the context of Following has ended less than watchMoveTime ago.
func (f *Forwarder) IsMovingWatches() bool {
	v := f.view.Load()
	// Run ends the context before it publishes the time.
	return v.following.Err() != nil && (v.abandoned.IsZero() || time.Since(v.abandoned) < watchMoveTime)
}

// Lacks reports whether this member has not applied a log entry, and waiting for it is useless.
// That is so if the member lags, or its disk is full or stalled.
func (f *Forwarder) Lacks(index uint64) bool {
	return index > f.cfg.State.AppliedIndex() && f.isTroubled(f.view.Load())
}

// Progress returns the progress of this member, given all its faults.
func (f *Forwarder) Progress(faults membership.Faults) Progress {
	st := f.cfg.Consensus.Status()
	return Progress{
		Member: st.ID, Applied: f.cfg.State.AppliedIndex(), KnowsLeader: HearsLeader(st),
		Faults: faults, CanServe: faults.Allow(membership.TakesForwarded), Standing: f.standing(&st),
	}
}

// Forward has another member execute a call. It tries the next member only if the call has
// certainly had no effect, so it takes effect at most once. reserve is called with the size of the
// response before it is read.
//
// request.ErrNotForwarded and request.ErrNoSlot mean that the call has had no effect. After any
// other error, including one of reserve, it may have had one.
func (f *Forwarder) Forward(
	ctx context.Context, call *request.ForwardedCall, reserve func(bytes int64) error,
) (request.ForwardedResult, error) {
	// A burst of lists waits here as it would for memory, before the timeouts of its calls begin.
	if call.IsList {
		if err := takeSlot(ctx, f.listSlots, request.MaxMemoryWait); err != nil {
			return request.ForwardedResult{}, err
		}
		defer func() { <-f.listSlots }()
	}

	ctx, cancel := f.limitCall(ctx, call.MayWait)
	defer cancel()

	// Take a slot. Calls without a timeout have their own slots, so that they cannot starve the
	// others.
	slots := f.timedSlots
	if call.MayWait {
		slots = f.untimedSlots
	}
	if err := takeSlot(ctx, slots, f.cfg.RequestTimeout); err != nil {
		return request.ForwardedResult{}, err
	}
	defer func() { <-slots }()

	for _, t := range f.view.Load().targets {
		res, err := f.cfg.Send(ctx, t.member, call, reserve)
		if refusal, ok := errors.AsType[request.SettingError](err); ok {
			f.logRefusal(t.member, refusal)
		}
		if errors.Is(err, request.ErrNotForwarded) || (err == nil && res.IsUnreadable()) {
			continue
		}

		// The response may reflect entries that this member has not applied. A later serializable
		// read must not return older data. So record the other member's applied index: such reads
		// are then forwarded until this member has reached it (see MissingIndex).
		//
		// Besides naming an entry to wait for, a MinIndex above 0 marks the two kinds of calls that
		// do not raise the recorded index:
		//   - Serializable reads. Otherwise this member might never catch up while writes continue.
		//   - Lookups of a token's user, which show the client no data.
		isExempt := call.MinIndex != 0
		if err == nil && !isExempt {
			raiseIndex(&f.shown, res.Applied)
		}
		if isAcknowledged := err == nil && res.Code == 0; isAcknowledged && call.WritesKeys {
			raiseIndex(&f.written, res.Applied)
		}
		return res, err
	}
	return request.ForwardedResult{}, request.ErrNotForwarded
}

// takeSlot adds an element to a semaphore. It returns request.ErrNoSlot after the timeout.
func takeSlot(ctx context.Context, slots chan<- struct{}, timeout time.Duration) error {
	select {
	case slots <- struct{}{}:
		return nil
	case <-time.After(timeout):
		return request.ErrNoSlot
	case <-ctx.Done():
		return ctx.Err()
	}
}

// limitCall returns the context for a forwarded call, usually with a timeout. If mayWait is set,
// the context has no timeout, and ends when this member begins to stop.
func (f *Forwarder) limitCall(ctx context.Context, mayWait bool) (context.Context, context.CancelFunc) {
	if !mayWait {
		// Wait longer than the executing member does, so that its timeout comes first. The error of
		// that member names the cause.
		return context.WithTimeout(ctx, f.cfg.RequestTimeout+2*f.cfg.ElectionTimeout)
	}

	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		select {
		case <-f.cfg.Stopping:
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

// raiseIndex sets v to index, unless v is higher.
func raiseIndex(v *atomic.Uint64, index uint64) {
	for {
		if old := v.Load(); index <= old || v.CompareAndSwap(old, index) {
			return
		}
	}
}
