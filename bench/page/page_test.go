package main

import (
	"os"
	"path/filepath"
	"slices"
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

func sampleReport() *measure.Report {
	r := measure.NewReport("requests", time.Now(), 1, measure.Reference, ours)
	r.Etcd, r.Machine.Cores = "3.7.0", 4
	r.Machine.CPU, r.Machine.System = "EPYC", "linux 7"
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
		"overview": "The table compares Dolmen with etcd 3.7.0, on one machine with 4 cores (EPYC, linux 7).\n" +
			"Each cluster has three members, unless the row says otherwise.\n\n| one round" + plainHeader +
			"| puts of 256 bytes at full load | 1,000/s | 4,000/s | 4.0 |\n",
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

// A figure with a wrong name would be missing from the overview, and one from outside the overview
// could be from another machine.
func TestSummariesShowFiguresOfTheReport(t *testing.T) {
	t.Parallel()
	has := func(figures []figure, f figure) bool {
		return slices.ContainsFunc(figures, func(g figure) bool { return g.group == f.group && g.name == f.name })
	}
	for _, f := range overview {
		require.True(t, slices.ContainsFunc(tables(), func(t table) bool { return has(t.figures, f) }), f.label)
	}
	for _, r := range reasons() {
		require.True(t, has(overview, r.figure) || has(apiServerJobs.figures, r.figure), r.name)
	}
}

func TestOverviewIsOfOneMachine(t *testing.T) {
	t.Parallel()
	other := sampleReport()
	other.Add(killedLeader, ours, measure.Figure{Name: pause, Value: 1})
	_, err := reports{sampleReport(), other}.renderOverview()
	require.NoError(t, err)

	other.Machine.CPU = "Xeon"
	_, err = reports{sampleReport(), other}.renderOverview()
	require.ErrorContains(t, err, "different machines")
}

func TestRun(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	dir := filepath.Join(root, "bench", "reports")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	for name := range pages {
		require.NoError(t, os.MkdirAll(filepath.Join(root, filepath.Dir(name)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(root, name), []byte(beginMark+"overview"+markEnd+endMark), 0o600))
	}
	require.ErrorContains(t, run(root), "has no report")

	r := sampleReport()
	require.NoError(t, r.WriteFile(filepath.Join(dir, "a.json")))
	require.NoError(t, run(root))
	readme, err := os.ReadFile(filepath.Join(root, "README.md"))
	require.NoError(t, err)
	require.Contains(t, string(readme), "one machine with 4 cores")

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
	const mixed = "[Goals](#goals) (some rows)\n"
	require.Contains(t, all.renderSetup(), "\n* EPYC, linux 7: "+mixed+
		"* Xeon, linux 6: [Overload](#overload)\n* Xeon, linux 7: [Failover](#failover), "+mixed)
}

// Only imposed waits are reasons after a single round.
func TestReasons(t *testing.T) {
	t.Parallel()
	r := measure.NewReport("requests", time.Now(), 1, measure.Reference, ours)
	r.Kubernetes = "1.38.0"
	addRound := func() {
		for _, reason := range reasons() {
			r.Add(reason.group, measure.Reference, measure.Figure{Name: reason.name, Unit: "ms", Value: 500})
			r.Add(reason.group, ours, measure.Figure{Name: reason.name, Unit: "ms", Value: 2})
		}
	}

	addRound()
	require.Contains(t, reports{r}.renderReasons(english), "the median put takes 2.00 ms instead of 500 ms")
	require.NotContains(t, reports{r}.renderReasons(english), "failover")
	for _, claim := range []string{
		reports{r}.renderReasons(english), reports{r}.renderReasons(chinese), reports{r}.renderAPIServer(),
	} {
		require.Contains(t, claim, "kube-apiserver 1.38.0")
	}

	for range reasonRounds - 1 {
		addRound()
	}
	require.Contains(t, reports{r}.renderReasons(english), "writes pause for 2.00 ms instead of 500 ms")
}

func TestFormatDigits(t *testing.T) {
	t.Parallel()
	for value, want := range map[float64]string{
		0: "0", 0.01234: "0.0123", 9.999: "10.0", 999.9: "1,000", 1_234_567: "1,230,000",
	} {
		require.Equal(t, want, formatDigits(value, 3))
	}
}
