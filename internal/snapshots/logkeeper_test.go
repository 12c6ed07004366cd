package snapshots

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// TestLogHolds: a leader applies 100 entries of 1 KB a second. A member gets a copy at index 1000.
func TestLogHolds(t *testing.T) {
	const member, copyIndex = 7, 1000
	type moment struct {
		second int
		facts  *logFacts
		hold   *logHold
	}
	transfer := func(m moment) { m.hold.lastProgress = m.facts.now }

	for name, test := range map[string]struct {
		each      func(moment)
		releaseAt int // the second from which nothing is kept, 0 for never
		isGivenUp bool
	}{
		"a long transfer":                {each: transfer},
		"a snapshot that is being made":  {each: func(m moment) { m.hold.lastProgress = time.Time{} }},
		"a dead learner":                 {each: func(moment) {}, releaseAt: 61, isGivenUp: true},
		"a follower hears no more of it": {each: func(m moment) { m.facts.matches = nil }, releaseAt: 61},
		"an old match is no catching up": {each: func(m moment) { transfer(m); m.facts.matches[member] = copyIndex }},
		"a slow catch-up frees its start": {each: func(m moment) {
			m.facts.matches[member], m.facts.dataBytes = m.facts.commit-500, 1<<20
		}},
		"it catches up": {releaseAt: 11, each: func(m moment) {
			if m.second > 10 {
				m.facts.matches[member] = m.facts.commit - 10
			}
		}},
		"the entries exceed the data": {releaseAt: 22, isGivenUp: true, each: func(m moment) {
			transfer(m)
			m.facts.dataBytes = 2_000_000
		}},
		"a volume fills up": {releaseAt: 30, isGivenUp: true, each: func(m moment) {
			transfer(m)
			m.facts.isSpaceScarce = m.second == 30
		}},
	} {
		t.Run(name, func(t *testing.T) {
			begun := time.Unix(1, 0)
			hold := &logHold{copyIndex: copyIndex, after: copyIndex, lastProgress: begun}
			holds := logHolds{byMember: map[uint64]*logHold{member: hold}}

			releasedAt, givenUp := 0, 0
			for second := 1; second < 200; second++ {
				index := uint64(copyIndex + 100*second)
				facts := logFacts{
					now: begun.Add(time.Duration(second) * time.Second), applied: logMark{index, int64(index) * 1000},
					commit: index, matches: map[uint64]uint64{}, dataBytes: 1 << 30,
				}
				test.each(moment{second, &facts, hold})
				givenUp += len(holds.review(facts))

				if holds.keepAfter() > 0 {
					require.Zero(t, releasedAt, "a hold does not come back")
					require.LessOrEqual(t, holds.keepAfter(), max(copyIndex, facts.matches[member]))
				} else if releasedAt == 0 {
					releasedAt = second
				}
			}

			require.Equal(t, test.releaseAt, releasedAt)
			require.Equal(t, test.isGivenUp, givenUp == 1)
		})
	}
}

func TestPackedSnapshotAfterStuckOffers(t *testing.T) {
	broken := errors.New("broken")
	type attempt struct {
		origin  string
		missing int64
		err     error
	}
	for name, test := range map[string]struct {
		attempts []attempt
		isStuck  bool
	}{
		"one failure":            {[]attempt{{"a", 9, broken}}, false},
		"two at the same place":  {[]attempt{{"a", 9, broken}, {"a", 9, broken}}, true},
		"two with progress":      {[]attempt{{"a", 9, broken}, {"a", 5, broken}}, false},
		"two of other senders":   {[]attempt{{"a", 9, broken}, {"b", 9, broken}}, false},
		"a success between them": {[]attempt{{"a", 9, broken}, {"a", 0, nil}, {"a", 9, broken}}, false},
		"a full disk":            {[]attempt{{"a", 9, files.ErrNoRoom}, {"a", 9, files.ErrNoRoom}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			var f offerFailures
			for _, a := range test.attempts {
				f.record(a.origin, a.missing, a.err)
			}
			require.Equal(t, test.isStuck, f.takeStuck())
			require.False(t, f.takeStuck(), "the next snapshot may be an offer again")
		})
	}
}
