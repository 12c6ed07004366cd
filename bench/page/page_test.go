package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/plot"
)

// The pages match the reports, so their figures were not edited by hand.
func TestPagesAreOfTheirReports(t *testing.T) {
	for page, reports := range map[string]int{"performance.md": 3, "performance-storage.md": 2} {
		files, err := generatePage(filepath.Join("..", "..", "docs", page))
		require.NoError(t, err)
		require.Len(t, files, 1+reports, "the page and a plot for each report")
		for path, want := range files {
			got, err := os.ReadFile(path)
			require.NoError(t, err)
			require.True(t, string(want) == string(got),
				"%s differs from what the reports give: run make performance-page", path)
		}
	}
}

// figure is a row of a page that repeats a figure of a report.
type figure struct{ label, report, group, name, subject string }

// medians returns the values of etcd and of the subject in that row.
func (f figure) medians(t *testing.T) (etcd, ours float64) {
	t.Helper()
	report, err := measure.ReadReport(filepath.Join("..", "..", "docs", "performance", f.report+".json"))
	require.NoError(t, err)
	row := report.FindRow(f.group, f.name)
	require.NotNil(t, row, f.name)
	etcd, _ = row.Median(measure.Reference)
	ours, _ = row.Median(f.subject)
	return etcd, ours
}

// The README repeats some figures.
func TestRepeatedFigures(t *testing.T) {
	readme, err := os.ReadFile(filepath.Join("..", "..", "README.md"))
	require.NoError(t, err)
	for _, f := range []figure{
		{"puts per second", "requests", "requests", "put", "dolmen"},
		{"linearizable gets per second", "requests", "requests", "linearizable get", "dolmen"},
		{"puts per second, three members", "requests", "requests", "put, three members", "dolmen"},
		{"pages of 500 among 100,000 keys, per second", "requests", "requests", "page of 500 of all keys", "dolmen"},
		{"memory for each of a million keys, in bytes", "storage", "servers", "RssAnon and RssFile", "pebble"},
		{"restart with a million keys, in seconds", "storage", "servers", "restart after a stop", "pebble"},
	} {
		etcd, ours := f.medians(t)
		require.Contains(t, string(readme),
			"| "+f.label+" | "+measure.FormatNumber(etcd)+" | "+measure.FormatNumber(ours)+" |\n")
	}
}

func TestGenerate(t *testing.T) {
	dir := t.TempDir()
	page := filepath.Join(dir, "page.md")
	write := func(text string) { require.NoError(t, os.WriteFile(page, []byte(text), 0o600)) }
	r := measure.NewReport("storage", time.Now(), 1, "etcd", "pebble")
	r.Conditions = []string{"fsync is on."}
	r.Add("reads", "etcd", measure.Figure{Name: "get", Unit: "us", Value: 2})
	r.Add("reads", "pebble", measure.Figure{Name: "get", Unit: "us", Value: 1})
	require.NoError(t, os.Mkdir(filepath.Join(dir, "data"), 0o700))
	require.NoError(t, r.WriteFile(filepath.Join(dir, "data", "a.json")))

	const again = "<!-- report: data/a.json -->\n<!-- end of report -->\n"
	write("# Title\n\n<!-- report: data/a.json -->\nedited by hand\n<!-- end of report -->\n\nText.\n" + again)
	require.NoError(t, run(page))
	end := "\n![storage, ratios](data/a.svg)\n<!-- end of report -->\n"
	want := "# Title\n\n<!-- report: data/a.json -->\n" + r.Markdown() + end + "\nText.\n" +
		// conditions are stated once
		"<!-- report: data/a.json -->\n" + strings.Replace(r.Markdown(), "* fsync is on.\n\n", "", 1) + end
	for range 2 { // a second run changes nothing
		text, err := os.ReadFile(page)
		require.NoError(t, err)
		require.Equal(t, want, string(text))
		require.NoError(t, run(page))
	}
	picture, err := os.ReadFile(filepath.Join(dir, "data", "a.svg"))
	require.NoError(t, err)
	require.Equal(t, plot.DrawRatios(r), string(picture))

	busy := 0.5
	r.Machine.Busy = &busy
	require.NoError(t, r.WriteFile(filepath.Join(dir, "data", "busy.json")))
	for text, complaint := range map[string]string{
		"<!-- report: data/busy.json -->\n<!-- end of report -->\n": "other programs used 50% of the processors",
		"nothing":                              "has no report",
		"<!-- report: data/a.json -->\nno end": "a report has no end",
		"<!-- report: data/b.json -->\n<!-- end of report -->\n":           "b.json",
		"<!-- report: data/a.json -->\n<!-- report: data/a.json -->\nmore": "a report has no end",
	} {
		write(text)
		require.ErrorContains(t, run(page), complaint)
	}
	require.Error(t, run(filepath.Join(dir, "none.md")))
}
