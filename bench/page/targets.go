package main

import (
	"fmt"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// target is a figure that Dolmen wants to reach, whatever etcd does.
type target struct {
	group, name string // in the report
	label       string
	limit       float64 // in the unit of the row; 0 means none
}

var targets = []target{
	{"requests", "checks of permissions", "checks of permissions at full load", 150_000},
	{"p99", "checks of permissions", "p99 at 150,000 checks/s", 0},
}

// renderTargets returns the table of Dolmen's own targets.
func (all reports) renderTargets() string {
	var rows string
	for _, t := range targets {
		if row := all.findRow(figure{group: t.group, name: t.name}); row != nil {
			rows += fmt.Sprintf("| %s | %s | %s | %s |\n", t.label, formatMedian(row, measure.Reference),
				formatMedian(row, ours), t.judge(row))
		}
	}
	if rows == "" {
		return notMeasured
	}
	return "| | etcd | Dolmen | target |\n" + alignments + rows
}

// renderGoals returns the table of the goals for latency and for small clusters.
func (all reports) renderGoals() string {
	return goals.Render(func(group, name string) *measure.Row {
		return all.findRow(figure{group: group, name: name})
	})
}

// renderLatencies returns the latencies at high rates, with their controls and the memory.
func (all reports) renderLatencies() string {
	var rows string
	for _, group := range []string{goals.PutsOnTmpfs, goals.PutsOnDisk, goals.Gets} {
		for _, name := range []string{goals.P99, goals.Lateness, goals.Stolen, goals.Anonymous, goals.AnonymousAtRest} {
			if row := all.findRow(figure{group: group, name: name}); row != nil {
				rows += fmt.Sprintf("| %s: %s | %s | %s |\n", group, name,
					formatMedian(row, goals.Null), formatMedian(row, ours))
			}
		}
	}
	if rows == "" {
		return notMeasured
	}
	return "| | null server | Dolmen |\n|---|--:|--:|\n" + rows
}

// judge returns the limit, and whether Dolmen meets it.
func (t target) judge(row *measure.Row) string {
	median, ok := row.Median(ours)
	if !ok || t.limit == 0 {
		return "-"
	}
	limit := formatDigits(t.limit, 3) + formatUnit(row.Unit)
	if row.HigherIsBetter == (median >= t.limit) {
		return limit + ": met"
	}
	return limit + ": **not met**"
}
