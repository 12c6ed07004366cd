package telemetry

import (
	"bytes"
	"errors"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

const (
	// lineTimeout is how long a caller waits for its line to be written. It is a tenth of the
	// default election timeout.
	lineTimeout = 100 * time.Millisecond

	// flushTimeout is how long a sync, a reopening or the end of the log waits for an output.
	flushTimeout = time.Second

	// maxBacklog limits the bytes that wait for a stalled output. Each operation counts
	// operationOverhead beyond its line.
	maxBacklog        = 1 << 20
	operationOverhead = 256
)

// errStalled means that an output has not completed an operation in time.
var errStalled = errors.New("the log output does not move")

// output is a destination of log lines that never blocks its callers for long, although a pipe, a
// file or the journal can block forever. A goroutine performs the operations in order. It exists
// only while there are any, so an output that is never closed leaks none.
//
//	state     a line                                  next state
//	moving    is awaited, so a crash cannot lose it   stalled, after a timeout
//	stalled   is queued, and not awaited              dropping, if the backlog is full
//	dropping  is dropped and counted
//
// An empty backlog leads back to moving. The output then gets a line with the number of lost ones,
// which includes those whose write has failed.
type output struct {
	writer  io.Writer       // only operations use it
	encoder zapcore.Encoder // for the line about lost lines
	total   *atomic.Uint64  // the lines that all outputs of the logger have lost

	mu    sync.Mutex
	state outputState
	// backlog has the unfinished operations. Invariant: the goroutine runs if there are any.
	backlog      []operation
	backlogBytes int
	unreported   uint64 // lost lines
}

type outputState int

const (
	moving outputState = iota
	stalled
	dropping
)

// operation is a call that may block with the output.
type operation struct {
	run    func() error
	size   int
	result chan error // has room for the result, because the caller may have left
}

// Write implements io.Writer. Each call must pass one line. Of consecutive failures it returns only
// the first, because zap writes each one to all outputs.
func (o *output) Write(line []byte) (int, error) {
	own := bytes.Clone(line) // zap reuses its buffer
	result, state := o.enqueue(len(own), func() error { return o.writeLine(own) })
	switch state {
	case dropping:
		o.countLost()
	case moving:
		if err := o.await(result, lineTimeout); err != nil && !errors.Is(err, errStalled) {
			return 0, err
		}
	case stalled:
	}
	return len(line), nil
}

// Sync implements zapcore.WriteSyncer. It waits at most flushTimeout for the queued lines.
func (o *output) Sync() error {
	return o.call(func() error { return zapcore.AddSync(o.writer).Sync() })
}

// call runs an operation after the queued lines. It returns errStalled after flushTimeout, and at
// once if the backlog is full.
func (o *output) call(run func() error) error {
	result, state := o.enqueue(0, run)
	if state == dropping {
		return errStalled
	}
	return o.await(result, flushTimeout)
}

// enqueue adds an operation to the backlog, unless the returned state is dropping.
func (o *output) enqueue(size int, run func() error) (result <-chan error, state outputState) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.state == stalled && o.backlogBytes >= maxBacklog {
		o.state = dropping
	}
	if o.state == dropping {
		return nil, dropping
	}

	op := operation{run: run, size: size + operationOverhead, result: make(chan error, 1)}
	o.backlog = append(o.backlog, op)
	o.backlogBytes += op.size
	if len(o.backlog) == 1 {
		go o.drain(op)
	}
	return op.result, o.state
}

// await returns the result of an operation, or errStalled after the timeout.
func (o *output) await(result <-chan error, timeout time.Duration) error {
	select {
	case err := <-result:
		return err
	case <-time.After(timeout):
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	if o.state == moving && len(o.backlog) > 0 {
		o.state = stalled
	}
	return errStalled
}

// drain performs op, which is the first of the backlog, and all that follow it.
func (o *output) drain(op operation) {
	for hasNext := true; hasNext; {
		op, hasNext = o.finish(op.run())
	}
}

// finish removes the first operation from the backlog, and returns the next one.
func (o *output) finish(err error) (next operation, ok bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.backlog[0].result <- err
	o.backlogBytes -= o.backlog[0].size
	o.backlog[0] = operation{} // releases its line
	o.backlog = o.backlog[1:]

	if len(o.backlog) == 0 && o.state == dropping {
		// No further line may come for a long time, so the report does not wait for one.
		o.backlog = append(o.backlog, operation{run: o.reportLost, result: make(chan error, 1)})
		o.state = stalled
	}
	if len(o.backlog) == 0 {
		o.backlog, o.state = nil, moving
		return operation{}, false
	}
	return o.backlog[0], true
}

// writeLine writes a line, and reports the lines that earlier failures have lost.
func (o *output) writeLine(line []byte) error {
	if _, err := o.writer.Write(line); err != nil {
		if isFirst := o.countLost() == 1; isFirst {
			return err
		}
		return nil
	}
	return o.reportLost()
}

// countLost counts a lost line, and returns the number of those that are not reported yet.
func (o *output) countLost() uint64 {
	o.total.Add(1)
	o.mu.Lock()
	defer o.mu.Unlock()
	o.unreported++
	return o.unreported
}

// reportLost writes a line with the number of lost lines, if there are any. While the output still
// drops lines, it waits with that. The line ignores the level of the log.
func (o *output) reportLost() error {
	o.mu.Lock()
	lost, state := o.unreported, o.state
	o.mu.Unlock()
	if lost == 0 || state == dropping {
		return nil
	}

	line, err := o.encoder.EncodeEntry(zapcore.Entry{
		Level: zapcore.WarnLevel, Time: time.Now(), Caller: zapcore.NewEntryCaller(runtime.Caller(0)),
		Message: "dropped log lines, because this output was stalled or has failed",
	}, []zapcore.Field{zap.Uint64("dropped", lost)})
	if err != nil {
		return err
	}
	defer line.Free()
	if _, err := o.writer.Write(line.Bytes()); err != nil {
		return err
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	o.unreported -= lost
	return nil
}
