package measure

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
)

// FormatNumber formats a value with about three significant digits.
func FormatNumber(v float64) string {
	switch {
	case v >= 100_000:
		return fmt.Sprintf("%.0fk", v/1000)
	case v >= 10_000:
		return fmt.Sprintf("%.1fk", v/1000)
	case v >= 100:
		return fmt.Sprintf("%.0f", v)
	case v >= 10:
		return fmt.Sprintf("%.1f", v)
	case v >= 1:
		return fmt.Sprintf("%.2f", v)
	}
	return fmt.Sprintf("%.3g", v)
}

// table is a table with its header and rows.
type table struct {
	title string
	head  []string // without the first cell
	rows  [][]string
}

// tables returns a table for each group. The groups in Columns share one, in the place of the first
// of them.
func (r *Report) tables() (all []table) {
	hasColumns := false
	r.eachGroup(func(group string, rows []*Row) {
		if slices.ContainsFunc(r.Columns, func(c Column) bool { return c.Group == group }) {
			if !hasColumns {
				all = append(all, r.columnsTable())
				for _, subject := range r.laterSubjects() {
					all = append(all, r.changesTable(subject))
				}
			}
			hasColumns = true
			return
		}
		t := table{title: group, head: []string{Reference}}
		for _, subject := range r.ComparedSubjects() {
			t.head = append(t.head, subject, "ratio")
		}
		for _, subject := range r.laterSubjects() {
			t.head = append(t.head, changeOf(subject))
		}
		for _, row := range rows {
			t.rows = append(t.rows, r.formatRow(row))
		}
		all = append(all, t)
	})
	return all
}

// columnsTable returns the table of the groups in Columns, with a row for each scenario and a
// column for each group. A cell has the values of all subjects.
func (r *Report) columnsTable() table {
	t := table{title: strings.Join(r.Subjects, " / ")}
	for _, name := range r.ColumnRowNames() {
		t.rows = append(t.rows, []string{name})
	}
	for _, column := range r.Columns {
		column.Ratio = column.Ratio && slices.Contains(r.Subjects, Reference)
		head := column.Group
		for i, name := range r.ColumnRowNames() {
			values, ratios := []string{"-"}, []string{"-"}
			if row := r.FindRow(column.Group, name); row != nil {
				head = withUnit(column.Group, row.Unit)
				values, ratios = nil, nil
				for _, subject := range r.Subjects {
					values = append(values, row.formatMedian(subject))
				}
				for _, subject := range r.ComparedSubjects() {
					ratios = append(ratios, row.formatRatio(subject))
				}
			}
			t.rows[i] = append(t.rows[i], strings.Join(values, " / "))
			if column.Ratio {
				t.rows[i] = append(t.rows[i], strings.Join(ratios, " / "))
			}
		}
		if t.head = append(t.head, head); column.Ratio {
			t.head = append(t.head, "ratio")
		}
	}
	r.appendGoals(&t)
	return t
}

// appendGoals adds a column with the goal of each scenario, if any scenario has one.
func (r *Report) appendGoals(t *table) {
	goals, found := make([]string, len(t.rows)), false
	for i, name := range r.ColumnRowNames() {
		goals[i] = r.describeGoal(name)
		found = found || goals[i] != "-"
	}
	if !found {
		return
	}
	t.head = append(t.head, "goal")
	for i, goal := range goals {
		t.rows[i] = append(t.rows[i], goal)
	}
}

// describeGoal says in which groups of Columns a scenario has a target, and which.
func (r *Report) describeGoal(name string) string {
	var goals []string
	for _, column := range r.Columns {
		row := r.FindRow(column.Group, name)
		if row == nil {
			continue
		}
		if row.Target > 0 {
			goals = append(goals, fmt.Sprintf("%s %gx", column.Group, row.Target))
		}
		if row.Most > 0 {
			goals = append(goals, fmt.Sprintf("%s at most %g %s", column.Group, row.Most, row.Unit))
		}
	}
	if len(goals) == 0 {
		return "-"
	}
	return strings.Join(goals, ", ")
}

func withUnit(name, unit string) string {
	if unit == "" {
		return name
	}
	return name + " [" + unit + "]"
}

// formatRow returns the cells of a row: the scenario, the median of the reference, and the median
// and ratio of each other subject.
func (r *Report) formatRow(row *Row) []string {
	all := []string{withUnit(row.Name, row.Unit), row.formatMedian(Reference)}
	for _, subject := range r.ComparedSubjects() {
		all = append(all, row.formatMedian(subject), row.formatRatio(subject))
	}
	for _, subject := range r.laterSubjects() {
		all = append(all, row.formatChange(subject, true))
	}
	return all
}

// formatMedian formats a subject's median, with the wanted value if the median is worse.
func (r *Row) formatMedian(subject string) string {
	m, ok := r.Median(subject)
	switch {
	case !ok:
		return "-"
	case subject != Reference && m < r.Least:
		return FormatNumber(m) + " (" + FormatNumber(r.Least) + " wanted)"
	case subject != Reference && r.Most > 0 && m > r.Most:
		return FormatNumber(m) + " (" + FormatNumber(r.Most) + " wanted)"
	}
	return FormatNumber(m)
}

// formatRatio formats a subject's ratio, with the target if the ratio is below it.
func (r *Row) formatRatio(subject string) string {
	x, ok := r.Ratio(subject)
	switch {
	case !ok:
		return "-"
	case r.MissesTarget(subject):
		return FormatNumber(x) + " (" + FormatNumber(r.Target) + " wanted)"
	}
	return FormatNumber(x)
}

// describeMedians describes how the figures were computed.
func (r *Report) describeMedians() string {
	if r.Rounds == 1 {
		return "one round"
	}
	return fmt.Sprintf("medians of %d rounds", r.Rounds)
}

// eachGroup calls fn for each group with its rows.
func (r *Report) eachGroup(fn func(group string, rows []*Row)) {
	for first := 0; first < len(r.Rows); {
		end := first + 1
		for end < len(r.Rows) && r.Rows[end].Group == r.Rows[first].Group {
			end++
		}
		fn(r.Rows[first].Group, r.Rows[first:end])
		first = end
	}
}

// Print writes the report as a table for terminals.
func (r *Report) Print(out io.Writer) error {
	fmt.Fprintf(out, "%s: %s; a ratio above 1 is better than %s\n%s\n", r.Title, r.describeMedians(),
		Reference, r.Machine)
	for _, c := range r.Conditions {
		fmt.Fprintln(out, "*", c)
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	for _, t := range r.tables() {
		fmt.Fprintf(w, "\n%s\t\n", t.title)
		fmt.Fprintln(w, "\t"+strings.Join(t.head, "\t")+"\t")
		for _, row := range t.rows {
			fmt.Fprintln(w, strings.Join(row, "\t")+"\t")
		}
	}
	return w.Flush()
}
