package writer

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

const leap = 60 * 24 * time.Hour

// TestRetention removes what is older than the time to keep, counted from the newest entry.
func TestRetention(t *testing.T) {
	slowtest.Skip(t)
	c := newCluster(t)
	m := c.addMember(true)
	m.settings.Keep = 24 * time.Hour
	for range 20 {
		c.write(10)
		c.pass(6*time.Hour + time.Minute)
	}
	l := c.catalog().Timelines[0]
	require.Less(t, len(l.Fulls), 8)
	require.Greater(t, len(l.Fulls), 3)
	require.EqualValues(t, len(c.log), l.Ranges()[0].To.Index)
}

// TestRetentionWithWrongClock: a clock that is far ahead for a while removes nothing early.
func TestRetentionWithWrongClock(t *testing.T) {
	slowtest.Skip(t)
	for _, wrongFor := range []time.Duration{0, time.Minute} { // one write, or until after the next full snapshot
		c := newCluster(t)
		m := c.addMember(true)
		m.settings.Keep = 24 * time.Hour
		for range 8 {
			c.write(10)
			c.pass(6*time.Hour + time.Minute)
		}
		m.clock = leap
		c.write(1)
		c.pass(wrongFor)
		m.clock = 0
		for range 2 {
			c.write(10)
			c.pass(6*time.Hour + time.Minute)
			oldest := c.catalog().Timelines[0].Ranges()[0].From.Time
			require.False(t, oldest.After(c.now.Add(-m.settings.Keep)), "wrong for %v: the oldest state is of %v at %v",
				wrongFor, oldest, c.now)
		}
	}
}

// TestTimelineAfterWrongClock: a member whose clock is right does not continue a timeline that ends
// in the future, once it is certain that the clock will not be set.
func TestTimelineAfterWrongClock(t *testing.T) {
	for _, wrongFromStart := range []bool{false, true} {
		c := newCluster(t)
		wrong, right := c.addMember(true), c.addMember(false)
		if !wrongFromStart {
			c.write(10)
			c.pass(20 * time.Second)
		}
		wrong.clock = leap
		c.write(10)
		c.pass(20 * time.Second)
		require.Len(t, c.catalog().Timelines, 1)
		wrong.clock, wrong.leads, right.leads = 0, false, true
		c.write(3)
		c.pass(futurePeriod - time.Minute)
		require.Len(t, c.catalog().Timelines, 1)
		c.pass(2 * time.Minute)
		for range 5 {
			c.write(3)
			c.pass(20 * time.Second)
			l := c.requireArchived(2, 1)
			require.False(t, l.Ranges()[0].To.Time.After(c.now))
			before := c.catalog().Timelines[0].Ranges()
			require.Len(t, before, 1)
			require.GreaterOrEqual(t, before[0].To.Index, l.Segments[0].First, "there is no gap between the timelines")
		}
	}
}

// TestCorrectedClock: an entry from a moment at which the clock was wrong gets the time at which it
// is archived.
func TestCorrectedClock(t *testing.T) {
	c := newCluster(t)
	m := c.addMember(true)
	c.write(10)
	c.pass(20 * time.Second)
	m.clock = leap
	c.write(1)
	m.clock = 0
	c.pass(20 * time.Second)
	for range 3 {
		c.write(5)
		c.pass(20 * time.Second)
		l := c.requireArchived(1, 1)
		require.False(t, l.Ranges()[0].To.Time.After(c.now))
	}
}

// clockedCluster is a cluster whose members have clocks of their own. Its now is the true time, and
// that of the monotonic clocks.
type clockedCluster struct {
	*cluster
	rng     *rand.Rand
	ahead   []time.Duration // by how much the clock of each member is ahead
	witness time.Duration   // and that of the target
	written []time.Time     // when each entry was
	unsure  []time.Time     // the seconds in which no majority of clocks was right
	isLost  bool            // at some moment no clock was right
}

// newClockedCluster returns a cluster in which one of up to three members has a wrong clock,
// perhaps.
func newClockedCluster(t *testing.T, seed uint64) *clockedCluster {
	rng := rand.New(rand.NewPCG(seed, 0))
	c := &clockedCluster{cluster: newCluster(t), rng: rng, ahead: make([]time.Duration, 1+rng.IntN(3))}
	c.setClocks()
	for i := range c.ahead {
		c.restart(c.addMember(i == 0))
	}
	return c
}

// setClocks sets all clocks, at most one of them wrong.
func (c *clockedCluster) setClocks() {
	c.witness = 0
	for i := range c.ahead {
		c.ahead[i] = c.drawTime(400 * time.Millisecond)
	}
	if c.rng.IntN(4) > 0 {
		c.setWrong(c.rng.IntN(len(c.ahead)))
	}
}

// setWrong sets the clock of a member, or that of the target, which follows them.
func (c *clockedCluster) setWrong(i int) {
	ahead := c.drawTime([]time.Duration{time.Minute, 5 * time.Hour, 365 * 24 * time.Hour}[c.rng.IntN(3)])
	if i == len(c.ahead) {
		c.witness = ahead
	} else {
		c.ahead[i] = ahead
	}
}

// countRight returns how many clocks are right, those of the members and that of the target.
func (c *clockedCluster) countRight() (members, target int) {
	for _, ahead := range c.ahead {
		if ahead.Abs() < time.Second {
			members++
		}
	}
	if c.witness == 0 {
		target++
	}
	return members, target
}

// hasMajority reports whether most clocks are right, if necessary with that of the target.
func (c *clockedCluster) hasMajority() bool {
	isMost := func(right, all int) bool { return right > 1 && 2*right > all }
	members, target := c.countRight()
	return isMost(members, len(c.ahead)) || isMost(members+target, len(c.ahead)+1)
}

// drawTime returns a time from -most to most.
func (c *clockedCluster) drawTime(most time.Duration) time.Duration {
	return time.Duration(c.rng.Int64N(int64(2*most))) - most
}

// passSecond lets a second pass. compares says that the members compare their clocks, as they do
// every few seconds, and while one does not know the time.
func (c *clockedCluster) passSecond(compares bool) {
	if compares || slices.ContainsFunc(c.members, func(m *member) bool { return !m.agreed.IsKnown() }) {
		c.compareClocks()
	}
	if !c.hasMajority() {
		c.unsure = append(c.unsure, c.now)
	}
	members, target := c.countRight()
	c.isLost = c.isLost || members+target == 0
	c.pass(time.Second)
	c.recordTimes() // members write entries without effect
}

// compareClocks does what the members do every few seconds.
func (c *clockedCluster) compareClocks() {
	for i, m := range c.members {
		readings := []archive.ClockReading{{Ahead: c.ahead[i]}}
		for j, ahead := range c.ahead {
			if j != i {
				readings = append(readings, archive.ClockReading{Ahead: ahead, Doubt: 10 * time.Millisecond})
			}
		}
		m.agreed.Update(c.now, readings, len(c.ahead), func() (archive.ClockReading, error) {
			if c.target.fail != nil {
				return archive.ClockReading{}, c.target.fail
			}
			return archive.ClockReading{Ahead: c.witness + c.drawTime(500*time.Millisecond),
				Doubt: 2 * time.Second}, nil
		})
		if m.agreed.IsKnown() {
			m.spool.Sync()
		}
	}
}

// relaunch starts a member anew, which then does not know the time.
func (c *clockedCluster) relaunch(m *member) {
	m.agreed = &archive.TrustedClock{}
	m.restart()
}

// restart starts a member anew, and returns when it knows the time.
func (c *clockedCluster) restart(m *member) {
	c.relaunch(m)
	for !m.agreed.IsKnown() {
		c.step(true)
	}
}

// step lets a second pass, in which clients may write.
func (c *clockedCluster) step(compares bool) {
	if c.rng.IntN(3) == 0 {
		c.write(1 + c.rng.IntN(3))
		c.recordTimes()
	}
	c.passSecond(compares)
}

func (c *clockedCluster) recordTimes() {
	for len(c.written) < len(c.log) {
		c.written = append(c.written, c.now)
	}
}

// TestTimes: clocks are set to up to a year ahead or behind, the writer changes, and the target is
// away for a while. As long as most clocks are right, with that of the target if there are few
// members, each entry has the time when it was written.
func TestTimes(t *testing.T) {
	for seed := range uint64(15) {
		t.Logf("seed %d", seed)
		c := newClockedCluster(t, seed)
		for range 20 {
			c.target.fail = nil
			switch c.rng.IntN(6) {
			case 0:
				c.setClocks()
			case 1:
				c.elect(c.rng.IntN(len(c.members)))
			case 2:
				c.restart(c.members[c.rng.IntN(len(c.members))])
			case 3:
				if len(c.members) == 3 { // otherwise it may be a witness
					c.target.fail = archive.ErrUnavailable
				}
			}
			for range c.rng.IntN(25) {
				c.step(c.rng.IntN(10) == 0)
			}
		}
		c.target.fail = nil
		c.pass(takeoverAfter + 20*time.Second)
		c.requireTimes()
	}
}

// TestDisputedTimes: the clock of a single member contradicts that of the target from the start.
// The archive says so until the clock is set, and nothing expires meanwhile.
func TestDisputedTimes(t *testing.T) {
	c := &clockedCluster{
		cluster: newCluster(t),
		rng:     rand.New(rand.NewPCG(1, 0)),
		ahead:   []time.Duration{-5 * time.Hour},
	}
	m := c.addMember(true)
	m.settings.Keep = time.Hour
	c.restart(m)
	passDay := func() *archive.Timeline {
		for range 4 {
			c.write(5)
			c.pass(7 * time.Hour)
		}
		return c.catalog().Timelines[0]
	}
	l := passDay()
	require.True(t, m.archiver.Status(c.now).Clock.Disputed)
	require.Greater(t, len(l.Fulls), 3)
	require.Len(t, l.Clocks, 1)
	require.Less(t, l.Clocks[0].Index, l.Segments[0].First)
	require.True(t, l.Clocks[0].IsDisputed())
	require.WithinDuration(t, l.Clocks[0].Time.Add(-5*time.Hour), l.Clocks[0].Earliest, time.Second)
	require.Equal(t, l.Clocks[0].Time, l.Clocks[0].Latest)

	c.ahead[0] = 0
	c.restart(m)
	l = passDay()
	require.False(t, m.archiver.Status(c.now).Clock.Disputed)
	require.Less(t, len(l.Fulls), 4)
	require.Len(t, l.Clocks, 1, "the older one has expired with the entries")
	require.False(t, l.Clocks[0].IsDisputed())
}

// TestEndOfDispute: a single member takes the time of its target for a while, which is wrong by two
// months. The times in the archive are uncertain up to the end of that, and no longer. Nothing says
// up to an uncertain time that there were no changes.
func TestEndOfDispute(t *testing.T) {
	for _, wrong := range []time.Duration{-leap, leap} {
		c := &clockedCluster{cluster: newCluster(t), rng: rand.New(rand.NewPCG(1, 0)), ahead: make([]time.Duration, 1)}
		m := c.addMember(true)
		c.restart(m)
		pass := func(d time.Duration) {
			for i := range int(d.Seconds()) {
				c.step(i%10 == 0)
			}
		}
		pass(time.Minute)
		began := c.now
		c.witness = wrong
		c.restart(m)
		pass(time.Minute)
		require.True(t, m.archiver.Status(c.now).Clock.Disputed)
		if wrong > 0 {
			c.pass(2 * quietInterval)
		}
		ended := c.now
		c.witness = 0
		pass(2 * time.Minute)
		c.pass(20 * time.Second)

		timelines := c.catalog().Timelines
		first, last := timelines[0], timelines[len(timelines)-1]
		require.WithinDuration(t, began, c.written[first.Clocks[0].Index], 20*time.Second)
		certain := last.Segments[0].First
		if wrong < 0 {
			require.Len(t, timelines, 1)
			require.Len(t, first.Clocks, 2)
			certain = first.Clocks[1].Index + 1
		} else {
			require.Len(t, timelines, 2, "a new timeline follows at once")
			require.Len(t, first.Clocks, 1, "the times of the timeline before are uncertain up to its end")
			end, _ := first.Last()
			require.False(t, first.Ends[len(first.Ends)-1].Time.After(end.Time))
		}
		require.WithinDuration(t, ended, c.written[certain-1], 20*time.Second)
		c.requireTimesFrom(last, certain)
	}
}

// TestTargetWasBehind: the clock of the target is five hours behind when the backup begins, and is
// set ten minutes later, while clients write. A time before that means several states.
func TestTargetWasBehind(t *testing.T) {
	c := &clockedCluster{
		cluster: newCluster(t),
		rng:     rand.New(rand.NewPCG(1, 0)),
		ahead:   make([]time.Duration, 1),
		witness: -5 * time.Hour,
	}
	c.restart(c.addMember(true))
	pass := func(d time.Duration) {
		for i := range int(d.Seconds()) {
			c.write(1)
			c.recordTimes()
			c.passSecond(i%10 == 0)
		}
	}
	pass(10 * time.Minute)
	at := c.now.Add(-5 * time.Minute)
	c.witness = 0
	pass(time.Minute)
	_, err := c.catalog().Plan(when.When{Time: at}, archive.Choice{})
	require.ErrorAs(t, err, new(*archive.AmbiguousError))
}

// TestWrongClockDuringOutage: a single member has a wrong clock while its target is away, and so no
// witness. The archive says later which times are uncertain.
func TestWrongClockDuringOutage(t *testing.T) {
	for _, wrong := range []time.Duration{-5 * time.Hour, 5 * time.Hour} {
		c := &clockedCluster{cluster: newCluster(t), rng: rand.New(rand.NewPCG(1, 0)), ahead: make([]time.Duration, 1)}
		m := c.addMember(true)
		c.restart(m)
		c.write(5)
		c.recordTimes()
		c.pass(20 * time.Second)
		archived, began := len(c.log), c.now
		c.target.fail, c.ahead[0] = archive.ErrUnavailable, wrong
		c.restart(m)
		for range 20 {
			c.now = c.now.Add(time.Minute)
			c.step(false)
		}
		c.target.fail, c.ahead[0] = nil, 0
		ended := c.now
		c.target.refuse = "/log/" // notes can be written before segments can
		for i := range 40 {
			c.step(i%10 == 0)
		}
		c.target.refuse = ""
		for i := range 100 {
			c.step(i%10 == 0)
		}
		c.pass(20 * time.Second)
		timelines := c.catalog().Timelines
		require.Len(t, timelines, 1)
		notes := timelines[0].Clocks
		require.Len(t, notes, 2)
		require.True(t, notes[0].IsDisputed())
		require.False(t, notes[0].Earliest.After(began))
		require.False(t, notes[0].Latest.Before(ended))
		require.EqualValues(t, archived, notes[0].Index)
		require.False(t, notes[1].IsDisputed())
		c.requireTimesFrom(timelines[0], notes[1].Index+1)
		require.WithinDuration(t, ended, c.written[notes[1].Index], 20*time.Second)
	}
}

// requireTimes checks that the archive has one timeline with all entries, and their times.
func (c *clockedCluster) requireTimes() {
	c.t.Helper()
	timelines := c.catalog().Timelines
	require.Len(c.t, timelines, 1)
	c.requireTimesFrom(timelines[0], 1)
}

// requireTimesFrom checks that a timeline goes up to the end, and the times of its entries from an
// index on.
func (c *clockedCluster) requireTimesFrom(l *archive.Timeline, from uint64) {
	c.t.Helper()
	exact := 2 * time.Second
	if len(c.members) < 3 {
		exact = 4 * time.Second // the clock of a target is less exact
	}
	var last archive.Entry
	for _, s := range l.Segments {
		require.NoError(c.t, archive.ReadSegment(bytes.NewReader(c.target.Objects[s.Name()]),
			func(_ *archive.SegmentHeader, e *archive.Entry) error {
				require.False(c.t, e.Time.Before(last.Time), "entry %d", e.Index)
				if e.Index >= from {
					require.WithinDuration(c.t, c.written[e.Index-1], e.Time, exact, "entry %d", e.Index)
				}
				last = *e
				return nil
			}))
	}
	require.EqualValues(c.t, len(c.log), last.Index)
}
