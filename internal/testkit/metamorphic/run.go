package metamorphic

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// line is one line of a run's history. op is the number of the operation in the script, or the
// script's length for the checks at the end.
type line struct {
	op   int
	text string
}

// run is a script being played.
type run struct {
	variant Variant
	dir     string // for files of etcd's
	disk    Disk
	eng     engine.Engine
	cut     *limitedEngine
	state   *state.State
	held    [maxViews]*state.View

	// log has the entries, beginning with index 1, and responses has the answer to each of them.
	log       []state.Entry
	responses []string
	// applied is the number of applied entries.
	applied int
	// index is the key index that was written last for the present engine, nil if there is none.
	index []byte
	// flushed is the index up to which the engine is durable: a crash leaves at least this prefix.
	flushed uint64

	op      int
	history []line
	// sums are the checksums of compactions that were computed during their removal. A run that
	// crashes meanwhile has none.
	sums map[int64]uint32
	// otherWork lists the other work of the run. It helps to find the cause of a difference.
	otherWork []line
}

// playScript runs a script and returns the finished run. An error is a failure that must not happen
// in any run.
func playScript(s Script, v Variant, dir string) (*run, error) {
	r := &run{variant: v, dir: dir, sums: map[int64]uint32{}}
	err := r.start()
	for i := 0; err == nil && i < len(s.Ops); i++ {
		r.op = i
		if err = r.doOtherWork(s.Ops[i]); err == nil {
			err = r.runOp(s.Ops[i])
		}
	}
	if err == nil {
		r.op = len(s.Ops)
		err = r.finish()
	}
	r.releaseViews()
	if r.eng != nil {
		err = errors.Join(err, r.eng.Close())
	}
	if err != nil {
		return r, fmt.Errorf("at operation %d: %w", r.op, err)
	}
	return r, nil
}

func (r *run) start() (err error) {
	if r.disk, err = r.variant.NewDisk(); err != nil {
		return err
	}
	if err = r.open(); err != nil {
		return err
	}
	// Etcd's file always has a revision of users, and an engine has it from the first change on.
	return r.applyRequests([]*pb.InternalRaftRequest{{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "any"}}}, 0)
}

func (r *run) open() (err error) {
	if r.eng, err = r.disk.Open(); err != nil {
		return err
	}
	cfg := r.variant.State
	if r.index != nil {
		cfg.LoadOptions.IndexFile = io.NewSectionReader(bytes.NewReader(r.index), 0, int64(len(r.index)))
		cfg.LoadOptions.IndexRefused = func(err error) { r.noteWork("index refused: " + err.Error()) }
	}
	r.cut = &limitedEngine{Engine: r.eng, commitsLeft: -1}
	r.state, err = state.Open(r.cut, cfg)
	return err
}

func (r *run) recordf(format string, args ...any) {
	r.history = append(r.history, line{r.op, fmt.Sprintf(format, args...)})
}

// newRand returns the random numbers of an operation. They depend on the variant.
func (r *run) newRand(seed uint64) *rand.Rand {
	name := fnv.New64a()
	_, _ = name.Write([]byte(r.variant.Name))
	return rand.New(rand.NewPCG(seed, name.Sum64()))
}

func (r *run) noteWork(what string) { r.otherWork = append(r.otherWork, line{r.op, what}) }

// doOtherWork does work between two operations that must not change what readers see.
func (r *run) doOtherWork(o Op) error {
	rng := r.newRand(o.seed)
	v := r.variant
	for _, do := range []struct {
		often int
		what  string
		do    func(*rand.Rand) error
	}{
		{v.Flush, "flush", r.flush},
		{v.Index, "write the index", r.writeIndex},
		{v.Compact, "compact the engine", r.compact},
		{v.Remove, "remove", r.removeCompacted},
		{v.Restart, "restart", r.restart},
		{v.Crash, "crash", r.crash},
		{v.Move, "move", r.moveEngine},
	} {
		if rng.IntN(1000) >= do.often {
			continue
		}
		r.noteWork(do.what)
		if err := do.do(rng); err != nil {
			return fmt.Errorf("%s before it: %w", do.what, err)
		}
	}
	r.state.DropOldRoots(time.Unix(int64(r.op)*rng.Int64N(20), 0))
	return nil
}

func (r *run) flush(*rand.Rand) error {
	if err := r.eng.Flush(); err != nil {
		return err
	}
	r.flushed = uint64(len(r.log))
	at, err := state.DurableApplied(r.eng)
	if err == nil && at.Index < r.flushed {
		err = fmt.Errorf("index %d was flushed, %d is durable", r.flushed, at.Index)
	}
	return err
}

func (r *run) writeIndex(rng *rand.Rand) error {
	v := r.state.AcquireView()
	defer v.Release()
	var b bytes.Buffer
	switch err := v.KV.WriteIndex(&b); {
	case errors.Is(err, mvcc.ErrCompacting):
		return nil
	case err != nil:
		return err
	}
	r.index = b.Bytes()
	return r.flush(rng) // before it is used
}

func (r *run) compact(*rand.Rand) error {
	if c, ok := r.eng.(engine.Compactor); ok {
		return c.Compact()
	}
	return nil
}

// removeCompacted takes the checksum of a compaction if it has just begun, and removes some
// revisions.
func (r *run) removeCompacted(rng *rand.Rand) error {
	c, due := r.state.BeginRemoval()
	if !due {
		return nil
	}
	if _, known := r.sums[c.Revision]; !known && c.HashComparable {
		v := r.state.AcquireView()
		sum, err := hashCompaction(v.KV, c, 1+rng.IntN(50))
		v.Release()
		if err != nil {
			return err
		}
		r.sums[c.Revision] = sum
	}
	_, err := r.state.RemoveCompacted(1+rng.IntN(40), rng.IntN(3) > 0)
	return err
}

func hashCompaction(v *mvcc.View, c mvcc.Compaction, step int) (uint32, error) {
	h, err := v.NewCompactionHash(c)
	if err != nil {
		return 0, err
	}
	for done := false; !done && err == nil; {
		_, done, err = h.AddRevisions(step)
	}
	return h.Sum().Sum, errors.Join(err, h.Close())
}

// moveEngine makes a packed file of the state, which leaves nothing out, and goes on with a new
// engine that is filled from it.
func (r *run) moveEngine(*rand.Rand) error {
	if r.holdsViews() {
		return nil
	}
	path := filepath.Join(r.dir, "db")
	sn, err := r.eng.Snapshot()
	if err != nil {
		return err
	}
	_, err = etcdfile.Pack(context.Background(), sn, path)
	if err = errors.Join(err, sn.Close(), r.eng.Close()); err != nil {
		return err
	}
	r.eng, r.index = nil, nil
	if r.disk, err = r.variant.NewDisk(); err == nil {
		err = r.importFile(path)
	}
	if err = errors.Join(err, os.Remove(path)); err != nil {
		return err
	}
	r.flushed = uint64(len(r.log))
	return r.reopen()
}

func (r *run) importFile(path string) error {
	file, err := etcdfile.Open(context.Background(), path)
	if err != nil {
		return err
	}
	eng, err := r.disk.Open()
	if err != nil {
		return errors.Join(err, file.Close())
	}
	at := r.state.Applied()
	_, err = file.Import(context.Background(), eng, etcdfile.ImportOptions{Position: &at})
	return errors.Join(err, file.Close(), eng.Close())
}

func (r *run) runOp(o Op) error {
	current, compacted := r.state.Revisions()
	at := int64(0)
	if o.at >= 0 {
		at = max(1, (current*o.at+999)/1000)
	}
	switch o.kind {
	case opApply:
		return r.applyRequests(o.requests, o.seed)
	case opCompact:
		return r.applyRequests([]*pb.InternalRaftRequest{{Compaction: &pb.CompactionRequest{Revision: at}}}, o.seed)
	case opRead:
		v := r.state.AcquireView()
		defer v.Release()
		r.readRange(v, o.read, at)
	case opHeld:
		if v := r.held[o.hold]; v != nil {
			r.readRange(v, o.read, at)
		}
	case opHold:
		if r.held[o.hold] == nil {
			r.held[o.hold] = r.state.AcquireView()
		}
	case opDrop:
		if v := r.held[o.hold]; v != nil {
			v.Release()
			r.held[o.hold] = nil
		}
	case opEvents:
		// At the compaction itself it depends on what has been removed yet.
		if at != compacted {
			r.readEvents(at, current)
		}
	case opHash:
		v := r.state.AcquireView()
		defer v.Release()
		h, err := v.KV.HashByRev(at)
		r.recordf("hash at %d: %+v %v", at, h, err)
	case opLease:
		l, ok := r.state.Leases().Get(int64(o.lease))
		r.recordf("lease %+v %v on %q", l, ok,
			slices.Sorted(slices.Values(r.state.Leases().AttachedKeys(int64(o.lease)))))
	}
	return nil
}

// applyRequests puts requests into the log and applies them in turns.
func (r *run) applyRequests(requests []*pb.InternalRaftRequest, dice uint64) error {
	rng := r.newRand(^dice)
	first := len(r.log)
	for _, req := range requests {
		index := uint64(len(r.log) + 1)
		req = proto.CloneOf(req)
		req.Header = &pb.RequestHeader{ID: index}
		data, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
		if err != nil {
			return err
		}
		e := state.Entry{Index: index, Term: 1, Data: data}
		if rng.IntN(2) == 0 {
			e.Request = req
		}
		r.log, r.responses = append(r.log, e), append(r.responses, "")
	}
	var events []watch.Event
	for rest := r.log[first:]; len(rest) > 0; {
		n := min(len(rest), 1+rng.IntN(r.variant.MaxTurn))
		if !r.holdsViews() && rng.IntN(1000) < r.variant.Cut {
			r.cut.commitsLeft, n = rng.IntN(8), 1 // what the entries before it answered would be lost
		}
		before, _ := r.state.Revisions()
		turn, err := r.state.Apply(rest[:n])
		r.cut.commitsLeft = -1
		if errors.Is(err, errCut) {
			r.noteWork("cut")
			if rng.IntN(2) == 0 {
				// So that the parts before survive.
				err = r.eng.Flush()
			} else {
				err = nil
			}
			if err = errors.Join(err, r.crash(rng)); err != nil {
				return err
			}
			continue
		}
		if err != nil {
			return err
		}
		if err := r.addEvents(turn, before); err != nil {
			return err
		}
		r.applied += turn.AppliedEntries
		for _, o := range turn.Outcomes {
			r.responses[o.ID-1] = outcomeText(o)
			r.recordf("%s", r.responses[o.ID-1])
		}
		events = append(events, turn.Events...)
		rest = rest[turn.AppliedEntries:]
	}
	for _, e := range events {
		if err := r.loadPrevious(&e); err != nil {
			return err
		}
		r.recordf("event %s", eventText(e))
	}
	return nil
}

// addEvents adds to a turn the events of an entry that was committed in parts, the last one that
// changed something.
func (r *run) addEvents(turn *state.ApplyResult, before int64) error {
	current := turn.View.KV.CurrentRevision()
	if n := len(turn.Events); current == before || n > 0 && turn.Events[n-1].Main == current {
		return nil
	}
	return r.state.ReadEvents(current, current, []byte{0}, []byte{0}, func(e watch.Event) bool {
		turn.Events = append(turn.Events, e)
		return true
	})
}

// loadPrevious reads what an event replaced, where it does not have it.
func (r *run) loadPrevious(e *watch.Event) (err error) {
	if e.PrevRef != (watch.KVRef{}) {
		e.Prev, err = r.state.ReadKV(e.PrevRef)
	}
	return err
}

func (r *run) readRange(v *state.View, req *pb.RangeRequest, at int64) {
	o := state.RangeOptions(req)
	o.Revision = at
	res, err := v.KV.Range(o)
	r.recordf("%s", rangeText(&res, err))
}

func (r *run) readEvents(from, to int64) {
	var text []byte
	var failed error
	n := 0
	err := r.state.ReadEvents(from, to, []byte{0}, []byte{0}, func(e watch.Event) bool {
		failed = errors.Join(failed, r.loadPrevious(&e))
		text = append(append(text, ' '), eventText(e)...)
		n++
		return n < 300
	})
	r.recordf("history from %d: %s %v", from, text, errors.Join(err, failed))
}

// finish removes all that compactions have left, and looks at everything, before and after a
// restart.
func (r *run) finish() error {
	r.releaseViews()
	for r.state.RemovalDue() {
		if _, err := r.state.RemoveCompacted(100, true); err != nil {
			return err
		}
	}
	if err := r.recordContents(); err != nil {
		return err
	}
	if err := r.restart(nil); err != nil {
		return err
	}
	return r.recordContents()
}

func (r *run) recordContents() (err error) {
	v := r.state.AcquireView()
	defer v.Release()
	r.recordf("bytes %d keys %d compacted %d applied %d", v.QuotaBytes, v.KV.KeyCount(), v.KV.CompactedRevision(),
		v.Applied.Index)
	r.readRange(v, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, 0)
	sn, err := r.eng.Snapshot()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sn.Close()) }()
	return sn.Scan(nil, nil, false, func(key, value []byte) bool {
		r.recordf("the engine holds %x = %s", key, shortText(value))
		return true
	})
}
