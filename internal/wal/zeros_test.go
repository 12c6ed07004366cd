package wal

import (
	"bytes"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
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
	pipeline.noteGrowth(0, 2*maxZeroBytes, growth{portion: minZeroBytes})
	require.Empty(t, pipeline.grown)
	pipeline.noteGrowth(0, 2*maxZeroBytes, growth{portion: maxZeroBytes / 2})
	require.Len(t, pipeline.grown, 4)
}

// A bulk load must not write each byte twice, and the small appends after it get zeros again.
func TestLargeAppendsGetNoZeros(t *testing.T) {
	l, _ := create(t, Options{Inline: true})
	defer func() { require.NoError(t, l.Close()) }()
	recorder := &zeroRecorder{File: l.appender.encoder.file}
	l.appender.encoder.file = recorder
	var last uint64
	countZeros := func(appends, size int) int64 {
		before := recorder.bytes
		for range appends {
			last++
			entry := &raftpb.Entry{Index: new(last), Term: new(uint64(1)), Data: bytes.Repeat([]byte{1}, size)}
			require.NoError(t, l.Append(hardState(1, 1, last-1), []*raftpb.Entry{entry}))
		}
		return recorder.bytes - before
	}

	countZeros(meanAppends, 2*maxZeroedAppend)
	require.Zero(t, countZeros(10, 2*maxZeroedAppend))
	require.Positive(t, countZeros(meanAppends, 1000))
}

func TestLargeAppendsLeaveTheNextSegmentAlone(t *testing.T) {
	pipeline := &segmentPipeline{bytes: 4 * maxZeroBytes, made: make(chan spareSegment), grown: make(chan growth)}
	go pipeline.offerSegment(t.Context(), spareSegment{file: newSpare(t, pipeline.bytes)})
	for _, wantsZeros := range []bool{false, true, false} {
		pipeline.grown <- growth{portion: maxZeroBytes, wantsZeros: wantsZeros}
	}
	require.EqualValues(t, maxZeroBytes, pipeline.nextSegment().zeroed)
}
