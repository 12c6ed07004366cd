package main

import (
	"errors"
	"fmt"
	"math/rand/v2"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// pageSize is the page size of Kubernetes' clients.
const pageSize = 500

// readKind is one kind of read. target is the wanted ratio; it applies to reads at the current
// revision only.
type readKind struct {
	name   string
	target float64
	run    func() error
}

// readPoint is a revision to read at, with the keys that have changed since.
type readPoint struct {
	name     string
	revision int64
	changed  [][]byte
}

// The suffixes of reads at older revisions.
const (
	recently = ", in the last minute"
	longAgo  = ", long ago"
)

// createHistory creates a new store with keys, some of which change later. So there are two older
// revisions to read at: for the store, one of them is older than a minute and the other is not.
func (w *worker) createHistory(keys int) (err error) {
	if w.s, err = openStore(w.Subject, w.Dir); err != nil {
		return err
	}
	if err := putKeys(w.s, keys, w.ValueSize, 0); err != nil {
		return err
	}
	old := readPoint{name: longAgo, revision: w.s.revision()}
	if old.changed, err = changeKeys(w.s, keys, w.ValueSize, 1); err != nil {
		return err
	}
	if err := w.s.dropHistory(); err != nil {
		return err
	}
	recent := readPoint{name: recently, revision: w.s.revision()}
	if recent.changed, err = changeKeys(w.s, keys, w.ValueSize, 2); err != nil {
		return err
	}
	if err := w.s.flush(); err != nil {
		return err
	}

	// The reads are those of values in use. Dolmen keeps a value in memory from its second list on.
	for range 2 {
		if _, _, err := w.s.readRange(allKeys, 0, 0); err != nil {
			return err
		}
	}
	w.reads = readsAt(w.s, sortedKeys(keys), recent, old)
	return nil
}

// readNames returns the names of all reads of a store with this many keys.
func readNames(keys int) (names []string) {
	for _, r := range readsAt(nil, sortedKeys(keys), readPoint{name: recently, revision: 1},
		readPoint{name: longAgo, revision: 1}) {
		names = append(names, r.name)
	}
	return names
}

// readsAt returns the reads at the current revision and at some read points.
func readsAt(s store, sorted [][]byte, moments ...readPoint) (all []readKind) {
	for _, m := range append([]readPoint{{changed: sorted}}, moments...) {
		all = append(all, readsOf(s, m, sorted)...)
	}
	return all
}

// readsOf returns the reads at one read point. A read fails if the response has a wrong number of
// keys.
func readsOf(s store, m readPoint, sorted [][]byte) []readKind {
	all := len(sorted)
	size := min(pageSize, all)
	rng := rand.New(rand.NewPCG(3, 4)) // the same sequence for all stores
	reads := []readKind{
		{"get", 0, func() error {
			return expectCounts(1, 1)(s.readRange(keyRange{from: m.changed[rng.IntN(len(m.changed))]}, m.revision, 0))
		}},
		{fmt.Sprintf("range of %d keys", size), 0, func() error { return readSpan(s, sorted, rng, m.revision) }},
		{fmt.Sprintf("first %d of %d", size, all), 30, func() error {
			return expectCounts(size, all)(s.readRange(allKeys, m.revision, size))
		}},
		{fmt.Sprintf("next %d of %d", size, all), 0, func() error {
			// A client that reads a range in pages requests the rest of the range each time.
			from := rng.IntN(all - size + 1)
			return expectCounts(size, all-from)(s.readRange(keyRange{sorted[from], allKeys.to}, m.revision, size))
		}},
		{fmt.Sprintf("count of %d", all), 1000, func() error {
			n, err := s.count(allKeys, m.revision)
			return expectCounts(all, all)(n, n, err)
		}},
	}
	for i := range reads {
		if reads[i].name += m.name; m.revision != 0 {
			reads[i].target = 0
		}
	}
	return reads
}

// readSpan reads a range with as many keys as a page, at a random position.
func readSpan(s store, sorted [][]byte, rng *rand.Rand, revision int64) error {
	size := min(pageSize, len(sorted))
	from := rng.IntN(len(sorted) - size + 1)
	in := keyRange{sorted[from], allKeys.to}
	if from+size < len(sorted) {
		in.to = sorted[from+size]
	}
	return expectCounts(size, size)(s.readRange(in, revision, 0))
}

func expectCounts(keys, count int) func(int, int, error) error {
	return func(k, c int, err error) error {
		if err == nil && (k != keys || c != count) {
			err = fmt.Errorf("%d keys of %d, want %d of %d", k, c, keys, count)
		}
		return err
	}
}

// measureRead measures the kind of read with this name.
func (w *worker) measureRead(name string) ([]measure.Figure, error) {
	for _, r := range w.reads {
		if r.name == name {
			clock, unit := measure.WallClock(), "us"
			if w.CPU {
				clock, unit = measure.SelfCPU, "us of CPU"
			}
			took, err := measure.MeasureCall(clock, w.Call, r.run)
			return []measure.Figure{{Name: name, Unit: unit, Value: took, Target: r.target}}, err
		}
	}
	return nil, errors.New("there is no kind of read " + name)
}
