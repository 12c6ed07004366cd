package archive

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// tolerance is the largest difference between clocks that agree. Synchronized clocks differ by
	// milliseconds.
	tolerance = time.Second

	// patience is for how long the time stays unknown after a start while no majority of clocks
	// agrees. More members may answer soon.
	patience = 10 * time.Second

	// targetInterval is how often a cluster of one member reads the clock of the target to check
	// its own.
	targetInterval = time.Hour
)

// ClockReading says by how much a clock is ahead of the clock of this machine. Doubt is by how much
// Ahead can be wrong.
type ClockReading struct{ Ahead, Doubt time.Duration }

func (r ClockReading) agreesWith(o ClockReading) bool {
	return (r.Ahead - o.Ahead).Abs() <= tolerance+r.Doubt+o.Doubt
}

// TrustedClock tells the time for the archive. That is the time on which most clocks agree, among
// those of the members and that of the target. The clock of a single machine can be wrong by hours,
// and several members write to the archive of a cluster.
//
// The zero value does not know the time until Update has decided it. Only one goroutine may call
// Update. The other methods may be called from any.
type TrustedClock struct {
	current atomic.Pointer[decision] // the last decision, nil while the time is unknown

	// Only Update uses began and targetRead, so they need no lock.
	began      time.Time // when Update was called first
	targetRead time.Time // when the clock of the target was read last
}

// decision says what time it was at one moment. Times after it follow from the monotonic clock of
// this machine, which cannot be set.
type decision struct {
	at   time.Time // the moment, by the clock of this machine
	time time.Time // the trusted time at that moment

	// If no majority agreed, the clocks showed times between time+earliest and time+latest.
	// Otherwise both are zero.
	earliest, latest time.Duration
}

func (d *decision) isDisputed() bool { return d.latest-d.earliest > ClockTolerance }

func (d *decision) timeAt(at time.Time) time.Time { return d.time.Add(at.Sub(d.at)) }

// NewLocalClock returns a TrustedClock that always has the time of this machine.
func NewLocalClock() *TrustedClock {
	c := &TrustedClock{}
	c.current.Store(&decision{at: time.Unix(0, 0), time: time.Unix(0, 0).UTC()})
	return c
}

// IsKnown reports whether the time is known.
func (c *TrustedClock) IsKnown() bool { return c.current.Load() != nil }

// Time returns the trusted time at a moment. at is the time that the clock of this machine showed
// then. While the trusted time is unknown, the result is at.
func (c *TrustedClock) Time(at time.Time) time.Time {
	if d := c.current.Load(); d != nil {
		return d.timeAt(at)
	}
	return at
}

// Ahead returns by how much the clock of this machine is ahead of the trusted time.
func (c *TrustedClock) Ahead(now time.Time) time.Duration {
	return now.Round(0).Sub(c.Time(now)).Round(time.Millisecond)
}

// IsDisputed reports whether the time is a guess: the clocks contradict each other, and there is no
// majority.
func (c *TrustedClock) IsDisputed() bool {
	d := c.current.Load()
	return d != nil && d.isDisputed()
}

// Range returns the earliest and the latest time that any of the clocks showed at a moment, see
// Time. Both are equal unless the time is disputed.
func (c *TrustedClock) Range(at time.Time) (earliest, latest time.Time) {
	now := c.Time(at)
	if d := c.current.Load(); d != nil {
		return now.Add(d.earliest), now.Add(d.latest)
	}
	return now, now
}

// Update decides anew what time it is. readings has the clocks of the members that answer, as they
// were when the clock of this machine showed at. The first reading is that of this machine.
// memberCount is the number of all members.
//
// A majority of clocks decides: more than half of them, and at least two. If the readings have no
// majority, Update adds the clock of the backup's target, which it gets from readTarget. If there
// is still none, the last decision stays. If there is no decision yet, Update guesses, but only
// once patience has passed since its first call.
//
// readTarget must return errors.ErrUnsupported if the target has no clock. The only member of a
// cluster then trusts its own clock.
//
// Update must not be called while the cluster has no quorum. Most members do not answer then, so it
// could guess for lack of readings.
func (c *TrustedClock) Update(
	at time.Time, readings []ClockReading, memberCount int, readTarget func() (ClockReading, error),
) {
	if c.began.IsZero() {
		c.began = at
	}

	if chosen, found := findMajority(readings); found {
		c.setAgreed(at, chosen)
		return
	}

	// The only member of a cluster needs the target's clock for a majority. It need not read that
	// clock again for targetInterval, as long as its own clock agrees with an undisputed last
	// decision.
	own, isAlone := readings[0], memberCount == 1
	if isAlone && c.isConfirmed(own, at) {
		c.setAgreed(at, own)
		return
	}

	target, targetErr := readTarget()
	if targetErr == nil {
		c.targetRead = at
		readings = append(readings, target)
		if chosen, found := findMajority(readings); found {
			c.setAgreed(at, chosen)
			return
		}
	}
	if isAlone && errors.Is(targetErr, errors.ErrUnsupported) {
		c.setAgreed(at, own) // there is no other clock
		return
	}

	// There is no majority. Keep the last decision, or wait a while for the first one.
	if c.IsKnown() || at.Sub(c.began) < patience {
		return
	}

	// Guess, and record that any clock may be right. The target's clock is the best guess, because
	// the target is a server. Without it, take the clock that is most ahead, because a clock that
	// was not set since its machine started is behind.
	guess := target
	if targetErr != nil {
		guess = slices.MaxFunc(readings, func(a, b ClockReading) int { return cmp.Compare(a.Ahead, b.Ahead) })
	}
	c.set(at, guess, readings)
}

// isConfirmed reports whether own, the clock of this machine, can be trusted without reading the
// target's clock again. That clock must have been read within targetInterval, and own must agree
// with the last decision, which must be undisputed.
func (c *TrustedClock) isConfirmed(own ClockReading, at time.Time) bool {
	last := c.current.Load()
	if last == nil || last.isDisputed() || at.Sub(c.targetRead) >= targetInterval {
		return false
	}
	trusted := ClockReading{Ahead: last.timeAt(at).Sub(at)}
	return own.agreesWith(trusted)
}

// setAgreed decides that the clock of the reading r is right, and that the time is not disputed.
func (c *TrustedClock) setAgreed(at time.Time, r ClockReading) { c.set(at, r, []ClockReading{r}) }

// set decides that the clock of the reading r is right, and records how far the clocks of possible
// are from it. These are the clocks that may be right.
func (c *TrustedClock) set(at time.Time, r ClockReading, possible []ClockReading) {
	// Round removes the monotonic reading, which comparisons of times would use.
	d := &decision{at: at, time: at.Round(0).UTC().Add(r.Ahead)}
	for _, o := range possible {
		d.earliest, d.latest = min(d.earliest, o.Ahead-r.Ahead), max(d.latest, o.Ahead-r.Ahead)
	}
	c.current.Store(d)
}

// findMajority returns the most exact reading with which more than half of the readings agree.
// At least two readings must agree, so found is false if only one is given.
func findMajority(readings []ClockReading) (chosen ClockReading, found bool) {
	for _, r := range readings {
		agreeing := 0
		for _, o := range readings {
			if r.agreesWith(o) {
				agreeing++
			}
		}
		if agreeing > 1 && 2*agreeing > len(readings) && (!found || r.Doubt < chosen.Doubt) {
			chosen, found = r, true
		}
	}
	return chosen, found
}

// ClockNote says that the archived times of the entries after Index are uncertain, because no
// majority of clocks agreed on them. When an entry got the time Time, clocks showed times from
// Earliest to Latest. If these are equal, a majority agrees again, and the times are right. A note
// applies up to the next one of the timeline. It is an object without content.
type ClockNote struct {
	Timeline               string
	Index                  uint64
	Time, Earliest, Latest time.Time
	Member                 uint64 // the writer
}

// IsDisputed reports whether the times after the note are uncertain.
func (n ClockNote) IsDisputed() bool { return n.Latest.Sub(n.Earliest) > ClockTolerance }

const clockDir = "clock"

// Name returns the name of the object.
func (n ClockNote) Name() string {
	return timelinesDir + n.Timeline + "/" + clockDir + "/" +
		joinNumbers(n.Index, milliseconds(n.Time), milliseconds(n.Earliest), milliseconds(n.Latest), n.Member)
}

// parseClockNote parses text, the name of a note without its timeline and directory. The numbers
// are in the order of ClockNote.Name.
func parseClockNote(timeline, text string) (note ClockNote, ok bool) {
	var n [5]uint64
	if !splitName(text, "", n[:]) || max(n[1], n[2], n[3]) > maxTime {
		return note, false
	}
	at := func(i int) time.Time { return time.UnixMilli(int64(n[i])).UTC() }
	return ClockNote{Timeline: timeline, Index: n[0], Time: at(1), Earliest: at(2), Latest: at(3), Member: n[4]}, true
}

// ReadClockNotes returns the notes of a timeline, in the order of their indexes.
func ReadClockNotes(ctx context.Context, t Target, timeline string) ([]ClockNote, error) {
	l := &Timeline{ID: timeline}
	dir := timelinesDir + timeline + "/"
	err := t.List(ctx, dir+clockDir+"/", "", func(o Object) error { l.add(o.Name[len(dir):], 0); return nil })
	return l.Clocks, err
}

// chosenClock stands for one of the clocks that contradicted each other. It returns by how much
// this clock was ahead of the times in the archive.
type chosenClock func(ClockNote) time.Duration

func mostBehind(n ClockNote) time.Duration { return n.Earliest.Sub(n.Time) }

func mostAhead(n ClockNote) time.Duration { return n.Latest.Sub(n.Time) }

// findClockNote returns which element of l.Clocks applies to an entry, or -1 if none does.
func (l *Timeline) findClockNote(index uint64) int {
	for i, n := range slices.Backward(l.Clocks) {
		if n.Index < index {
			return i
		}
	}
	return -1
}

// aheadAt returns by how much a clock was ahead of the archived time of an entry. It is 0 if a
// majority of clocks agreed then.
func (l *Timeline) aheadAt(index uint64, clock chosenClock) time.Duration {
	if i := l.findClockNote(index); i >= 0 && l.Clocks[i].IsDisputed() {
		return clock(l.Clocks[i])
	}
	return 0
}

// period is the time in which a timeline was written, as far as the timelines before and after it
// tell. A time is zero if it is unknown.
type period struct{ from, to time.Time }

// dateBy returns when the entry at p was written, assuming that the given clock was right. If a
// majority of clocks agreed on the archived time, dateBy returns that time unchanged. Otherwise it
// returns the time that the given clock showed, clamped to limits. limits is the period during
// which the entry can have been written.
func (l *Timeline) dateBy(clock chosenClock, p Position, limits period) time.Time {
	i := l.findClockNote(p.Index)
	if i < 0 || !l.Clocks[i].IsDisputed() {
		return p.Time
	}

	at := p.Time.Add(clock(l.Clocks[i]))
	if i+1 < len(l.Clocks) {
		// The entry was written before the next note. So its time cannot be after the latest time
		// that any clock showed when that note was written.
		at = earlier(at, l.Clocks[i+1].Latest)
	}
	if !limits.to.IsZero() { // zero means that the end of the period is unknown
		at = earlier(at, limits.to)
	}
	return later(at, limits.from)
}

// beganBy returns when the timeline began, by the given clock if no majority of clocks agreed then.
func (l *Timeline) beganBy(clock chosenClock) time.Time {
	began := l.start()

	// The first note applies to the beginning only if it was written at about that time.
	wasDisputed := len(l.Clocks) > 0 && l.Clocks[0].IsDisputed() && l.Clocks[0].Time.Sub(began).Abs() <= silence
	if wasDisputed {
		return began.Add(clock(l.Clocks[0]))
	}
	return began
}

// MayFollow reports whether a full snapshot may be later than a state. If clocks contradicted each
// other, one clock that says so is enough.
func (l *Timeline) MayFollow(f Full, state Until) bool {
	at := l.positionOf(f)
	at.Time = l.dateBy(mostAhead, at, period{from: at.Time})
	return state.IsBefore(at)
}

// datedBy returns the timeline as it would be if the given clock was right whenever the clocks
// disagreed. limits is the period during which the timeline can have been written, and bounds the
// corrected times of its objects. The result is a shallow copy, or l itself if the clocks never
// disagreed.
//
// Use the result only to compare times, not to read objects. The name of an object contains its
// time, so a corrected time gives a name that is not in the archive.
func (l *Timeline) datedBy(clock chosenClock, limits period) *Timeline {
	if !slices.ContainsFunc(l.Clocks, ClockNote.IsDisputed) {
		return l
	}

	dated := *l
	dated.Fulls, dated.Segments, dated.Ends = slices.Clone(l.Fulls), slices.Clone(l.Segments), slices.Clone(l.Ends)
	dated.began = later(l.beganBy(clock), limits.from)

	for i := range dated.Fulls {
		dated.Fulls[i].Time = l.dateBy(clock, l.Fulls[i].Position, limits)
	}
	for i := range dated.Ends {
		dated.Ends[i].Time = l.dateBy(clock, Position{Index: l.Ends[i].Index, Time: l.Ends[i].Time}, limits)
	}

	// Times never run backwards, so the time of each segment is the lower bound for the next one.
	for i := range dated.Segments {
		dated.Segments[i].Time = l.dateBy(clock, l.Segments[i].Position, limits)
		limits.from = dated.Segments[i].Time
	}
	return &dated
}

// datedBy returns a copy of the catalog in which uncertain times are replaced by those of one
// clock. See Timeline.datedBy. The new times of a timeline are limited to the period in which it
// can have been written: after it branched off from its parent, and before another timeline
// replaced it.
func (c *Catalog) datedBy(clock chosenClock) *Catalog {
	dated := &Catalog{labels: c.labels, listedAt: c.listedAt}
	for _, l := range c.Timelines {
		limits := period{from: c.findEarliestWrite(l, dated.Timelines), to: c.findReplacedAt(l)}
		dated.Timelines = append(dated.Timelines, l.datedBy(clock, limits))
	}
	return dated
}

// findEarliestWrite returns the earliest time at which l can have been written, or zero if l has no
// parent. The parent is the timeline from which l branches off. datedOlder has the timelines before
// l, dated by one clock, and the result is a time of that clock.
func (c *Catalog) findEarliestWrite(l *Timeline, datedOlder []*Timeline) time.Time {
	parent := findTimeline(datedOlder, l.Before().Timeline)
	if parent == nil {
		return time.Time{}
	}

	// l still has its archived times, so compare it with the parent's archived times.
	archivedParent := findTimeline(c.Timelines, parent.ID)
	if archivedParent.wentOnBeside(l) {
		return parent.timeBefore(l.Before().Index) // only the branch limits the time
	}
	_, parentStopped := parent.lastKnown()
	return parentStopped
}

// findReplacedAt returns when the first timeline began that has replaced l, or zero if none has. A
// timeline has replaced l if it branches off from l, and l was not written any further.
func (c *Catalog) findReplacedAt(l *Timeline) (replacedAt time.Time) {
	for _, next := range c.Timelines {
		// mostAhead gives the latest time at which a timeline can have begun. So l had ended by
		// then, whichever clock was right.
		began := next.beganBy(mostAhead)
		hasReplaced := next.branchesOff(l) && !l.wentOnBeside(next)
		isEarliest := replacedAt.IsZero() || began.Before(replacedAt)
		if hasReplaced && isEarliest {
			replacedAt = began
		}
	}
	return replacedAt
}

// earlier returns the earlier one of two times.
func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// later returns the later one of two times.
func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
