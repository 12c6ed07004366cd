package writer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
)

// segmentTimeout bounds the upload of a segment: 8 MiB over a slow connection.
const segmentTimeout = time.Minute

// segmentMemory is the memory in which segments are built, one after the other. Under high load,
// new memory for each segment would cost more time than its compression.
type segmentMemory struct {
	read    Buffer
	writer  archive.SegmentWriter
	content bytes.Buffer
}

// retainedBytes is the size of a segment from which on its memory is kept for the next one. A busy
// member always keeps it.
const retainedBytes = 1 << 20

// writeSegments archives the entries that the timeline lacks, and saves the progress. It begins a
// new timeline if there is none, or if a wrong clock has put the end of the current one into the
// future. If the spool is empty, it only appends an entry to the raft log.
func (a *Archiver) writeSegments(ctx context.Context, now time.Time) error {
	spooled := a.Spool.Extent()
	if spooled.IsEmpty() {
		// A segment needs at least one entry. The next round archives the one that is appended
		// here.
		return a.appendEntry(ctx)
	}

	// If there is no timeline, begin one with the last entry of the spool. The full snapshot that
	// follows covers the earlier entries.
	if a.timeline == nil {
		if err := a.finishOldTimeline(ctx, spooled, now); err != nil {
			return err
		}
		if err := a.checkEmpty(ctx); err != nil {
			return err
		}
		if err := a.beginTimeline(ctx, spooled.Last.Index, now); err != nil {
			return err
		}
		// If this member lacked the entries to continue its previous timeline, a gap may lie
		// between the two timelines. lostEnd is then the end of the previous one. Otherwise it is
		// 0, and reportGap does nothing.
		a.reportGap(a.survey.lostEnd, spooled.Last.Index)
	}

	a.load.measure(spooled.Last.Index, now) // sets load.isBusy, which turns compression off

	// Archive the entries even if the origin cannot be stored. The round then fails, and the next
	// one tries the origin again.
	if err := errors.Join(a.storeMissingOrigin(ctx), a.extendTimeline(ctx, spooled, now)); err != nil {
		return err
	}
	if err := a.followCopy(ctx, now); err != nil {
		return err
	}

	// If the timeline ends in the future, its further entries would get that wrong time too,
	// because times never run backwards in a timeline. So the leader begins a new timeline, at the
	// spool's last entry. It does not do so in a short round, which writes only one segment: the
	// new timeline could skip entries that are not archived yet.
	if !a.round.isShort && a.Member.IsLeader() && a.endsInFuture(now) {
		a.Logger.Warn("the backup ends at a time in the future, because a clock was wrong; a new timeline follows",
			zap.Stringer("target", a.target), zap.String("line", a.timeline.end.Timeline),
			zap.Time("end", a.timeline.end.Time))
		if err := a.beginTimeline(ctx, spooled.Last.Index, now); err != nil {
			return err
		}
	}

	// Record up to which entry all changes are archived. A short round leaves the entries after its
	// segment to the next round.
	a.round.examined = spooled.Last.Index
	if a.round.isShort {
		a.round.examined = a.timeline.end.Index
	}
	a.recordCaughtUp(now)
	return a.saveProgress(now)
}

// endsInFuture reports whether the timeline must be left, because a wrong clock has put its end
// into the future. Times never run backwards in a timeline, so all further entries would get the
// time of its end.
//
// The end must have been in the future for futurePeriod, because the clock of this machine may
// still be wrong after a start. There is no need to wait if clocks contradicted each other when the
// end was written, and a majority agrees now.
func (a *Archiver) endsInFuture(now time.Time) bool {
	isFuture := !a.Clock.IsDisputed() && a.timeline.end.Time.Sub(a.Clock.Time(now)) > archive.ClockTolerance
	since := a.clocks.future.update(isFuture, now)
	wasDisputed := a.clocks.noted.timeline == a.timeline.end.Timeline && a.clocks.noted.isDisputed()
	return isFuture && (now.Sub(since) >= futurePeriod || wasDisputed)
}

// extendTimeline archives the entries of the spool that the timeline lacks. In a short round it
// archives only one segment.
func (a *Archiver) extendTimeline(ctx context.Context, spooled Extent, now time.Time) error {
	if ends, err := a.endsAtCopy(); err != nil || ends {
		return err
	}

	// If the spool has lost entries, the timeline continues after the gap.
	next := max(a.timeline.end.Index+1, spooled.First)

	// Free the memory for segments if no entry waits. A busy member keeps it, because more entries
	// will come soon.
	if next > spooled.Last.Index && !a.load.isBusy {
		a.memory = segmentMemory{}
	}

	for ; next <= spooled.Last.Index; next = a.timeline.end.Index + 1 {
		const evenIfUnchanged = false
		if err := a.writeSegment(ctx, next, now, evenIfUnchanged); err != nil {
			return err
		}

		// writeSegment writes nothing if the remaining entries change nothing, or begin with a
		// copy.
		wroteNothing := a.timeline.end.Index < next
		if wroteNothing || a.round.isShort {
			return nil
		}
	}
	return nil
}

// ArchiveRest archives the entries that were applied since the last segment, so that a restore
// loses nothing after the whole cluster has stopped. It also writes the progress file and an
// archive.End. A stopping member calls it after Run has returned, while the spool is open.
//
// ArchiveRest does nothing unless this member is the archive's writer: it was the leader in the
// last step, or it wrote the last segment. It also does nothing if the last round was unable to
// write, or if the spool is empty.
func (a *Archiver) ArchiveRest(ctx context.Context) error {
	spooled := a.Spool.Extent()
	isWriter := a.duty.wasLeader || a.wroteLast()

	// isUsable says that the last round was able to write: it had a timeline and the trusted time,
	// it succeeded, and it did not leave writing to other members.
	isUsable := a.timeline != nil && a.Clock.IsKnown() && !a.round.lastFailed() && a.duty.waiting == nil
	if !isWriter || !isUsable || spooled.IsEmpty() {
		return nil
	}

	now := time.Now()
	a.round.began = now // dateEntries measures from here, as in a round

	// Write the progress file even if extendTimeline fails, because it may have stored some
	// segments.
	if err := errors.Join(a.extendTimeline(ctx, spooled, now), a.writeProgress(now)); err != nil {
		return err
	}

	if ends, err := a.endsAtCopy(); err != nil || ends {
		return err // an End would deny the copy
	}

	// The sole member of a cluster knows that nothing has changed since the last entry, so its End
	// can have the present time. A member of a larger cluster may have missed changes.
	end := a.newEnd()
	if a.Member.IsAlone() {
		end.Time = a.unchangedUntil(now)
	}
	return a.storeEnd(ctx, end, now)
}

// errNoSpool is the error of a member whose spool cannot keep entries until they are archived.
var errNoSpool = errors.New(
	"the changes that wait for the backup cannot be written to the data directory; the log says why")

// appendEntry appends an entry without effect to the raft log, so that the spool has an entry that
// no other cluster has. See archive.Entry.IsUnique.
func (a *Archiver) appendEntry(ctx context.Context) error {
	if err := a.Member.AppendEntry(ctx); err != nil {
		return err
	}
	a.Spool.Sync()
	if a.Spool.Extent().IsEmpty() {
		return errNoSpool
	}
	return nil
}

// load measures how many entries per second the member applies.
type load struct {
	applied uint64 // the last applied entry at the time at
	at      time.Time
	limit   float64 // storedRate, except in tests
	isBusy  bool    // the member applies more entries a second than limit, so segments are not compressed
}

// measure decides whether the member is busy, from the number of entries since the last
// measurement. applied is the last applied entry.
func (l *load) measure(applied uint64, now time.Time) {
	passed := now.Sub(l.at)
	if passed >= 0 && passed < stepInterval {
		return // too early: the spool gets its entries only about once a second
	}

	if passed > 0 && !l.at.IsZero() {
		l.isBusy = float64(applied)-float64(l.applied) > l.limit*passed.Seconds()
	}
	l.applied, l.at = applied, now
}

// checkEmpty is called before this member begins a timeline. It returns an error if the target is
// empty although another member has seen an archive there: then the target is probably not mounted,
// and must not get a new archive. This member itself has never seen an archive there, because it or
// its target is new.
func (a *Archiver) checkEmpty(ctx context.Context) error {
	if !a.survey.newestTimeline.IsZero() {
		return nil // the target has an archive
	}

	// Ignore members that do not answer. If one has an archive, it continues that later.
	others, _ := a.AskMembers(ctx)
	for _, o := range others {
		if o.Newest != "" && o.Target == a.target.String() {
			return &errLost{o.Target, o.Newest}
		}
	}
	return nil
}

// beginTimeline begins a new timeline. It stores the origin and a first segment, which begins with
// the entry at firstIndex. A full snapshot follows later.
//
// Members recognise their timeline by the last entry of a segment, so the first segment should end
// with a unique entry: one that no other cluster can have. If the entry at firstIndex is not
// unique, beginTimeline first appends a unique one to the raft log. It skips this step if the
// cluster has no leader.
func (a *Archiver) beginTimeline(ctx context.Context, firstIndex uint64, now time.Time) error {
	first, err := a.readSpooled(firstIndex) // nil if the spool lacks the entry; writeSegment then fails
	if err != nil {
		return err
	}
	isCopy := first != nil && first.InstallsCopy()
	if isCopy {
		firstIndex++
	}
	if isCopy || first != nil && !first.IsUnique() && !a.duty.leaderless {
		if err := a.appendEntry(ctx); err != nil {
			return err
		}
	}

	// Members find a new timeline only if its ID sorts after all others. An ID starts with the time
	// in whole seconds, so the new timeline needs a later second than the newest one.
	began := a.Clock.Time(now).Truncate(time.Second)
	if !began.After(a.survey.newestTimeline) {
		began = a.survey.newestTimeline.Add(time.Second)
	}

	id := archive.NewTimelineID(began, a.Random())
	origin, err := a.findOrigin(ctx, id)
	if err != nil {
		return err
	}
	if a.timeline != nil && a.Member.Site().Exists() {
		// Before a copy, the old timeline may have a full snapshot beyond its last segment.
		origin.From.Index = max(origin.From.Index, firstIndex)
	}

	// storeMissingOrigin and writeSegment work on a.timeline. So set it first, and reset it if they
	// fail.
	before := a.timeline
	a.timeline = &timeline{end: archive.Segment{Timeline: id}, origin: origin}
	a.Logger.Info("beginning a new timeline in the backup", zap.Stringer("target", a.target), zap.String("line", id),
		zap.String("cluster", origin.Cluster))
	if err = a.storeMissingOrigin(ctx); err == nil {
		const evenIfUnchanged = true // a timeline needs a first segment
		err = a.writeSegment(ctx, firstIndex, now, evenIfUnchanged)
	}
	if err != nil {
		a.timeline = before
		return err
	}
	return nil
}

// writeSegment archives one segment, which begins with the spool's entry at the index first. After
// the upload, it advances the timeline and trims the spool.
//
// If the segment would have all remaining entries of the spool, and none of them changes anything,
// writeSegment writes nothing and returns nil. evenIfUnchanged makes it write that segment too.
func (a *Archiver) writeSegment(ctx context.Context, first uint64, now time.Time, evenIfUnchanged bool) error {
	run, err := a.Spool.ReadInto(&a.memory.read, first, segmentBytes)
	if err != nil {
		return err
	}
	if len(run.Entries) == 0 {
		return fmt.Errorf("the spool has lost entry %d", first)
	}

	// The note comes first, so that the archive never has the writes of a drill without it.
	if err := a.storeSiteNote(ctx); err != nil {
		return err
	}
	if run = run.beforeCopy(); len(run.Entries) == 0 {
		if evenIfUnchanged {
			return errCopied
		}
		return nil
	}

	// End the segment before the settings change, because its header has one set of settings for
	// all its entries. If possible, end it with an entry that no other cluster can have, see
	// Run.UpToUnique. All cuts leave at least one entry.
	settings, settingsEnd := a.Spool.SettingsOf(first)
	if end := a.jump.lastBefore(); first <= end {
		run = run.Before(end + 1)
	}
	run = run.Before(settingsEnd).UpToUnique()
	last := &run.Entries[len(run.Entries)-1]
	changesNothing := firstChange(run.Entries) == nil
	if !evenIfUnchanged && changesNothing && last.Index == a.Spool.Extent().Last.Index {
		// The run reaches the end of the spool, so no later entry changes anything either.
		if run = a.timeline.upToFull(run); len(run.Entries) == 0 {
			return nil
		}
		last = &run.Entries[len(run.Entries)-1]
	}

	if err := a.storeSuspicions(ctx, run.Entries); err != nil {
		return err
	}
	timesChanged, err := a.dateEntries(ctx, run.Entries, now)
	if err != nil {
		return err
	}
	if timesChanged { // the records still have the old times
		run.Records = archive.AppendRecords(nil, run.Entries)
	}

	s := archive.Segment{
		Timeline: a.timeline.end.Timeline, First: first, Position: last.Position(),
		Checksum: archive.EntryChecksum(last), Member: a.Header.Member,
	}
	s.Revision = a.Spool.revisionAfter(last) // a restore finds revisions by the names of segments
	if last.Index == a.jump.lastBefore() {
		s.Revision = a.jump.Revision
	}
	content, err := a.encodeSegment(s, settings, run.Records)
	if err != nil {
		return err
	}
	size := len(content)

	ctx, cancel := context.WithTimeoutCause(ctx, segmentTimeout, storage.ErrStalled)
	defer cancel()

	// If the object exists, an earlier attempt has stored it without getting an answer. Its name
	// says that it has the same entries.
	err = a.target.Create(ctx, s.Name(), bytes.NewReader(content))
	if err != nil && !errors.Is(err, archive.ErrExists) {
		a.memory = segmentMemory{} // a call that hangs may still read the old memory
		return err
	}

	// The memory is worth keeping for the next segment only if this one was large, or if the member
	// is busy.
	if size < retainedBytes && !a.load.isBusy {
		a.memory = segmentMemory{}
	}

	// The segment is stored, so the timeline advances to it. followTimeline then drops the archived
	// entries from the spool.
	a.status.addUpload(int64(size))
	a.reportGap(a.timeline.end.Index, first)
	beginsTimeline, followsGap := a.timeline.gaplessFrom == 0, first > a.timeline.end.Index+1
	if beginsTimeline || followsGap {
		a.timeline.gaplessFrom = first
	}
	a.timeline.end = s
	a.followTimeline()
	return nil
}

// encodeSegment returns the content of s, the next segment of the timeline. records has its
// entries, which were applied with the given settings. The result is valid until the next call.
func (a *Archiver) encodeSegment(s archive.Segment, settings SpoolSettings, records []byte) ([]byte, error) {
	h := a.Header
	h.Timeline, h.First, h.Last = s.Timeline, s.First, s.Index
	h.Previous, h.Origin = a.timeline.last(), a.timeline.origin.String()
	h.MinTTL, h.MaxLearners = settings.MinTTL, settings.MaxLearners

	content := &a.memory.content
	content.Reset()
	a.memory.writer.Stored = a.load.isBusy // a busy member does not compress
	if a.load.isBusy {
		// Uncompressed content has a predictable size, so allocate it at once. The extra bytes are
		// for the headers of the segment and its blocks.
		content.Grow(len(records) + len(records)/1000 + 1000)
	}
	if err := a.memory.writer.Write(content, h, records); err != nil {
		return nil, err
	}
	return content.Bytes(), nil
}

// reportGap logs and counts a gap in the archive, if entries are missing between two archived ones:
// end, the last entry of a timeline, and next. end is 0 if there was no timeline.
func (a *Archiver) reportGap(end, next uint64) {
	if end == 0 || next <= end+1 {
		return
	}
	a.recordGap()
	a.Logger.Warn(
		"the backup has a gap: this member no longer had the next entries; a full snapshot follows",
		zap.Stringer("target", a.target), zap.Uint64("first-missing", end+1), zap.Uint64("last-missing", next-1))
}

// clockReport is the state that reportClock has logged last.
type clockReport struct{ isWrong, isDisputed bool }

// clockWatch has the archiver's last reports about wrong clocks.
type clockWatch struct {
	reported clockReport // in the log
	noted    clockNoted  // in the archive
	future   condition   // the timeline ends in the future
}

// reportClock logs changes in the state of the clocks. It warns if no majority of clocks agrees, or
// if the clock of this machine differs from the majority's time. It also logs when both faults have
// ended.
func (a *Archiver) reportClock(now time.Time) {
	ahead, was := a.Clock.Ahead(now), a.clocks.reported
	a.clocks.reported = clockReport{isWrong: ahead.Abs() > archive.ClockTolerance, isDisputed: a.Clock.IsDisputed()}
	switch {
	case a.clocks.reported == was:
		// Nothing has changed since the last log line.
	case a.clocks.reported.isDisputed:
		a.Logger.Warn(
			"no majority of clocks agrees among the members and the backup target; times in the backup may be "+
				"wrong, and nothing in it expires",
			zap.Duration("ahead", ahead))
	case a.clocks.reported.isWrong:
		a.Logger.Warn("the clock of this machine is wrong; the backup gets the time on which most clocks agree",
			zap.Duration("ahead", ahead))
	default:
		a.Logger.Info("the clock of this machine agrees with the time of the backup again")
	}
}

// clockNoted describes the last archive.ClockNote of a timeline: by how much the archived times
// after that note may be wrong.
type clockNoted struct {
	timeline string // the ID of the timeline

	// The true time of an entry lies between its archived time plus earliest and its archived time
	// plus latest. Both are zero if the times are certain, or if the timeline has no note.
	earliest, latest time.Duration

	// next is the lowest index that the next note may have, because notes are ordered by their
	// indexes.
	next uint64
}

// newClockNoted returns the description of a note.
func newClockNoted(n archive.ClockNote) clockNoted {
	noted := clockNoted{timeline: n.Timeline, next: n.Index + 1}
	if n.IsDisputed() {
		noted.earliest, noted.latest = n.Earliest.Sub(n.Time), n.Latest.Sub(n.Time)
	}
	return noted
}

// isDisputed reports whether the times after the note are uncertain. Either no majority of clocks
// agreed, or the archiver has replaced wrong times by guesses.
func (c clockNoted) isDisputed() bool { return c.earliest != c.latest }

// covers reports whether o is nearly as certain as c, or more. Then the note c also applies to the
// entries of o.
func (c clockNoted) covers(o clockNoted) bool {
	return c.earliest-o.earliest <= archive.ClockTolerance && o.latest-c.latest <= archive.ClockTolerance
}

// readClockNote sets a.clocks.noted to the timeline's last archive.ClockNote, which says whether
// the times of the next entries are uncertain. It reads the archive unless this member knows that
// note already.
func (a *Archiver) readClockNote(ctx context.Context) error {
	timeline := a.timeline.end.Timeline

	// The note in memory is up to date if it is of this timeline, and if this member wrote the last
	// segment. If another member wrote that segment, it may have added notes too.
	if a.clocks.noted.timeline == timeline && a.wroteLast() {
		return nil
	}

	notes, err := archive.ReadClockNotes(ctx, a.target, timeline)
	if err != nil {
		return err
	}
	a.clocks.noted = clockNoted{timeline: timeline}
	if n := len(notes); n > 0 {
		a.clocks.noted = newClockNoted(notes[n-1])
	}
	return nil
}

// dateEntries prepares the times of entries for the next segment. It corrects times that cannot be
// right, see alignTimes, and reports whether it has changed any. If the times of some entries are
// uncertain, because clocks contradict each other or a clock was wrong, it writes an
// archive.ClockNote before these entries. It writes another note where the times become certain
// again. After an error, the caller must ignore changed and must not archive the entries.
func (a *Archiver) dateEntries(ctx context.Context, entries []archive.Entry, now time.Time) (changed bool, err error) {
	if err := a.readClockNote(ctx); err != nil {
		return false, err
	}

	// An entry's time counts as wrong if alignTimes corrects it by more than tolerance. During an
	// uncertain period any correction counts, so that the period lasts until the last corrected
	// entry.
	wasUncertain := a.clocks.noted.isDisputed()
	tolerance := archive.ClockTolerance
	if wasUncertain {
		tolerance = 0
	}

	// now is the time at which the round began. Advance it to the present, or alignTimes would find
	// that entries applied since then are dated in the future.
	present := now.Add(time.Since(a.round.began))
	changed, lastWrong := alignTimes(entries, a.timeline.end.Time, a.Clock.Time(present), tolerance)

	// Up to two notes follow: one that begins an uncertain period, and one that ends it.
	uncertain := a.findUncertainty(entries, lastWrong, now)
	if uncertain.last > 0 { // some entries have uncertain times
		// An earlier attempt may have written both notes, and then failed to store the segment. The
		// timeline's last note then says that times are certain, and its index (noted.next - 1) is
		// at least that of the last uncertain entry.
		isAlreadyNoted := !wasUncertain && uncertain.last < a.clocks.noted.next
		if isAlreadyNoted {
			return changed, nil
		}
		if uncertain.needsNote {
			if err := a.writeClockNote(ctx, uncertain.note); err != nil {
				return false, err
			}
		}
	}
	return changed, a.endUncertainPeriod(ctx, entries, uncertain.last)
}

// uncertainty says that the first entries of a segment have uncertain times.
type uncertainty struct {
	last      uint64            // the index of the last such entry, 0 if there is none
	needsNote bool              // no stored note covers these entries; ignored if last is 0
	note      archive.ClockNote // the note to write before the entries, if needsNote is set
}

// findUncertainty decides which entries of the next segment have uncertain times. lastWrong is the
// index of the last entry whose time alignTimes has found wrong, 0 if there is none. now is the
// time at which the round began, by the clock of this machine.
func (a *Archiver) findUncertainty(entries []archive.Entry, lastWrong uint64, now time.Time) uncertainty {
	first, last := entries[0].Index, entries[len(entries)-1].Index
	noted, timelineEnd := a.clocks.noted, a.timeline.end.Time

	// Prepare a note for the entries from first on. The cases below take its time as the present.
	// That time is a.Clock.Time(now), or the end of the timeline if that is later.
	note := a.describeClocks(first-1, now)
	present := note.Time
	sinceTimelineEnd := present.Sub(timelineEnd)

	switch {
	case a.Clock.IsDisputed():
		// No majority of clocks agrees now, so the times of all entries are uncertain. A new note
		// is needed unless the last one already allows for about as much disagreement.
		return uncertainty{last: last, needsNote: !noted.covers(newClockNoted(note)), note: note}

	case noted.isDisputed():
		// A majority agrees again, but the first entries may still be dated by a wrong clock. The
		// last note keeps applying to these entries, so no new one is needed.
		//
		// A clock that was ahead has dated entries in the future, and lastWrong is the last of
		// them. A clock that was behind has dated them too early, which findBehind detects. It can
		// have been behind by up to noted.latest, which is how much later than the archived time
		// the true time may be.
		return uncertainty{last: max(lastWrong, findBehind(entries, present, noted.latest))}

	case !timelineEnd.IsZero() && sinceTimelineEnd > archive.ClockTolerance:
		// The clocks agree, but the entries up to lastWrong may have corrected times, which are
		// guesses. Both the guess and the true time lie between timelineEnd and the present, so the
		// guess can be off by sinceTimelineEnd in either direction. The note says so with a range
		// of sinceTimelineEnd around the present.
		//
		// If lastWrong is 0, no time is uncertain, and the note is ignored.
		note.Earliest, note.Latest = timelineEnd, present.Add(sinceTimelineEnd)
		return uncertainty{last: lastWrong, needsNote: true, note: note}
	}

	// If the last archived entry is at most ClockTolerance old, a corrected time is off by no more
	// than that, and counts as certain. Times also count as certain if the timeline is still empty.
	return uncertainty{}
}

// endUncertainPeriod writes a note that times are certain again after the entry at the index
// lastUncertain. If lastUncertain is 0, the note applies to all the given entries. No note is
// written if times already count as certain, or if no entry follows lastUncertain.
func (a *Archiver) endUncertainPeriod(ctx context.Context, entries []archive.Entry, lastUncertain uint64) error {
	first, last := entries[0].Index, entries[len(entries)-1].Index
	firstCertain := max(lastUncertain+1, first)
	if !a.clocks.noted.isDisputed() || firstCertain > last {
		return nil
	}

	// A note applies to the entries after its index. Its equal times mean that the clocks agree.
	at := entries[firstCertain-first].Time
	return a.writeClockNote(ctx, archive.ClockNote{
		Timeline: a.timeline.end.Timeline,
		Index:    firstCertain - 1,
		Time:     at,
		Earliest: at,
		Latest:   at,
	})
}

// findBehind returns the index of the last entry that got its time from a clock that was behind, 0
// if there is none. behind is by how much the clock was behind, and now is the right time. An entry
// counts if its time is nearer to the present time of that clock than to now.
func findBehind(entries []archive.Entry, now time.Time, behind time.Duration) uint64 {
	for _, e := range slices.Backward(entries) {
		if behind > archive.ClockTolerance && now.Sub(e.Time) > behind/2 {
			return e.Index
		}
	}
	return 0
}

// describeClocks returns a note that the times of the entries after an index are as uncertain as
// the clocks are now. If the timeline ends in the future, entries get the time of its end until
// that time has come, so the note has this time.
func (a *Archiver) describeClocks(index uint64, now time.Time) archive.ClockNote {
	at := a.Clock.Time(now)
	earliest, latest := a.Clock.Range(now)
	n := archive.ClockNote{
		Timeline: a.timeline.end.Timeline, Index: index, Time: at, Earliest: earliest, Latest: latest,
	}
	if end := a.timeline.end.Time; end.After(at) {
		n.Time, n.Latest = end, end.Add(latest.Sub(at))
	}
	return n
}

// writeClockNote writes a note to the archive. If its index is not above that of the last note, it
// is raised, because notes are ordered by their indexes.
func (a *Archiver) writeClockNote(ctx context.Context, n archive.ClockNote) error {
	n.Index, n.Member = max(n.Index, a.clocks.noted.next), a.Header.Member
	err := createNote(ctx, a.target, n.Name(), "")
	if err == nil {
		a.clocks.noted = newClockNoted(n)
	}
	return err
}
