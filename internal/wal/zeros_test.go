package wal

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestZeroPaceFollowsTheRate(t *testing.T) {
	var now time.Time
	pace := zeroPace{portion: minZeroBytes, now: func() time.Time { return now }}
	for _, step := range []struct {
		name    string
		appends int
		bytes   int64
		every   time.Duration
		want    int64
	}{
		{"an ordinary cluster", 10, 2000, 200 * time.Millisecond, minZeroBytes},
		{"1 MB a second", 500, 1000, time.Millisecond, 256 << 10},
		{"many deletions, 5 MB a second", 500, 5000, time.Millisecond, maxZeroBytes},
		{"the first append after a pause", 1, 2000, time.Minute, minZeroBytes},
	} {
		var got int64
		for range step.appends {
			now = now.Add(step.every)
			got = pace.grow(step.bytes)
		}
		require.Equal(t, step.want, got, step.name)
	}
}

// The zeros of a slow log go only to the segment in use, so that it writes no byte three times.
func TestSlowLogLeavesTheNextSegmentAlone(t *testing.T) {
	pipeline := &segmentPipeline{bytes: DefaultSegmentBytes, grown: make(chan growth, 8)}
	pipeline.noteGrowth(0, 2*maxZeroBytes, minZeroBytes, "")
	require.Empty(t, pipeline.grown)
	pipeline.noteGrowth(0, 2*maxZeroBytes, maxZeroBytes/2, "")
	require.Len(t, pipeline.grown, 4)
}
