// Package metamorphic plays one list of operations in many ways that must give the same results,
// and compares the results.
//
// A Script is made from a seed: requests as the raft log holds them (puts, deletes, transactions,
// leases, compactions), reads at all kinds of revisions, views that are held for a time, histories,
// checksums. A run plays the script on a state over one engine. Between the operations it does
// other work, which must not change what readers see:
//
//	script    apply ── read ── hold ── apply ── hash ── read ── ...       the same for all runs
//	             │       │       │       │        │       │
//	run     turns of    flush, compact the engine, remove what compaction left, restart, crash and replay,
//	        any size    move to a new engine by way of etcd's file                     a dice of its own
//
// A Variant is an engine with its options, options of the state, and how often a run does the other
// work. The history of a run is the answers to all reads and requests, in order, and the final
// content of the engine. The histories of all variants must be equal. If two differ, a Difference
// names the seed and the operation, and Shrink removes the operations from the script that the
// difference does not need.
//
// Only tests run it.
package metamorphic

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Difference is how the run of a variant differs from that of the first.
type Difference struct {
	Script  Script
	Variant string
	// Op is the number of the operation that showed it, the script's length if it showed in the
	// end.
	Op int
	// Text describes the difference, and OtherWork lists the other work of the run.
	Text, OtherWork string
}

// Error returns the whole description.
func (d *Difference) Error() string {
	what := "what is left in the end"
	if d.Op < len(d.Script.Ops) {
		what = d.Script.Ops[d.Op].String()
	}
	if len(what) > 500 {
		what = what[:500] + "..."
	}
	return fmt.Sprintf("seed %d, variant %s, operation %d of %d (%s): %s\nbefore that the run did: %s",
		d.Script.Seed, d.Variant, d.Op, len(d.Script.Ops), what, d.Text, d.OtherWork)
}

// Compare runs a script with each variant and returns the first difference from the first variant,
// or nil. The variants write their files to dir.
func Compare(s Script, variants []Variant, dir string) *Difference {
	first, err := playScript(s, variants[0], dir)
	if err != nil {
		return newDifference(s, first, first.op, err.Error())
	}
	sums := map[int64]uint32{}
	for _, v := range variants[1:] {
		r, err := playScript(s, v, dir)
		if op, text, differs := firstDifference(first, r); differs {
			return newDifference(s, r, op, text)
		}
		if err != nil {
			return newDifference(s, r, r.op, err.Error())
		}
		if n := len(r.history); n < len(first.history) {
			missing := first.history[n]
			return newDifference(s, r, missing.op, fmt.Sprintf("missing: %.1000s", missing.text))
		}
		for _, revision := range slices.Sorted(maps.Keys(r.sums)) {
			sum := r.sums[revision]
			if before, known := sums[revision]; known && before != sum {
				return newDifference(s, r, len(s.Ops),
					fmt.Sprintf("the checksum of compaction %d is %08x, and of a variant before %08x",
						revision, sum, before))
			}
			sums[revision] = sum
		}
	}
	return nil
}

func newDifference(s Script, r *run, op int, text string) *Difference {
	var did []string
	for _, l := range r.otherWork {
		if l.op <= op {
			did = append(did, fmt.Sprintf("%s at %d", l.text, l.op))
		}
	}
	return &Difference{Script: s, Variant: r.variant.Name, Op: op, Text: text, OtherWork: strings.Join(did, ", ")}
}

// firstDifference finds the first difference between two runs. One that failed is compared as far
// as it went.
func firstDifference(want, got *run) (op int, text string, differs bool) {
	for i, l := range got.history {
		if i == len(want.history) {
			return l.op, fmt.Sprintf("unexpected: %.1000s", l.text), true
		}
		if w := want.history[i]; w != l {
			return l.op, fmt.Sprintf("got  %.1000s\nwant %.1000s", l.text, w.text), true
		}
	}
	return 0, "", false
}

// maxTries bounds Shrink, in runs of all variants.
const maxTries = 300

// Shrink removes operations from a script as long as the variants still differ on the rest.
func Shrink(d *Difference, variants []Variant, dir string) *Difference {
	tries := 0
	for size := len(d.Script.Ops) / 2; size > 0 && tries < maxTries; {
		smaller := false
		for from := 0; from+size <= len(d.Script.Ops) && tries < maxTries; tries++ {
			s := Script{Seed: d.Script.Seed}
			s.Ops = append(append(s.Ops, d.Script.Ops[:from]...), d.Script.Ops[from+size:]...)
			if next := Compare(s, variants, dir); next != nil {
				d, smaller = next, true
			} else {
				from += size
			}
		}
		if !smaller {
			size /= 2
		}
	}
	return d
}

// Disk is a directory for the engine of a run. Only one engine is open on it at a time.
type Disk interface {
	Open() (engine.Engine, error)
	// Crash returns the disk as a crash at this moment leaves it. The engine is still open on the
	// old one, which is given up.
	Crash(rng *rand.Rand) (Disk, error)
}

// Variant is a way to run scripts.
type Variant struct {
	Name string
	// NewDisk returns an empty disk with the engine's options.
	NewDisk func() (Disk, error)
	// Options of the state. Options that influence responses must be the same for all variants.
	State state.Config
	// Each is a number of operations in a thousand. Before these operations, the engine is flushed,
	// the index for the next start is written, the engine is compacted, a step of removal runs, the
	// store restarts, it crashes, or it moves to a new engine by way of etcd's file.
	Flush, Index, Compact, Remove, Restart, Crash, Move int
	// Cut is the number of turns in a thousand that a crash interrupts before one of their first
	// commits.
	Cut int
	// MaxTurn is how many requests are applied at a time, at most.
	MaxTurn int
}

var errCut = errors.New("the power was cut")

// limitedEngine is an engine that refuses commits after a number of them; a negative number is no
// limit.
type limitedEngine struct {
	engine.Engine
	commitsLeft int
}

func (e *limitedEngine) Commit(b *engine.Batch) error {
	if e.commitsLeft == 0 {
		return errCut
	}
	e.commitsLeft--
	return e.Engine.Commit(b)
}

// StableScan implements engine.StableScanner.
func (e *limitedEngine) StableScan() bool {
	s, ok := e.Engine.(engine.StableScanner)
	return ok && s.StableScan()
}

// holdsViews reports whether the run holds a view. It must not restart then, because a view does
// not outlive the process.
func (r *run) holdsViews() bool { return r.held != [maxViews]*state.View{} }

func (r *run) releaseViews() {
	for i, v := range r.held {
		if v != nil {
			v.Release()
		}
		r.held[i] = nil
	}
}

func (r *run) restart(*rand.Rand) error {
	if r.holdsViews() {
		return nil
	}
	err := r.eng.Close()
	if r.eng = nil; err != nil {
		return err
	}
	r.flushed = uint64(len(r.log))
	return r.reopen()
}

func (r *run) crash(rng *rand.Rand) error {
	if r.holdsViews() {
		return nil
	}
	left, err := r.disk.Crash(rng)
	if err = errors.Join(err, r.eng.Close()); err != nil {
		return err
	}
	r.eng, r.disk = nil, left
	return r.reopen()
}

// reopen opens the engine and the state again and applies the rest of the log.
func (r *run) reopen() error {
	if err := r.open(); err != nil {
		return err
	}
	at := r.state.Applied().Index
	if end := uint64(r.applied); at < r.flushed || at > end {
		return fmt.Errorf("index %d was flushed and %d applied, the engine is at %d", r.flushed, end, at)
	}
	for i := at; i < uint64(r.applied); i++ {
		e := r.log[i]
		e.Request = nil // the process that had it decoded is gone
		turn, err := r.state.Apply([]state.Entry{e})
		if err != nil {
			return fmt.Errorf("replay: %w", err)
		}
		if said := turnText(turn); said != r.responses[i] {
			return fmt.Errorf("replayed, entry %d answers %.300s, and before %.300s", e.Index, said, r.responses[i])
		}
	}
	return nil
}
