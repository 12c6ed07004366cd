package writer

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// progressFile is in ArchiverConfig.Dir.
const progressFile = "state.json"

// progress is a member's knowledge of its archive. It is stored in a file, because a restart needs
// it. Without it, the member would mistake the empty directory of an unmounted archive for a new
// target.
type progress struct {
	// Target is the URL of the target, without secrets.
	Target string `json:"target"`

	// Cluster is the ID of this cluster in that archive. Earlier versions do not write it.
	Cluster string `json:"cluster,omitempty"`

	Timeline string `json:"line"`  // the timeline that this member's log continues
	Last     string `json:"last"`  // the name of the newest segment of the timeline
	First    uint64 `json:"first"` // the index from which on the segments up to Last have no gap
	Full     uint64 `json:"full"`  // the index of the newest full snapshot

	// Size is the size in bytes of the entries that this member has applied since that full
	// snapshot.
	Size int64 `json:"size"`

	// Recipients is the last result of electRecipients. Earlier versions do not write it.
	Recipients string `json:"recipients,omitempty"`

	// RenewAfter is the last index at which objects may have been written for other recipients.
	RenewAfter uint64 `json:"renew-after,omitempty"`

	// LastGap is when this member last found a new gap in the archive.
	LastGap time.Time `json:"last-gap,omitzero"`
}

// readProgress returns the member's progress in a target. The progress is empty if the file is
// about another target.
func readProgress(fsys files.System, dir, target string) (progress, error) {
	p, err := files.ReadJSON[progress](fsys, filepath.Join(dir, progressFile))
	if err != nil {
		return p, fmt.Errorf("read what this member knows of its archive: %w", err)
	}
	if p.Target != target {
		return progress{Target: target}, nil
	}
	return p, nil
}

// knownArchive is the progress with the state of its file.
type knownArchive struct {
	progress
	saved    progress // the content of the file
	savedAt  time.Time
	measured int64 // the value of Extent.Written when measureReplay updated Size last
}

// saveProgress writes the progress to its file, but only once a minute while the timeline stays the
// same. An older file is enough, because the next start finds the end of the timeline: the spool
// still has the last archived entry. During a long outage of the target, the spool may have to drop
// this entry. So saveProgress is also called after a round that has failed.
func (a *Archiver) saveProgress(now time.Time) error {
	if a.known.Timeline == a.known.saved.Timeline && a.known.Recipients == a.known.saved.Recipients &&
		now.Sub(a.known.savedAt) < time.Minute {
		return nil
	}
	return a.writeProgress(now)
}

// writeProgress writes the progress to its file, if it has changed. It is called when the archiver
// stops: if the backup was turned off, the spool is emptied, and the file must be up to date.
func (a *Archiver) writeProgress(now time.Time) error {
	if a.known.progress == a.known.saved || a.known.Last == "" {
		return nil
	}
	if err := files.WriteJSON(a.Files, filepath.Join(a.Dir, progressFile), a.known.progress); err != nil {
		return err
	}
	a.known.saved, a.known.savedAt = a.known.progress, now
	return nil
}

// timeline describes the timeline that this member's raft log continues.
type timeline struct {
	end          archive.Segment // the newest segment
	origin       archive.Origin  // says to which cluster the timeline belongs
	hasOrigin    bool            // the archive has the object for origin
	gaplessFrom  uint64          // the index from which on the segments have no gap
	full         *archive.Full   // the newest full snapshot, nil if there is none
	isReplayable bool            // a test restore can replay from an older full snapshot to the newest one
	later        []string        // the names of the newest segments of later timelines, which belong to other clusters

	site       archive.SiteNote // the newest one, zero if there is none
	suspicions []archive.Suspicion
}

// last returns the name of the newest segment, empty if there is none yet.
func (l *timeline) last() string {
	if l.end.Index == 0 {
		return ""
	}
	return l.end.Name()
}

// point returns the end of the timeline.
func (l *timeline) point() archive.PointID {
	return archive.PointID{Timeline: l.end.Timeline, Index: l.end.Index}
}

// followTimeline is called when the end of the timeline has changed. It records the end as
// progress, and drops the archived entries from the spool.
func (a *Archiver) followTimeline() {
	a.known.Cluster, a.known.Timeline, a.known.Last, a.known.First = a.timeline.origin.Cluster, a.timeline.end.Timeline,
		a.timeline.last(), a.timeline.gaplessFrom
	a.Spool.Trim(a.timeline.end.Index)
}

// errLost says that a target no longer has an object that a member has seen there. A new archive
// must not begin there, because the old one may only be missing for a while.
type errLost struct{ target, object string }

func (e *errLost) Error() string {
	return fmt.Sprintf(
		"%s does not have %s, which was there before: it is not mounted, it is not the directory that the members share, "+
			"or it was emptied. Nothing is archived until the object is back; to begin a new archive, choose a target with another name",
		e.target, e.object)
}

// survey is the result of the archiver's last listing of the archive, see updateSurvey.
type survey struct {
	at time.Time

	audited    time.Time     // when findHole last looked for missing segments
	auditPause time.Duration // how long to wait until findHole looks again

	// newestTimeline is when the newest timeline of the archive began, even if it belongs to
	// another cluster. It is zero if there is none.
	newestTimeline time.Time

	// newestSegment is the name of the last segment of that timeline, "" if there is none.
	newestSegment string

	mayHaveTimeline bool   // a timeline may belong to this cluster, but this member cannot tell
	lostEnd         uint64 // see doubts

	// orphan is the end of the newest timeline if a removed member of this cluster has written it.
	orphan archive.PointID

	// oldest is the oldest full snapshot of the timeline, fulls their number, and newestFull the
	// value of progress.Full, when all full snapshots were last listed.
	oldest     archive.Full
	fulls      int
	newestFull uint64

	// clearText is the last result of lookForClearText, and clearTextFull the value of progress.Full
	// at that time.
	clearText     protocol.Exposure
	clearTextFull uint64
}

// fullsPerListing is the number of names that one request to a bucket returns.
const fullsPerListing = 1000

// listsAllFulls reports whether a survey lists all full snapshots of the timeline, and not only the
// new ones. The oldest one can be removed at any time, by a member or by an operator. So a survey
// lists all if that costs no further request, and otherwise after a new one and at an audit.
func (a *Archiver) listsAllFulls(isAudit bool) bool {
	return a.survey.fulls < fullsPerListing || isAudit || a.known.Full != a.survey.newestFull
}

// oldestFull returns the oldest full snapshot of the timeline, which must have one.
func (a *Archiver) oldestFull() archive.Full {
	if a.survey.oldest.Timeline != a.timeline.end.Timeline { // the timeline had none when they were listed
		return *a.timeline.full
	}
	return a.survey.oldest
}

// auditInterval is how often findHole looks for missing segments. For each 10,000 segments that
// have to be listed, it waits so much longer.
const auditInterval = 10 * time.Minute

// listArchive lists the archive for a survey. It usually skips older objects that this member has
// seen already. It lists the whole archive if the member knows no segment of its own timeline, if
// the last one that it knows is gone, or if the cluster or origin of that timeline is unknown. The
// error is an errLost if the target has lost that timeline and has no later one.
//
// isAudit reports that the listing has all segments since the newest full snapshot, so that the
// caller can look for missing ones. This is the case from time to time, and whenever the whole
// archive is listed. isAudit means nothing after an error.
func (a *Archiver) listArchive(ctx context.Context, now time.Time) (found *archive.Catalog, isAudit bool, err error) {
	if a.known.Last == "" {
		found, err = a.listWhole(ctx)
		return found, true, err
	}

	// ReadEnds skips the segments before those in ends, and the full snapshots before fullsFrom
	// unless that is nil. a.known.Last is the end of this member's own timeline. If the previous
	// survey (a.timeline) has the same end, use its newest full snapshot and its ends of later
	// timelines to skip more.
	ends := []string{a.known.Last}
	var fullsFrom *archive.Full
	if a.timeline != nil && a.timeline.last() == a.known.Last {
		ends, fullsFrom = append(ends, a.timeline.later...), a.timeline.full
	}

	// An audit is due when auditPause has passed since the last one, or if the clock was set back.
	isAudit = now.Sub(a.survey.audited) >= a.survey.auditPause || now.Before(a.survey.audited)
	if a.listsAllFulls(isAudit) {
		fullsFrom = nil
	}
	found, err = archive.ReadEnds(ctx, a.target, fullsFrom, ends, isAudit)
	if err != nil {
		return nil, false, err
	}

	if a.continuesKnownTimeline(found) {
		return found, isAudit, nil
	}

	// The partial listing is not enough, so list the whole archive. There are two possible reasons:
	//   - The last known segment is gone. It is lost, or has expired while this member was down.
	//   - The cluster or the origin of the timeline is unknown, as when an earlier version of
	//     Dolmen began the timeline without an origin.
	if found, err = a.listWhole(ctx); err != nil {
		return nil, false, err
	}
	isOwnOrLater := func(l *archive.Timeline) bool { return l.ID >= a.known.Timeline }
	if !slices.ContainsFunc(found.Timelines, isOwnOrLater) {
		return nil, false, &errLost{a.target.String(), a.known.Last}
	}

	// Segments may have disappeared, so forget from which index the timeline had no gap. The
	// listing is complete now, and describeTimeline computes that index from it.
	a.known.First = 0
	return found, true, nil
}

// listWhole returns an outline of the archive that hides no gap. Its folds end in real entries, so
// compareTimeline can compare them like segments.
func (a *Archiver) listWhole(ctx context.Context) (*archive.Catalog, error) {
	c, err := archive.ReadOutline(ctx, a.target)
	if err != nil {
		return nil, err
	}
	return c, archive.ReadGaps(ctx, a.target, c.Timelines)
}

// continuesKnownTimeline reports whether a partial listing is enough for a survey. It must have the
// last segment that this member has seen, and the member must know the cluster and the origin of
// that segment's timeline.
func (a *Archiver) continuesKnownTimeline(listing *archive.Catalog) bool {
	if a.known.Cluster == "" {
		return false
	}
	isLastSeen := func(s archive.Segment) bool { return s.Name() == a.known.Last }
	return slices.ContainsFunc(listing.Timelines, func(l *archive.Timeline) bool {
		knowsOrigin := l.Origin != nil || a.timeline != nil // an earlier survey found a.timeline.origin
		return l.ID == a.known.Timeline && knowsOrigin && slices.ContainsFunc(l.Segments, isLastSeen)
	})
}

// updateSurvey lists the new objects of the archive, and sets a.timeline to the timeline that this
// member's raft log continues, or to nil if there is none. It also lets the spool drop archived
// entries. From time to time it runs an audit, which looks for missing segments.
//
// It may also write to the archive. If two timelines both claim to be the first of this cluster, it
// stores a new origin that links the newer one to the older one.
func (a *Archiver) updateSurvey(ctx context.Context, now time.Time) error {
	hasRemoved := a.fulls.hasRemoved.Swap(false)
	if hasRemoved {
		a.survey.fulls = 0 // lets listsAllFulls find the oldest one
	}
	catalog, isAudit, err := a.listArchive(ctx, now)
	if err != nil {
		return err
	}
	a.lookForClearText(ctx, isAudit || hasRemoved)

	found, doubts, err := a.findTimelineCaughtUp(ctx, catalog)
	if err != nil {
		return err
	}

	if found != nil {
		if err := a.joinBeginnings(ctx, catalog, found); err != nil {
			// The write of the origin may have failed because the target is full. If the previous
			// round has failed too, the leader tries to free space by removing expired objects.
			if a.round.lastFailed() && a.Member.IsLeader() {
				a.makeRoom(ctx, found, now)
			}
			return err
		}
		found.inheritReplayable(a.timeline)
	}

	a.timeline = found
	a.recordSurvey(catalog, doubts, now)
	if found == nil {
		return nil
	}

	// listed is the catalog's listing of the timeline. findTimeline took the timeline from the
	// catalog, so the search succeeds.
	i := slices.IndexFunc(catalog.Timelines, func(l *archive.Timeline) bool { return l.ID == found.end.Timeline })
	listed := catalog.Timelines[i]
	hasNewGap := a.hasGapAfterKnown(found)
	if isAudit {
		if a.findHole(listed, found) {
			hasNewGap = true
		}
		a.survey.audited = now

		// A longer listing costs more, so the next audit follows later.
		const segmentsPerInterval = 10_000
		a.survey.auditPause = auditInterval * time.Duration(1+len(listed.Segments)/segmentsPerInterval)
	}
	if hasNewGap {
		a.recordGap()
	}

	// Record the oldest full snapshot for the status, if this survey has listed all of them and
	// has found one. Save a.known.Full with it, so that listsAllFulls notices a new full snapshot,
	// after which the oldest one may have expired.
	if a.listsAllFulls(isAudit) && found.full != nil {
		a.survey.oldest, a.survey.fulls, a.survey.newestFull = listed.Fulls[0], len(listed.Fulls), a.known.Full
	}

	// Remember the newest segments of later timelines, so that the next listing skips their older
	// segments.
	found.later = nameLaterEnds(catalog, found.end.Timeline)

	// Record the end of the timeline as progress, and drop the archived entries from the spool.
	// Then update the size of the entries that a restore would replay.
	a.followTimeline()
	a.measureReplay()
	return nil
}

// hasGapAfterKnown reports whether another member has left a gap after the last segment that this
// one has seen. If that segment has expired, known.First is 0.
func (a *Archiver) hasGapAfterKnown(l *timeline) bool {
	seen, ok := archive.ParseSegment(a.known.Last)
	return ok && a.known.First != 0 && seen.Timeline == l.end.Timeline && l.gaplessFrom > seen.Index+1
}

// findTimelineCaughtUp is like findTimeline. But if a timeline ends after this member's last
// applied entry, the member may just be lagging. So it lets the member catch up, and compares
// again. Archived entries are always committed, so a timeline that is still ahead then belongs to
// another cluster.
func (a *Archiver) findTimelineCaughtUp(ctx context.Context, c *archive.Catalog) (*timeline, doubts, error) {
	found, d, err := a.findTimeline(ctx, c)
	if err != nil || !d.ahead {
		return found, d, err
	}

	if err := a.Member.AwaitCommitted(ctx); err != nil {
		return nil, d, err
	}
	a.Spool.Sync()
	return a.findTimeline(ctx, c)
}

// inheritReplayable updates l.isReplayable from before, the timeline that the previous survey has
// found, which may be nil. A test restore needs two full snapshots, but a listing may have only the
// newest one. An older one exists if the previous survey knew of two, or of an older one than
// l.full.
func (l *timeline) inheritReplayable(before *timeline) {
	if before == nil || before.end.Timeline != l.end.Timeline {
		return
	}
	hasOlderFull := l.isReplayable || before.isReplayable || isNewerFull(l.full, before.full)
	l.isReplayable = l.full != nil && hasOlderFull
}

// recordSurvey stores the results of a survey in a.survey. catalog is the survey's listing, and d
// says why timelines could not be compared with this member's log. The caller must have updated
// a.timeline. Unless the current round is a short one, the wait for the next ordinary round
// restarts.
func (a *Archiver) recordSurvey(catalog *archive.Catalog, d doubts, now time.Time) {
	// Even if no timeline has matched, one may belong to this cluster. Either it could not be
	// compared, or the spool is empty, so that every timeline seems to be ahead. The member then
	// lets another member write first (see mustYield).
	a.survey.mayHaveTimeline = false
	if a.timeline == nil {
		couldNotCompare := d.lost
		onlySeemsAhead := d.ahead && a.Spool.Extent().IsEmpty()
		a.survey.mayHaveTimeline = couldNotCompare || onlySeemsAhead
	}

	a.survey.at, a.survey.lostEnd = now, d.lostEnd
	if !a.round.isShort {
		a.round.lastOrdinary = now // isDue counts the time to the next ordinary round from here
	}

	a.survey.newestTimeline, a.survey.newestSegment, a.survey.orphan = time.Time{}, "", archive.PointID{}
	if n := len(catalog.Timelines); n > 0 {
		newest := catalog.Timelines[n-1]
		a.survey.newestTimeline, a.survey.orphan = newest.Began(), a.findOrphanedEnd(newest)
		if n := len(newest.Segments); n > 0 {
			a.survey.newestSegment = newest.Segments[n-1].Name()
		}
	}
}

// isNewerFull reports whether a full snapshot follows another one. Either may be nil.
func isNewerFull(f, before *archive.Full) bool {
	return f != nil && before != nil && f.Index > before.Index
}

// measureReplay updates the size of the entries after the newest full snapshot, which decideFull
// needs. It adds the entries that this member has applied since the last call, or restarts at zero
// if there is a newer full snapshot.
func (a *Archiver) measureReplay() {
	written := a.Spool.Extent().Written
	if full := a.timeline.full; full != nil && full.Index != a.known.Full {
		a.known.Full, a.known.Size = full.Index, 0
	} else {
		a.known.Size += written - a.known.measured
	}
	a.known.measured = written
}

// doubts says for which reasons it is unknown whether this member's raft log continues a timeline.
type doubts struct {
	ahead bool // a timeline ends after the last entry that this member has applied

	// lost says that a timeline cannot be compared (matchLost). This member no longer has the entry
	// to compare, or has found no entry in the timeline that would prove a common history.
	lost bool

	// lostEnd is the last index of the timeline that cannot be compared, if the progress names that
	// timeline as this member's own. Otherwise it is 0.
	lostEnd uint64
}

// findTimeline returns the newest timeline that this member's raft log continues, nil if there is
// none. It skips timelines that are ahead of the log or cannot be compared with it, and reports
// that in the doubts. They cover only timelines newer than the result, and mean nothing after an
// error.
func (a *Archiver) findTimeline(ctx context.Context, c *archive.Catalog) (*timeline, doubts, error) {
	var skipped doubts
	for _, l := range slices.Backward(c.Timelines) {
		if len(l.Segments) == 0 {
			continue // without a segment, there is nothing to compare with the log
		}

		found := a.describeTimeline(c, l)
		match, err := a.compareTimeline(ctx, l)
		if err != nil {
			return nil, skipped, err
		}
		switch match {
		case matchYes:
			return found, skipped, nil
		case matchAhead:
			skipped.ahead = true
		case matchLost:
			skipped.lost = true
			if l.ID == a.known.Timeline { // this member's log has continued the timeline before
				skipped.lostEnd = found.end.Index
			}
		}
	}
	return nil, skipped, nil
}

// compareTimeline decides whether this member's raft log continues a timeline. The result is
// matchAhead if the timeline ends after this member's last entry. It is matchLost if the spool no
// longer has the entry to compare, or if no entry is found that would prove a common history.
//
// The name of a segment identifies its last entry, which is compared with the spool's entry at the
// same index. Equal entries prove a common history only if the entry is unique, so that no other
// cluster can have it, or if the member has matched the segment before (isRecognised). A new
// leader's empty entry, for example, is not unique. So compareTimeline goes back from the newest
// segment until it finds a proof or a mismatch. If it finds neither, it downloads the newest
// segment to look for a unique entry there.
func (a *Archiver) compareTimeline(ctx context.Context, l *archive.Timeline) (logMatch, error) {
	if n := len(l.Segments); n > 0 && l.Segments[n-1].Index <= a.jump.Index {
		return matchNo, nil
	}
	return a.compareLog(ctx, l)
}

// compareLog is compareTimeline without regard to a jump.
func (a *Archiver) compareLog(ctx context.Context, l *archive.Timeline) (logMatch, error) {
	applied := a.Spool.Extent().Last.Index
	for i, end := range slices.Backward(l.Segments) {
		entry, err := a.readSpooled(end.Index)
		if err != nil {
			return matchNo, err
		}
		isRecognised, isNewest := a.isRecognised(end), i == len(l.Segments)-1
		match := compareHistory(end, entry, isRecognised, applied)

		// Two results decide nothing, so the loop continues with the previous segment:
		//   - The entries are equal, but that is no proof. entry is not nil here, because
		//     compareHistory matches a nil entry only with a recognised segment.
		//   - The spool lacks the entry of an older segment. The newest segment has then matched
		//     without proof, so its content can still decide after the loop.
		matchesWithoutProof := match == matchYes && !isRecognised && !entry.IsUnique()
		isOlderEntryLost := match == matchLost && !isNewest
		if !matchesWithoutProof && !isOlderEntryLost {
			return match, nil
		}
	}

	// The names of the segments prove nothing, so compare the content of the newest segment.
	if len(l.Segments) == 0 {
		return matchLost, nil
	}
	return a.compareUnique(ctx, l.Segments[len(l.Segments)-1], applied)
}

// compareUnique reads a segment, and compares its last unique entry with the member's own entry.
// applied is the index of the member's last entry. The result is matchLost, which means unknown, if
// the segment cannot be read or has no unique entry.
func (a *Archiver) compareUnique(ctx context.Context, s archive.Segment, applied uint64) (logMatch, error) {
	unique, ok := a.readUnique(ctx, s)
	if !ok {
		return matchLost, nil
	}
	entry, err := a.readSpooled(unique.Index)
	const isRecognised = false
	return compareHistory(unique, entry, isRecognised, applied), err
}

// readSpooled returns an entry of the spool, nil if the spool does not have it.
func (a *Archiver) readSpooled(index uint64) (*archive.Entry, error) {
	held, err := a.Spool.Read(index, 1)
	if err != nil || len(held) == 0 {
		return nil, err
	}
	return &held[0], nil
}

// readUnique downloads s, and finds the last entry in it that no other cluster can have. It returns
// s as if it ended with that entry, so that compareHistory can compare the entry. ok is false if
// there is no such entry, or if s cannot be read, for example because it is encrypted.
func (a *Archiver) readUnique(ctx context.Context, s archive.Segment) (unique archive.Segment, ok bool) {
	object, err := a.target.Open(ctx, s.Name())
	if err != nil {
		return unique, false
	}
	err = archive.ReadSegment(object, func(_ *archive.SegmentHeader, e *archive.Entry) error {
		if e.IsUnique() {
			unique = archive.Segment{
				Timeline: s.Timeline,
				First:    s.First,
				Position: e.Position(),
				Checksum: archive.EntryChecksum(e),
				Member:   s.Member,
			}
		}
		return nil
	})
	err = errors.Join(err, object.Close())
	return unique, err == nil && unique.Index > 0
}

// isRecognised reports whether this member knows that it has had the last entry of a segment. It
// does if a.known.Last, the last segment that it recognised, is this one or a later one of the same
// timeline.
func (a *Archiver) isRecognised(s archive.Segment) bool {
	seen, ok := archive.ParseSegment(a.known.Last)
	return ok && s.Timeline == seen.Timeline && (s.Index < seen.Index || s.Name() == a.known.Last)
}

// nameLaterEnds returns the names of the newest segments of all timelines that began after the
// given one.
func nameLaterEnds(c *archive.Catalog, timeline string) (names []string) {
	for _, l := range c.Timelines {
		if n := len(l.Segments); n > 0 && l.ID > timeline {
			names = append(names, l.Segments[n-1].Name())
		}
	}
	return names
}

// describeTimeline returns what this member needs to continue a timeline: its end, its origin
// (which names its cluster), the index from which it has no gap, and its newest full snapshot. l is
// the timeline's listing in c. It may lack older objects, but must have at least one segment.
func (a *Archiver) describeTimeline(c *archive.Catalog, l *archive.Timeline) *timeline {
	last := l.Segments[len(l.Segments)-1]
	found := &timeline{end: last, site: l.LastSiteNote(), suspicions: l.Suspicions}
	switch before := a.timeline; {
	case l.Origin != nil:
		found.origin, found.hasOrigin = *l.Origin, true
	case before != nil && before.end.Timeline == l.ID:
		// The listing has no origin, but the previous survey has found or inferred one.
		found.origin, found.hasOrigin = before.origin, before.hasOrigin
	default:
		found.origin = a.inferOrigin(c, l)
	}

	// Find the index from which the segments have no gap. The listing may lack older segments, so
	// for the member's own timeline, start from the index that earlier surveys have found.
	var knownFirst uint64
	if l.ID == a.known.Timeline {
		knownFirst = a.known.First
	}
	found.gaplessFrom = findRun(knownFirst, l.Segments)

	// Take the newest full snapshot, but skip those that are ahead of both the timeline and this
	// member. They were probably copied here from another timeline.
	reached := max(last.Index, a.Spool.Extent().Last.Index)
	n := len(l.Fulls)
	for n > 0 && l.Fulls[n-1].Index > reached {
		n--
	}
	if n > 0 {
		found.full = &l.Fulls[n-1]
		found.isReplayable = n > 1 // a test restore can replay from an older full snapshot to this one
	}
	return found
}

// findOrphanedEnd returns the end of a timeline if a member that this cluster has removed wrote it,
// and otherwise the zero value. The remaining members may all have joined by a snapshot, so that no
// log shows that the timeline is theirs.
func (a *Archiver) findOrphanedEnd(l *archive.Timeline) archive.PointID {
	if len(l.Segments) == 0 || l.Origin == nil || l.Origin.Raft != a.Header.Cluster {
		return archive.PointID{}
	}
	last := l.Segments[len(l.Segments)-1]
	if !a.WasRemoved(last.Member) || l.IsOfOtherSite(archive.NewSiteNote(l.ID, a.Member.Site())) {
		return archive.PointID{}
	}
	return archive.PointID{Timeline: l.ID, Index: last.Index}
}
