package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// engineFigures are the rows of the table of the storage engines.
var engineFigures = []figure{
	{fullLoad, put3, "puts a second"},
	{serverCPU, put3, "members' CPU time per put"},
	{fullLoad, get3, "gets a second"},
}

// comparesEngines reports whether a report is that of the storage engines.
func comparesEngines(r *measure.Report) bool { return slices.Contains(r.Subjects, goals.OnMemory) }

// renderEngines returns the table of the storage engines. Its values are percentages of pebble's,
// because the table of the full load already has the absolute figures, from shorter rounds.
func (all reports) renderEngines() string {
	i := slices.IndexFunc(all, comparesEngines)
	if i < 0 {
		return notMeasured
	}

	table := "| " + describeRounds(all[i].Rounds, all[i].Rounds) + " | `pebble` | `memory` | `rocksdb` |\n" + alignments
	for _, f := range engineFigures {
		row := all[i].FindRow(f.group, f.name)
		if row == nil {
			continue
		}
		cells := []string{f.label}
		for _, subject := range []string{ours, goals.OnMemory, goals.OnRocksDB} {
			cells = append(cells, formatPercentOfPebble(row, subject))
		}
		table += "| " + strings.Join(cells, " | ") + " |\n"
	}
	return table
}

// formatPercentOfPebble returns a subject's median as a percentage of the default engine's.
func formatPercentOfPebble(row *measure.Row, subject string) string {
	median, ok := row.Median(subject)
	pebble, _ := row.Median(ours)
	if !ok || pebble == 0 {
		return "-"
	}
	return fmt.Sprintf("%.0f%%", 100*median/pebble)
}
