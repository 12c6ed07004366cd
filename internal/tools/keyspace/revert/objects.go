package revert

import (
	"context"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// objectSteps has the steps of a Plan that change Kubernetes objects.
type objectSteps struct {
	kept recordFile // as in Plan
	// These slices have an element for each step.
	changes   []kubernetes.Change
	offsets   []int64 // in kept
	isHandled []bool  // the step has been written or skipped
}

func (o *objectSteps) add(c kubernetes.Change, step *mvccpb.Event) error {
	o.changes, o.isHandled = append(o.changes, c), append(o.isHandled, false)
	o.offsets = append(o.offsets, o.kept.end())
	return o.kept.add(step)
}

// writeObjects writes the steps of p.objects that are wanted and not yet handled, and adds them to
// the result of w.
func (p *Plan) writeObjects(ctx context.Context, w *stepWriter, wanted stepKinds) error {
	o := &p.objects
	families := kubernetes.GroupFamilies(o.changes)

	var mu sync.Mutex // guards w
	onSkip := func(s Step) {
		mu.Lock()
		defer mu.Unlock()
		w.onSkip(s)
	}

	isIndependent := func(i int) bool { return families[i].IsIndependent }
	return WriteInTurns(ctx, len(families), isIndependent, func(ctx context.Context, i int) error {
		members := slices.DeleteFunc(families[i].Members, func(m int) bool {
			return o.isHandled[m] || !wanted.include(o.changes[m].IsDeletion)
		})
		own := p.newWriter(onSkip)
		err := p.writeFamily(ctx, own, members)
		for _, m := range members[:own.result.countSteps()] {
			o.isHandled[m] = true
		}

		mu.Lock()
		defer mu.Unlock()
		w.result.add(own.result)
		return err
	})
}

// writeFamily writes some steps of p.objects, in one transaction if they fit.
func (p *Plan) writeFamily(ctx context.Context, w *stepWriter, members []int) error {
	for _, m := range members {
		var e mvccpb.Event
		if _, err := p.objects.kept.readAt(p.objects.offsets[m]).next(&e); err != nil {
			return err
		}
		if err := p.writeStep(ctx, w, &e); err != nil {
			return err
		}
	}
	return w.flush(ctx)
}
