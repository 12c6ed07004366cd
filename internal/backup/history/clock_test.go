package history

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// runningMember writes a revision every ten seconds, with a clock that can be set.
type runningMember struct {
	*TimeFile
	t           *testing.T
	second, off float64 // the true time, and the error of the clock
}

func newRunningMember(t *testing.T, off float64) *runningMember {
	f, err := OpenTimes(files.OS(), filepath.Join(t.TempDir(), "TIMES"))
	require.NoError(t, err)
	m := &runningMember{TimeFile: f, t: t, off: off}
	f.drift = func(time.Time) time.Duration { return at(m.off).Sub(at(off)) }
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	return m
}

func (m *runningMember) run(seconds int) {
	for range seconds {
		require.NoError(m.t, m.Add(at(m.second+m.off), 1+int64(m.second)/10))
		m.second++
	}
}

func (m *runningMember) restart() {
	require.NoError(m.t, m.Close())
	f, err := OpenTimes(m.fsys, m.path)
	require.NoError(m.t, err)
	m.TimeFile = f
}

func TestClockSetWhileRunning(t *testing.T) {
	for name, tc := range map[string]struct {
		offs    []float64 // of the clock, for 100 seconds each
		certain map[float64]int64
		doubts  map[float64][]int64
	}{
		"was fast": {
			offs:    []float64{40, 0},
			certain: map[float64]int64{15: 2, 145: 15},
			doubts:  map[float64][]int64{55: {2, 6}, 125: {9, 13}},
		},
		"was slow": {
			offs:    []float64{-40, 0},
			certain: map[float64]int64{75: 8, 105: 11},
			doubts:  map[float64][]int64{15: {2, 6}, -15: {3}},
		},
		"was wrong for a while": {
			offs:    []float64{0, 5000, 0},
			certain: map[float64]int64{15: 2, 155: 16, 255: 26},
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newRunningMember(t, tc.offs[0])
			for i, off := range tc.offs {
				m.off = off
				if i > 0 {
					m.Refresh(at(m.second+off), 1000)
					_, err := m.RevisionAt(at(50), at(m.second+off))
					require.ErrorContains(t, err, "has just been set")
				}
				m.run(100)
			}

			for range 2 {
				requireRevisions(t, &m.TimeIndex, tc.certain)
				for second, want := range tc.doubts {
					_, err := m.RevisionAt(at(second), at(m.second))
					var doubt *DoubtError
					require.ErrorAs(t, err, &doubt, "second %v", second)
					require.Equal(t, want, doubt.Candidates, "second %v", second)
				}
				require.Equal(t, 1+int64(m.second-125)/10, m.RevisionAged(124*time.Second))
				m.restart()
			}
		})
	}
}

func TestManySteps(t *testing.T) {
	m := newRunningMember(t, 0)
	for range 2 * maxSteps {
		m.off += 100
		m.run(10)
	}
	m.restart()
	require.Len(t, m.steps, maxSteps)
	require.Len(t, m.spans, maxSteps)
	require.EqualValues(t, 2, m.RevisionAged(at(m.second-15).Sub(at(0))), "summaries keep the age")
}

// A member cannot tell a downtime from a clock that was set forward, so neither makes data older.
func TestRevisionAged(t *testing.T) {
	m := newRunningMember(t, 0)
	m.run(30)
	m.restart()
	m.off = 1e6
	m.run(30)
	for age, want := range map[time.Duration]int64{5: 6, 25: 4, 35: 3, 55: 1, 60: 0, 1000: 0} {
		require.Equal(t, want, m.RevisionAged(age*time.Second), "%d seconds", age)
	}

	var x TimeIndex
	for i := range 3 * maxSpans {
		x.Add(at(float64(i)), int64(i+1))
	}
	require.EqualValues(t, 1+maxSpans/4, x.RevisionAged(maxSpans*5/2*time.Second+time.Hour), "beyond a full index")
	x.Add(at(3*maxSpans), 2)
	require.EqualValues(t, 1, x.RevisionAged(time.Hour), "after a return to an earlier revision")
}
