package measure

import (
	"context"
	"errors"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func sample() *Report {
	r := NewReport("a title", time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), 3, "etcd", "pebble", "memory")
	r.Machine = Machine{CPU: "a processor", Cores: 2, Memory: 24, System: "linux 6", Go: "go1.26", Load: 0.25}
	r.Command, r.Conditions = "make bench-pages", []string{"The same."}
	for i, v := range []float64{30, 10, 20} {
		r.Add("reads", "etcd", Figure{Name: "page", Unit: "us", Value: v, Target: 10, TargetOf: []string{"pebble"}})
		r.Add("reads", "pebble", Figure{Name: "page", Unit: "us", Value: float64(4 - i)})
		r.Add("writes", "etcd", Figure{Name: "load", Unit: "keys/s", HigherIsBetter: true, Value: 1000 * v, Target: 1})
		r.Add("writes", "pebble", Figure{Name: "load", Unit: "keys/s", HigherIsBetter: true, Value: 500 * v})
		r.Add("writes", "memory", Figure{Name: "load", Unit: "keys/s", HigherIsBetter: true, Value: 4000 * v})
	}
	return r
}

func TestRatios(t *testing.T) {
	r := sample()
	require.Equal(t, []string{"pebble", "memory"}, r.ComparedSubjects())
	page, load := r.Rows[0], r.Rows[1]
	for _, test := range []struct {
		row     *Row
		subject string
		ratio   float64
		ok      bool
		missed  bool
	}{
		{page, "pebble", 20. / 3, true, true},
		{page, "memory", 0, false, false},
		{load, "pebble", 0.5, true, true},
		{load, "memory", 4, true, false},
	} {
		ratio, ok := test.row.Ratio(test.subject)
		require.InDelta(t, test.ratio, ratio, 1e-9)
		require.Equal(t, test.ok, ok)
		require.Equal(t, test.missed, test.row.MissesTarget(test.subject))
	}
	page.TargetOf = []string{"memory"}
	require.False(t, page.MissesTarget("pebble"))
	require.Equal(t, 2.5, Median([]float64{4, 1, 3, 2}))
	require.Zero(t, Median(nil))
}

func TestTable(t *testing.T) {
	var text strings.Builder
	require.NoError(t, sample().Print(&text))
	require.Equal(t, `a title: medians of 3 rounds; a ratio above 1 is better than etcd
a processor, 2 cores, 24 GiB, linux 6, go1.26 (load at the start 0.2)
* The same.

reads
         etcd pebble ratio memory ratio
page [us] 20.0 3.00 6.67 (10.0 wanted) - -

writes
         etcd pebble ratio memory ratio
load [keys/s] 20.0k 10.0k 0.5 (1.00 wanted) 80.0k 4.00
`, collapseSpaces(text.String()))
}

// collapseSpaces replaces runs of spaces, which align columns, by one space.
func collapseSpaces(text string) string {
	var lines []string
	for _, line := range strings.Split(text, "\n") {
		if fields := strings.Fields(line); len(fields) > 0 && fields[0] == "etcd" {
			line = "         " + strings.Join(fields, " ")
		} else {
			line = strings.Join(fields, " ")
		}
		lines = append(lines, line)
	}
	return strings.Join(lines, "\n")
}

func printReport(t *testing.T, r *Report) string {
	t.Helper()
	var text strings.Builder
	require.NoError(t, r.Print(&text))
	return collapseSpaces(text.String())
}

func TestCheckQuiet(t *testing.T) {
	var m Machine
	require.NoError(t, m.CheckQuiet(), "older reports do not tell")
	for busy, quiet := range map[float64]bool{0: true, 0.05: true, 0.1: false, 1: false} {
		m.Busy = &busy
		require.Equal(t, quiet, m.CheckQuiet() == nil, busy)
	}
	require.Contains(t, m.String(), "% busy at the start")
}

func TestOneRound(t *testing.T) {
	r := sample()
	r.Rounds = 1
	require.Contains(t, printReport(t, r), "a title: one round;")
}

func TestNumber(t *testing.T) {
	for v, want := range map[float64]string{
		0.01234: "0.0123",
		0.5:     "0.5",
		1:       "1.00",
		12.34:   "12.3",
		123.4:   "123",
		1234:    "1234",
		12345:   "12.3k",
		123456:  "123k",
		0:       "0",
	} {
		require.Equal(t, want, FormatNumber(v))
	}
}

func TestFiles(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.json")
	want := sample()
	require.NoError(t, want.WriteFile(path))
	got, err := ReadReport(path)
	require.NoError(t, err)
	require.Equal(t, want, got)

	for _, bad := range []string{`{"subjects":["etcd"],"figures":1}`, `{"subjects":["pebble"]}`, "no JSON"} {
		require.NoError(t, os.WriteFile(path, []byte(bad), 0o600))
		_, err = ReadReport(path)
		require.ErrorContains(t, err, path)
	}
	_, err = ReadReport(path + ".not")
	require.ErrorIs(t, err, os.ErrNotExist)
}

func TestLatencies(t *testing.T) {
	var l Latencies
	require.Zero(t, l.Quantile(0.5))
	for i := range 100 {
		l.Add(time.Duration(100-i) * time.Microsecond)
	}
	require.Equal(t, 100, l.Count())
	for q, want := range map[float64]float64{0: 1, 0.5: 50, 0.99: 99, 1: 100} {
		require.Equal(t, want, l.Quantile(q))
	}
}

// A slow call also adds to the latency of the calls that it delays. The time between calls counts
// only for the calls that it delays.
func TestPaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 95*time.Millisecond)
		defer cancel()
		calls := 0
		l, err := MeasurePaced(ctx, 10*time.Millisecond, func() error {
			if calls++; calls == 3 { // due at 20 ms
				time.Sleep(15 * time.Millisecond)
			}
			return nil
		}, func() error {
			if calls == 7 { // due at 60 ms
				time.Sleep(12 * time.Millisecond)
			}
			return nil
		})
		require.NoError(t, err)
		ms := time.Millisecond
		require.Equal(t, []time.Duration{0, 0, 15 * ms, 5 * ms, 0, 0, 0, 2 * ms, 0, 0}, l.took)
	})
}

func TestPacedFails(t *testing.T) {
	failure := errors.New("no")
	fine := func() error { return nil }
	fails := func() error { return failure }
	_, err := MeasurePaced(t.Context(), time.Microsecond, fails, nil)
	require.ErrorIs(t, err, failure)
	_, err = MeasurePaced(t.Context(), time.Microsecond, fine, fails)
	require.ErrorIs(t, err, failure)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	l, err := MeasurePaced(ctx, time.Hour, fine, nil)
	require.NoError(t, err)
	require.LessOrEqual(t, l.Count(), 1)
}

func TestPerCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		took, err := MeasureCall(WallClock(), time.Second, func() error {
			if calls++; calls == 1 {
				time.Sleep(time.Hour) // does not count
			}
			time.Sleep(250 * time.Microsecond)
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 250., took)
	})
	failure := errors.New("no")
	calls := 0
	for failing := range 2 {
		_, err := MeasureCall(WallClock(), time.Second, func() error {
			if calls++; calls > failing {
				return failure
			}
			return nil
		})
		require.ErrorIs(t, err, failure)
		calls = 0
	}
	took, err := MeasureCall(SelfCPU, time.Millisecond, func() error { _ = sample(); return nil })
	require.NoError(t, err)
	require.Positive(t, took)
}

func TestMachine(t *testing.T) {
	m := ThisMachine()
	require.Positive(t, m.Cores)
	require.NotEmpty(t, m.String())
	anon, file, err := ResidentMemory(os.Getpid())
	require.NoError(t, err)
	require.Positive(t, anon)
	require.Positive(t, file)
	for range 3 {
		for cpu := SelfCPU(); SelfCPU() < cpu+2*time.Second/ticksPerSecond; {
			_ = sample()
		}
		cpu, err := ProcessCPU(os.Getpid())
		require.NoError(t, err)
		require.InDelta(t, SelfCPU().Seconds(), cpu.Seconds(), 0.2)
	}
	_, err = ProcessCPU(1 << 30)
	require.ErrorIs(t, err, os.ErrNotExist)
	_, _, err = ResidentMemory(1 << 30)
	require.ErrorContains(t, err, "/proc/")
}

func TestDiskBytes(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "a", "b"), 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "a", "b", "c"), make([]byte, 1<<20), 0o600))
	require.InDelta(t, 1<<20, DiskBytes(dir), 64<<10)
	// A hole in a file takes no disk space.
	require.NoError(t, os.Truncate(filepath.Join(dir, "a", "b", "c"), 1<<30))
	require.InDelta(t, 1<<20, DiskBytes(dir), 64<<10)
	require.Zero(t, DiskBytes(filepath.Join(dir, "none")))
}

func TestHistogram(t *testing.T) {
	var h Histogram
	require.Zero(t, h.Quantile(0.5))
	var l Latencies
	for _, d := range []time.Duration{
		0, 1, 63, 64, 127, 128, 1000, 12_345, 777_777, time.Millisecond, time.Second, 20 * time.Second, time.Hour,
	} {
		h.Add(d)
		l.Add(d)
	}
	for q := range 101 {
		want := l.Quantile(float64(q) / 100)
		require.InDelta(t, want, h.Quantile(float64(q)/100), want/100, q)
	}
	h.Add(-time.Second) // a clock may go back
	require.Zero(t, h.Quantile(0))
	var all Histogram
	all.Merge(&h)
	all.Merge(&h)
	require.Equal(t, 2*h.Count(), all.Count())
	require.Equal(t, h.Quantile(0.5), all.Quantile(0.5))
	all.Reset()
	require.Zero(t, all.Count())
	h.Add(math.MaxInt64)
	require.InEpsilon(t, float64(math.MaxInt64)/1000, h.Quantile(1), 0.01)
}

// The groups in Columns are columns of one table, and their rows may be added in any order.
func TestBeside(t *testing.T) {
	r := NewReport("requests", time.Now(), 1, "etcd", "dolmen")
	r.Columns = []Column{{Group: "rate", Ratio: true}, {Group: "p99"}, {Group: "none", Ratio: true}}
	for _, name := range []string{"put", "get"} {
		for i, subject := range r.Subjects {
			r.Add("rate", subject,
				Figure{Name: name, Unit: "/s", HigherIsBetter: true, Value: float64(1 + 2*i), Target: 4})
			r.Add("p99", subject, Figure{Name: name, Unit: "us", Value: float64(4 - i)})
		}
	}
	r.Add("p99", "etcd", Figure{Name: "odd", Unit: "us", Value: 5})
	for _, group := range []string{"other", "checked"} {
		r.Add(group, "etcd", Figure{Name: "share", Value: 0.5})
		r.Add(group, "dolmen", Figure{Name: "share", Value: 0.9})
	}
	r.FindRow("checked", "share").Least = 0.95
	r.FindRow("p99", "get").Most = 2
	require.Equal(t, []string{"put", "get", "odd"}, r.ColumnRowNames())
	require.Nil(t, r.FindRow("rate", "odd"))
	require.Contains(t, printReport(t, r), "share 0.5 0.9 (0.95 wanted) 0.556\n")
	require.Contains(t, printReport(t, r),
		"ratio goal\nput 1.00 / 3.00 3.00 (4.00 wanted) 4.00 / 3.00 - - rate 4x\n"+
			"get 1.00 / 3.00 3.00 (4.00 wanted) 4.00 / 3.00 (2.00 wanted) - - rate 4x, p99 at most 2 us\n"+
			"odd - - 5.00 / - - - -\n")
}

// A report with an earlier version has the ratio of each round and their spread. Without etcd it
// has no ratios to it.
func TestChanges(t *testing.T) {
	r := NewReport("requests", time.Now(), 5, "dolmen", Before)
	r.Columns = []Column{{Group: "rate", Ratio: true}, {Group: "p99", Ratio: true}, {Group: "none"}}
	for round, rate := range []float64{90, 100, 110, 120, 200} {
		drift := float64(1 + round) // of the machine, which is the same for both
		r.Add("rate", "dolmen", Figure{Name: "put", HigherIsBetter: true, Value: rate * drift})
		r.Add("rate", Before, Figure{Name: "put", HigherIsBetter: true, Value: 100 * drift})
		r.Add("p99", "dolmen", Figure{Name: "put", Value: 50})
		r.Add("p99", Before, Figure{Name: "put", Value: float64(100 * min(round, 1))}) // 0 in the first round
		r.Add("memory", "dolmen", Figure{Name: "after puts", Value: 2})
		r.Add("memory", Before, Figure{Name: "after puts", Value: 1})
	}
	for _, line := range []string{
		"put 330 / 300 50.0 / 100 -",
		"put 1.10 (1.00 to 1.20) 2.00 (2.00 to 2.00) -",
		"after puts - 2.00 - 1.00 - LOSS 0.5 (0.5 to 0.5)",
	} {
		require.Contains(t, printReport(t, r), "\n"+line+"\n")
	}
}
