package undelete

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// Undo brings back the objects of an earlier state that have been deleted since. It stores no
// progress, because each step follows from the present state. So another Undo finishes an
// interrupted one.
type Undo struct {
	client   *revert.Client
	registry revert.Keys
	state    revert.State // only for messages
	recovery *kubernetes.Recovery
}

type filterFunc func(key []byte) bool

func (f filterFunc) Matches(key []byte) bool { return f(key) }

// Prepare reads the selected objects from a state with the NeededKeys. Afterwards the state may be
// closed or compacted. The error is kubernetes.ErrTooLarge if they need more than maxBytes of
// memory.
func Prepare(
	ctx context.Context, c *revert.Client, s kubernetes.Selection, state revert.State, maxBytes int,
) (*Undo, error) {
	read := func(isWanted func([]byte) bool, fn func(*mvccpb.KeyValue) error) error {
		return c.ReadState(ctx, filterKeys(s.Registry(), filterFunc(isWanted)), state, fn)
	}
	r, err := kubernetes.NewRecovery(s, maxBytes, read)
	if err != nil {
		return nil, err
	}
	return &Undo{c, NeededKeys(s), state, r}, nil
}

// Preview returns what Write would do now.
func (u *Undo) Preview(ctx context.Context) (*kubernetes.Plan, error) {
	return u.plan(ctx, kubernetes.Progress{})
}

func (u *Undo) plan(ctx context.Context, progress kubernetes.Progress) (*kubernetes.Plan, error) {
	for attempt := 1; ; attempt++ {
		present, err := u.readPresent(ctx)
		if err == nil {
			progress.Now = time.Now()
			return u.recovery.Plan(present, progress), nil
		}
		if !errors.As(err, new(*revert.CompactedError)) || attempt == maxAttempts {
			return nil, err
		}
	}
}

// readPresent reads the keys that a plan needs, at the current revision.
func (u *Undo) readPresent(ctx context.Context) (present []*mvccpb.KeyValue, err error) {
	now, err := u.client.ReadHeader(ctx, u.registry, 0)
	if err != nil {
		return nil, err
	}
	add := func(kv *mvccpb.KeyValue) error {
		if kv != nil {
			present = append(present, kv)
		}
		return nil
	}

	keys, prefixes := u.recovery.Needs()
	for _, prefix := range prefixes {
		if err := u.client.ReadAll(ctx, revert.WithPrefix(prefix), now.Revision, add); err != nil {
			return nil, err
		}
	}

	wanted := make([]*mvccpb.KeyValue, len(keys))
	for i, key := range keys {
		wanted[i] = &mvccpb.KeyValue{Key: []byte(key)}
	}
	err = u.client.CompareEach(ctx, now.Revision, wanted, func(c revert.Change) error { return add(c.Before) })
	return present, err
}

// Result tells what Write has done.
type Result struct {
	Restored []kubernetes.Put // each object once
	Revision int64            // of the last transaction, 0 if there was none
	// Skipped and Notes are as in a plan. They may differ from those of the preview.
	Skipped, Notes []kubernetes.Remark
}

// Options say how Write waits. Each may be nil.
type Options struct {
	// OnWait is called when Write begins to wait for the end of the deletion, and when the causes
	// change. holds is empty when the wait ends.
	OnWait func(holds []kubernetes.Remark)
	// OnPause is called before a pause between two waves of objects.
	OnPause func(time.Duration)
	// Sleep replaces the function Sleep.
	Sleep func(context.Context, time.Duration) error
}

// Sleep waits for a time, or until ctx ends.
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

const (
	// maxAttempts bounds how often a step is repeated because other clients have interfered.
	maxAttempts = 20

	// collectorPatience is how long Write waits for a garbage collector that makes no progress.
	collectorPatience = 30 * time.Second
)

// Write waits until the deletion has ended, and brings the objects back. It returns when they have
// stayed for some seconds. The result also holds after an error.
func (u *Undo) Write(ctx context.Context, o Options) (Result, error) {
	if o.Sleep == nil {
		o.Sleep = Sleep
	}
	r := &run{Options: o, writer: newWriter(u.client)}
	for {
		plan, err := u.plan(ctx, kubernetes.Progress{Written: r.written, IsCollectorIdle: r.isCollectorIdle})
		if err != nil {
			return r.result, err
		}
		if r.addRemarks(plan); plan.IsDone() {
			return r.result, nil
		}

		pause, err := r.step(ctx, plan)
		if errors.Is(err, errOutdated) && r.conflicts < maxAttempts {
			continue
		}
		if err == nil && pause > 0 {
			err = o.Sleep(ctx, pause)
		}
		if err != nil {
			return r.result, revert.ExplainNoRoom(err, u.state)
		}
	}
}

// run is one call of Write.
type run struct {
	Options
	*writer

	holds           []kubernetes.Remark // of the previous plan
	heldFor         time.Duration       // since they have changed
	isCollectorIdle bool

	wave time.Duration // the delay of the last wave that may be written
}

// step does the first thing that a plan asks for. It returns the pause before the next plan.
func (r *run) step(ctx context.Context, plan *kubernetes.Plan) (pause time.Duration, err error) {
	if len(plan.Safeguards) > 0 {
		return kubernetes.WatchDelay, r.write(ctx, plan.Safeguards)
	}

	// When the deletion has just ended, controllers may still be at work on it.
	if len(plan.Holds)+len(r.holds) > 0 {
		r.observeHolds(plan.Holds)
		return kubernetes.WatchDelay, nil
	}

	pause, r.wave = plan.Writes[0].Delay-r.wave, plan.Writes[0].Delay
	if pause > 0 {
		if r.OnPause != nil {
			r.OnPause(pause)
		}
		return pause, nil
	}
	if next := slices.IndexFunc(plan.Writes, func(w kubernetes.Write) bool { return w.Delay > r.wave }); next > 0 {
		return 0, r.write(ctx, plan.Writes[:next])
	}
	return kubernetes.CollectionDelay, r.write(ctx, plan.Writes)
}

func (r *run) observeHolds(holds []kubernetes.Remark) {
	if slices.Equal(r.holds, holds) {
		r.heldFor += kubernetes.WatchDelay
		if r.heldFor >= collectorPatience && holds[0].Reason == kubernetes.HeldByCollector {
			r.isCollectorIdle = true
		}
		return
	}

	r.holds, r.heldFor = holds, 0
	if r.OnWait != nil {
		r.OnWait(holds)
	}
}
