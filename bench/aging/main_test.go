package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
)

// runSmall runs parts at a tiny size, checks that they remove their files, and returns a function
// that reads a figure of a group.
func runSmall(t *testing.T, group string, parts ...string) func(name, subject string) float64 {
	o := options{
		parts: parts, scale: 0.002, cycles: 1, wearCycles: 1, wearCycleTime: time.Second,
		dir: t.TempDir(), json: filepath.Join(t.TempDir(), "aging.json"),
	}
	var out bytes.Buffer
	require.NoError(t, run(t.Context(), &out, o))
	require.NotContains(t, out.String(), " met", "a small run must not be judged")
	left, err := os.ReadDir(o.dir)
	require.NoError(t, err)
	require.Empty(t, left)

	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	return func(name, subject string) float64 {
		row := r.FindRow(o.group(group), name)
		require.NotNil(t, row, name)
		return measure.Median(row.Values[subject])
	}
}

func TestParts(t *testing.T) {
	t.Parallel()
	figure := runSmall(t, goals.Aging, "scattered", "few-old", "busy-key", "archive")
	for _, load := range []string{goals.Scattered, goals.FewOld} {
		require.Greater(t, figure(load+goals.CycleWritten, goals.Dolmen), 5.0, "the raft log alone gets that much")
	}
	for _, ratio := range []string{goals.Replay, goals.Compaction, goals.BackupMemory, goals.VerifyMemory} {
		require.Positive(t, figure(ratio, goals.Dolmen), ratio)
	}
}

func TestWear(t *testing.T) {
	t.Parallel()
	if err := loopdisk.Ext4.Check(); err != nil || os.Geteuid() != 0 {
		t.Skip("it needs root and loop devices:", err)
	}
	figure := runSmall(t, goals.Wear, wearPart)
	for _, subject := range []string{measure.Reference, goals.Dolmen, goals.WithBackup} {
		require.Greater(t, figure(goals.SmallStore+goals.Written, subject), 1.0, "5 updates a second have 1.2 GB a day")
		require.GreaterOrEqual(t, figure(goals.SmallStore+goals.Flushes, subject), 1.0, "each update is synced")
	}
	require.Positive(t, figure(goals.LargeStore+goals.Written, goals.Dolmen))
}

func TestFewOldObjects(t *testing.T) {
	t.Parallel()
	update := fewOldObjects(objects.ClusterOfSize(240e6))
	active, old := map[string]bool{}, 0
	for i := range activeObjects.Keys() {
		key, _ := activeObjects.Object(i)
		active[string(key)] = true
	}
	for i := range cycleUpdates {
		if key, _ := update(i); !active[string(key)] {
			old++
		}
	}
	require.Equal(t, oldObjects, old)
}

func TestWrongFlags(t *testing.T) {
	t.Parallel()
	require.ErrorContains(t, run(t.Context(), nil, options{parts: measure.List{"all"}}), `no part "all"`)
	require.ErrorContains(t, run(t.Context(), nil, options{}), "must be above 0")
}
