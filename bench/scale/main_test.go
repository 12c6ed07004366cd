package main

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// TestParts runs all parts at a tiny size.
func TestParts(t *testing.T) {
	if testing.Short() {
		t.Skip("starts a dozen clusters")
	}
	o := options{rounds: 1, scale: 0.01, dir: t.TempDir(), json: filepath.Join(t.TempDir(), "scale.json")}
	require.NoError(t, run(t.Context(), io.Discard, o))
	left, err := os.ReadDir(o.dir)
	require.NoError(t, err)
	require.Empty(t, left)

	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	for _, name := range []string{
		goals.RestSockets, goals.RestPackets, goals.LearnerSockets,
		goals.RemainingTime, goals.LeasePut, goals.LargePut, goals.SnapshotCPU, goals.LateExpiry, goals.LongestStep,
		goals.WatchedPutCPU, goals.WatchedPutBytes + goals.AtReplicas, goals.LeaderGetCPU,
	} {
		row := r.FindRow(o.group(), name)
		require.NotNil(t, row, name)
		require.Positive(t, measure.Median(row.Values[goals.Dolmen]), name)
	}

	// A smaller figure would mean that a connection has escaped the delay.
	for _, name := range []string{goals.DistantGet, goals.DistantPut} {
		require.GreaterOrEqual(t, measure.Median(r.FindRow(o.group(), name).Values[goals.Dolmen]), 1.0, name)
	}

	// Other tests use the loopback device too, so this difference can have any sign.
	require.NotNil(t, r.FindRow(o.group(), goals.LearnerPackets+goals.ManyLearners))
}

func TestWrongFlags(t *testing.T) {
	require.ErrorContains(t, run(t.Context(), nil, options{parts: measure.List{"all"}}), `no part "all"`)
	require.ErrorContains(t, run(t.Context(), nil, options{}), "must be above 0")
}
