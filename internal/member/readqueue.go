package member

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
)

// maxQueuedReads is the maximum number of reads in readQueue. Further reads wait on their own
// goroutines.
const maxQueuedReads = 16384

// readQueue answers linearizable reads that have to wait for the leader or for the applier. One
// goroutine waits for them all, so a waiting read needs no stack. It answers a few reads itself,
// and leaves larger batches to workers.
type readQueue struct {
	applied        *watermark
	requestTimeout time.Duration
	diskFull       func() <-chan struct{} // diskspace.Monitor.Halted
	HaltError      func() error           // called after diskFull has fired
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
	// setIndex writes index and err before it passes the read to run, which may set err.
	index uint64
	err   error

	begun    time.Time
	deadline time.Time // the client's; zero for none

	// readQueue.mu guards done and at. Once the read has ended, done is nil and at is negative.
	done request.WaitingRead
	at   int // index in readQueue.mu.open
}

func newReadQueue(
	applied *watermark, patience time.Duration, diskFull func() <-chan struct{}, HaltError func() error,
) *readQueue {
	return &readQueue{
		applied: applied, requestTimeout: patience, diskFull: diskFull, HaltError: HaltError,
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
		r.failRead(read, consensus.ErrStopped)
		return
	}
	chans.Wake(r.wake)
}

// failRead ends a read with an error, unless it has ended.
func (r *readQueue) failRead(read *queuedRead, err error) {
	r.mu.Lock()
	done := r.closeLocked(read)
	r.mu.Unlock()
	if done != nil {
		done.Done(err, nil)
	}
}

// answer ends up to answerBatch reads, except those that have ended, and sends their responses
// together. A read without an error is answered from the newest view.
func (r *readQueue) answer(reads []*queuedRead, responses *request.ResponseBatch) {
	var waiting [answerBatch]request.WaitingRead
	r.mu.Lock()
	for i, read := range reads {
		waiting[i] = r.closeLocked(read)
	}
	r.mu.Unlock()

	for i, read := range reads {
		if waiting[i] != nil {
			waiting[i].Done(read.err, responses)
		}
	}
	responses.Send()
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

// minWorkerReads is the number of reads from which a worker is worth waking. They take about as long
// as that does.
const minWorkerReads = 8

// run releases the reads whose read-index round has ended. If the round has failed, the read gets
// its error. Otherwise the read is answered once its index is applied. run returns when ctx ends.
func (r *readQueue) run(ctx context.Context, workers int) error {
	defer r.stop()

	// If all workers are busy, run waits, and the next batch grows.
	work := make(chan []*queuedRead, workers)
	var working sync.WaitGroup
	defer working.Wait()
	defer close(work)
	for range workers {
		working.Go(func() {
			var responses request.ResponseBatch
			for reads := range work {
				r.answer(reads, &responses)
			}
		})
	}

	var responses request.ResponseBatch
	release := func(reads []*queuedRead) {
		if len(reads) < minWorkerReads {
			r.answer(reads, &responses)
			return
		}
		parts := max(min(len(reads)/minWorkerReads, workers), (len(reads)+answerBatch-1)/answerBatch)
		for part := range slices.Chunk(slices.Clone(reads), (len(reads)+parts-1)/parts) {
			work <- part
		}
	}

	var batch []*queuedRead
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-r.wake:
		}
		batch = r.takeReady(batch)
		r.releaseApplied(ctx, batch, release)
	}
}

// releaseApplied passes all reads to release, in as few calls as the applier allows.
func (r *readQueue) releaseApplied(ctx context.Context, reads []*queuedRead, release func([]*queuedRead)) {
	// The failed reads go first, because they need not wait for an index.
	for _, read := range reads {
		if read.err != nil {
			r.failRead(read, read.err)
		}
	}
	reads = slices.DeleteFunc(reads, func(read *queuedRead) bool { return read.err != nil })

	released := 0
	for i, read := range reads {
		if !r.applied.Reached(read.index) {
			release(reads[released:i])
			released = i
			read.err = r.awaitIndex(ctx, read)
		}
	}
	release(reads[released:])
}

// awaitIndex waits until a read's index is applied. It fails if a full disk keeps this member from
// taking entries, if the read is older than requestTimeout, or if ctx ends. ctx is that of run, not
// the client's; endExpired enforces the client's deadline.
//
// The wait does not delay the reads behind this one. They are in the order of their read-index
// rounds, and a later round never has a lower index.
func (r *readQueue) awaitIndex(ctx context.Context, read *queuedRead) error {
	reached, forget := r.applied.Wait(read.index)
	defer forget()
	timer := time.NewTimer(time.Until(read.begun.Add(r.requestTimeout)))
	defer timer.Stop()

	select {
	case <-reached:
		return nil
	case <-r.diskFull():
		return r.HaltError()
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
		r.failRead(read, consensus.ErrStopped)
	}
}
