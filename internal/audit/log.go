package audit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/request"
)

const (
	// maxQueued is the size in bytes at which the queue counts as full. That is about 30,000 short
	// lines, which a busy member produces while a disk hangs for a moment. A full queue still
	// accepts the member's events and, with Config.Block, the lines of admitted requests.
	maxQueued = 8 << 20
	// stuckAfter is the duration of a write after which the log counts as stuck. Before that, new
	// requests are admitted, although they may have to wait for their lines.
	stuckAfter = time.Second
)

// ErrStuck says that lines cannot be written, or not in time.
var ErrStuck = errors.New("audit: the log cannot be written")

// Config configures a Log.
type Config struct {
	// Rules returns the rules in force.
	Rules func() *Rules
	// Block makes requests wait until their lines are written and synced. Otherwise lines that do
	// not fit into the queue are dropped and counted.
	Block bool
	// NoSync omits all syncs, for --unsafe-no-fsync.
	NoSync bool
	// MaxWait is the longest time that a request waits.
	MaxWait time.Duration
	// File receives the log if it has a path. Otherwise Out does, in writes of whole lines.
	File File
	Out  io.Writer
	// Fail is called if Out is a pipe that has lost its reader, which no retry can mend. It may be
	// called repeatedly, and must not block. It may be nil.
	Fail func(error)
	// Member is the ID of the member.
	Member uint64
	// SavedPath is the file in Files that holds the member's Saved. Without Files, nothing is
	// saved.
	Files     files.System
	SavedPath string
	Logger    *zap.Logger
}

// Log writes lines on its own goroutine. A nil Log writes nothing.
type Log struct {
	cfg                 Config
	saved               Saved // from the run before
	dropped, summarized atomic.Int64

	mu struct {
		sync.Mutex
		queue      *batch
		quotas     quotas
		pruned     time.Time     // when the quotas last dropped their idle accounts
		head       string        // the last line that was written, see Head.String
		unreported int64         // dropped lines that no line in the log reports yet
		writeBegun time.Time     // when the present write began, zero if no write is running
		failed     bool          // the last write has failed
		closed     bool          // Close was called
		room       chan struct{} // closed and replaced after each successful write, see roomSignal
	}
	wake     chan struct{}
	stopping chan struct{} // closed by Close
	done     chan struct{} // closed when the goroutine has ended
	closeErr error         // valid after done is closed
}

// batch has lines that are written together. Log.mu protects it while it is the queue, and protects
// waiters at all times.
type batch struct {
	lines   []byte
	written chan struct{} // closed when the lines are written
	waiters []Waiter
	// timeout fails the waiters. It is nil until there is one.
	timeout *time.Timer
	// wakeDeferred says that a request.ResponseBatch will wake the log's goroutine.
	wakeDeferred bool
}

func newBatch() *batch { return &batch{written: make(chan struct{})} }

// Waiter is a request that waits for its line without occupying a goroutine.
type Waiter interface {
	// LineWritten is called once, with nil or ErrStuck, and must not block. responses collects the
	// responses that are sent together.
	LineWritten(err error, responses *request.ResponseBatch)
}

// New returns a log. It touches the output only when there is a line. The caller must close it.
func New(cfg Config) *Log {
	l := &Log{cfg: cfg, wake: make(chan struct{}, 1), stopping: make(chan struct{}), done: make(chan struct{})}
	if cfg.Files != nil {
		var err error
		if l.saved, err = files.ReadJSON[Saved](cfg.Files, cfg.SavedPath); err != nil {
			cfg.Logger.Warn("the saved head of the audit log cannot be read, and is ignored", zap.Error(err))
		}
	}

	l.mu.queue, l.mu.room, l.mu.head = newBatch(), make(chan struct{}), l.saved.Head
	l.mu.quotas = newQuotas(cfg.File, time.Now())
	go newWriter(l).run()
	return l
}

// Saved returns what the member has saved about the log before this run. It is zero if the member
// has never written a line with its data directory.
func (l *Log) Saved() Saved { return l.saved }

// Head returns the last line that was written, in the form of Head.String.
func (l *Log) Head() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.head
}

// Off reports whether the rules in force select no request at all.
func (l *Log) Off() bool { return l == nil || l.cfg.Rules().Off() }

// Selects reports whether an operation of this level on a key or range must be written.
func (l *Log) Selects(level Level, key, end []byte) bool {
	return l != nil && l.cfg.Rules().LevelOf(key, end) >= level
}

// CheckWritable returns an error if the file of the log cannot be opened. It creates the file if it
// is missing. It checks nothing if the log goes to Config.Out or to a named pipe.
func (l *Log) CheckWritable() error {
	if l.cfg.File.Path == "" {
		return nil
	}
	// A named pipe is not checked: when the check closes the pipe, its reader would see the end of
	// the log.
	if info, err := os.Stat(l.cfg.File.Path); err == nil && info.Mode()&os.ModeNamedPipe != 0 {
		return nil
	}

	file, err := l.cfg.File.open()
	if err != nil {
		return fmt.Errorf("open the audit log: %w", err)
	}
	return file.Close()
}

// Summarized returns the number of requests beyond a Quota since the start.
func (l *Log) Summarized() int64 {
	if l == nil {
		return 0
	}
	return l.summarized.Load()
}

// Dropped returns the number of lines that were dropped since the start.
func (l *Log) Dropped() int64 {
	if l == nil {
		return 0
	}
	return l.dropped.Load()
}

// AwaitRoom waits until there is room for the line of another request. The server calls it before
// it executes a request, so that no request takes effect without a line. If Config.Block is not
// set, AwaitRoom returns at once.
//
// The wait fails with ErrStuck after Config.MaxWait, or when Close has ended the log's goroutine.
// If ctx ends first, it fails with the error of ctx.
func (l *Log) AwaitRoom(ctx context.Context) error {
	if !l.cfg.Block {
		return nil
	}
	room := l.roomSignal()
	if room == nil {
		return nil
	}

	timeout := time.NewTimer(l.cfg.MaxWait)
	defer timeout.Stop()
	for ; room != nil; room = l.roomSignal() {
		if err := l.awaitSignal(ctx, timeout.C, room); err != nil {
			return err
		}
	}
	return nil
}

// IsBlocking reports whether requests that need a line have to wait, because lines cannot be
// written.
func (l *Log) IsBlocking() bool { return l != nil && l.cfg.Block && l.roomSignal() != nil && !l.Off() }

// roomSignal returns nil if there is room for lines. Otherwise it returns a channel that is closed
// when there may be room again, which is after the next successful write. There is no room if the
// last write has failed, the present write hangs, or the queue is full.
func (l *Log) roomSignal() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	hangs := !l.mu.writeBegun.IsZero() && time.Since(l.mu.writeBegun) > stuckAfter
	if l.mu.failed || hangs || len(l.mu.queue.lines) >= maxQueued {
		return l.mu.room
	}
	return nil
}

// awaitSignal waits until the channel signal is closed. It returns the error of ctx if that ends
// first, and ErrStuck if the timeout or the end of the log's goroutine comes first.
func (l *Log) awaitSignal(ctx context.Context, timeout <-chan time.Time, signal <-chan struct{}) error {
	select {
	case <-signal:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-timeout:
		return ErrStuck
	case <-l.done:
		if chans.IsClosed(signal) { // the goroutine may have closed it just before it ended
			return nil
		}
		return ErrStuck
	}
}

// Append queues a line and does not wait for it.
func (l *Log) Append(r *Record) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.queueLine(r) {
		l.wakeWriter()
	}
}

// Write queues a line. If Config.Block is set, it waits until the line is written and synced. It
// then returns ErrStuck if that takes longer than Config.MaxWait or the log is closed, and the
// error of ctx if ctx ends first. After an error the line may still be written.
//
// A request with a Quota gets no line if it is over its limits (see queueLine), or if the log is
// closed. In both cases Write returns nil.
func (l *Log) Write(ctx context.Context, r *Record) error {
	if !l.cfg.Block {
		l.Append(r)
		return nil
	}

	l.mu.Lock()
	queued := l.queueLine(r)
	written := l.mu.queue.written // is closed when the batch with this line is written
	l.mu.Unlock()
	if !queued {
		return unqueuedError(r)
	}

	l.wakeWriter()
	timeout := time.NewTimer(l.cfg.MaxWait)
	defer timeout.Stop()
	return l.awaitSignal(ctx, timeout.C, written)
}

// WriteBefore is Write for an event that the caller brings about only if the result is nil. If the
// line is late, a second one with an error says that the event has not happened.
func (l *Log) WriteBefore(ctx context.Context, r *Record) error {
	if err := l.AwaitRoom(ctx); err != nil {
		return err
	}
	err := l.Write(ctx, r)
	if err != nil {
		canceled := *r
		canceled.Error = "not carried out, because its line was not written in time"
		l.Append(&canceled)
	}
	return err
}

// WriteThen is Write for a caller that must not block. It passes the result to w, possibly before
// it returns, and does not keep r. turn, which may be nil, has the responses of the caller's turn.
// The lines of a turn are written when these are sent, so that they share a sync.
func (l *Log) WriteThen(r *Record, w Waiter, turn *request.ResponseBatch) {
	if !l.cfg.Block {
		l.Append(r)
		w.LineWritten(nil, turn)
		return
	}
	if !l.queueWaiter(r, w, turn) {
		w.LineWritten(unqueuedError(r), turn)
	}
}

// unqueuedError returns the result for a request whose line was not queued although Config.Block is
// set. Either the request was only counted, or the log is closed.
func unqueuedError(r *Record) error {
	if r.Quota != NoQuota {
		return nil
	}
	return ErrStuck
}

// queueWaiter queues a line, and arranges that w is notified when the line is written or has timed
// out. It returns false, and does not notify w, if the line is dropped or its request is only
// counted for a summary.
//
// responses, which may be nil, collects the responses that the caller will send together.
func (l *Log) queueWaiter(r *Record, w Waiter, responses *request.ResponseBatch) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.queueLine(r) {
		return false
	}

	q := l.mu.queue
	if len(q.waiters) == 0 { // the first waiter starts the timeout for all waiters of the batch
		q.timeout = time.AfterFunc(l.cfg.MaxWait, func() { l.notifyWaiters(q, ErrStuck) })
	}
	q.waiters = append(q.waiters, w)

	// If the caller collects responses, wake the writer only when it sends them. All lines that the
	// caller queues until then share one sync. One such deferred wake-up is enough for all of q.
	switch {
	case responses == nil:
		l.wakeWriter()
	case !q.wakeDeferred:
		q.wakeDeferred = true
		responses.Add(l.wakeWriter)
	}
	return true
}

// notifyWaiters passes a result to the waiters that a batch has now.
func (l *Log) notifyWaiters(b *batch, err error) {
	l.mu.Lock()
	waiters := b.waiters
	if b.waiters = nil; b.timeout != nil {
		b.timeout.Stop()
	}
	l.mu.Unlock()

	var responses request.ResponseBatch
	for _, w := range waiters {
		w.LineWritten(err, &responses)
	}
	responses.Send()
}

func (l *Log) wakeWriter() { chans.Wake(l.wake) }

// queueLine queues the line of r, and reports whether it did. If r is over the limits of its
// Quota, it is only counted for a summary. Otherwise its line is dropped if the log is closed, and
// may be dropped if the queue is full. The caller must hold l.mu.
func (l *Log) queueLine(r *Record) bool {
	q := l.mu.queue

	// Lines that need no permission may use only the first half of the queue, so that other lines
	// still have room.
	var quota *quota
	if r.Quota != NoQuota {
		quota = l.mu.quotas[r.Quota]
		isCrowding := r.Quota != Exports && len(q.lines) >= maxQueued/2
		if now := time.Now(); isCrowding || !quota.hasRoom(r, now) {
			if quota.count(r, now) {
				l.summarized.Add(1)
			}
			return false
		}
	}

	// A full queue drops only lines of requests, never those of the member's events (see NewEvent).
	// With Config.Block it drops none: AwaitRoom has already admitted the request, and its line
	// needs about as much memory as the request itself.
	isRequest := r.event == ""
	overflows := !l.cfg.Block && isRequest && len(q.lines) >= maxQueued
	if l.mu.closed || overflows {
		l.mu.unreported++
		l.dropped.Add(1)
		return false
	}

	before := len(q.lines)
	q.lines = r.appendLines(q.lines)
	if quota != nil {
		quota.charge(r, len(q.lines)-before)
	}
	return true
}

// takeBatch returns the queued lines for the next write, and records that this write begins. The
// new, empty queue reuses the memory of spare. isLast says that Close was called.
//
// If lines were dropped, the batch gets a line with their number. It also gets the summaries of
// the requests that were counted instead of logged, if these are due.
func (l *Log) takeBatch(spare []byte) (b *batch, isLast bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	b = l.mu.queue
	l.mu.queue = newBatch()
	l.mu.queue.lines = spare[:0]

	now := time.Now()
	if l.mu.unreported > 0 {
		// Lines are dropped once the queue is full or the log is closed. So the report belongs
		// after the lines that were still queued.
		b.lines = appendDropped(b.lines, now, l.mu.unreported)
		l.mu.unreported = 0
	}
	for kind := WithoutLogin; kind <= Exports; kind++ {
		b.lines = l.mu.quotas[kind].appendSummaries(b.lines, now, l.mu.closed)
	}
	if now.Sub(l.mu.pruned) >= summaryInterval {
		l.mu.pruned = now
		for _, q := range l.mu.quotas {
			q.dropIdleAccounts(now)
		}
	}
	l.mu.writeBegun = now
	return b, l.mu.closed
}

// recordResult records that a write has ended, and its error. After a success it wakes the requests
// that wait for room. It logs the first of several failures in a row, and the success after them.
func (l *Log) recordResult(err error) {
	l.mu.Lock()
	failedBefore := l.mu.failed
	l.mu.failed = err != nil
	l.mu.writeBegun = time.Time{} // no write is running
	if err == nil {
		close(l.mu.room)
		l.mu.room = make(chan struct{})
	}
	l.mu.Unlock()

	switch {
	case err != nil && !failedBefore:
		l.cfg.Logger.Error("the audit log cannot be written; retrying every second",
			zap.Bool("requests-wait", l.cfg.Block), zap.Error(err))
	case err == nil && failedBefore:
		l.cfg.Logger.Info("the audit log can be written again")
	}
}

// Close writes the queued lines and closes the output. If ctx ends first, Close returns an error,
// and the goroutine that hangs in a write keeps the lines and the output. Close does nothing if the
// log is nil or already closed.
func (l *Log) Close(ctx context.Context) error {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	wasClosed := l.mu.closed
	l.mu.closed = true
	l.mu.Unlock()
	if wasClosed {
		return nil
	}

	close(l.stopping)
	select {
	case <-l.done:
		return l.closeErr
	case <-ctx.Done():
		return fmt.Errorf("%w; its last lines may be missing", ErrStuck)
	}
}
