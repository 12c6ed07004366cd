package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"runtime/pprof"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// workerConfig is the configuration of a worker process, which measures one store.
type workerConfig struct {
	Subject, Dir string
	// ValueSize is the size of a value in bytes.
	ValueSize int
	// Profiles is the directory for profiles, "" for none.
	Profiles string
	// Quiet is how long latencies are measured without a compaction.
	Quiet time.Duration
	// Call is how long each kind of read is repeated. CPU selects CPU time instead of elapsed
	// time.
	Call time.Duration
	CPU  bool
}

// order is a command for a worker. It works on the store as the previous order has left it.
type order struct {
	// Do selects the action, see worker.execute. Keys is the number of keys of the store.
	Do   string
	Keys int
	// Name selects the kind of read, or names the moment of a measurement. Times is how often
	// everything is overwritten.
	Name  string
	Times int
}

// answer is the result of an order.
type answer struct {
	Figures []measure.Figure
	Error   string
}

// worker executes orders.
type worker struct {
	workerConfig
	s     store
	reads []readKind
	// quietFigures has the latencies that were measured without a compaction.
	quietFigures []measure.Figure
}

// serveOrders executes the orders that it reads from in, until in ends.
func serveOrders(w *worker, in io.Reader, out io.Writer) error {
	orders, answers := json.NewDecoder(in), json.NewEncoder(out)
	for {
		var o order
		if err := orders.Decode(&o); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		var a answer
		var err error
		if a.Figures, err = w.executeProfiled(o); err != nil {
			a.Error = err.Error()
		}
		if err := answers.Encode(a); err != nil {
			return err
		}
	}
}

// executeProfiled executes an order, and records profiles of it if the worker has a directory for
// them.
func (w *worker) executeProfiled(o order) (_ []measure.Figure, err error) {
	if w.Profiles == "" {
		return w.execute(o)
	}
	name := strings.NewReplacer(" ", "-", ",", "").Replace(strings.TrimSuffix(w.Subject+" "+o.Do+" "+o.Name, " "))
	cpu, err := os.Create(filepath.Join(w.Profiles, name+".cpu"))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cpu.Close()) }()
	if err := pprof.StartCPUProfile(cpu); err != nil {
		return nil, err
	}
	f, err := w.execute(o)
	pprof.StopCPUProfile()
	if err != nil {
		return nil, err
	}
	heap, err := os.Create(filepath.Join(w.Profiles, name+".heap"))
	if err != nil {
		return nil, err
	}
	return f, errors.Join(pprof.WriteHeapProfile(heap), heap.Close())
}

func (w *worker) execute(o order) ([]measure.Figure, error) {
	switch o.Do {
	case "load":
		return w.measureLoad(o.Keys)
	case "open":
		return w.measureOpen(o.Keys)
	case "reopen":
		_, err := w.measureOpen(o.Keys)
		return nil, err
	case "held":
		return w.measureMemory(o.Name, o.Keys)
	case "history":
		return nil, w.createHistory(o.Keys)
	case "read":
		return w.measureRead(o.Name)
	case "overwrite":
		return nil, w.overwriteKeys(o.Keys, o.Times)
	case "quiet":
		return w.measureQuiet(o.Keys)
	case "compact":
		return w.measureCompaction(o.Keys)
	case "close":
		return nil, w.s.close()
	}
	return nil, fmt.Errorf("there is no order %q", o.Do)
}

// measureLoad measures the creation of a new store with keys.
func (w *worker) measureLoad(keys int) (f []measure.Figure, err error) {
	start, cpu := time.Now(), measure.SelfCPU()
	if w.s, err = openStore(w.Subject, w.Dir); err != nil {
		return nil, err
	}
	if err := errors.Join(putKeys(w.s, keys, w.ValueSize, 0), w.s.flush()); err != nil {
		return nil, err
	}
	took := time.Since(start).Seconds()
	return []measure.Figure{
		{Name: "load", Unit: "keys/s", HigherIsBetter: true, Value: float64(keys) / took},
		{Name: "CPU of the load", Unit: "us/key", Value: (measure.SelfCPU() - cpu).Seconds() * 1e6 / float64(keys)},
	}, w.checkCount(keys)
}

// measureOpen measures the opening of an existing store.
func (w *worker) measureOpen(keys int) (f []measure.Figure, err error) {
	start, cpu := time.Now(), measure.SelfCPU()
	if w.s, err = openStore(w.Subject, w.Dir); err != nil {
		return nil, err
	}
	took := time.Since(start).Seconds()
	return []measure.Figure{
		{Name: "restart", Unit: "s", Value: took, Target: 1},
		{Name: "CPU of the restart", Unit: "s", Value: (measure.SelfCPU() - cpu).Seconds()},
	}, w.checkCount(keys)
}

// checkCount returns an error unless the store has all keys.
func (w *worker) checkCount(keys int) error {
	if n, err := w.s.count(allKeys, 0); err != nil || n != keys {
		return fmt.Errorf("%d keys, want %d: %w", n, keys, err)
	}
	return nil
}

// measureMemory measures the memory of the process after a garbage collection, the duration of a
// collection, and the disk space.
func (w *worker) measureMemory(when string, keys int) ([]measure.Figure, error) {
	if err := w.s.dropHistory(); err != nil {
		return nil, err
	}
	debug.FreeOSMemory()
	start := time.Now()
	runtime.GC()
	gc := time.Since(start)
	debug.FreeOSMemory()
	var ms runtime.MemStats
	runtime.ReadMemStats(&ms)
	anon, file, err := measure.ResidentMemory(os.Getpid())
	n := float64(keys)
	return []measure.Figure{
		{Name: "heap after " + when, Unit: "B/key", Value: float64(ms.HeapAlloc) / n},
		{Name: "RssAnon after " + when, Unit: "B/key", Value: anon / n},
		{Name: "RssFile after " + when, Unit: "B/key", Value: file / n},
		{Name: "RssAnon and RssFile after " + when, Unit: "B/key", Value: (anon + file) / n},
		{Name: "garbage collection after " + when, Unit: "ms", Value: float64(gc.Microseconds()) / 1000},
		{Name: "disk after " + when, Unit: "B per byte of data",
			Value: measure.DiskBytes(w.Dir) / n / float64(keySize+w.ValueSize)},
	}, err
}

// overwriteKeys creates a new store with keys and overwrites all of them this many times.
func (w *worker) overwriteKeys(keys, times int) (err error) {
	if w.s, err = openStore(w.Subject, w.Dir); err != nil {
		return err
	}
	for generation := range times + 1 {
		if err := putKeys(w.s, keys, w.ValueSize, uint64(generation)); err != nil {
			return err
		}
	}
	return w.s.flush()
}

// Intervals of the load while latencies are measured. They match a busy Kubernetes cluster, and are
// below the capacity of every store.
const (
	putInterval   = time.Millisecond
	rangeInterval = 10 * time.Millisecond
)

// measureLatencies measures puts, and concurrent ranges of 500 keys, until ctx ends or between
// returns true. The writer calls between after each put.
func (w *worker) measureLatencies(
	ctx context.Context, keys int, between func() (bool, error),
) (puts, ranges measure.Latencies, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	failed := make(chan error, 1)
	go func() {
		rng := rand.New(rand.NewPCG(5, 6))
		sorted := sortedKeys(keys)
		var err error
		ranges, err = measure.MeasurePaced(ctx, rangeInterval, func() error {
			return readSpan(w.s, sorted, rng, 0)
		}, nil)
		if err != nil {
			cancel()
		}
		failed <- err
	}()
	rng := rand.New(rand.NewPCG(7, 8))
	puts, err = measure.MeasurePaced(ctx, putInterval, func() error {
		i := rng.IntN(keys)
		return errors.Join(w.s.put(keyName(i), randomValue(i, 99, w.ValueSize)), w.s.commit())
	}, func() error {
		done, err := between()
		if done {
			cancel()
		}
		return err
	})
	cancel()
	return puts, ranges, errors.Join(err, <-failed)
}

// warmUp is how long the load runs before the measurement.
const warmUp = time.Second

// measureQuiet measures latencies without a compaction.
func (w *worker) measureQuiet(keys int) ([]measure.Figure, error) {
	var puts, ranges measure.Latencies
	for _, long := range []time.Duration{min(warmUp, w.Quiet), w.Quiet} {
		ctx, cancel := context.WithTimeout(context.Background(), long)
		defer cancel()
		var err error
		if puts, ranges, err = w.measureLatencies(ctx, keys, func() (bool, error) { return false, nil }); err != nil {
			return nil, err
		}
	}
	w.quietFigures = latencyFigures("without", puts, ranges)
	return w.quietFigures, nil
}

// measureCompaction measures latencies while all superseded revisions are removed.
func (w *worker) measureCompaction(keys int) ([]measure.Figure, error) {
	start := time.Now()
	step, err := w.s.compact()
	if err != nil {
		return nil, err
	}
	puts, ranges, err := w.measureLatencies(context.Background(), keys, step)
	if err != nil {
		return nil, err
	}
	took := time.Since(start).Seconds()
	if err := w.s.flush(); err != nil {
		return nil, err
	}
	f := latencyFigures("during", puts, ranges)
	for i, without := range w.quietFigures {
		if strings.Contains(without.Name, "p99") {
			f = append(f, measure.Figure{
				Name:  strings.Replace(without.Name, "without", "during / without", 1),
				Unit:  "times",
				Value: f[i].Value / without.Value,
			})
		}
	}
	return append(f, measure.Figure{Name: "duration of the compaction", Unit: "s", Value: took},
		measure.Figure{Name: "disk after the compaction", Unit: "B per byte of data",
			Value: measure.DiskBytes(w.Dir) / float64(keys) / float64(keySize+w.ValueSize)}), nil
}

func latencyFigures(when string, puts, ranges measure.Latencies) (f []measure.Figure) {
	for _, of := range []struct {
		name string
		l    measure.Latencies
	}{{"put", puts}, {"range of 500", ranges}} {
		f = append(f, measure.Figure{Name: of.name + ", p50 " + when, Unit: "us", Value: of.l.Quantile(0.5)},
			measure.Figure{Name: of.name + ", p99 " + when, Unit: "us", Value: of.l.Quantile(0.99)})
	}
	return f
}
