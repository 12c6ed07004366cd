package revert

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// Undo brings keys back to an earlier state: Steps finds what has to change, and Write changes it.
// The caller must close it.
type Undo struct {
	Client *Client
	Keys   Keys
	// Preview is the revision whose keys are replaced. A key that has changed since is left alone.
	Preview int64
	Target  State
	// Window, if not nil, limits the undo to the keys that changed in this period.
	Window *Window
	// By, if not nil, limits the undo to the changes of one user. It has the versions to restore, so
	// Target only names the beginning of the period, and Window must be nil.
	By *UserChanges
	// DeletedOnly restores keys that do not exist at the preview, and leaves all others as they
	// are.
	DeletedOnly bool
	// WithoutLease restores keys without a lease if theirs has ended. Otherwise they are skipped.
	WithoutLease bool
	// Leased also changes keys that have a live lease, at the preview or in the target. Otherwise
	// they are skipped: such a key can be a lock, and only its owner knows whether it holds the
	// lock.
	Leased bool
	// Unreadable also writes a definition of Kubernetes that lacks a version of its objects.
	Unreadable bool
	// Dir is the directory for a temporary file, which is made only for many changes. If it is
	// empty, the system's directory is used.
	Dir string

	plan     Plan
	guard    kubernetes.RewindGuard
	refusals int
}

// Steps plans the undo without changing any key. It calls fn, in key order, with a step for each
// key that differs between the revision u.Preview and the earlier state u.Target. It keeps these
// steps for Write, except those that have Skipped set.
//
// There is no step for a key that u.DeletedOnly or u.Window excludes. With u.WithoutLease, there is
// also none for a key that differs only by an ended lease.
func (u *Undo) Steps(ctx context.Context, fn func(Step) error) error {
	u.plan = Plan{Client: u.Client, WithoutLease: u.WithoutLease, Leased: u.Leased, Dir: u.Dir}
	u.refusals = 0
	u.guard = kubernetes.RewindGuard{MayDropVersions: func(folder string) bool {
		all, k := WithPrefix(folder), u.Keys
		isWhole := u.Window == nil && u.By == nil && k.Filter == nil
		isRewound := isWhole && k.Start <= all.Start && (k.End == "\x00" || k.End >= all.End)
		return u.Unreadable || isRewound
	}}
	add := func(step Step) error {
		if u.DeletedOnly && step.Before != nil { // the key exists at the preview
			return nil
		}
		if err := u.checkKubernetes(ctx, &step); err != nil {
			return err
		}
		return u.plan.Add(ctx, step, fn)
	}
	if u.By != nil {
		return u.By.listSteps(ctx, u.Client, u.Preview, add)
	}

	var window *windowReader
	if u.Window != nil {
		window = u.Client.newWindowReader(u.Keys, u.Window)
	}
	return u.Client.Compare(ctx, u.Keys, State{Revision: u.Preview}, u.Target, func(c Change) error {
		step := Step{Change: c}
		if window != nil {
			changedInWindow, changedAgain, err := window.check(ctx, c)
			if err != nil {
				return err
			}
			if !changedInWindow {
				return nil
			}
			if changedAgain {
				step.Skipped = ChangedAgain
			}
		}
		return add(step)
	})
}

// checkKubernetes skips a step after which Kubernetes could reclaim a volume or not read a kind. It
// records the warning for one that rewinds its heartbeats, elections or allocations.
func (u *Undo) checkKubernetes(ctx context.Context, s *Step) error {
	isDeletion := u.Target.Revision == 0 && u.Target.Saved != nil // the target is no earlier state
	hasLease := s.Before.GetLease() != 0 || s.After.GetLease() != 0
	if s.Skipped != "" || hasLease && !u.Leased && !u.WithoutLease || isDeletion {
		return nil
	}

	refusal, err := u.guard.Check(s.Before, s.After, func(key string) (values [][]byte, _ error) {
		k := Keys{Start: key}
		if strings.HasSuffix(key, "/") {
			k = WithPrefix(key)
		}
		err := u.Client.ReadAll(ctx, k, u.Preview, func(kv *mvccpb.KeyValue) error {
			values = append(values, kv.Value)
			return nil
		})
		if errors.Is(err, rpctypes.ErrPermissionDenied) { // an undo needs permission only for its own keys
			return nil, nil
		}
		return values, err
	})
	if refusal != "" {
		s.Skipped = refusal
		u.refusals++
	}
	return err
}

// Warnings returns how the changes that Steps has found can harm Kubernetes.
func (u *Undo) Warnings() []kubernetes.Warning { return u.guard.Warnings }

// Growth returns the effect on the quota of the changes that Steps has found.
func (u *Undo) Growth() Growth { return u.plan.growth }

// Refusals returns the number of keys that Steps has skipped to protect Kubernetes.
func (u *Undo) Refusals() int { return u.refusals }

// Write changes the keys as Steps has found; see Plan.Write. After an error, another Undo writes
// the rest. The error is a NoRoomError if the values exceed the bytes of a prefix.
func (u *Undo) Write(ctx context.Context, onSkip func(Step)) (Result, error) {
	// A compaction since the preview does not stop a plain undo, whose plan may have the last copy
	// of the values. The others promise to leave later changes alone.
	err := u.findDeletedAgain(ctx)
	isCompacted := errors.As(err, new(*CompactedError)) || errors.Is(err, errCompactedMeanwhile)
	if err != nil && (!isCompacted || u.By != nil || u.Window != nil) {
		return Result{}, fmt.Errorf("read the changes since the preview: %w", err)
	}

	result, err := u.plan.Write(ctx, onSkip)
	if u.By != nil { // no single revision has the values
		return result, err
	}
	return result, ExplainNoRoom(err, u.Target)
}

// findDeletedAgain makes the plan skip the keys that were deleted since the preview. A key that was
// created and deleted meanwhile is absent as it was then, so no transaction can notice the change.
func (u *Undo) findDeletedAgain(ctx context.Context) error {
	if !u.plan.createsKeys {
		return nil
	}
	now, err := u.Client.ReadHeader(ctx, u.Keys, 0)
	if err != nil {
		return err
	}

	u.plan.deletedSince = map[string]bool{}
	return u.Client.ListChanges(ctx, u.Keys, u.Preview, now.Revision, func(e *mvccpb.Event) error {
		if e.Type == mvccpb.Event_DELETE {
			u.plan.deletedSince[string(e.Kv.Key)] = true
		}
		return nil
	})
}

// Close discards what Steps has kept, and closes u.By.
func (u *Undo) Close() error {
	if u.By == nil {
		return u.plan.Close()
	}
	return errors.Join(u.plan.Close(), u.By.Close())
}

// Window limits an Undo to the keys that changed between its target and a later state, End. Keys
// that changed again after End are skipped.
type Window struct {
	End State
	// ListDeleted calls fn for the keys that were deleted after End, up to the preview. It is
	// called only if a key exists neither at End nor at the preview.
	ListDeleted func(ctx context.Context, fn func(key []byte)) error
}

// windowReader compares the steps of an Undo with the end of a window, in the order of the keys.
type windowReader struct {
	*Window
	cursor *cursor
	// deleted has the hashes of the keys that were deleted after the window. It is nil until it is
	// needed.
	deleted map[uint64]struct{}
	seed    maphash.Seed
}

func (c *Client) newWindowReader(k Keys, w *Window) *windowReader {
	return &windowReader{Window: w, cursor: c.newCursor(k, w.End), seed: maphash.MakeSeed()}
}

// check reports whether the key of c changed in the window, and if so, whether it changed again
// afterwards. It compares the key in three states, from the oldest to the newest: the undo's target
// (where the window begins), the end of the window, and the preview.
//
// Calls must come in key order. After an error, r must not be used again, because r.deleted may be
// incomplete.
func (r *windowReader) check(ctx context.Context, c Change) (changedInWindow, changedAgain bool, err error) {
	// c is the change that the undo would make, so it leads backwards in time.
	atTarget, atPreview := c.After, c.Before
	atEnd, err := r.find(ctx, c.Key())
	if err != nil {
		return false, false, err
	}
	if isSameVersion(atEnd, atTarget) { // the key changed only after the window
		return false, false, nil
	}
	if atEnd != nil || atPreview != nil {
		return true, !isSameVersion(atEnd, atPreview), nil
	}

	// The key exists neither at the end of the window nor at the preview. But it may have been
	// created and deleted between these two states, which counts as another change.
	if r.deleted == nil {
		r.deleted = map[uint64]struct{}{}
		addDeleted := func(key []byte) { r.deleted[maphash.Bytes(r.seed, key)] = struct{}{} }
		if err := r.ListDeleted(ctx, addDeleted); err != nil {
			return false, false, err
		}
	}
	_, changedAgain = r.deleted[maphash.Bytes(r.seed, c.Key())]
	return true, changedAgain, nil
}

// find returns a key at the end of the window, without its value, or nil if it does not exist
// there. Calls must come in the order of the keys.
func (r *windowReader) find(ctx context.Context, key []byte) (*mvccpb.KeyValue, error) {
	for {
		kv, err := r.cursor.peek(ctx)
		if err != nil || kv == nil || bytes.Compare(kv.Key, key) > 0 {
			return nil, err
		}
		if r.cursor.next(); bytes.Equal(kv.Key, key) {
			return kv, nil
		}
	}
}

// isSameVersion reports whether a key was not written between two states. Either may be nil.
func isSameVersion(a, b *mvccpb.KeyValue) bool {
	if a == nil || b == nil {
		return a == b
	}
	return a.ModRevision == b.ModRevision && a.CreateRevision == b.CreateRevision && a.Version == b.Version
}
