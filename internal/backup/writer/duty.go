package writer

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

const (
	// segmentInterval is how often a segment is written while there are changes. The spool adds a
	// second, and the upload takes some time. In sum, the archive lags by less than 15 seconds.
	segmentInterval = 5 * time.Second

	// segmentBytes is the size of the entries at which a segment ends.
	segmentBytes = 8 << 20

	// storedRate is the number of entries per second above which segments are not compressed.
	// Compression takes a fifteenth of the CPU time of a small put, and a member with so many puts
	// has no CPU time to spare.
	storedRate = 20_000

	// surveyInterval is how often a member that does not write lists the new objects of the
	// archive.
	surveyInterval = 15 * time.Second

	// standInAfter is how long entries must be missing in the archive before the last writer
	// archives them, if it no longer leads. Usually the new leader is faster.
	standInAfter = 8 * time.Second

	// takeoverAfter is how long entries must be missing in the archive before any other member
	// archives them.
	takeoverAfter = time.Minute

	// yieldPeriod is how long a member that lacks entries waits for another member to archive them.
	// The other one begins at once for a leader, and otherwise after takeoverAfter.
	yieldPeriod = 2 * time.Minute

	// futurePeriod is how long the end of a timeline must be in the future before a new timeline
	// begins. Before that, the clock of this machine may be the wrong one: a machine that has just
	// started may set its clock soon.
	futurePeriod = 10 * time.Minute

	// maxReplay limits the entries after the newest full snapshot, so that a restore replays them
	// in five minutes. A small machine replays 100,000 small entries or 100 MiB per second. Each
	// entry counts as one, and each KiB of it as one more.
	maxReplay = 5 * 60 * 100_000
)

// duty is the state that this member keeps between rounds to decide whether it writes.
type duty struct {
	wasLeader bool // this member was the leader in the last step

	lacksEntries  condition // this member lacks entries that the archive needs next
	leaderIdle    condition // the leader has no target, and there is no timeline
	fullRequested condition // an administrator waits for a full snapshot, and there is no timeline
	unanswered    condition // this member leads, and no member that may share its target answers

	leaderless bool // this member begins the timeline because no member leads, see lacksLeader

	unfitReason string // why this member must not write with its recipients, "" if it may
	standsIn    bool   // this member writes in place of a leader that lacks the recipients

	waiting *protocol.BackupWait // why this member leaves writing to others for a while, nil if it does not
}

// errYields is the answer to a request for a full snapshot at a member that lacks entries.
var errYields = errors.New(
	"this member lacks changes that come next in the backup, and another member may have them; repeat the request in two minutes")

// errNotShared is the error of a member that should take over but finds no timeline to continue,
// although the leader has a target.
var errNotShared = errors.New(
	"the target has no history of this cluster, which the leader should have begun a minute ago: either the " +
		"target is not shared between the members, as a local directory, or the leader cannot use it; see its log")

// condition remembers since when a condition has been true without interruption.
type condition struct{ since time.Time } // zero if it is false

// update records whether the condition is true now. It returns since when it is, or zero if it is
// false.
func (c *condition) update(isTrue bool, now time.Time) (since time.Time) {
	switch {
	case !isTrue:
		c.since = time.Time{}
	case c.since.IsZero():
		c.since = now
	}
	return c.since
}

// isWriter reports whether this member has to write to the archive now. missing is how long the
// oldest change has been missing there. The first of these rules that applies decides:
//   - The members elect the recipients, the public keys for which the archive is encrypted. A
//     member does not write until it knows that it has these recipients.
//   - A member that lacks the next entries waits some time for another one to archive them.
//   - The leader continues an existing timeline at once, and so does a member that an administrator
//     has asked for a full snapshot. Any other member does so only if changes have been missing for
//     some time, or if the leader lacks them.
//   - Without a timeline, the leader or a member that acts for it begins one. If several members
//     did, the archive would seem to have several clusters.
//   - Any other member waits for that timeline. It begins one only for a requested full snapshot,
//     if the cluster has no leader after a wait of takeoverAfter.
//
// An error says why this member cannot write, although a request or an overdue change needs it.
func (a *Archiver) isWriter(ctx context.Context, now time.Time, missing time.Duration) (bool, error) {
	if err := a.checkRecipients(ctx, now); err != nil {
		return false, err
	}
	leads := a.leads()
	isRequested := len(a.fulls.waiting) > 0 // an administrator has requested a full snapshot

	// Record since when a request has waited without a timeline, for decideIfOverdue.
	a.duty.fullRequested.update(isRequested && a.timeline == nil, now)
	a.duty.leaderless = false // decideIfOverdue sets it if the cluster has no leader

	switch {
	case a.duty.unfitReason != "": // checkRecipients has found that this member must not write
		a.duty.waiting = &protocol.BackupWait{Reason: a.duty.unfitReason}
		// A request for a full snapshot fails if this member has the wrong recipients. If this
		// member does not know the recipients of the others yet, the request keeps waiting.
		if isRequested && a.duty.unfitReason == reasonOtherRecipients {
			return false, errors.New(a.duty.unfitReason)
		}
		return false, nil
	case a.mustYield(ctx, now):
		if isRequested {
			return false, errYields
		}
		return false, nil
	case a.timeline != nil: // there is a timeline to continue
		writes := isRequested || a.isBehindFull() || mayWrite(leads, a.wroteLast(), missing)
		return writes || a.awaitsNewLeader() && a.leaderYields(ctx), nil
	case leads || a.replacesLeader(ctx, now): // this member begins the timeline
		return true, nil
	}
	return a.decideIfOverdue(ctx, now, missing, isRequested)
}

// decideIfOverdue reports whether this member stops waiting for the leader to begin a timeline,
// and begins one itself. missing is how long the oldest change has waited, and isRequested says
// whether a request for a full snapshot waits.
//
// The timeline is overdue once the change or the request has waited for takeoverAfter. This member
// then begins it if there is a request and the cluster has no leader, and otherwise returns
// errNotShared. A timeline is never overdue while the leader is known to have no backup target.
func (a *Archiver) decideIfOverdue(
	ctx context.Context, now time.Time, missing time.Duration, isRequested bool,
) (writes bool, err error) {
	if leaderHasNoTarget := !a.duty.leaderIdle.since.IsZero(); leaderHasNoTarget {
		return false, nil // this member waits for its turn, see replacesLeader
	}

	isRequestOverdue := isRequested && now.Sub(a.duty.fullRequested.since) >= takeoverAfter
	isOverdue := missing >= takeoverAfter || isRequestOverdue
	if !isOverdue {
		return false, nil
	}

	// Without a leader, no other member would begin the timeline that the request needs.
	if isRequested && a.lacksLeader(ctx) {
		a.duty.leaderless = true
		return true, nil
	}
	return false, errNotShared
}

// leads reports whether this member has the leader's duty to write at once.
func (a *Archiver) leads() bool { return a.Member.IsLeader() || a.duty.standsIn }

// lacksLeader reports whether no member leads, for example because most members are lost.
func (a *Archiver) lacksLeader(ctx context.Context) bool {
	others, _ := a.AskMembers(ctx) // if the leader does not answer this question, AwaitCommitted still succeeds
	if slices.ContainsFunc(others, func(o MemberReport) bool { return o.Leads }) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	return a.Member.AwaitCommitted(ctx) != nil
}

// replacesLeader reports whether this member has to begin the first timeline now, because the
// leader has no target. See decideBeginning. While this member waits for its turn, duty.waiting
// says so.
func (a *Archiver) replacesLeader(ctx context.Context, now time.Time) bool {
	// A member that does not answer is ignored, because it probably begins no timeline either.
	others, _ := a.AskMembers(ctx)
	after, isIdle := decideBeginning(a.Header.Member, a.target.String(), others)
	until := a.duty.leaderIdle.update(isIdle, now).Add(after)
	if isIdle && now.Before(until) {
		a.duty.waiting = &protocol.BackupWait{
			Until:  until.UTC(),
			Reason: "the leader archives nothing, because it runs etcd or has no target, and another member may begin",
		}
	}
	return isIdle && !now.Before(until)
}

// wroteLast reports whether this member has archived the last entry.
func (a *Archiver) wroteLast() bool {
	return a.timeline != nil && a.timeline.end.Member == a.Header.Member
}

// mustYield reports whether this member must wait for another member to write, because it lacks
// entries that the archive needs next. This happens if it got a snapshot from another member
// instead of the entries. If it wrote a later segment, the archive would have a gap, and the
// members that have the missing entries would drop them.
//
// The wait ends if all other members report that they lack the entries too, and otherwise after
// yieldPeriod. Each call sets duty.waiting to the reason and the end of the wait, or to nil if there
// is no wait.
func (a *Archiver) mustYield(ctx context.Context, now time.Time) bool {
	// The only member of a cluster never yields, because no other member can have the entries.
	shouldYield := a.lacksNextEntries() && !a.Member.IsAlone()
	yieldsSince := a.duty.lacksEntries.update(shouldYield, now)
	until := yieldsSince.Add(yieldPeriod)
	if !shouldYield || !now.Before(until) || a.leads() && a.allLackEntries(ctx) {
		a.duty.waiting = nil
		return false
	}

	a.duty.waiting = &protocol.BackupWait{
		Until:  until.UTC(),
		Reason: "this member lacks changes that come next in the backup, and another one may have them",
	}
	return true
}

// allLackEntries reports whether all other members lack the entries that the archive needs next.
func (a *Archiver) allLackEntries(ctx context.Context) bool {
	others, err := a.AskMembers(ctx)
	return err == nil && len(others) > 0 && !slices.ContainsFunc(others, func(o MemberReport) bool {
		return !o.LacksEntries
	})
}

// awaitsNewLeader reports whether the archive has no entry of the present leader yet. Only such a
// leader can lack the entries that the archive needs next.
func (a *Archiver) awaitsNewLeader() bool {
	if a.timeline == nil {
		return false
	}
	if oldest, _ := a.findOldestMissing(); oldest == nil { // the round reports an error
		return false
	}
	return a.Spool.Extent().Last.Term > a.timeline.end.Term
}

// leaderYields reports whether the leader lacks the entries that the archive needs next.
func (a *Archiver) leaderYields(ctx context.Context) bool {
	others, _ := a.AskMembers(ctx) // a leader that does not answer is soon replaced
	return slices.ContainsFunc(others, func(o MemberReport) bool { return o.Leads && o.LacksEntries })
}

// lacksNextEntries reports whether there is a gap between the timeline and the spool. Without a
// timeline, it reports whether the survey lacked the entries to compare one with this member's log.
func (a *Archiver) lacksNextEntries() bool {
	if a.timeline == nil {
		return a.survey.mayHaveTimeline
	}
	spooled := a.Spool.Extent()
	return !spooled.IsEmpty() && spooled.First > a.timeline.end.Index+1
}

// findMissing returns how long the oldest change has been missing in the archive, 0 if nothing is
// missing. It also records this for the status.
func (a *Archiver) findMissing(now time.Time) (time.Duration, error) {
	oldest, err := a.findOldestMissing()
	if err != nil {
		return 0, err
	}

	if oldest == nil {
		a.recordCaughtUp(now)
		return 0, nil
	}

	// Entries are dated by a.Clock, which can differ from now, so their age is measured with it.
	// The time before the archiver's first round does not count: it could archive nothing then.
	missing := min(a.Clock.Time(now).Sub(oldest.Time), now.Sub(a.round.firstBegan))

	// The status needs the beginning of that period by the clock of this machine.
	a.recordMissing(now.Add(-missing), now)
	return missing, nil
}

// findOldestMissing returns the oldest entry in the spool that changes something and is not
// archived, nil if there is none.
func (a *Archiver) findOldestMissing() (*archive.Entry, error) {
	from := a.Spool.Extent().First
	if a.timeline != nil {
		from = max(from, a.timeline.end.Index+1)
	}

	// Read small parts, because the first entry is usually the result.
	for {
		entries, err := a.Spool.Read(from, 64<<10)
		if err != nil || len(entries) == 0 {
			return nil, err
		}
		if oldest := firstChange(entries); oldest != nil {
			return oldest, nil
		}
		from = entries[len(entries)-1].Index + 1
	}
}

// logMatch says whether the raft log of this member continues a timeline.
type logMatch int

const (
	matchNo    logMatch = iota // no: the timeline belongs to another history
	matchLost                  // unknown: this member lacks the entries to compare, or they prove nothing
	matchAhead                 // unknown, because this member has not applied the last entry of the timeline yet
	matchYes
)

// compareHistory decides whether the last entry of a segment is in this member's raft log. own is
// the member's entry at that index, nil if the spool no longer has it, and applied is the index of
// its last entry. recognised says that the member has had the segment's last entry before.
//
// matchYes alone does not prove that the segment belongs to this cluster, because other clusters
// can have the same entry unless it is unique. See compareTimeline.
func compareHistory(end archive.Segment, own *archive.Entry, recognised bool, applied uint64) logMatch {
	switch {
	case end.Index > applied:
		return matchAhead
	case own == nil && recognised, own != nil && own.Term == end.Term && archive.EntryChecksum(own) == end.Checksum:
		return matchYes
	case own == nil:
		return matchLost
	}
	return matchNo
}

// mayWrite decides whether a member writes to an existing timeline: the leader at once, the last
// writer and the others only if changes have been missing for some time.
func mayWrite(leads, wroteLast bool, missing time.Duration) bool {
	return leads || wroteLast && missing >= standInAfter || missing >= takeoverAfter
}

// decideBeginning decides when a member begins the first timeline, if the leader has no target
// because it runs etcd or has other settings. The members with the same target get their turns in
// the order of their IDs, a minute apart, in case that an earlier one cannot write. after is how
// long this member waits. isIdle is false if the leader has a target, or if no leader is known:
// then only the leader begins a timeline.
func decideBeginning(member uint64, target string, others []MemberReport) (after time.Duration, isIdle bool) {
	after = standInAfter // a leader that has just started may not have opened its target yet
	for _, o := range others {
		if o.Leads {
			isIdle = o.Target == ""
		}
		if o.Target == target && o.Member < member {
			after += takeoverAfter
		}
	}
	return after, isIdle
}

// fullReason says why a full snapshot is due.
type fullReason string

const (
	notDue       fullReason = ""
	dueAsBase    fullReason = "the archive has no full snapshot before its newest entries"
	dueByTime    fullReason = "the last one is old"
	dueByReplay  fullReason = "a restore would take too long to replay what follows the last one"
	dueByKeys    fullReason = "the recipients have changed"
	dueByDoubt   fullReason = "the writer of the last one was removed, or may have had wrong data"
	dueOnRequest fullReason = "an administrator has asked for it"
	dueAsRetry   fullReason = "the last attempt has failed"
)

// decideFull returns why a timeline needs a full snapshot now, or notDue.
//
// The timeline ends at end, and its segments have no gap from the index gaplessFrom on. newest is
// its newest full snapshot, or nil. replayBytes is the size of the entries after that snapshot.
// interval is the configured time between full snapshots.
func decideFull(
	gaplessFrom uint64, end archive.Position, newest *archive.Full, replayBytes int64,
	interval time.Duration, now time.Time,
) fullReason {
	switch {
	case lacksBase(gaplessFrom, newest):
		return dueAsBase // there is no full snapshot, or a gap follows it
	case end.Index <= newest.Index:
		return notDue // nothing has changed
	}

	// The effort of a replay counts one for each entry, and one more for each KiB.
	entries, kibibytes := end.Index-newest.Index, uint64(replayBytes)/1024
	switch {
	case entries+kibibytes >= maxReplay:
		return dueByReplay
	case now.Sub(newest.Time) >= interval:
		return dueByTime
	}
	return notDue
}

// lacksBase reports whether the newest segments of a timeline cannot be restored, because they have
// a gap after the newest full snapshot. See decideFull.
func lacksBase(first uint64, newest *archive.Full) bool {
	return newest == nil || newest.Index+1 < first
}

// findRun returns the raft index from which the segments of a timeline have no gap up to its end. A
// run is such a sequence of segments without a gap.
//
// segments must be sorted by their last raft index. The list may omit older segments, so the run of
// segments[0] may begin before the list does. knownFirst is the raft index at which that run
// begins, or 0 if it is unknown.
func findRun(knownFirst uint64, segments []archive.Segment) (first uint64) {
	if len(segments) == 0 {
		return knownFirst
	}

	first = segments[0].First
	if knownFirst != 0 {
		first = min(first, knownFirst)
	}
	for i := 1; i < len(segments); i++ {
		s, previous := segments[i], segments[i-1]
		if followsGap := s.First > previous.Index+1; followsGap {
			first = s.First
		} else {
			first = min(first, s.First) // segments can overlap, so a later one may reach further back
		}
	}
	return first
}

// firstChange returns the first entry that may change something, nil if there is none.
func firstChange(entries []archive.Entry) *archive.Entry {
	for i := range entries {
		if entries[i].IsChange() {
			return &entries[i]
		}
	}
	return nil
}

// alignTimes corrects the times of entries that a wrong clock has dated, so that times never run
// backwards in a timeline. It changes the entries in place. earliest is the lowest time that an
// entry may have: that of the entry before entries[0], which another member may have dated.
//
// alignTimes reports whether it has changed a time. lastWrong is the raft index of the last entry
// whose time either of the two passes below has moved by more than tolerance, 0 if there is none.
func alignTimes(
	entries []archive.Entry, earliest, now time.Time, tolerance time.Duration,
) (changed bool, lastWrong uint64) {
	now = now.Truncate(time.Millisecond) // the precision of archived times
	set := func(e *archive.Entry, at time.Time) {
		if e.Time.Sub(at).Abs() > tolerance {
			lastWrong = max(lastWrong, e.Index)
		}
		e.Time, changed = at, true
	}

	// First, an entry that is dated in the future gets the time of the next entry, or now if it is
	// the last one.
	next := now
	for i := range slices.Backward(entries) {
		if entries[i].Time.After(now) {
			set(&entries[i], next)
		}
		next = entries[i].Time
	}

	// Then raise each time to at least the one before it. This comes last, so the order holds even
	// if earliest is in the future.
	for i := range entries {
		if entries[i].Time.Before(earliest) {
			set(&entries[i], earliest)
		}
		earliest = entries[i].Time // the limit for the next entry
	}
	return changed, lastWrong
}
