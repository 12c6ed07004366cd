package archive

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// clocks are those of a simulated cluster: by how much each is ahead of the true time. The clock of
// the machine that decides is the first one.
type clocks struct {
	members []time.Duration
	count   int // the members of the cluster, 0 for those that answer
	target  func() (ClockReading, error)
}

func noTarget() (ClockReading, error)   { return ClockReading{}, errors.ErrUnsupported }
func downTarget() (ClockReading, error) { return ClockReading{}, errors.New("it does not answer") }

func targetAhead(d time.Duration) func() (ClockReading, error) {
	return func() (ClockReading, error) { return ClockReading{d, 2 * time.Second}, nil }
}

func (c clocks) update(to *TrustedClock, at time.Time) {
	var readings []ClockReading
	for i, ahead := range c.members {
		readings = append(readings, ClockReading{ahead, min(time.Duration(i), 1) * 10 * time.Millisecond})
	}
	to.Update(at, readings, max(c.count, len(readings)), c.target)
}

const (
	hour  = time.Hour
	right = 200 * time.Millisecond // near enough
)

// TestStart: a member that has just started takes the time of the majority, or waits for it.
func TestStart(t *testing.T) {
	for _, c := range []struct {
		name     string
		clocks   clocks
		unknown  bool // until patience ends
		want     time.Duration
		disputed bool
	}{
		{"all agree", clocks{members: []time.Duration{right, 0, -right}, target: noTarget}, false, right, false},
		{"this one is behind", clocks{members: []time.Duration{-5 * hour, right, 0}, target: noTarget}, false,
			right, false},
		{"another one is ahead", clocks{members: []time.Duration{0, 8760 * hour, 0}, target: noTarget},
			false, 0, false},
		{"one does not answer, and the target decides", clocks{[]time.Duration{-5 * hour, 0}, 3, targetAhead(right)},
			false, 0, false},
		{"two members and a target", clocks{[]time.Duration{right, 5 * hour}, 2, targetAhead(0)}, false, right, false},
		{"two members without a target's clock", clocks{[]time.Duration{-5 * hour, 0}, 2, noTarget}, true, 0, true},
		{"no other member answers", clocks{[]time.Duration{right}, 3, noTarget}, true, right, false},
		{"a single member without a target's clock", clocks{[]time.Duration{5 * hour}, 1, noTarget}, false,
			5 * hour, false},
		{"a single member and its target", clocks{[]time.Duration{right}, 1, targetAhead(0)}, false, right, false},
		{"a single member whose target contradicts", clocks{[]time.Duration{-5 * hour}, 1, targetAhead(right)},
			true, right, true},
		{"a single member whose target is down", clocks{[]time.Duration{right}, 1, downTarget}, true, right, false},
		{"all contradict each other", clocks{[]time.Duration{hour, 2 * hour, 3 * hour}, 3, targetAhead(0)},
			true, 0, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			clock, now := &TrustedClock{}, time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
			c.clocks.update(clock, now)
			require.Equal(t, !c.unknown, clock.IsKnown())
			if now = now.Add(patience); c.unknown {
				c.clocks.update(clock, now)
			}
			require.Equal(t, now.Add(c.want), clock.Time(now))
			require.Equal(t, c.disputed, clock.IsDisputed())
		})
	}
}

// TestJumps: a clock that is set has no effect without a majority, and a single one is believed if
// no other contradicts it.
func TestJumps(t *testing.T) {
	three := func(a, b, c time.Duration) clocks { return clocks{[]time.Duration{a, b, c}, 3, noTarget} }
	for _, c := range []struct {
		name   string
		clocks []clocks // one after the other, 10 seconds apart
		want   time.Duration
	}{
		{"this one", []clocks{three(0, 0, 0), three(hour, 0, 0)}, 0},
		{"this one, while another one is down", []clocks{three(0, 0, 0), {[]time.Duration{hour, 0}, 3, noTarget}}, 0},
		{"all, one after the other", []clocks{three(0, 0, 0), three(hour, 0, 0), three(hour, hour, 0)}, hour},
		{"a single member", []clocks{
			{[]time.Duration{0}, 1, targetAhead(0)},
			{[]time.Duration{hour}, 1, targetAhead(0)},
		}, 0},
		{"a single member that is corrected",
			[]clocks{{[]time.Duration{-hour}, 1, noTarget}, {[]time.Duration{0}, 1, noTarget}}, 0},
		{"a single member whose target is down",
			[]clocks{{[]time.Duration{0}, 1, targetAhead(0)}, {[]time.Duration{hour}, 1, downTarget}}, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			clock, now := &TrustedClock{}, time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
			for _, at := range c.clocks {
				now = now.Add(10 * time.Second)
				at.update(clock, now)
			}
			require.Equal(t, now.Add(c.want), clock.Time(now))
			require.False(t, clock.IsDisputed())
		})
	}
}

// TestMonotonic: the time has no monotonic part, by which Go would compare it.
func TestMonotonic(t *testing.T) {
	clock, now := &TrustedClock{}, time.Now()
	clocks{[]time.Duration{0, hour, hour}, 3, noTarget}.update(clock, now)
	require.Greater(t, clock.Time(now.Add(time.Second)).Sub(now), hour)
	require.Equal(t, -hour, clock.Ahead(now))
	require.Zero(t, NewLocalClock().Ahead(now))
}
