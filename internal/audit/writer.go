package audit

import (
	"bytes"
	"errors"
	"fmt"
	"syscall"
	"time"

	"go.uber.org/zap"
)

const (
	// maxChunk is the size of the lines that share a write and a sync. With the fields of the
	// chain, they fit into the smallest file.
	maxChunk = 256 << 10
	// retryAfter is the pause after a failed write. It is long because a full disk stays full for a
	// while.
	retryAfter = time.Second
	// idleInterval is how often an idle log looks whether its file still exists or a summary is
	// due.
	idleInterval = time.Second
	// dropPause is the pause between two writes if requests do not wait. It saves system calls.
	dropPause = 2 * time.Millisecond
	// maxSpare is the capacity of the largest buffer that is reused for the next batch. A buffer
	// that has become larger under load is released.
	maxSpare = maxQueued / 8
)

// writer is the goroutine of a Log. It links the queued lines into the chain and writes them.
type writer struct {
	*Log
	out      output
	headFile headFile
	chain    chain
	// hasHadLine says that this run has had a line to write, so that chain is valid.
	hasHadLine bool
	linked     []byte // the memory of the last chunk
	// saveFailed says that the last head could not be saved.
	saveFailed bool
}

func newWriter(l *Log) *writer {
	w := &writer{Log: l, out: &stream{out: l.cfg.Out}, chain: chain{member: l.cfg.Member}}
	w.headFile = headFile{fsys: l.cfg.Files, path: l.cfg.SavedPath}
	if l.cfg.File.Path != "" {
		w.out = &rotatedFile{File: l.cfg.File, lg: l.cfg.Logger}
	}
	return w
}

// run writes the queued lines until Close is called. It also wakes regularly without new lines, to
// write a summary that is due, or to reopen a file that was removed.
func (w *writer) run() {
	defer close(w.done)
	var spare []byte          // the buffer of the last batch, which the next queue reuses
	var idle <-chan time.Time // ticks every idleInterval, but only after the first line
	for {
		select {
		case <-w.wake:
		case <-idle:
		case <-w.stopping:
		}

		b, isLast := w.takeBatch(spare)
		if unwritten, err := w.writeBatch(b.lines); err != nil {
			// Close was called, and the output still fails. Give up this batch and the lines that
			// were queued meanwhile. Neither batch closes its written channel, because that would
			// report success. Requests that wait on these channels fail when w.done is closed.
			queuedMeanwhile, _ := w.takeBatch(nil)
			lost := bytes.Count(unwritten, []byte{'\n'}) + bytes.Count(queuedMeanwhile.lines, []byte{'\n'})
			w.cfg.Logger.Error("the last lines of the audit log were not written",
				zap.Int("lines", lost), zap.Error(err))
			w.notifyWaiters(b, ErrStuck)
			w.notifyWaiters(queuedMeanwhile, ErrStuck)
			const isComplete = false
			w.closeOutput(isComplete)
			return
		}

		w.recordResult(nil)
		close(b.written)
		w.notifyWaiters(b, nil)
		if isLast {
			const isComplete = true
			w.closeOutput(isComplete)
			return
		}

		spare = b.lines
		if cap(spare) > maxSpare {
			spare = nil
		}
		if w.hasHadLine && idle == nil {
			idle = time.Tick(idleInterval)
		}
		if !w.cfg.Block {
			w.pause(dropPause) // no request waits, so let lines accumulate for the next write
		}
	}
}

// pause waits for some time. It returns false at once if Close is called.
func (w *writer) pause(d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-w.stopping:
		return false
	}
}

// writeBatch writes lines, and retries after errors. It gives up if a write fails after Close was
// called. Without lines, it only reopens the file if that was removed.
func (w *writer) writeBatch(lines []byte) (unwritten []byte, err error) {
	if len(lines) == 0 {
		if !w.hasHadLine {
			return nil, nil // the output is not opened before the first line
		}
		return nil, w.retry(func() error { return w.prepare(0) })
	}

	// The first line after the member's start continues the hash chain from before that start.
	if !w.hasHadLine {
		w.chain.head, w.chain.next = resumeChain(w.saved, w.out.readLast())
		w.hasHadLine = true
	}

	// Write the lines in chunks. For each chunk, prepare the output first, which may begin a new
	// file. Only then link the lines, that is, add the fields of the hash chain. The order matters,
	// because the first line of a file gets a mark that its hash covers.
	for len(lines) > 0 {
		chunk := lines[:wholeLinesSize(lines, maxChunk)]
		maxLinkedSize := len(chunk) + maxChainFields*bytes.Count(chunk, []byte{'\n'})
		if err := w.retry(func() error { return w.prepare(maxLinkedSize) }); err != nil {
			return lines, err
		}

		// Linking advances the chain, so it happens once, outside the retries.
		w.linked = w.chain.appendLinked(w.linked[:0], chunk)
		p := pendingWrite{all: w.linked, rest: w.linked}
		if err := w.retry(func() error { return w.commit(&p) }); err != nil {
			return lines, err
		}
		w.publishHead()
		lines = lines[len(chunk):]
	}
	return nil, nil
}

// prepare makes the output ready for lines of this size, and marks the next line if it is the
// first.
func (w *writer) prepare(size int) (err error) {
	w.chain.next.First, err = w.out.prepare(size)
	return err
}

// retry calls attempt until it succeeds. It returns the error of an attempt that fails after Close
// was called.
func (w *writer) retry(attempt func() error) error {
	for {
		err := attempt()
		if err == nil {
			return nil
		}
		w.recordResult(err)

		select {
		case <-w.stopping:
			return err
		default:
			// A named pipe with a path can get a new reader.
			if w.cfg.File.Path == "" && errors.Is(err, syscall.EPIPE) && w.cfg.Fail != nil {
				w.cfg.Fail(fmt.Errorf("the reader of the audit log has exited; restart with a new one: %w", err))
			}

			// If Close is called during the pause, the pause ends and one last attempt follows,
			// because the disk may have room again.
			w.pause(retryAfter)
		}
	}
}

// pendingWrite is the progress of writing a chunk.
type pendingWrite struct {
	all, rest []byte
	// cut says that the output ends with a part of the first line of rest.
	cut bool
	// isRetry says that an attempt has failed.
	isRetry bool
}

// commit makes one attempt to write the chunk of lines in p. If requests wait for the log
// (Config.Block), it also syncs the output, unless Config.NoSync is set.
//
// After an error, call it again with the same p to continue. If the failed attempt has left half a
// line, for example on a full disk, commit adds a newline to it and writes the whole line again.
func (w *writer) commit(p *pendingWrite) error {
	if p.isRetry {
		// An operator may have removed or emptied the file to make room. Then write the chunk from
		// its start. prepare(0) opens a new file if the old one is gone, but never rotates.
		isEmpty, err := w.out.prepare(0)
		if err != nil {
			return err
		}
		if isEmpty {
			p.rest, p.cut = p.all, false
		}
	}
	p.isRetry = true // for the next call, which follows only if this one fails

	if p.cut {
		if _, err := w.out.write([]byte{'\n'}); err != nil {
			return err
		}
		p.cut = false
	}

	// Only whole lines count as written. After a partial write, p.rest begins with the cut line.
	for len(p.rest) > 0 {
		n, err := w.out.write(p.rest)
		endOfWholeLines := bytes.LastIndexByte(p.rest[:n], '\n') + 1
		p.rest = p.rest[endOfWholeLines:]
		p.cut = endOfWholeLines < n
		if err != nil {
			return err
		}
	}

	if !w.cfg.Block || w.cfg.NoSync {
		return nil
	}

	// If the sync fails, the retry must write the whole chunk again. The system may have discarded
	// the lines, and a second sync would then succeed without them.
	p.rest = p.all
	return w.out.sync()
}

// publishHead reports the last written line, and saves it in the data directory.
func (w *writer) publishHead() {
	head := w.chain.head.String()
	w.mu.Lock()
	w.mu.head = head
	w.mu.Unlock()
	w.saveHead(Saved{Head: head, Path: w.cfg.File.Path})
}

// saveHead logs the first of several failures in a row. The log works without the saved head.
func (w *writer) saveHead(s Saved) {
	err := w.headFile.save(s)
	if err != nil && !w.saveFailed {
		w.cfg.Logger.Warn("could not save the head of the audit log in the data directory", zap.Error(err))
	}
	w.saveFailed = err != nil
}

// closeOutput closes the output and the head file, which keeps the head of the hash chain in the
// data directory. An error of the output goes to w.closeErr.
//
// isComplete says that all lines were written. In that case closeOutput first syncs the output,
// unless NoSync is set. If the output then has no error, the head file records a clean close, so
// that the next run does not assume a crash.
func (w *writer) closeOutput(isComplete bool) {
	// Without a line in this run, nothing is open.
	if !w.hasHadLine {
		return
	}
	if isComplete && !w.cfg.NoSync {
		w.closeErr = w.out.sync()
	}
	if err := w.out.close(); w.closeErr == nil {
		w.closeErr = err
	}

	if isComplete && w.closeErr == nil {
		w.saveHead(Saved{Head: w.Head(), Path: w.cfg.File.Path, Closed: true, Off: w.Off()})
	}
	if err := w.headFile.close(); err != nil {
		w.cfg.Logger.Warn("could not save the head of the audit log in the data directory", zap.Error(err))
	}
	w.cfg.Logger.Info("closed the audit log", zap.String("head", w.Head()))
}
