package main

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// TestEveryRow: each row runs on both servers, and the worst comes first. The test judges no speed.
func TestEveryRow(t *testing.T) {
	if testing.Short() {
		t.Skip("builds etcd, and restarts both servers a dozen times")
	}
	var out bytes.Buffer
	file := filepath.Join(t.TempDir(), "width.json")
	require.NoError(t, run(t.Context(), &out, options{small: 200, rounds: 1, dir: t.TempDir(), json: file}), &out)
	r, err := measure.ReadReport(file)
	require.NoError(t, err)

	rows := 0
	for _, table := range tables() {
		rows += len(table.rows)
	}
	var ratios []float64
	for _, name := range r.ColumnRowNames() {
		ratio, ok := r.FindRow(cpuGroup, name).Ratio(ours)
		require.True(t, ok, name)
		ratios = append(ratios, ratio)
	}
	require.Len(t, ratios, rows)
	require.IsNonDecreasing(t, ratios)
}
