package metrics

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRecentShare(t *testing.T) {
	var share recentShare
	require.Zero(t, share.compute(eventCounts{9, 9}), "too few events")
	require.InDelta(t, 0.9, share.compute(eventCounts{90, 100}), 0.001)

	share.advance(eventCounts{90, 100})
	require.InDelta(t, 0.45, share.compute(eventCounts{90, 200}), 0.001, "the previous interval still counts")
	share.advance(eventCounts{90, 200})
	require.InDelta(t, 0.05, share.compute(eventCounts{100, 300}), 0.001, "the one before is forgotten")

	// The process has moved to another control group.
	require.Zero(t, share.compute(eventCounts{0, 300}))
	require.InDelta(t, 1, share.compute(eventCounts{900, 300}), 0.001)
}
