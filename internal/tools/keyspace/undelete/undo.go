package undelete

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// Undo brings back the objects of an earlier state that have been deleted since. It stores no
// progress, because each step follows from the present state. So another Undo finishes an
// interrupted one.
type Undo struct {
	// Deletion has only its Selection if the request has named a state.
	kubernetes.Deletion
	State *past.State // it is closed

	client   *revert.Client
	recovery *kubernetes.Recovery
	// refusesNewNamespace is set by Preview; see kubernetes.Progress.
	refusesNewNamespace bool
}

// Preview returns what Write would do now.
func (u *Undo) Preview(ctx context.Context) (*kubernetes.Plan, error) {
	plan, err := u.plan(ctx, kubernetes.Progress{})
	u.refusesNewNamespace = err == nil && !plan.HasNewNamespace
	return plan, err
}

func (u *Undo) plan(ctx context.Context, progress kubernetes.Progress) (plan *kubernetes.Plan, _ error) {
	err := u.readNow(ctx, func(revision int64) error {
		present, err := u.readPresent(ctx, revision)
		if err == nil {
			progress.Now = time.Now()
			plan = u.recovery.Plan(present, progress)
		}
		return err
	})
	return plan, err
}

// readNow calls read with the current revision, and again if that is compacted meanwhile. It also
// repeats a read that has timed out, because the client sends its requests to the members in turn.
func (u *Undo) readNow(ctx context.Context, read func(revision int64) error) error {
	for attempt := 1; ; attempt++ {
		now, err := u.client.ReadHeader(ctx, NeededKeys(u.Selection), 0)
		if err == nil {
			err = read(now.Revision)
		}
		isSilent := errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil && attempt < maxSilent
		if !isSilent && !errors.As(err, new(*revert.CompactedError)) || attempt == maxAttempts {
			return err
		}
	}
}

// readPresent reads the keys that a plan needs.
func (u *Undo) readPresent(ctx context.Context, revision int64) ([]*mvccpb.KeyValue, error) {
	keys, prefixes := u.recovery.Needs()
	present, err := readKeys(ctx, u.client, revision, keys)
	if err != nil {
		return nil, err
	}
	add := func(kv *mvccpb.KeyValue) error {
		present = append(present, kv)
		return nil
	}

	for _, prefix := range prefixes {
		if err := u.client.ReadAll(ctx, revert.WithPrefix(prefix), revision, add); err != nil {
			return nil, err
		}
	}
	if isNeeded := u.recovery.NeedsMore(present); isNeeded != nil {
		err = u.client.ReadAll(ctx, filterKeys(u.Selection.Registry(), filterFunc(isNeeded)), revision, add)
	}
	return present, err
}

// readKeys returns those of some keys that exist at a revision, 0 for the current one.
func readKeys(
	ctx context.Context, c *revert.Client, revision int64, keys []string,
) (found []*mvccpb.KeyValue, _ error) {
	wanted := make([]*mvccpb.KeyValue, len(keys))
	for i, key := range keys {
		wanted[i] = &mvccpb.KeyValue{Key: []byte(key)}
	}
	err := c.CompareEach(ctx, revision, wanted, func(change revert.Change) error {
		if change.Before != nil {
			found = append(found, change.Before)
		}
		return nil
	})
	return found, err
}

// Result tells what Write has done.
type Result struct {
	Restored []kubernetes.Put // each object once, if it has stayed
	Revision int64            // of the last transaction, 0 if there was none
	// The other fields are as in a plan. They may differ from those of the preview.
	Skipped, Notes []kubernetes.Remark
	Advice         []kubernetes.Advice
	IsBlocked      bool
}

// Options say how Write waits. Each may be nil.
type Options struct {
	// OnWait is called when Write begins to wait for the end of the deletion, and when the causes
	// change. holds is empty when the wait ends.
	OnWait func(holds []kubernetes.Remark)
	// OnPause is called before a pause between two waves of objects.
	OnPause func(time.Duration)
	// Sleep replaces deadline.Sleep.
	Sleep func(context.Context, time.Duration) bool
}

const (
	// maxAttempts bounds how often a step is repeated because other clients have interfered.
	maxAttempts = 20

	// maxSilent bounds the attempts of a read that times out.
	maxSilent = 6

	// collectorPatience is how long Write waits for a garbage collector that makes no progress.
	collectorPatience = 30 * time.Second
)

// Write waits until the deletion has ended, and brings the objects back. It returns when it has
// read them back after the controllers have had their turn. The result also holds after an error.
func (u *Undo) Write(ctx context.Context, o Options) (Result, error) {
	if o.Sleep == nil {
		o.Sleep = deadline.Sleep
	}
	r := &run{Options: o, writer: newWriter(u.client), undo: u}
	for {
		progress := kubernetes.Progress{
			Written: r.written, IsCollectorIdle: r.isCollectorIdle, RefusesNewNamespace: u.refusesNewNamespace,
		}
		if len(r.holds) == 1 {
			progress.HeldFor = r.heldFor
		}
		plan, err := u.plan(ctx, progress)
		if err != nil {
			return r.result, err
		}
		r.addRemarks(plan)
		if plan.IsDone() && (len(r.written) == 0 || r.quietFor >= plan.Settle) {
			r.dropRestored(plan.Vanished)
			return r.result, nil
		}

		pause, err := r.step(ctx, plan)
		if errors.Is(err, errOutdated) && r.conflicts < maxAttempts {
			continue
		}
		if err == nil && pause > 0 {
			if !o.Sleep(ctx, pause) {
				return r.result, ctx.Err()
			}
			r.quietFor += pause
		}
		if err != nil {
			return r.result, revert.ExplainNoRoom(err, u.State.State)
		}
	}
}

// run is one call of Write.
type run struct {
	Options
	*writer
	undo *Undo

	holds           []kubernetes.Remark // of the previous plan
	heldFor         time.Duration       // since they have changed
	isCollectorIdle bool

	wave time.Duration // the delay of the last wave that may be written
}

// step does the first thing that a plan asks for. It returns the pause before the next plan.
func (r *run) step(ctx context.Context, plan *kubernetes.Plan) (pause time.Duration, err error) {
	switch {
	case plan.IsDone():
		return plan.Settle - r.quietFor, nil
	case slices.ContainsFunc(plan.Safeguards, func(w kubernetes.Write) bool { return len(w.Removals) > 0 }):
		// The namespace controller may be in the middle of a pass.
		return kubernetes.CollectionDelay, r.write(ctx, plan.Safeguards)
	case len(plan.Safeguards) > 0:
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
