package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// TestRun: a small run measures everything and removes its files. The test does not judge the
// times, nor the memory, which at this size depends on when the collector runs.
func TestRun(t *testing.T) {
	t.Parallel()
	o := options{
		parts: measure.List{comparePart, growthPart, capacityPart}, subjects: measure.List{measure.Reference, ours},
		compareGB: 0.005, growthGB: 0.02, copyGB: 0.02, capacityGB: 0.01, rounds: 1,
		restartsGB: 1, missedUpdates: members,
		dir: t.TempDir(), json: filepath.Join(t.TempDir(), "large.json"),
	}
	var out bytes.Buffer
	if err := run(t.Context(), &out, o); err != nil {
		require.ErrorContains(t, err, "grows faster than the data")
	}
	require.Contains(t, out.String(), "| new member | 0.002 / 0.02 | ")
	require.Contains(t, out.String(), "| start after a kill | 1000 | ")

	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	require.Len(t, r.Rows, 4)
	for _, row := range r.Rows {
		_, ok := row.Ratio(ours)
		require.True(t, ok, row.Name)
	}

	left, err := os.ReadDir(o.dir)
	require.NoError(t, err)
	require.Empty(t, left)
}

// TestRestarts: a small run has all figures, also if the subjects are measured one after the other.
func TestRestarts(t *testing.T) {
	t.Parallel()
	o := options{
		parts: measure.List{restartsPart}, restartsGB: 0.001, missedUpdates: 300,
		compareGB: 1, growthGB: 1, rounds: 1, dir: t.TempDir(), json: filepath.Join(t.TempDir(), "restarts.json"),
	}
	for i, subject := range []string{measure.Reference, ours} {
		o.subjects, o.keep = measure.List{subject}, i > 0
		require.NoError(t, run(t.Context(), io.Discard, o))
	}

	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	require.Len(t, r.Rows, 6)
	for _, row := range r.Rows {
		_, ok := row.Ratio(ours)
		require.True(t, ok, row.Name)
	}
	sent, _ := r.FindRow(restartsGroup(o), goals.CatchUpRatio).Median(ours)
	require.Greater(t, sent, 1.0, "the member must have got all that it has missed")
}

func TestCompareSteps(t *testing.T) {
	t.Parallel()
	costs := func(took time.Duration, memory float64) step { return step{usage: usage{took: took, memory: memory}} }
	small := costs(time.Minute, 100)
	require.NoError(t, compareSteps(small, costs(12*time.Minute, 1000)))
	require.ErrorContains(t, compareSteps(small, costs(20*time.Minute, 100)), "the time grows")
	require.ErrorContains(t, compareSteps(small, costs(time.Minute, 1001)), "the memory grows")
}

func TestWrongFlags(t *testing.T) {
	t.Parallel()
	require.ErrorContains(t, run(t.Context(), nil, options{parts: measure.List{"all"}}), `no part "all"`)
	require.ErrorContains(t, run(t.Context(), nil, options{subjects: measure.List{"x"}}), `no subject "x"`)
	require.ErrorContains(t, run(t.Context(), nil, options{}), "must be above 0")
}

func TestJoins(t *testing.T) {
	t.Parallel()
	for busyGB, rows := range map[float64]int{0: 4, 0.002: 3} {
		o := options{
			parts: measure.List{joinsPart}, subjects: measure.List{"etcd", ours}, joinShare: 0.001, busyGB: busyGB,
			compareGB: 1, growthGB: 1, restartsGB: 1, missedUpdates: members, rounds: 1,
			dir: t.TempDir(), json: filepath.Join(t.TempDir(), "joins.json"),
		}
		require.NoError(t, run(t.Context(), io.Discard, o))

		r, err := measure.ReadReport(o.json)
		require.NoError(t, err)
		require.Len(t, r.Rows, rows)
	}
}
