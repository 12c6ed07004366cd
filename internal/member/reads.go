package member

import (
	"context"
	"errors"
	"slices"
	"sync"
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
		queue:   newReadQueue(applied, c.RequestTimeout, c.Disks.Halted, c.Disks.haltError),
		applied: applied,
		removed: newWatermark(removedUpTo(c.State.FinishedCompaction())),
	}
}

// Run answers the reads of TryRead until ctx ends.
func (r *Reader) Run(ctx context.Context) error { return r.queue.run(ctx) }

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
		return r.cfg.Disks.haltError()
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

// maxQueuedReads is the maximum number of reads in readQueue. Further reads wait on their own
// goroutines.
const maxQueuedReads = 16384

// readQueue answers linearizable reads that have to wait for the leader or for the applier. One
// goroutine serves them all, so a waiting read needs no stack. The responses to all reads of one
// read-index round are sent together.
type readQueue struct {
	applied        *watermark
	requestTimeout time.Duration
	diskFull       func() <-chan struct{} // DiskMonitor.Halted
	haltError      func() error           // called after diskFull has fired
	wake           chan struct{}          // signalled when ready gets a read; capacity 1

	mu struct {
		sync.Mutex

		// waiting counts the reads that wait for an index or are in ready. It never exceeds
		// maxQueuedReads.
		waiting int

		// open has the reads that have not ended. Invariant: open[i].at == i. The goroutine that
		// removes a read from open answers it, so each read is answered once.
		open []*queuedRead

		// ready has the reads whose read-index round is complete, until run takes them. Some of
		// them may have ended already.
		ready []*queuedRead

		stopped bool
	}
}

// queuedRead is a waiting read. It may be answered once index is applied, or fails with err.
type queuedRead struct {
	// setIndex writes index and err before it passes the read to run.
	index uint64
	err   error

	begun    time.Time
	deadline time.Time // the client's; zero for none

	// readQueue.mu guards done and at. Once the read has ended, done is nil and at is negative.
	done request.WaitingRead
	at   int // index in readQueue.mu.open
}

func newReadQueue(
	applied *watermark, patience time.Duration, diskFull func() <-chan struct{}, haltError func() error,
) *readQueue {
	return &readQueue{
		applied: applied, requestTimeout: patience, diskFull: diskFull, haltError: haltError,
		wake: make(chan struct{}, 1),
	}
}

// admit registers a read, for which the caller must arrange a call of setIndex. It returns nil if
// too many reads wait.
func (r *readQueue) admit(done request.WaitingRead) *queuedRead {
	read := &queuedRead{begun: time.Now(), deadline: done.Deadline(), done: done}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.mu.stopped || r.mu.waiting >= maxQueuedReads {
		return nil
	}

	r.mu.waiting++
	read.at = len(r.mu.open)
	r.mu.open = append(r.mu.open, read)
	return read
}

// setIndex records the result of a read's read-index round: err if the round has failed, otherwise
// the index that must be applied before the read is answered. It then passes the read to run. If
// the queue has stopped, run takes no more reads, so setIndex ends the read with ErrStopped.
func (r *readQueue) setIndex(read *queuedRead, index uint64, err error) {
	read.index, read.err = index, readIndexError(err)

	r.mu.Lock()
	stopped := r.mu.stopped
	if !stopped {
		r.mu.ready = append(r.mu.ready, read)
	}
	r.mu.Unlock()

	if stopped {
		r.answerRead(read, consensus.ErrStopped, nil)
		return
	}
	Wake(r.wake)
}

// answerRead ends a read, unless it has ended. If err is nil, the client is answered from the
// newest view. batch collects the response; it may be nil.
func (r *readQueue) answerRead(read *queuedRead, err error, batch *request.ResponseBatch) {
	r.mu.Lock()
	done := r.closeLocked(read)
	r.mu.Unlock()
	if done != nil {
		done.Done(err, batch)
	}
}

// closeLocked removes a read from r.mu.open and returns its callback, or nil if the read has ended.
// The caller holds r.mu.
func (r *readQueue) closeLocked(read *queuedRead) (done request.WaitingRead) {
	if read.at < 0 {
		return nil
	}

	// Move the last read into the gap.
	last := len(r.mu.open) - 1
	r.mu.open[read.at] = r.mu.open[last]
	r.mu.open[read.at].at = read.at
	r.mu.open[last] = nil
	r.mu.open = r.mu.open[:last]
	done, read.done, read.at = read.done, nil, -1
	return done
}

// endExpired ends the reads whose deadlines have passed.
func (r *readQueue) endExpired(now time.Time) {
	var late []request.WaitingRead
	r.mu.Lock()

	// Iterate backwards, because closeLocked moves the last read into the gap.
	for i := len(r.mu.open) - 1; i >= 0; i-- {
		if read := r.mu.open[i]; !read.deadline.IsZero() && !now.Before(read.deadline) {
			late = append(late, r.closeLocked(read))
		}
	}
	r.mu.Unlock()

	for _, done := range late {
		done.Done(context.DeadlineExceeded, nil)
	}
}

// takeReady returns the ready reads. It reuses spare, the slice of the previous call.
func (r *readQueue) takeReady(spare []*queuedRead) []*queuedRead {
	clear(spare)
	r.mu.Lock()
	defer r.mu.Unlock()
	got := r.mu.ready
	r.mu.ready = spare[:0]
	r.mu.waiting -= len(got)
	return got
}

// run answers the reads whose read-index round has ended. If the round has failed, the read gets
// its error. Otherwise the read is answered once its index is applied. run returns when ctx ends.
func (r *readQueue) run(ctx context.Context) error {
	defer r.stop()

	var batch []*queuedRead
	var answers request.ResponseBatch
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-r.wake:
		}

		batch = r.takeReady(batch)

		// Answer the failed reads first, because they need not wait for an index.
		for _, read := range batch {
			if read.err != nil {
				r.answerRead(read, read.err, &answers)
			}
		}

		// Answer each other read once its index is applied. Send the responses after every
		// answerBatch reads.
		for i, read := range batch {
			if read.err == nil {
				err := r.awaitIndex(ctx, read, &answers)
				r.answerRead(read, err, &answers)
			}
			if (i+1)%answerBatch == 0 {
				answers.Send()
			}
		}

		answers.Send()
	}
}

// awaitIndex waits until a read's index is applied. Before it waits, it sends the responses that
// are ready in answers. It fails if a full disk keeps this member from taking entries, if the read
// is older than requestTimeout, or if ctx ends. ctx is that of run, not the client's; endExpired
// enforces the client's deadline.
//
// The wait does not delay the reads behind this one. They are in the order of their read-index
// rounds, and a later round never has a lower index.
func (r *readQueue) awaitIndex(ctx context.Context, read *queuedRead, answers *request.ResponseBatch) error {
	if r.applied.Reached(read.index) {
		return nil
	}

	answers.Send()
	reached, forget := r.applied.Wait(read.index)
	defer forget()
	timer := time.NewTimer(time.Until(read.begun.Add(r.requestTimeout)))
	defer timer.Stop()

	select {
	case <-reached:
		return nil
	case <-r.diskFull():
		return r.haltError()
	case <-timer.C:
		return request.ErrTimeout
	case <-ctx.Done():
		return consensus.ErrStopped
	}
}

// stop ends all reads with ErrStopped; later ones are refused.
func (r *readQueue) stop() {
	r.mu.Lock()
	r.mu.stopped = true
	r.mu.ready = nil
	left := slices.Clone(r.mu.open)
	r.mu.Unlock()

	for _, read := range left {
		r.answerRead(read, consensus.ErrStopped, nil)
	}
}
