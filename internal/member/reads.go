package member

import (
	"context"
	"errors"
	"runtime"
	"time"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Reader delays reads until the state of this member is recent enough. The applier reports its
// progress to it. Any goroutine may read.
type Reader struct {
	cfg   Config
	queue *readQueue

	// applied is the index of the last entry that readers see. removed tracks the last compaction
	// whose revisions are removed; see removedUpTo. Only the applier advances them.
	applied, removed *watermark
}

// NewReader returns the reader of a member. The caller must start Run and RunTimeouts.
func NewReader(c Config) *Reader {
	applied := newWatermark(c.State.AppliedIndex())
	return &Reader{
		cfg:     c,
		queue:   newReadQueue(applied, c.RequestTimeout, c.Disks.Halted, c.Disks.HaltError),
		applied: applied,
		removed: newWatermark(removedUpTo(c.State.FinishedCompaction())),
	}
}

// Run answers the reads of TryRead until ctx ends.
func (r *Reader) Run(ctx context.Context) error { return r.queue.run(ctx, runtime.NumCPU()) }

// Stop ends the reads of TryRead with consensus.ErrStopped, and refuses later ones. The other reads
// end when Config.Halted is closed.
func (r *Reader) Stop() { r.queue.stop() }

// Read returns the newest view, which the caller must release. A linearizable read sees every write
// that any member acknowledged before the call.
//
// Errors: request.ErrTimeout, consensus.ErrBusy, consensus.ErrLeaderChanged, consensus.ErrDiskFull,
// consensus.ErrStopped or the context's. If the read has to wait and the context must not block,
// the error is request.ErrWouldBlock.
func (r *Reader) Read(ctx context.Context, linearizable bool) (*state.View, error) {
	// A linearizable read needs a read-index round, unless SoleMember is set. Then this member is
	// the only one, leads, and has applied all acknowledged writes.
	if linearizable && !r.cfg.Consensus.Status().SoleMember {
		if !request.MayBlock(ctx) {
			return nil, request.ErrWouldBlock
		}

		// Record how long the read has waited for the round and the applier, even if it has failed.
		begun := time.Now()
		err := r.ReadIndex(ctx)
		request.StagesOf(ctx).Raft = time.Since(begun)
		if err != nil {
			return nil, err
		}
	}
	return r.cfg.State.AcquireView(), nil
}

// ReadIndex returns when this member has applied everything that was acknowledged to clients before
// the call.
func (r *Reader) ReadIndex(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, r.cfg.RequestTimeout, request.ErrTimeout)
	defer cancel()

	index, err := r.requestReadIndex(ctx)
	if err != nil {
		return err
	}
	return r.awaitIndex(ctx, index)
}

// requestReadIndex returns the commit index of the leader, after a quorum has confirmed that it
// still leads. It does not wait until that index is applied. If the confirmation takes too long,
// Consensus gives up, and the error is request.ErrTimeout.
func (r *Reader) requestReadIndex(ctx context.Context) (uint64, error) {
	type position struct {
		index uint64
		err   error
	}
	got := make(chan position, 1)
	r.cfg.Consensus.ReadIndex(func(index uint64, err error) { got <- position{index, err} })

	select {
	case p := <-got:
		return p.index, readIndexError(p.err)
	case <-ctx.Done():
		return 0, readContextError(ctx)
	case <-r.cfg.Halted:
		return 0, consensus.ErrStopped
	}
}

// readIndexError converts an error of consensus.Node.ReadIndex to one of Read.
func readIndexError(err error) error {
	if errors.Is(err, consensus.ErrTimeout) {
		return request.ErrTimeout
	}
	return err
}

// readContextError returns the error of a read that has waited until ctx ended. As in etcd, it is
// the context's own error if the client's deadline has passed.
func readContextError(ctx context.Context) error {
	if errors.Is(context.Cause(ctx), request.ErrTimeout) {
		return request.ErrTimeout
	}
	return ctx.Err()
}

// AwaitIndex returns when the entry at an index is applied on this member. Errors:
// request.ErrTimeout, consensus.ErrDiskFull, consensus.ErrStopped or the context's.
func (r *Reader) AwaitIndex(ctx context.Context, index uint64) error {
	ctx, cancel := context.WithTimeoutCause(ctx, r.cfg.RequestTimeout, request.ErrTimeout)
	defer cancel()
	return r.awaitIndex(ctx, index)
}

// AwaitAcknowledged returns when the entry at an index is applied on this member, or when it is
// certain that no member has acknowledged such an entry yet. It has the errors of AwaitIndex.
func (r *Reader) AwaitAcknowledged(ctx context.Context, index uint64) error {
	ctx, cancel := context.WithTimeoutCause(ctx, r.cfg.RequestTimeout, request.ErrTimeout)
	defer cancel()

	// An index above the commit index may never be reached. After a ReadIndex, this member has
	// applied all acknowledged entries, so there is no need to wait for it.
	if index > r.cfg.Consensus.Status().Commit && r.ReadIndex(ctx) == nil {
		return nil
	}
	return r.awaitIndex(ctx, index)
}

// awaitIndex returns when the entry at an index is applied. Errors: request.ErrTimeout,
// consensus.ErrDiskFull, consensus.ErrStopped or the context's.
func (r *Reader) awaitIndex(ctx context.Context, index uint64) error {
	if r.applied.Reached(index) {
		return nil
	}

	reached, forget := r.applied.Wait(index)
	defer forget()
	select {
	case <-reached:
		return nil
	case <-ctx.Done():
		return readContextError(ctx)
	case <-r.cfg.Disks.Halted(): // the disk is full, so this member takes no more entries
		return r.cfg.Disks.HaltError()
	case <-r.cfg.Halted:
		return consensus.ErrStopped
	}
}

// ApplyTimeout is how long AwaitCommitted waits for the applier, as in etcd.
const ApplyTimeout = time.Second

// AwaitCommitted waits until this member, the leader, has applied all entries committed before the
// call. Other members may have applied more entries than the leader. Their clients may therefore
// know of leases that the leader does not know yet. Error: request.ErrApplyTimeout.
func (r *Reader) AwaitCommitted(ctx context.Context) error {
	waiting, cancel := context.WithTimeout(ctx, ApplyTimeout)
	defer cancel()

	err := r.awaitIndex(waiting, r.cfg.Consensus.Status().Commit)
	if err != nil && waiting.Err() != nil && ctx.Err() == nil {
		return request.ErrApplyTimeout
	}
	return err
}

// AwaitCompaction returns when the compaction at revision is complete, for clients that ask for a
// physical compaction. Errors: consensus.ErrStopped or the context's.
func (r *Reader) AwaitCompaction(ctx context.Context, revision int64) error {
	reached, forget := r.removed.Wait(removedUpTo(revision))
	defer forget()
	select {
	case <-reached:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-r.cfg.Halted:
		return consensus.ErrStopped
	}
}

// TryRead begins a linearizable read without blocking. It calls done.Done when the read may be
// answered from the newest view, or with an error of Read. It returns false, and does not call
// done, if too many reads are waiting.
func (r *Reader) TryRead(done request.WaitingRead) bool {
	read := r.queue.admit(done)
	if read == nil {
		return false
	}
	r.cfg.Consensus.ReadIndex(func(index uint64, err error) { r.queue.setIndex(read, index, err) })
	return true
}
