package main

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// ours is the name of Dolmen among the subjects.
const ours = goals.Dolmen

// subject returns the subject whose values stand in Dolmen's column.
func (f figure) subject() string {
	if f.withBackup {
		return goals.WithBackup
	}
	return ours
}

// reports are the parts of one run.
type reports []*measure.Report

// findRow returns the row of a figure, nil if it was not measured. If several reports have it, the
// first by file name counts.
func (all reports) findRow(f figure) *measure.Row {
	for _, r := range all {
		if row := r.FindRow(f.group, f.name); row != nil {
			return row
		}
	}
	return nil
}

// render returns the text for the mark with a name.
func (all reports) render(name string, lang language) (string, error) {
	switch name {
	case "setup":
		return describeSetup(all[0]), nil
	case "targets":
		return all.renderTargets(), nil
	case "goals":
		return all.renderGoals(), nil
	case "latencies":
		return all.renderLatencies(), nil
	case "summary":
		return all.renderSummary(lang), nil
	}
	for _, t := range tables() {
		if t.name == name {
			return all.renderTable(t), nil
		}
	}
	return "", fmt.Errorf("there are no figures %q", name)
}

func describeSetup(r *measure.Report) string {
	m := r.Machine
	return fmt.Sprintf("The reference is etcd %s. The machine: %s, %d cores, %.0f GiB, %s, %s.\n",
		r.Etcd, m.CPU, m.Cores, m.Memory, m.System, m.Go)
}

const alignments = "|---|--:|--:|--:|\n"

// notMeasured stands in the place of a table without figures.
const notMeasured = "`make bench-pages` measures these figures.\n"

// renderTable returns a table of docs/performance.md.
func (all reports) renderTable(t table) string {
	var rows string
	var rounds []int
	for _, f := range t.figures {
		if row := all.findRow(f); row != nil {
			rows += formatRow(f, row)
			if n := len(row.Values[f.subject()]); n > 0 {
				rounds = append(rounds, n)
			}
		}
	}
	if rounds == nil {
		return notMeasured
	}
	return "| " + describeRounds(slices.Min(rounds), slices.Max(rounds)) + " | etcd | Dolmen | ratio |\n" +
		alignments + rows
}

// describeRounds says how many rounds the rows of a table have.
func describeRounds(least, most int) string {
	switch most {
	case 1:
		return "one round"
	case least:
		return fmt.Sprintf("medians of %d rounds", most)
	}
	return fmt.Sprintf("medians of %d to %d rounds", least, most)
}

// formatRow returns a line of a table.
func formatRow(f figure, row *measure.Row) string {
	cells := []string{f.label, formatMedian(row, measure.Reference), formatMedian(row, f.subject()), "-"}
	if ratio, ok := row.Ratio(f.subject()); ok && !f.ofGenerator {
		cells[3] = formatDigits(ratio, 2)
	}
	return "| " + strings.Join(cells, " | ") + " |\n"
}

// formatMedian returns the median of a subject with its unit.
func formatMedian(row *measure.Row, subject string) string {
	median, ok := row.Median(subject)
	switch {
	case !ok:
		return "-"
	case row.Unit == "" && median < 100 && math.Mod(median, 0.5) == 0: // a count needs no decimal zeros
		return fmt.Sprint(median)
	}
	return formatDigits(median, 3) + formatUnit(row.Unit)
}

func formatUnit(unit string) string {
	if unit == "" || unit == "/s" || unit == "%" {
		return unit
	}
	return " " + unit
}

// formatDigits rounds a value to a number of significant digits, and separates its thousands.
func formatDigits(value float64, digits int) string {
	if value <= 0 {
		return "0"
	}
	value, _ = strconv.ParseFloat(strconv.FormatFloat(value, 'e', digits-1, 64), 64)
	whole := int(math.Floor(math.Log10(value)+1e-9)) + 1
	number := strconv.FormatFloat(value, 'f', max(digits-whole, 0), 64)
	for at := whole - 3; at > 0; at -= 3 {
		number = number[:at] + "," + number[at:]
	}
	return number
}
