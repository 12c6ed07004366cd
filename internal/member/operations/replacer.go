package operations

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// replaceCheckInterval is how often the leader looks for lost voters.
	replaceCheckInterval = time.Second

	// vacancyTime is how long the place of a lost voter stays free for a machine that waits to join
	// the cluster. After that, a new member at the address of the lost one gets the place.
	vacancyTime = 10 * time.Second
)

// Replacer replaces lost voters while this member leads; see membership.Replacement. It keeps the
// times of the losses only in memory, not in the log. So each leader counts anew. It replaces no
// voter while the cluster has members of etcd.
//
// Only the goroutine of Run uses the unexported fields.
type Replacer struct {
	*Operator

	// After is how long a voter must have been disconnected from the leader before it is replaced.
	After time.Duration

	// NeedsSnapshot reports whether a member runs, but lacks entries that the log no longer has.
	NeedsSnapshot func(id uint64) bool

	// IsCopying reports whether a member makes progress with a copy of the data, as in a repair.
	IsCopying func(id uint64) bool

	// lostSince has the time at which this leader first saw each voter disconnected.
	lostSince map[uint64]time.Time

	// vacantSince is when this leader began to wait for a joining machine to become the lost
	// voter's successor. It is zero unless the next step of the replacement adds a learner.
	vacantSince time.Time

	// lost is the ID of the voter that is being replaced. successor is the ID of the learner that
	// takes its place. Followers track them too. So the next leader can promote the learner if this
	// one fails right after it has removed the lost voter.
	lost, successor uint64

	// matches and previousMatches are the results of Operator.Matches at the last two checks.
	// matches is reset to nil while this member does not lead or has nothing to replace, and after
	// it has made any membership change but a removal.
	matches, previousMatches map[uint64]uint64

	logged string // the last logged error of this replacement
}

// Run replaces lost voters until ctx ends.
func (r *Replacer) Run(ctx context.Context) error {
	deadline.Every(ctx, replaceCheckInterval, func(time.Time) {
		// Followers call findBegun too, because it keeps r.lost and r.successor current.
		begun := r.findBegun(r.appliedMembers())
		if !r.Role.IsLeader() {
			// Forget what this member has measured as the leader. Each leader counts anew.
			r.lostSince, r.matches, r.vacantSince = nil, nil, time.Time{}
			return
		}

		// Use the current time, because the time of the tick is old if the last check was slow.
		checkCtx, cancel := context.WithTimeout(ctx, r.RequestTimeout)
		defer cancel()
		err := r.check(checkCtx, time.Now(), begun)

		if err == nil || isUsualDuringReplacement(err) {
			return
		}
		if ctx.Err() != nil { // Run is ending
			return
		}

		// The same error may recur at every check, so log it only when it changes.
		if err.Error() != r.logged {
			r.logged = err.Error()
			r.Logger.Warn("cannot replace a lost member at the moment", zap.Error(err))
		}
	})
	return nil
}

// isUsualDuringReplacement reports whether an error of check is a normal part of a replacement, and
// so not worth a log line.
func isUsualDuringReplacement(err error) bool {
	return errors.Is(err, membership.ErrReplaced) ||
		errors.Is(err, membership.ErrLearnerNotReady) ||
		errors.Is(err, membership.ErrOvertaken) ||
		errors.Is(err, membership.ErrNotLost)
}

// check makes the membership changes that are due to replace a lost voter. task is the replacement
// in progress, or zero if there is none. The error says why the next change is not possible.
func (r *Replacer) check(ctx context.Context, now time.Time, task membership.Replacement) error {
	// Begin to replace a lost voter only if no replacement is in progress. findLost runs in any
	// case, because it records since when voters are disconnected.
	lost := r.findLost(now)
	task.Lost = cmp.Or(task.Lost, lost)
	if task.Lost == 0 { // no voter is to be replaced, so forget the state of the last replacement
		r.matches, r.vacantSince, r.logged = nil, time.Time{}, ""
		return nil
	}

	members, err := r.members(ctx)
	if err != nil {
		return err
	}

	// The matches say up to which index each member has the log. Read them after the members, so
	// that they show which members have the latest membership change.
	matches, err := r.Matches(ctx)
	if err != nil {
		return err
	}

	// The member that is being replaced counts as running if its match has risen since the previous
	// check. So a decision needs the matches of two checks in a row. If r.matches was reset, this
	// check only records them.
	r.previousMatches, r.matches = r.matches, matches
	lacksPrevious, hasLostLeadership := r.previousMatches == nil, matches == nil
	if lacksPrevious || hasLostLeadership {
		return nil
	}
	return r.changeMembers(ctx, now, task, members)
}

// changeMembers makes the next membership change of the replacement task, if it is due. members are
// the current members. The error says why the next change is not possible.
//
// Usually a call makes at most one change. Only after a removal does it go on at once, so that the
// learner is promoted right after the lost voter is removed.
func (r *Replacer) changeMembers(
	ctx context.Context, now time.Time, task membership.Replacement, members []membership.Member,
) error {
	for {
		next, err := task.Next(members, func(id uint64) membership.Health { return r.health(members, id) })
		if next.Kind != membership.AddLearnerNode {
			// No learner can be added now: another step is due, or Next has failed and next is
			// zero. In both cases, the wait for a joining machine (below) must later begin anew.
			r.vacantSince = time.Time{}
		}
		if err != nil {
			return err
		}

		// The next step adds a learner as the lost voter's successor. First leave the place vacant
		// for a while, so that a machine that waits to join can take it. If none does, add a
		// learner with a new ID at the address of the lost voter.
		if next.Kind == membership.AddLearnerNode {
			r.vacantSince = cmp.Or(r.vacantSince, now) // start the timer, unless it runs
			if now.Sub(r.vacantSince) < min(vacancyTime, r.After) {
				return nil
			}

			// The learner's ID is derived from the URLs and the time, as for every member that is
			// added later.
			const noName, noClusterToken, isLearner = "", "", true
			next.Member = membership.NewMember(noName, next.Member.PeerURLs, noClusterToken, isLearner, &now)
			next.ID = next.Member.ID
		}

		if err := r.checkNoEtcd(ctx, members, task.Lost); err != nil {
			return err
		}

		r.Logger.Info("replacing a lost member", zap.Stringer("lost-member-id", types.ID(task.Lost)),
			zap.Stringer("changed-member-id", types.ID(next.ID)),
			zap.Strings("peer-urls", next.Member.PeerURLs), zap.Bool("promotes", next.Promote))
		next.CheckedVoters = membership.VoterIDs(members)
		if members, err = r.Reconfigure(ctx, next); err != nil {
			return err
		}
		r.vacantSince = time.Time{}

		// Any change but a removal ends the call. Forget the matches from before the change, so
		// that a later check judges the members' health by new ones.
		if next.Kind != membership.RemoveNode {
			r.matches = nil
			return nil
		}

		// A member was removed. Go on with the replacement as it stands now.
		if task = r.findBegun(r.appliedMembers()); task.Lost == 0 {
			return nil // the removal has ended the replacement
		}
	}
}

// checkNoEtcd returns an error if a member runs etcd or does not answer. No voter is replaced then.
// It does not ask the lost voter, nor members that have never run, because they cannot answer.
func (r *Replacer) checkNoEtcd(ctx context.Context, members []membership.Member, lost uint64) error {
	asked := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool {
		return m.ID == lost || !m.HasRun()
	})
	return r.CheckAllDolmen(ctx, asked)
}

// findBegun returns the replacement that is in progress, or the zero value if there is none. A
// learner alone is no sign of a replacement, because an operator may add one for another purpose.
//
// Once the lost voter is removed, the member list no longer shows the replacement. So findBegun
// remembers the voter and its successor in r.lost and r.successor, until the replacement ends.
func (r *Replacer) findBegun(v *membership.View) membership.Replacement {
	members := v.Members()
	if i := slices.IndexFunc(members, membership.Member.IsBeingReplaced); i >= 0 {
		begun := membership.Replacement{Lost: members[i].ID}

		// The error can be ignored here: Replacement.Next makes the same call, and reports it.
		successor, _ := begun.FindSuccessor(members)
		r.lost, r.successor = begun.Lost, successor.ID
		return begun
	}

	// The lost voter has been removed, but its successor is still a learner.
	if m, found := v.Member(r.successor); found && m.IsLearner && v.Removed(r.lost) {
		return membership.Replacement{Lost: r.lost, PeerURLs: m.PeerURLs}
	}

	r.lost, r.successor = 0, 0
	return membership.Replacement{}
}

// findLost returns the ID of a voter that has been disconnected for long enough to replace it, 0 if
// there is none. Of several such voters, it returns the last in the member list. It ignores a voter
// whose replacement has begun, because findBegun reports that one.
//
// findLost also rebuilds r.lostSince, so a voter that has reconnected loses its entry.
func (r *Replacer) findLost(now time.Time) (lost uint64) {
	since := map[uint64]time.Time{}
	for _, m := range r.appliedMembers().Members() {
		isOtherVoter := !m.IsLearner && m.ID != r.MemberID
		if !isOtherVoter || m.IsBeingReplaced() {
			continue
		}
		if isConnected := !r.Peers.ActiveSince(m.ID).IsZero(); isConnected || r.IsCopying(m.ID) {
			continue
		}

		// Keep the time of an earlier check that has found the voter disconnected.
		since[m.ID] = cmp.Or(r.lostSince[m.ID], now)
		if now.Sub(since[m.ID]) >= r.After {
			lost = m.ID
		}
	}

	r.lostSince = since
	return lost
}

// health returns the health of the member id, which must be in members.
//
// A member is Down if this leader is not connected to it. It is Healthy if its connection is
// stable, it has run, its log has caught up, and it keeps the data. Otherwise it is Lagging.
//
// There are two exceptions. This leader is Healthy if it keeps the data. A member that is being
// replaced is Healthy if it shows any sign of running, and otherwise Down.
func (r *Replacer) health(members []membership.Member, id uint64) membership.Health {
	i := slices.IndexFunc(members, func(m membership.Member) bool { return m.ID == id })
	leaderLast := r.matches[r.MemberID] // the last index of this leader's log
	match := r.matches[id]              // the index up to which the member has that log
	connection := r.Connected(id)
	isSound := r.Forwarder.FaultsOf(id).Allow(membership.KeepsData)

	switch {
	case id == r.MemberID && isSound:
		return membership.Healthy
	case id == r.MemberID:
		return membership.Lagging
	case members[i].IsBeingReplaced():
		// The replacement has made the member's peer URLs unreachable, so judge it by replication
		// instead of by the connection. A running member still connects to the leader itself, and
		// shows one of three signs: it has all entries, it has acknowledged more since the last
		// check, or it waits for a snapshot or for room on its disk.
		waits := r.NeedsSnapshot(id) || r.IsCopying(id) || r.Disks.IsFull(id)
		if match == leaderLast || match > r.previousMatches[id] || waits {
			return membership.Healthy
		}
		return membership.Down
	case !connection.Connected:
		return membership.Down
	case connection.Stable && members[i].HasRun() && membership.HasCaughtUp(match, leaderLast) && isSound:
		return membership.Healthy
	}
	return membership.Lagging
}
