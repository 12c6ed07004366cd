// Package measure has what the benchmarks share: reports with figures of several rounds and their
// medians, which are stored as JSON and shown as tables; latencies; and the resources that
// processes and directories use.
package measure

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/version"
)

// Reference is the subject with which the others are compared.
const Reference = "etcd"

// Before is the subject that is an earlier version of the others.
const Before = "before"

// Report is the outcome of a run. All tables and pages are generated from it.
type Report struct {
	// Title is a short description of what was measured.
	Title string `json:"title"`
	// Command reproduces the report when run in the root of the repository.
	Command string `json:"command"`
	// Date is the day of the run.
	Date string `json:"date"`
	// Etcd is the version of etcd that the benchmarks build.
	Etcd string `json:"etcd"`
	// Kubernetes is the version of kube-apiserver, if one took part.
	Kubernetes string  `json:"kubernetes,omitempty"`
	Machine    Machine `json:"machine"`
	Rounds     int     `json:"rounds"`
	// Conditions are sentences that describe what was the same for all subjects.
	Conditions []string `json:"conditions"`
	// Subjects are the names of what was measured, in the order of the columns. One of them is
	// Reference.
	Subjects []string `json:"subjects"`
	// Columns lists groups that have the same rows. They are shown as columns of one table.
	Columns []Column `json:"beside,omitempty"`
	Rows    []*Row   `json:"rows"`
}

// Column is a group that is shown as a column, with its ratios or without them.
type Column struct {
	Group string `json:"group"`
	Ratio bool   `json:"ratio,omitempty"`
}

// NewReport returns a report without rows, for a run that begins at this time.
func NewReport(title string, began time.Time, rounds int, subjects ...string) *Report {
	return &Report{
		Title:    title,
		Date:     began.Format(time.DateOnly),
		Etcd:     version.Version,
		Machine:  ThisMachine(),
		Rounds:   rounds,
		Subjects: subjects,
	}
}

// Row holds the values of one scenario.
type Row struct {
	// Group is shared by scenarios that were measured in the same way. The rows of a group are
	// adjacent.
	Group string `json:"group"`
	Name  string `json:"name"`
	Unit  string `json:"unit"`
	// HigherIsBetter is set if a larger value is better.
	HigherIsBetter bool `json:"more,omitempty"`
	// Target is the smallest ratio that is considered good enough, 0 for none. It applies to the
	// subjects in TargetOf, or to all if that is empty.
	Target   float64  `json:"target,omitempty"`
	TargetOf []string `json:"target_of,omitempty"`
	// Least is the smallest value that is considered good enough for subjects other than the
	// reference, 0 for none.
	Least float64 `json:"least,omitempty"`
	// Most is the largest value that is considered good enough for subjects other than the
	// reference, 0 for none.
	Most float64 `json:"most,omitempty"`
	// Values are the values of the rounds, by subject.
	Values map[string][]float64 `json:"values"`
}

// Figure is one measured value. The other fields are used to create the row when the figure is its
// first one.
type Figure struct {
	Name           string   `json:"name"`
	Unit           string   `json:"unit"`
	HigherIsBetter bool     `json:"more,omitempty"`
	Value          float64  `json:"value"`
	Target         float64  `json:"target,omitempty"`
	TargetOf       []string `json:"of,omitempty"`
	Most           float64  `json:"most,omitempty"`
}

// Add adds a subject's figure to its row. A new row is inserted after the others of its group.
func (r *Report) Add(group, subject string, f Figure) {
	row := r.FindRow(group, f.Name)
	if row == nil {
		row = &Row{
			Group:          group,
			Name:           f.Name,
			Unit:           f.Unit,
			HigherIsBetter: f.HigherIsBetter,
			Target:         f.Target,
			TargetOf:       f.TargetOf,
			Most:           f.Most,
			Values:         map[string][]float64{},
		}
		at := len(r.Rows)
		for i, other := range r.Rows {
			if other.Group == group {
				at = i + 1
			}
		}
		r.Rows = slices.Insert(r.Rows, at, row)
	}
	row.Values[subject] = append(row.Values[subject], f.Value)
}

// FindRow returns a row of a group, nil if there is none.
func (r *Report) FindRow(group, name string) *Row {
	i := slices.IndexFunc(r.Rows, func(row *Row) bool { return row.Group == group && row.Name == name })
	if i < 0 {
		return nil
	}
	return r.Rows[i]
}

// ColumnRowNames returns the names of the rows in the groups of Columns.
func (r *Report) ColumnRowNames() (all []string) {
	for _, row := range r.Rows {
		if !slices.Contains(all, row.Name) && slices.ContainsFunc(r.Columns, func(c Column) bool {
			return c.Group == row.Group
		}) {
			all = append(all, row.Name)
		}
	}
	return all
}

// ComparedSubjects returns the subjects that are compared with the reference.
func (r *Report) ComparedSubjects() []string {
	return slices.DeleteFunc(slices.Clone(r.Subjects), func(s string) bool { return s == Reference })
}

// Median returns the median of a subject's rounds; ok is false if there are none.
func (r *Row) Median(subject string) (median float64, ok bool) {
	if len(r.Values[subject]) == 0 {
		return 0, false
	}
	return Median(r.Values[subject]), true
}

// Ratio returns how many times better than the reference a subject is. A value above 1 is better,
// whether or not HigherIsBetter is set.
func (r *Row) Ratio(subject string) (ratio float64, ok bool) {
	etcd, known := r.Median(Reference)
	ours, measured := r.Median(subject)
	if r.HigherIsBetter {
		etcd, ours = ours, etcd
	}
	if !known || !measured || ours == 0 {
		return 0, false
	}
	return etcd / ours, true
}

// MissesTarget reports whether a subject misses the row's target.
func (r *Row) MissesTarget(subject string) bool {
	if r.Target == 0 || len(r.TargetOf) > 0 && !slices.Contains(r.TargetOf, subject) {
		return false
	}
	ratio, ok := r.Ratio(subject)
	return ok && ratio < r.Target
}

// Median returns the median of the values, 0 if there are none.
func Median(values []float64) float64 { return Quantile(values, 0.5) }

// Quantile returns the q-quantile of the values, 0 if there are none. It interpolates between two
// values.
func Quantile(values []float64, q float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	if len(sorted) == 0 {
		return 0
	}
	below, part := math.Modf(q * float64(len(sorted)-1))
	low, high := sorted[int(below)], sorted[min(int(below)+1, len(sorted)-1)]
	return low + part*(high-low)
}

// WriteFile writes the report to a file as JSON.
func (r *Report) WriteFile(path string) error {
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("encode the report: %w", err)
	}
	return os.WriteFile(path, append(text, '\n'), 0o644)
}

// ReadReport reads a report from a file. It fails if the report has unknown fields.
func ReadReport(path string) (*Report, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	var r Report
	if err := d.Decode(&r); err != nil {
		return nil, fmt.Errorf("%s is not a report of a benchmark: %w", path, err)
	}
	if !slices.Contains(r.Subjects, Reference) && !slices.Contains(r.Subjects, Before) {
		return nil, errors.New(path + " has nothing to compare with")
	}
	return &r, nil
}
