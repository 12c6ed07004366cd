package main

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// The pages match the reports, so their figures were not edited by hand.
func TestPagesAreOfTheirReports(t *testing.T) {
	t.Parallel()
	files, err := generatePages(filepath.Join("..", ".."))
	require.NoError(t, err)
	for path, want := range files {
		got, err := os.ReadFile(path)
		require.NoError(t, err)
		require.True(t, want == string(got), "%s differs from what the reports give: run make performance-page", path)
	}
}

// The charts of both READMEs must have the same numbers.
func TestTranslations(t *testing.T) {
	t.Parallel()
	number := regexp.MustCompile(`[0-9]+`)
	for _, h := range headlines() {
		for _, words := range []text{h.title, h.condition} {
			require.NotEmpty(t, words[chinese], h.name)
			require.ElementsMatch(t, number.FindAllString(words[english], -1),
				number.FindAllString(words[chinese], -1), h.name)
		}
	}
}

func sampleReport() *measure.Report {
	r := measure.NewReport("requests", time.Now(), 1, measure.Reference, ours)
	r.Etcd, r.Machine.Cores = "3.7.0", 4
	r.Add(fullLoad, measure.Reference, measure.Figure{Name: put3, Unit: "/s", HigherIsBetter: true, Value: 1000})
	r.Add(fullLoad, ours, measure.Figure{Name: put3, Value: 4000})
	r.Add(goals.Wear, ours, measure.Figure{Name: goals.SmallStore + goals.Flushes, Value: 2.1234})
	r.Add("requests", ours, measure.Figure{Name: "checks of permissions", Unit: "/s", HigherIsBetter: true, Value: 2e5})
	for subject, value := range map[string]float64{measure.Reference: 6, ours: 2, "dolmen-backup": 3} {
		r.Add(goals.OrdinaryLatency, subject, measure.Figure{Name: goals.UpdateP50, Unit: "ms", Value: value})
	}
	return r
}

func TestInsertFigures(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{
		"summary": "In each comparison, etcd 3.7.0 and Dolmen did the same work on the same machine, which had 4 cores\n" +
			"and also ran the load generator. The processor differs between comparisons.\n" +
			"In the chart below, disk writes were counted for 100 minutes at a single member, after many updates\n" +
			"and compactions. Every other bar shows three members with a new store, and is the\n" +
			"median of 3 rounds or more.\n\n" +
			"![Bars that compare Dolmen with etcd](docs/performance/chart.svg)\n",
		"ordinary": "| one round | etcd | Dolmen | ratio | with backup | ratio |\n|---|--:|--:|--:|--:|--:|\n" +
			"| update p50 | 6.00 ms | 2.00 ms | 3.0 | 3.00 ms | 2.0 |\n",
		"targets": "| | etcd | Dolmen | target |\n" + alignments +
			"| checks of permissions at full load | - | 200,000/s | 150,000/s: met |\n",
		"wear": "| one round | etcd | Dolmen | ratio |\n" + alignments +
			"| the same: flushes per update | - | 2.12 | - |\n",
		"large": "`make bench-pages` measures these figures.\n",
	} {
		before, after := "# Title\n"+beginMark+name+markEnd, endMark+"Text.\n"
		got, err := insertFigures(before+"edited by hand\n"+after, reports{sampleReport()}, english)
		require.NoError(t, err)
		require.Equal(t, before+want+after, got)
	}
	for page, complaint := range map[string]string{
		"nothing":                           "has no mark",
		beginMark + "large" + markEnd:       "has no end",
		beginMark + "a" + markEnd + endMark: `no figures "a"`,
	} {
		_, err := insertFigures(page, reports{sampleReport()}, english)
		require.ErrorContains(t, err, complaint)
	}
}

// The rows of a table may come from several reports.
func TestTableOfSeveralReports(t *testing.T) {
	t.Parallel()
	first, second := sampleReport(), sampleReport()
	for _, value := range []float64{100, 120, 130} {
		first.Add(goals.Resident, ours, measure.Figure{Name: goals.AfterPuts, Unit: "MiB", Value: value})
	}
	second.Add(goals.Resident, ours, measure.Figure{Name: goals.AfterPuts, Unit: "MiB", Value: 300})
	second.Add(goals.Resident, ours, measure.Figure{Name: goals.AfterPuts + ", 3 members", Unit: "MiB", Value: 700})

	got, err := reports{first, second}.render("memory", english)
	require.NoError(t, err)
	require.Equal(t, "| medians of 1 to 3 rounds | etcd | Dolmen | ratio |\n"+alignments+
		"| one member, at full speed | - | 120 MiB | - |\n"+
		"| three members together, at full speed | - | 700 MiB | - |\n", got)
}

// The report of the engines has rows with the names of other rows, which it must not replace.
func TestEngines(t *testing.T) {
	t.Parallel()
	engines := measure.NewReport("requests", time.Now(), 3, measure.Reference, ours, goals.OnMemory)
	for subject, value := range map[string]float64{measure.Reference: 10, ours: 20, goals.OnMemory: 30} {
		engines.Add(fullLoad, subject, measure.Figure{Name: put3, Unit: "/s", Value: value})
	}
	all := reports{engines, sampleReport()}

	require.Equal(t, "| medians of 3 rounds | `pebble` | `memory` | `rocksdb` |\n"+alignments+
		"| puts a second | 100% | 150% | - |\n", all.renderEngines())
	require.Equal(t, notMeasured, all[1:].renderEngines())
	throughput, err := all.render("throughput", english)
	require.NoError(t, err)
	require.Contains(t, throughput, "| three members: puts | 1,000/s | 4,000/s | 4.0 |")
}

func TestChart(t *testing.T) {
	t.Parallel()
	type bar struct {
		Subject string `xml:"class,attr"`
		Length  int    `xml:"width,attr"`
	}
	var chart struct {
		Panels []struct {
			Texts []string `xml:"text"`
			Bars  []bar    `xml:"rect"`
		} `xml:"g"`
	}
	draw := func(r *measure.Report) {
		chart.Panels = nil
		require.NoError(t, xml.Unmarshal([]byte(reports{r}.drawChart(english)), &chart))
	}
	r := sampleReport()
	addRound := func(subject string, value float64) {
		r.Add("requests", subject, measure.Figure{Name: put3, Value: value})
	}

	addRound(measure.Reference, 10)
	addRound(ours, 9000)
	addRound(ours, 3000)
	draw(r)
	require.Empty(t, chart.Panels, "etcd has only two rounds")

	addRound(measure.Reference, 1100)
	draw(r)
	require.Len(t, chart.Panels, 1, "the report has one headline")
	require.Equal(t, []string{"etcd", "1,000/s", "Dolmen", "4,000/s"}, chart.Panels[0].Texts[2:])
	require.Contains(t, chart.Panels[0].Texts[0], "more is better")
	require.Equal(t, []bar{{"etcd", longestBar / 4}, {"dolmen", longestBar}}, chart.Panels[0].Bars)

	for range headlineRounds {
		addRound(goals.WithBackup, 2000)
	}
	draw(r)
	require.Contains(t, chart.Panels[0].Bars, bar{goals.WithBackup, longestBar / 2})

	for _, subject := range []string{measure.Reference, ours} {
		r.Add(goals.Wear, subject, measure.Figure{Name: goals.SmallStore + goals.Written, Value: 1})
	}
	draw(r)
	require.Len(t, chart.Panels, 2, "a count of wear needs only one round")
}

// A headline with a wrong name would be missing from the chart.
func TestHeadlinesAreFigures(t *testing.T) {
	t.Parallel()
	var rows [][2]string
	for _, table := range tables() {
		for _, f := range table.figures {
			rows = append(rows, [2]string{f.group, f.name})
		}
	}
	for _, h := range headlines() {
		require.Contains(t, rows, [2]string{h.group, h.name})
	}
}

func TestRun(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	dir := filepath.Join(root, "docs", "performance")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	for name := range pages {
		require.NoError(t, os.MkdirAll(filepath.Join(root, filepath.Dir(name)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(beginMark+"summary"+markEnd+endMark), 0o600))
	}
	require.ErrorContains(t, run(root), "has no report")

	r := sampleReport()
	require.NoError(t, r.WriteFile(filepath.Join(dir, "a.json")))
	require.NoError(t, run(root))
	readme, err := os.ReadFile(filepath.Join(root, "README.zh-CN.md"))
	require.NoError(t, err)
	require.Contains(t, string(readme), "同一台 4 核机器")
	require.FileExists(t, filepath.Join(root, chartFiles[chinese]))

	r.Etcd = "3.7.1"
	require.NoError(t, r.WriteFile(filepath.Join(dir, "b.json")))
	require.ErrorContains(t, run(root), "differ in their machine or version of etcd")
	r.Machine.Busy = new(0.5)
	require.NoError(t, r.WriteFile(filepath.Join(dir, "b.json")))
	require.ErrorContains(t, run(root), "other programs used 50%")
}

func TestSetupNamesEachProcessorAndKernel(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for name, machine := range map[string]struct{ processor, kernel string }{
		"failover.json": {"Xeon", "linux 7"}, "latency.json": {"EPYC", "linux 7"},
		"targets.json": {"Xeon", "linux 7"}, "burst.json": {"Xeon", "linux 6"},
	} {
		r := sampleReport()
		r.Machine.CPU, r.Machine.System = machine.processor, machine.kernel
		require.NoError(t, r.WriteFile(filepath.Join(dir, name)))
	}
	all, err := readReports(dir)
	require.NoError(t, err)
	const mixed = "[Goals](development/benchmarks.md#goals) (some rows)\n"
	require.Contains(t, all.renderSetup(), "\n* EPYC, linux 7: "+mixed+
		"* Xeon, linux 6: [Overload](#overload)\n* Xeon, linux 7: [Failover](#failover), "+mixed)
}

// The slow disk displaces the weakest reason once it has been measured, even in one round.
func TestReasons(t *testing.T) {
	t.Parallel()
	r := sampleReport()
	addRound := func(h headline) {
		r.Add(h.group, measure.Reference, measure.Figure{Name: h.name, Unit: "ms", Value: 500})
		r.Add(h.group, ours, measure.Figure{Name: h.name, Unit: "ms", Value: 2})
	}
	for _, reason := range reasons() {
		for i := 0; i < headlineRounds && reason.name != goals.SlowDiskPut; i++ {
			addRound(reason.headline)
		}
	}
	require.Contains(t, reports{r}.renderReasons(english), "disk wear")

	addRound(headline{group: goals.Rented, name: goals.SlowDiskPut})
	require.Contains(t, reports{r}.renderReasons(english), "the median put takes 2.00 ms instead of 500 ms")
	require.NotContains(t, reports{r}.renderReasons(english), "disk wear")
}

func TestFormatDigits(t *testing.T) {
	t.Parallel()
	for value, want := range map[float64]string{
		0: "0", 0.01234: "0.0123", 9.999: "10.0", 999.9: "1,000", 1_234_567: "1,230,000",
	} {
		require.Equal(t, want, formatDigits(value, 3))
	}
}
