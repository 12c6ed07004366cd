package measure

import (
	"fmt"
	"slices"
)

// laterSubjects returns the subjects that are compared with Before; none if that was not measured.
func (r *Report) laterSubjects() []string {
	if !slices.Contains(r.Subjects, Before) {
		return nil
	}
	return slices.DeleteFunc(r.ComparedSubjects(), func(s string) bool { return s == Before })
}

// changeOf is the title of what formatChange returns.
func changeOf(subject string) string { return subject + " against " + Before }

// changesTable returns the table of how a subject differs from Before in the groups of Columns.
func (r *Report) changesTable(subject string) table {
	t := table{title: changeOf(subject) + ": median (quartiles) of the rounds' ratios"}
	for _, column := range r.Columns {
		t.head = append(t.head, column.Group)
	}
	for _, name := range r.ColumnRowNames() {
		cells := []string{name}
		for _, column := range r.Columns {
			cell := "-"
			if row := r.FindRow(column.Group, name); row != nil {
				cell = row.formatChange(subject, column.Ratio)
			}
			cells = append(cells, cell)
		}
		t.rows = append(t.rows, cells)
	}
	return t
}

// leastChange is the ratio to Before below which a figure is marked as a loss.
const leastChange = 0.9

// formatChange formats how many times better than Before a subject is: the median of the rounds'
// ratios, and their quartiles. If 1 lies between the quartiles, the difference is noise.
func (r *Row) formatChange(subject string, marksLoss bool) string {
	var ratios []float64
	before, later := r.Values[Before], r.Values[subject]
	for round := range min(len(before), len(later)) {
		if before[round] == 0 || later[round] == 0 { // the CPU time of a short run may be 0
			continue
		}
		ratio := before[round] / later[round]
		if r.HigherIsBetter {
			ratio = 1 / ratio
		}
		ratios = append(ratios, ratio)
	}
	if len(ratios) == 0 {
		return "-"
	}
	text := fmt.Sprintf("%s (%s to %s)", FormatNumber(Median(ratios)), FormatNumber(Quantile(ratios, 0.25)),
		FormatNumber(Quantile(ratios, 0.75)))
	if marksLoss && Median(ratios) < leastChange {
		return "LOSS " + text
	}
	return text
}
