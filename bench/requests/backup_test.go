package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// TestBackup measures our server with a backup beside the same one without.
func TestBackup(t *testing.T) {
	o := shortOptions(t)
	o.subjects, o.scenarios, o.rate, o.rounds = measure.List{ours, archived}, measure.List{"put"}, 1000, 2
	b := newBench(o)
	require.NoError(t, b.run(t.Context()))
	var names []string
	for _, row := range b.report.Rows {
		if row.Group == backupGroup || row.Group == lagGroup {
			require.Len(t, row.Values[archived], 2, row.Name)
			require.Empty(t, row.Values[ours])
			names = append(names, row.Group)
		}
	}
	require.ElementsMatch(t, []string{backupGroup, lagGroup}, names)
	var printed strings.Builder
	require.NoError(t, b.report.Print(&printed))
	require.Contains(t, printed.String(), lagGroup)
}
