package audit

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"gopkg.in/natefinch/lumberjack.v2"
)

const (
	// maxQueued is the maximum size of the lines that wait to be written. It has room for about 30,000 short lines, which a busy
	// member produces while a disk hangs for a moment.
	maxQueued = 8 << 20
	// maxWrite is the maximum size of one write, unless a single line is longer. It is small because one write to a
	// rotated file must not exceed the file's maximum size.
	maxWrite = 64 << 10
	// stuckAfter is the duration of a write after which the log counts as stuck. Before that, new requests are admitted,
	// although they may have to wait for their lines.
	stuckAfter = time.Second
	// retryAfter is the pause after a failed write. It is long because a full disk stays full for a while.
	retryAfter = time.Second
)

// ErrStuck says that lines cannot be written, or not in time.
var ErrStuck = errors.New("audit: the log cannot be written")

// Config configures a Log.
type Config struct {
	// Rules returns the rules in force.
	Rules func() *Rules
	// Block makes requests wait until their lines are written. Otherwise lines that do not fit into the queue are dropped
	// and counted.
	Block bool
	// MaxWait is the longest time that a request waits.
	MaxWait time.Duration
	// Out receives the log. Each Write has one or several whole lines. If Out is an io.Closer, Close closes it.
	Out    io.Writer
	Logger *zap.Logger
}

// File describes a log file that is rotated.
type File struct {
	Path string
	// MaxSize is in MB, MaxAge in days, and MaxBackups is the number of old files. If MaxAge and MaxBackups are 0, all
	// old files are kept.
	MaxSize, MaxAge, MaxBackups int
}

// Writer returns a writer that appends to the file. The first Write opens the file.
func (f File) Writer() io.WriteCloser {
	return &lumberjack.Logger{Filename: f.Path, MaxSize: f.MaxSize, MaxAge: f.MaxAge, MaxBackups: f.MaxBackups}
}

// Log writes lines on its own goroutine. A nil Log writes nothing.
type Log struct {
	cfg     Config
	dropped atomic.Int64

	mu struct {
		sync.Mutex
		queue      *batch
		unreported int64         // dropped lines that no line in the log reports yet
		writeBegun time.Time     // when the present write began, zero if no write is running
		failed     bool          // the last write has failed
		closed     bool          // Close was called
		room       chan struct{} // closed and replaced after each successful write, see roomSignal
	}
	wake     chan struct{}
	stopping chan struct{} // closed by Close
	done     chan struct{} // closed when the goroutine has ended
}

// batch has lines that are written together.
type batch struct {
	lines   []byte
	written chan struct{} // closed when the lines are written
}

func newBatch() *batch { return &batch{written: make(chan struct{})} }

// New returns a log. The caller must close it.
func New(cfg Config) *Log {
	l := &Log{cfg: cfg, wake: make(chan struct{}, 1), stopping: make(chan struct{}), done: make(chan struct{})}
	l.mu.queue, l.mu.room = newBatch(), make(chan struct{})
	go l.writeLoop()
	return l
}

// Off reports whether the rules in force select no request at all.
func (l *Log) Off() bool { return l == nil || l.cfg.Rules().Off() }

// Selects reports whether an operation of this level on a key or range must be written.
func (l *Log) Selects(level Level, key, end []byte) bool {
	return l != nil && l.cfg.Rules().LevelOf(key, end) >= level
}

// CheckWritable returns an error if the log cannot be written at present. For a File, this opens the file.
func (l *Log) CheckWritable() error {
	if _, err := l.cfg.Out.Write(nil); err != nil {
		return fmt.Errorf("open the audit log: %w", err)
	}
	return nil
}

// Dropped returns the number of lines that were dropped since the start.
func (l *Log) Dropped() int64 {
	if l == nil {
		return 0
	}
	return l.dropped.Load()
}

// AwaitRoom waits until there is room for the line of another request. The server calls it before it executes a request, so that no
// request takes effect without a line. If Config.Block is not set, AwaitRoom returns at once. The error is ErrStuck after
// Config.MaxWait, or the error of ctx.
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

// IsBlocking reports whether requests that need a line have to wait, because lines cannot be written.
func (l *Log) IsBlocking() bool { return !l.Off() && l.cfg.Block && l.roomSignal() != nil }

// roomSignal returns nil if there is room for lines. Otherwise it returns a channel that is closed when there may be room
// again, which is after the next successful write. There is no room if the last write has failed, the present write hangs, or
// the queue is full.
func (l *Log) roomSignal() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	hangs := !l.mu.writeBegun.IsZero() && time.Since(l.mu.writeBegun) > stuckAfter
	if l.mu.failed || hangs || len(l.mu.queue.lines) >= maxQueued {
		return l.mu.room
	}
	return nil
}

// awaitSignal waits until the channel signal is closed. It returns the error of ctx if that ends first, and ErrStuck if the timeout or the end of the
// log's goroutine comes first.
func (l *Log) awaitSignal(ctx context.Context, timeout <-chan time.Time, signal <-chan struct{}) error {
	select {
	case <-signal:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-timeout:
	case <-l.done:
		select {
		case <-signal: // the goroutine may have closed it just before it ended
			return nil
		default:
		}
	}
	return ErrStuck
}

// Write writes the line of a request. If Config.Block is set, it returns when the operating system has the line.
// Otherwise it does not block, and drops the line if the queue is full. The error is ErrStuck or the error of ctx. After
// an error the line may still be written.
func (l *Log) Write(ctx context.Context, r *Record) error {
	written := l.queueLine(r)
	if !l.cfg.Block {
		return nil
	}
	if written == nil {
		return ErrStuck
	}
	timeout := time.NewTimer(l.cfg.MaxWait)
	defer timeout.Stop()
	return l.awaitSignal(ctx, timeout.C, written)
}

// queueLine queues a line. It returns a channel that is closed when the line is written, or nil if the line is dropped.
func (l *Log) queueLine(r *Record) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	q := l.mu.queue
	// With Config.Block a line is never dropped: AwaitRoom has admitted its request, and the line needs no more memory
	// than the request already holds.
	if l.mu.closed || !l.cfg.Block && len(q.lines) >= maxQueued {
		l.mu.unreported++
		l.dropped.Add(1)
		return nil
	}
	q.lines = r.appendLine(q.lines)
	select {
	case l.wake <- struct{}{}:
	default:
	}
	return q.written
}

// writeLoop writes the queued lines until Close is called. It runs on the log's own goroutine.
func (l *Log) writeLoop() {
	defer close(l.done)
	var spare []byte
	for {
		var stopping bool
		select {
		case <-l.wake:
		case <-l.stopping:
			stopping = true // Close has ended the adding of lines, so the next batch is the last
		}
		b := l.takeBatch(spare)
		if !l.writeLines(b.lines) {
			return
		}
		close(b.written)
		l.recordResult(nil)
		if spare = b.lines; cap(spare) > maxQueued/8 {
			spare = nil // release a buffer that became large under load
		}
		if stopping {
			return
		}
	}
}

// takeBatch returns the queued lines for the next write, and replaces the queue by an empty one, which reuses the memory of spare. If lines were
// dropped, it adds a line with their number.
func (l *Log) takeBatch(spare []byte) *batch {
	l.mu.Lock()
	defer l.mu.Unlock()
	b := l.mu.queue
	l.mu.queue = newBatch()
	l.mu.queue.lines = spare[:0]
	if l.mu.unreported > 0 { // the queue was full when they were dropped, so their place is after all lines in it
		b.lines = appendDropped(b.lines, time.Now(), l.mu.unreported)
		l.mu.unreported = 0
	}
	l.mu.writeBegun = time.Now()
	return b
}

// recordResult records that a write has ended, and its error. After a success it wakes the requests that wait for room. It logs the first of several
// failures in a row, and the success after them.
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
		l.cfg.Logger.Error("the audit log cannot be written; retrying every second", zap.Bool("requests-wait", l.cfg.Block), zap.Error(err))
	case err == nil && failedBefore:
		l.cfg.Logger.Info("the audit log can be written again")
	}
}

// writeLines writes all lines, and retries after errors. It returns false if a write fails after Close was called. If a line was
// written only in part, for example because the disk is full, writeLines ends that line and writes it again.
func (l *Log) writeLines(lines []byte) bool {
	cut := false // the output ends with a part of a line
	for len(lines) > 0 {
		var err error
		if cut {
			_, err = l.cfg.Out.Write([]byte{'\n'})
			cut = err != nil
		}
		if err == nil {
			var n int
			n, err = l.cfg.Out.Write(lines[:wholeLinesSize(lines)])
			whole := bytes.LastIndexByte(lines[:n], '\n') + 1
			cut = whole < n
			lines = lines[whole:]
		}
		if err == nil {
			continue
		}
		l.recordResult(err)
		select {
		case <-time.After(retryAfter):
		case <-l.stopping:
			l.cfg.Logger.Error("the last lines of the audit log were not written", zap.Int("lines", bytes.Count(lines, []byte{'\n'})), zap.Error(err))
			return false
		}
	}
	return true
}

// wholeLinesSize returns the number of bytes that the next write takes from lines: at least one line, and otherwise as many whole lines as maxWrite
// permits.
func wholeLinesSize(lines []byte) int {
	if len(lines) <= maxWrite {
		return len(lines)
	}
	if n := bytes.LastIndexByte(lines[:maxWrite], '\n') + 1; n > 0 {
		return n
	}
	return bytes.IndexByte(lines, '\n') + 1
}

// Close writes the queued lines and closes the output. If ctx ends first, Close returns an error, and the goroutine that
// hangs in a write keeps the lines and the output. Close does nothing if the log is nil or already closed.
func (l *Log) Close(ctx context.Context) error {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	again := l.mu.closed
	l.mu.closed = true
	l.mu.Unlock()
	if again {
		return nil
	}
	close(l.stopping)
	select {
	case <-l.done:
	case <-ctx.Done():
		return fmt.Errorf("%w; its last lines may be missing", ErrStuck)
	}
	if c, ok := l.cfg.Out.(io.Closer); ok {
		return c.Close()
	}
	return nil
}
