package revert

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
)

// Plan collects changes of keys for a preview, and later writes those whose keys have not changed
// meanwhile. The caller must close it.
type Plan struct {
	Client *Client
	// WithoutLease, Leased and Dir are as in Undo.
	WithoutLease, Leased bool
	Dir                  string

	leases map[int64]bool // by the ID of a lease: whether it exists
	// kept has an event for each step that was not skipped: PrevKv has the key and its revision at
	// the preview, and Kv is the key-value to restore, nil for a deletion. A compaction may remove
	// the old values from the cluster before they are written.
	kept    recordFile
	objects objectSteps // the steps for Kubernetes objects, which are not in kept
	skipped int
	growth  Growth

	createsKeys  bool            // a key in kept does not exist at the preview
	deletedSince map[string]bool // Write skips these keys, which were deleted after the preview
}

// Growth estimates the effect of writes on the quota, in bytes.
type Growth struct {
	// Added is the size of the new revisions. Replaced is the size of those that become history.
	Added, Replaced int64
}

// revisionOverhead is the size of the number under which a member stores a revision.
const revisionOverhead = 17

func (g *Growth) add(c Change) {
	size := func(kv *mvccpb.KeyValue) int64 { return revisionOverhead + int64(proto.Size(kv)) }
	if c.Before != nil {
		g.Replaced += size(c.Before)
	}
	if c.After != nil {
		g.Added += size(c.After)
		return
	}

	deletion := size(&mvccpb.KeyValue{Key: c.Key()}) // is history from the start
	g.Added += deletion
	g.Replaced += deletion
}

// Step is a key that a Plan changes: Before is its state at the preview, and After the one to
// write.
type Step struct {
	Change
	Skipped string // why the key is not changed, empty if it is
	Note    string // what happens to the lease of a key that is changed, empty if it has none
}

// The reasons to skip a key.
const (
	LeaseEnded   = "its lease has ended"
	Leased       = "it belongs to the owner of its lease"
	ChangedAgain = "it has changed again since"
	// LeaseEndedLate is the reason for a key that Add had not skipped.
	LeaseEndedLate = "its lease has ended since the preview"
	Changed        = "it has changed since the preview"
	TooLarge       = "it is larger than the cluster accepts (--max-request-bytes)"
)

// Add adds a step to the plan for Write, and reports it to fn. Each key may have only one step.
//
// A skipped step is reported but never written. The caller can skip a step by setting s.Skipped.
// Add also skips it if the key has a lease before or after the step, unless p.Leased (for a live
// lease) or p.WithoutLease (for an ended one) allows the change.
//
// With p.WithoutLease, a key whose lease has ended is restored without a lease. If the key is
// already in that state, the step is neither reported nor written.
func (p *Plan) Add(ctx context.Context, s Step, fn func(Step) error) error {
	hasLease := s.Before.GetLease() != 0 || s.After.GetLease() != 0
	if s.Skipped == "" && hasLease {
		if err := p.checkLease(ctx, &s); err != nil {
			return err
		}
		// checkLease may have removed an ended lease from s.After. The step then has no effect if
		// an earlier run has already restored the key without that lease.
		if s.isSame() {
			return nil
		}
	}
	if s.Skipped != "" {
		p.skipped++
		return fn(s)
	}

	if err := p.keep(s); err != nil {
		return err
	}
	p.growth.add(s.Change)
	p.createsKeys = p.createsKeys || s.Before == nil
	return fn(s)
}

// keep stores a step for Write. That needs only the revision of s.Before, to notice a later change.
func (p *Plan) keep(s Step) error {
	p.kept.dir, p.objects.kept.dir = p.Dir, p.Dir
	e := &mvccpb.Event{PrevKv: &mvccpb.KeyValue{Key: s.Key(), ModRevision: s.Before.GetModRevision()}, Kv: s.After}
	if c, isObject := kubernetes.DescribeChange(s.Before, s.After); isObject {
		return p.objects.add(c, e)
	}
	return p.kept.add(e)
}

// Close discards the steps.
func (p *Plan) Close() error { return errors.Join(p.kept.close(), p.objects.kept.close()) }

// checkLease decides whether a step is skipped because of a lease. The key must have a lease at the
// preview (s.Before) or in the target (s.After, the state to write). A live lease requires
// p.Leased. An ended lease in the target requires p.WithoutLease, and is then removed from s.After.
// checkLease sets either s.Skipped or s.Note.
func (p *Plan) checkLease(ctx context.Context, s *Step) (err error) {
	targetLeaseLives := false
	if s.After.GetLease() != 0 {
		if targetLeaseLives, err = p.leaseExists(ctx, s.After.Lease); err != nil {
			return err
		}
	}
	targetLeaseEnded := s.After.GetLease() != 0 && !targetLeaseLives

	// A lease at the preview counts as alive without a request: its end would have deleted the key.
	hasLiveLease := targetLeaseLives || s.Before.GetLease() != 0

	switch {
	case hasLiveLease && !p.Leased:
		s.Skipped = Leased
	case targetLeaseEnded && !p.WithoutLease:
		s.Skipped = LeaseEnded
	case targetLeaseEnded:
		s.After.Lease, s.Note = 0, "without its lease, so it never expires"
	case targetLeaseLives:
		s.Note = fmt.Sprintf("with lease %016x, whose owner is not asked", s.After.Lease)
	default: // the key has a lease only at the preview
		s.Note = fmt.Sprintf("taken from the owner of lease %016x", s.Before.Lease)
	}
	return nil
}

// maxLeases bounds how many leases Plan.leases has.
const maxLeases = 10_000

// leaseExists reports whether a lease is alive. It stores the answer for the other keys of the
// lease.
func (p *Plan) leaseExists(ctx context.Context, id int64) (bool, error) {
	exists, known := p.leases[id]
	if known {
		return exists, nil
	}

	var res *clientv3.LeaseTimeToLiveResponse
	err := p.Client.repeatAtRate(ctx, func(ctx context.Context) (err error) {
		res, err = p.Client.TimeToLive(ctx, clientv3.LeaseID(id))
		return err
	})
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return false, err
	}

	// A member reports a missing lease by ErrLeaseNotFound or by the TTL -1. The TTL is in whole
	// seconds, so it is 0 for a lease with less than a second left.
	exists = err == nil && res.TTL >= 0
	if p.leases == nil || len(p.leases) >= maxLeases { // a full cache is simply emptied
		p.leases = map[int64]bool{}
	}
	p.leases[id] = exists
	return exists, nil
}

// Result counts what a Plan has written.
type Result struct {
	Restored     int   `json:"restored"` // keys that were given a value
	Deleted      int   `json:"deleted"`
	Skipped      int   `json:"skipped"`
	Transactions int   `json:"transactions"`
	Revision     int64 `json:"revision,omitempty"` // of the last transaction
	// Previous is the revision before the first transaction. An Undo takes the changes back with
	// it.
	Previous int64 `json:"previous_revision,omitempty"`
}

// add adds the result of other writes, which may have lower revisions.
func (r *Result) add(other Result) {
	if other.Transactions > 0 && (r.Transactions == 0 || other.Previous < r.Previous) {
		r.Previous = other.Previous
	}
	r.Revision = max(r.Revision, other.Revision)
	r.Transactions += other.Transactions
	r.Restored += other.Restored
	r.Deleted += other.Deleted
	r.Skipped += other.Skipped
}

// HasOthersBetween reports whether other clients have written between the first and the last
// transaction, each of which has raised the revision by one.
func (r *Result) HasOthersBetween() bool { return r.Revision-r.Previous > int64(r.Transactions) }

func (r *Result) countSteps() int { return r.Restored + r.Deleted + r.Skipped }

const (
	// MaxSteps and MaxStepBytes keep a transaction below etcd's default limits of 128 operations
	// and 1.5 MiB.
	MaxSteps     = 100
	MaxStepBytes = 1 << 20
)

// Write writes the steps that Add has not skipped. It calls onSkip for each one that cannot be
// written, for example because its key has changed since the preview. After an error, the result
// counts the steps written so far.
//
// A large plan takes several transactions, so clients may see some changes before the others. The
// steps are written in the order of Add, except that Kubernetes objects come last, each family in a
// transaction of its own. If a prefix reaches its limit on keys, the remaining deletions are
// written before the remaining puts.
func (p *Plan) Write(ctx context.Context, onSkip func(Step)) (Result, error) {
	w := p.newWriter(onSkip)
	err := p.writeSteps(ctx, w, 0, deletions|puts)

	if refusal.ReasonOf(err) == refusal.PrefixKeys {
		// Continue after the steps that w has written or skipped. If objects are among them, no
		// step of p.kept remains.
		handled := w.result.countSteps()

		// The deletions make room. They need transactions of their own, because a member checks the
		// limit by a transaction's puts alone.
		if err = p.writeSteps(ctx, w, handled, deletions); err == nil {
			err = p.writeSteps(ctx, w, handled, puts)
		}
	}

	w.result.Skipped += p.skipped
	return w.result, err
}

func (p *Plan) newWriter(onSkip func(Step)) *stepWriter {
	return &stepWriter{client: p.Client, onSkip: onSkip, withoutLease: p.WithoutLease, batchSize: MaxSteps}
}

// stepKinds is a set of the two kinds of steps.
type stepKinds int

const (
	deletions stepKinds = 1 << iota
	puts
)

func (k stepKinds) include(isDeletion bool) bool {
	return (isDeletion && k&deletions != 0) || (!isDeletion && k&puts != 0)
}

// writeSteps writes the wanted steps of p.kept, beginning at the index first, and then those of
// p.objects. When it returns nil, w has no pending steps.
func (p *Plan) writeSteps(ctx context.Context, w *stepWriter, first int, wanted stepKinds) error {
	steps := p.kept.read()
	for i := 0; ; i++ {
		var e mvccpb.Event
		more, err := steps.next(&e)
		if err != nil {
			return err
		}
		if !more {
			break
		}

		if i < first || !wanted.include(e.Kv == nil) {
			continue
		}
		if err := p.writeStep(ctx, w, &e); err != nil {
			return err
		}
	}

	if err := w.flush(ctx); err != nil {
		return err
	}
	return p.writeObjects(ctx, w, wanted)
}

// writeStep passes a step to w. e has the form in which p.kept stores a step.
func (p *Plan) writeStep(ctx context.Context, w *stepWriter, e *mvccpb.Event) error {
	s := Step{Change: Change{Before: e.PrevKv, After: e.Kv}}
	if !p.deletedSince[string(s.Key())] {
		return w.add(ctx, s)
	}

	// Write counts on steps being handled in order.
	if err := w.flush(ctx); err != nil {
		return err
	}
	w.skip(s, Changed)
	return nil
}

// stepWriter writes steps in transactions.
type stepWriter struct {
	client *Client
	onSkip func(Step)
	// withoutLease is Plan.WithoutLease.
	withoutLease bool
	pending      []Step // for the next transaction
	size         int    // the size of the keys and values in pending
	batchSize    int    // how many steps one transaction has; it shrinks if the cluster accepts fewer operations
	result       Result
}

// add adds a step to the next transaction. If the transaction is full, add writes it first.
func (w *stepWriter) add(ctx context.Context, s Step) error {
	size := 2*len(s.Key()) + len(s.After.GetValue()) // the condition has the key too
	if len(w.pending) >= w.batchSize || len(w.pending) > 0 && w.size+size > MaxStepBytes {
		if err := w.flush(ctx); err != nil {
			return err
		}
	}
	w.pending, w.size = append(w.pending, s), w.size+size
	return nil
}

func (w *stepWriter) skip(s Step, why string) {
	s.Skipped = why
	w.result.Skipped++
	w.onSkip(s)
}

func (w *stepWriter) flush(ctx context.Context) error {
	err := w.commit(ctx, w.pending)
	w.pending, w.size = nil, 0
	return err
}

// commit writes steps in one transaction. The transaction fails as a whole if one of the keys has
// changed since the preview, if a lease has ended, or if the request is too large for the cluster.
// Then commit writes each half of the steps by itself, to find the steps that cause the failure.
//
// A single step that is too large is tried again without a transaction. A single step whose lease
// has ended is tried again without the lease, if w.withoutLease is set. If a single step still
// fails for one of the three causes, commit skips it. Other errors are returned.
func (w *stepWriter) commit(ctx context.Context, steps []Step) error {
	if len(steps) == 0 {
		return nil
	}
	revision, written, err := w.writeTogether(ctx, steps)
	if len(steps) == 1 && rpcerr.IsTooLarge(err) {
		revision, written, err = w.writeAlone(ctx, steps[0])
	}
	if written {
		w.count(steps, revision)
		return err // writeAlone can fail after its write
	}

	// Nothing was written. Only these three causes can be traced to single steps.
	keyChanged := err == nil // the condition on one of the keys did not hold
	leaseEnded := errors.Is(err, rpctypes.ErrLeaseNotFound)
	if !keyChanged && !leaseEnded && !rpcerr.IsTooLarge(err) {
		return err
	}

	if len(steps) > 1 {
		half := len(steps) / 2
		if errors.Is(err, rpctypes.ErrTooManyOps) { // the cluster accepts fewer operations than by default
			w.batchSize = min(w.batchSize, half)
		}
		if err := w.commit(ctx, steps[:half]); err != nil {
			return err
		}
		return w.commit(ctx, steps[half:])
	}

	switch step := steps[0]; {
	case keyChanged:
		w.skip(step, Changed)
	case leaseEnded && w.withoutLease && step.After.GetLease() != 0:
		// Try again without the lease. The step then has none, so this case cannot repeat.
		steps[0].After.Lease = 0
		return w.commit(ctx, steps)
	case leaseEnded:
		w.skip(step, LeaseEndedLate)
	default:
		w.skip(step, TooLarge)
	}
	return nil
}

// writeTogether writes steps in one transaction. written is false if one of the keys has changed
// since the preview. Then nothing is written.
func (w *stepWriter) writeTogether(ctx context.Context, steps []Step) (revision int64, written bool, err error) {
	var unchanged []clientv3.Cmp
	var writes []clientv3.Op
	for _, s := range steps {
		key := string(s.Key())
		unchanged = append(unchanged, clientv3.Compare(clientv3.ModRevision(key), "=", s.Before.GetModRevision()))
		writes = append(writes, newWrite(key, s.After))
	}
	res, err := w.client.Send(ctx, clientv3.OpTxn(unchanged, writes, nil))
	if err != nil {
		return 0, false, err
	}
	return res.Txn().Header.Revision, res.Txn().Succeeded, nil
}

// writeAlone writes a step without a transaction. The condition of a transaction takes room in the
// request, so a transaction with a very large value is refused although a plain put of it is
// accepted.
//
// Two reads replace the condition. If the first shows that the key has changed since the preview,
// writeAlone writes nothing, and written is false. The second follows the write, and shows whether
// another client has changed the key between the first read and the write. The write has then
// overwritten that change, and writeAlone reports this as an error.
//
// Once the write has succeeded, written is true and revision is that of the write, even with an
// error.
func (w *stepWriter) writeAlone(ctx context.Context, s Step) (revision int64, written bool, err error) {
	firstRead, err := w.readRevision(ctx, s, 0) // at the current revision
	if err != nil {
		return 0, false, err
	}
	if firstRead != s.Before.GetModRevision() { // the key has changed since the preview
		return 0, false, nil
	}

	res, err := w.client.Send(ctx, newWrite(string(s.Key()), s.After))
	if err != nil {
		return 0, false, err
	}
	if s.After != nil {
		revision = res.Put().Header.Revision
	} else {
		revision = res.Del().Header.Revision
	}

	// At revision-1, the key has the version that the write has replaced. The first read must have
	// seen the same version.
	replaced, err := w.readRevision(ctx, s, revision-1)
	if err == nil && replaced != firstRead {
		err = fmt.Errorf(
			"the key %q was changed at the same moment, and that change was replaced at revision %d; to see it, read the key at revision %d",
			s.Key(), revision, revision-1)
	}
	return revision, true, err
}

// readRevision returns the revision at which the key of a step was last written, as seen at the
// revision at, 0 for the current one. It returns 0 if the key does not exist.
func (w *stepWriter) readRevision(ctx context.Context, s Step, at int64) (int64, error) {
	res, err := w.client.get(ctx, Keys{Start: string(s.Key())}, at, clientv3.WithKeysOnly())
	if err != nil || len(res.Kvs) == 0 {
		return 0, err
	}
	return res.Kvs[0].ModRevision, nil
}

func newWrite(key string, kv *mvccpb.KeyValue) clientv3.Op {
	if kv == nil {
		return clientv3.OpDelete(key)
	}
	return clientv3.OpPut(key, string(kv.Value), clientv3.WithLease(clientv3.LeaseID(kv.Lease)))
}

// count adds the steps of a transaction, and its revision, to the result.
func (w *stepWriter) count(steps []Step, revision int64) {
	w.result.add(Result{Transactions: 1, Previous: revision - 1, Revision: revision})
	for _, s := range steps {
		if s.After == nil {
			w.result.Deleted++
		} else {
			w.result.Restored++
		}
	}
}
