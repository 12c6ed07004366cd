package main

import (
	"fmt"
	"strings"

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

// renderGoals returns the table of the goals for latency. Its verdicts say only whether a goal is
// met; the reader can compare the result with the aim beside it.
func (all reports) renderGoals() string {
	table := goals.RenderUserGoals(func(group, name string) *measure.Row {
		return all.findRow(figure{group: group, name: name})
	})
	return strings.ReplaceAll(table, "| aim met", "| met")
}

// controlledLoads are the groups whose latencies have controls.
var controlledLoads = []struct{ group, label string }{
	{goals.OrdinaryLatency, "75 updates/s"},
	{goals.Uncompacted, "500/s"},
	{goals.Kubernetes500, "500/s, compacted"},
	{kubernetes1500, "1,500/s, compacted"},
	{steadyState, "five minutes"},
	{burst, "overload"},
	{goals.PutsOnTmpfs, "puts, tmpfs"},
	{goals.PutsOnDisk, "puts, disk"},
	{goals.Gets, "gets"},
}

// renderControls returns the table of the controls, which are all in milliseconds.
func (all reports) renderControls() string {
	table := "| ms beside Dolmen (beside etcd) | null server's p99 | p99 of lateness | stolen per second |\n" + alignments
	for _, load := range controlledLoads {
		table += "| " + load.label
		for _, name := range []string{goals.NullP99, goals.Lateness, goals.Stolen} {
			table += " | " + formatControl(all.findRow(figure{group: load.group, name: name}))
		}
		table += " |\n"
	}
	return table
}

// formatControl returns a control's median during Dolmen's runs, and in parentheses during etcd's.
func formatControl(row *measure.Row) string {
	if row == nil {
		return "-"
	}
	cell := "-"
	if median, ok := row.Median(ours); ok {
		cell = formatDigits(median, 3)
	}
	if median, ok := row.Median(measure.Reference); ok {
		cell += " (" + formatDigits(median, 3) + ")"
	}
	return cell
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
