package member

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestStepAfterASnapshot: a step that was due before a snapshot replaced the state does not change
// the new state.
func TestStepAfterASnapshot(t *testing.T) {
	for _, phase := range []removalPhase{removalIdle, removalWaiting} {
		r := &remover{phase: phase} // it has no state to touch
		require.NoError(t, r.step())
		require.Equal(t, phase, r.phase)
	}
}

// TestPauseAfterAStep: the pause is proportional to the examined part of a batch, and steps take at
// most a fifth of the time.
func TestPauseAfterAStep(t *testing.T) {
	p := CompactionPace{Batch: 1000, Pause: 10 * time.Millisecond}
	for _, test := range []struct {
		looked     int
		took, want time.Duration
	}{
		{1000, 100 * time.Microsecond, 10 * time.Millisecond},
		{400, 500 * time.Microsecond, 4 * time.Millisecond},
		{100, 17 * time.Millisecond, 68 * time.Millisecond},
		{1000, time.Second, 4 * time.Second},
	} {
		require.Equal(t, test.want, p.pauseAfter(test.looked, test.took))
	}
}
