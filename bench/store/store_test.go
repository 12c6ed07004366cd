package main

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
)

// The test binary also serves as the worker process.
func TestMain(m *testing.M) {
	if worked, err := serveIfWorker(); worked {
		exitOn(err)
		return
	}
	os.Exit(m.Run())
}

// subjects returns all subjects that this binary can measure.
func subjects() []string {
	return append([]string{measure.Reference}, linked.Engines()...)
}

// shortOptions returns options for a run of everything within seconds.
func shortOptions(t *testing.T) options {
	o := defaultOptions()
	o.keys, o.readKeys, o.compactKeys, o.overwrites, o.serverKeys = 2000, 2000, 500, 3, 500
	o.rounds, o.idle, o.quiet, o.call = 2, 10*time.Millisecond, 50*time.Millisecond, time.Millisecond
	o.dir, o.json, o.profiles = t.TempDir(), filepath.Join(t.TempDir(), "report.json"),
		filepath.Join(t.TempDir(), "profiles")
	return o
}

// A short run of everything writes a complete report and removes its files.
func TestRun(t *testing.T) {
	o := shortOptions(t)
	require.NoError(t, run(o))
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	require.Equal(t, subjects(), r.Subjects)
	groups := map[string]int{}
	for _, row := range r.Rows {
		groups[row.Group]++
		for _, subject := range subjects() {
			require.Len(t, row.Values[subject], o.rounds, "%s of %s", row.Name, subject)
			require.Positive(t, slices.Max(row.Values[subject]), "%s of %s", row.Name, subject)
		}
	}
	require.Equal(t, map[string]int{wholeGroup: 16, readsGroup: 15, compactionGroup: 12, serversGroup: 8}, groups)
	left, err := os.ReadDir(o.dir)
	require.NoError(t, err)
	require.Empty(t, left)
	for _, name := range []string{"etcd-load.cpu", "pebble-held-the-load.heap", "memory-read-get-long-ago.cpu"} {
		require.FileExists(t, filepath.Join(o.profiles, name))
	}
}

// TestGrowth: each load has its figures at two sizes, and what a server cannot do in time is left
// out.
func TestGrowth(t *testing.T) {
	o := shortOptions(t)
	o.groups, o.engines, o.rounds, o.scale = measure.List{groupGrowth}, measure.List{"pebble"}, 1, 0.0005
	require.NoError(t, run(o))
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	for name, group := range map[string]string{
		"5 connections":                   pieceCPUGroup,
		"50 watches of distinct keys":     pieceCPUGroup,
		"5000 keys":                       pieceCPUGroup,
		"500 leases that expire together": pieceCPUGroup,
		"at scale 5e-05":                  grownRestartGroup,
	} {
		row := r.FindRow(group, name)
		require.NotNil(t, row, name)
		require.Len(t, row.Values["pebble"], 1, name)
		require.Len(t, row.Values[measure.Reference], 1, name)
	}

	// The kernel reports CPU time in steps of 10 ms. If the smaller load gets none, it has no ratio.
	ratios := 0
	for smaller, larger := range map[string]string{
		"500 keys":                       "5000 keys",
		"50 leases that expire together": "500 leases that expire together",
	} {
		for subject, tenth := range r.FindRow(pieceCPUGroup, smaller).Values {
			if tenth[0] > 0 {
				whole := r.FindRow(pieceCPUGroup, larger).Values[subject][0]
				require.InDelta(t, whole/tenth[0], r.FindRow(pieceGrowthGroup, larger).Values[subject][0], 0.01, larger)
				ratios++
			}
		}
	}
	require.Positive(t, ratios)
	require.ErrorIs(t, repeat(t.Context(), 3, func(context.Context, int) error { return errTooSlow }), errTooSlow)
}

// All stores have the same keys and return the same results, now and at older revisions. So the
// benchmark compares equal work.
func TestStoresAgree(t *testing.T) {
	const n = 2000
	workers := map[string]*worker{}
	for _, subject := range subjects() {
		w := &worker{
			workerConfig: workerConfig{
				Subject:   subject,
				Dir:       t.TempDir(),
				ValueSize: 16,
				Call:      time.Microsecond,
				CPU:       true,
			},
		}
		require.NoError(t, w.createHistory(n))
		for _, name := range readNames(n) {
			f, err := w.measureRead(name)
			require.NoError(t, err, name)
			require.Equal(t, name, f[0].Name)
		}
		workers[subject] = w
	}
	e := workers[measure.Reference].s
	for subject, w := range workers {
		require.Equal(t, e.revision(), w.s.revision(), subject)
		for _, rev := range []int64{0, n / 2, n, n + 10, n + 100} {
			in := keyRange{keyName(30), keyName(1700)}
			want, err := e.count(in, rev)
			require.NoError(t, err)
			got, err := w.s.count(in, rev)
			require.NoError(t, err)
			require.Equal(t, want, got, subject)
			keys, count, err := e.readRange(allKeys, rev, pageSize)
			require.NoError(t, err)
			ourKeys, ourCount, err := w.s.readRange(allKeys, rev, pageSize)
			require.NoError(t, err)
			require.Equal(t, []int{keys, count}, []int{ourKeys, ourCount}, subject)
		}
	}
	for _, w := range workers {
		require.NoError(t, w.s.close())
	}
}

// After a compaction under load, every store has all keys and no older revisions.
func TestCompaction(t *testing.T) {
	const n = 700
	for _, subject := range subjects() {
		w := &worker{workerConfig: workerConfig{Subject: subject, Dir: t.TempDir(), ValueSize: 16}}
		require.NoError(t, w.overwriteKeys(n, 3))
		at := w.s.revision()
		require.EqualValues(t, 4*n+1, at)
		f, err := w.measureCompaction(n)
		require.NoError(t, err)
		for _, figure := range f {
			require.Positive(t, figure.Value, "%s of %s", figure.Name, subject)
		}
		require.NoError(t, w.checkCount(n))
		require.NoError(t, w.overwriteOnce(n))
		_, err = w.s.count(allKeys, at-1)
		require.ErrorContains(t, err, "compacted", subject)
		_, err = w.s.count(allKeys, at)
		require.NoError(t, err, subject)
		require.NoError(t, w.s.close())
	}
}

// overwriteOnce overwrites all keys. It must still work after a compaction.
func (w *worker) overwriteOnce(keys int) error { return putKeys(w.s, keys, w.ValueSize, 7) }

// A read that returns a wrong number of keys is an error, not a figure.
func TestWrongAnswers(t *testing.T) {
	w := &worker{workerConfig: workerConfig{Subject: "memory", Dir: t.TempDir(), ValueSize: 16}}
	_, err := w.measureLoad(100)
	require.NoError(t, err)
	require.ErrorContains(t, w.checkCount(101), "100 keys, want 101")
	for _, r := range readsAt(w.s, sortedKeys(200),
		readPoint{name: recently, revision: 50, changed: [][]byte{[]byte("none")}}) {
		if r.name == "get" {
			continue // a get of a key that may exist
		}
		require.ErrorContains(t, r.run(), ", want ", r.name)
	}
	_, err = w.measureRead("none")
	require.ErrorContains(t, err, "no kind of read none")
	_, err = w.execute(order{Do: "dance"})
	require.ErrorContains(t, err, `no order "dance"`)
	require.NoError(t, w.s.close())
}

func TestValues(t *testing.T) {
	require.Len(t, keyName(123_456), keySize)
	require.Len(t, randomValue(1, 2, 13), 13)
	require.Equal(t, randomValue(1, 2, 16), randomValue(1, 2, 16))
	for _, other := range [][]byte{randomValue(2, 2, 16), randomValue(1, 3, 16)} {
		require.NotEqual(t, randomValue(1, 2, 16), other)
	}
	require.IsNonDecreasing(t, func() (text []string) {
		for _, k := range sortedKeys(300) {
			text = append(text, string(k))
		}
		return text
	}())
}

func TestOptions(t *testing.T) {
	o := defaultOptions()
	f := flag.NewFlagSet("", flag.ContinueOnError)
	o.registerFlags(f)
	require.NoError(t, f.Parse([]string{"-engines", "memory,pebble", "-groups=reads", "-rounds", "7"}))
	require.Equal(t, measure.List{"memory", "pebble"}, o.engines)
	require.NoError(t, o.validate())
	b := newBench(o)
	require.Equal(t, []string{"etcd", "memory", "pebble"}, b.report.Subjects)
	require.Equal(t, []string{"pebble", "etcd", "memory"}, b.subjectOrder(5))
	require.Equal(t, "3.7.5", etcdVersion())
	require.Equal(t, "make bench-store", reproduceCommand([]string{"-json=a", "-dir", "b"}))
	require.Equal(t, `make bench-store ARGS="-cpu -rounds 1 --groups=reads"`,
		reproduceCommand([]string{"-cpu", "-rounds", "1", "--etcd", "x", "--groups=reads"}))

	for complaint, change := range map[string]func(*options){
		`no group "a"`:  func(o *options) { o.groups = measure.List{"a"} },
		"not an engine": func(o *options) { o.engines = measure.List{"bolt"} },
		"one round":     func(o *options) { o.rounds = 0 },
		"scale is 0":    func(o *options) { o.scale = 0 },
	} {
		bad := o
		change(&bad)
		require.ErrorContains(t, run(bad), complaint)
	}
	bad := shortOptions(t)
	bad.groups, bad.readKeys = measure.List{groupReads}, 0
	require.Error(t, run(bad))
}

// A worker ends on invalid input. If an order fails, it returns the error and continues.
func TestWorkerProcess(t *testing.T) {
	p, err := new(bench).startWorker("none", t.TempDir())
	require.NoError(t, err)
	defer p.Kill()
	for range 2 {
		require.ErrorContains(t, p.execute(nil, "", order{Do: "load", Keys: 1}),
			"--storage-engine=none is not an engine")
	}
	_, err = p.orders.Write([]byte("nonsense\n"))
	require.NoError(t, err)
	require.ErrorContains(t, p.execute(nil, "", order{Do: "load"}), "the process ended")
	require.Error(t, p.end())
}
