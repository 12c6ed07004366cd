package main

import (
	"fmt"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// target is a figure that Dolmen wants to reach, whatever etcd does.
type target struct {
	group, name string // in the report
	label       string
	limit       float64 // in the unit of the row; 0 means none
}

var targets = []target{
	{"p99", "15,000 puts a second", "p99 at 15,000 puts/s", 7000},
	{"p99", "80,000 gets a second", "p99 at 80,000 linearizable gets/s", 7000},
	{"requests", "checks of permissions", "checks of permissions at full load", 150_000},
	{"p99", "checks of permissions", "p99 at 150,000 checks/s", 0},
}

// renderTargets returns the table of Dolmen's own targets.
func (all reports) renderTargets() string {
	var rows string
	for _, t := range targets {
		if row, _ := all.findRow(figure{group: t.group, name: t.name}); row != nil {
			rows += fmt.Sprintf("| %s | %s | %s | %s |\n", t.label, formatMedian(row, measure.Reference),
				formatMedian(row, ours), t.judge(row))
		}
	}
	if rows == "" {
		return notMeasured
	}
	return "| | etcd | Dolmen | target |\n" + alignments + rows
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
