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

// reports are the parts of one run.
type reports []*measure.Report

// findRow returns the row of a figure, nil if it was not measured. If several reports have it, the
// first by file name counts. The report of the engines has longer rounds, and a table of its own.
func (all reports) findRow(f figure) *measure.Row {
	if r := all.findReport(f); r != nil {
		return r.FindRow(f.group, f.name)
	}
	return nil
}

// findReport returns the report from which findRow takes a figure, nil if there is none.
func (all reports) findReport(f figure) *measure.Report {
	for _, r := range all {
		if r.FindRow(f.group, f.name) != nil && !comparesEngines(r) {
			return r
		}
	}
	return nil
}

// render returns the text for the mark with a name.
func (all reports) render(name string, lang language) (string, error) {
	switch name {
	case "setup":
		return all.renderSetup(), nil
	case "targets":
		return all.renderTargets(), nil
	case "engines":
		return all.renderEngines(), nil
	case "goals":
		return all.renderGoals(), nil
	case "controls":
		return all.renderControls(), nil
	case "reasons":
		return all.renderReasons(lang), nil
	case apiServerJobs.name:
		return all.renderAPIServer(), nil
	case "overview":
		return all.renderOverview()
	}
	for _, t := range tables() {
		if t.name == name {
			return all.renderTable(t), nil
		}
	}
	return "", fmt.Errorf("there are no figures %q", name)
}

const (
	alignments  = "|---|--:|--:|--:|\n"
	plainHeader = " | etcd | Dolmen | ratio |\n" + alignments
)

// notMeasured stands in the place of a table without figures.
const notMeasured = "`make bench-pages` measures these figures.\n"

// renderTable returns a table of REPORT.md. It has columns for Dolmen with a backup if
// any of its rows was measured with one.
func (all reports) renderTable(t table) string {
	if slices.ContainsFunc(t.figures, all.hasBackup) {
		const header = " | etcd | Dolmen | ratio | with backup | ratio |\n|---|--:|--:|--:|--:|--:|\n"
		return all.renderRows(t.figures, header, ours, goals.WithBackup)
	}
	return all.renderRows(t.figures, plainHeader, ours)
}

// renderRows returns a table that compares subjects with etcd. header follows its first cell.
func (all reports) renderRows(figures []figure, header string, subjects ...string) string {
	var rows string
	var rounds []int
	for _, f := range figures {
		if row := all.findRow(f); row != nil {
			rows += formatRow(f.label, row, subjects)
			if n := len(row.Values[ours]); n > 0 {
				rounds = append(rounds, n)
			}
		}
	}
	if rounds == nil {
		return notMeasured
	}
	return "| " + describeRounds(slices.Min(rounds), slices.Max(rounds)) + header + rows
}

// hasBackup reports whether a figure was also measured with a continuous backup.
func (all reports) hasBackup(f figure) bool {
	row := all.findRow(f)
	return row != nil && len(row.Values[goals.WithBackup]) > 0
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

// formatRow returns a line of a table: etcd's median, and each subject's with its ratio.
func formatRow(label string, row *measure.Row, subjects []string) string {
	cells := []string{label, formatMedian(row, measure.Reference)}
	for _, subject := range subjects {
		cells = append(cells, formatMedian(row, subject), "-")
		if ratio, ok := row.Ratio(subject); ok {
			cells[len(cells)-1] = formatDigits(ratio, 2)
		}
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
