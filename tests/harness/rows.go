package harness

import (
	"encoding/json"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// Row has the JSON form of a Row of bench/measure. bench/page finds it by group and name.
type Row struct {
	Group  string               `json:"group"`
	Name   string               `json:"name"`
	Unit   string               `json:"unit"`
	Values map[string][]float64 `json:"values"` // by subject, one for each round
}

// Rows are the results of a benchmark whose figures the manual publishes.
type Rows []Row

// Add adds the value of one round.
func (rows *Rows) Add(subject, group, name, unit string, value float64) {
	i := slices.IndexFunc(*rows, func(r Row) bool { return r.Group == group && r.Name == name })
	if i < 0 {
		i = len(*rows)
		*rows = append(*rows, Row{group, name, unit, map[string][]float64{}})
	}
	values := (*rows)[i].Values
	values[subject] = append(values[subject], value)
}

// Save writes the rows for bench/page/suite, unless path is empty.
func (rows *Rows) Save(tb testing.TB, path string) {
	tb.Helper()
	if path == "" {
		return
	}
	data, err := json.Marshal(rows)
	require.NoError(tb, err)
	require.NoError(tb, os.WriteFile(path, data, 0o600))
}
