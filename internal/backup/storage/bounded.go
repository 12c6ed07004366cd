package storage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// slowestUpload is the rate, in bytes a second, below which an upload is reported as silent.
const slowestUpload = 128 << 10

// BoundedTarget is a target whose calls return when their context ends, even if the file system or
// the server never answers. Except for Create, a call also returns [ErrStalled] if the target has
// not answered for a minute.
type BoundedTarget struct {
	archive.Target
	calls     *Calls
	uploading atomic.Pointer[upload] // of the latest call of Create, nil if that has returned
}

// NewBounded returns a target that makes its calls through calls, which limits how many run at a
// time.
func NewBounded(t archive.Target, calls *Calls) *BoundedTarget {
	return &BoundedTarget{Target: t, calls: calls}
}

// Create implements archive.Target. It gives up if the upload stands still for some minutes, or
// longer if it is large. A target that takes too long is reported if the size is known, because r
// has a method Len, as a bytes.Reader. For other uploads, see CheckUpload.
func (t *BoundedTarget) Create(ctx context.Context, name string, r io.Reader) error {
	if sized, isSized := r.(interface{ Len() int }); isSized {
		silent := time.AfterFunc(silence+time.Duration(sized.Len())*time.Second/slowestUpload, t.calls.report)
		defer silent.Stop()
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(uploadTimeout, func() { cancel(errUploadStalled) })
	defer stalled.Stop()
	u := &upload{source: r, stalled: stalled, advanced: time.Now()}
	t.uploading.Store(u)
	defer t.uploading.CompareAndSwap(u, nil)

	return t.calls.await(ctx, func() error { return t.Target.Create(withProgress(ctx, u.renew), name, u) })
}

// CheckUpload returns an error while the latest call of Create has stood still for 30 seconds or
// more. It does not block.
func (t *BoundedTarget) CheckUpload() error {
	if u := t.uploading.Load(); u != nil && u.isSilent() {
		return errUploadStalled
	}
	return nil
}

// List implements archive.Target. After an error fn may still be running. fn may call the target
// itself only if more than one call may run at a time.
func (t *BoundedTarget) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	ctx, w := t.calls.watch(ctx)
	defer w.end()
	ctx = withProgress(ctx, w.renew)
	return t.calls.await(ctx, func() error {
		return t.Target.List(ctx, prefix, after, func(o archive.Object) error {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			noteProgress(ctx)
			return fn(o)
		})
	})
}

// Remove implements archive.Target.
func (t *BoundedTarget) Remove(ctx context.Context, name string) error {
	return t.calls.Await(ctx, func(ctx context.Context) error { return t.Target.Remove(ctx, name) })
}

// Clock implements archive.Target.
func (t *BoundedTarget) Clock(ctx context.Context) (time.Time, error) {
	var at time.Time
	err := t.calls.Await(ctx, func(ctx context.Context) (err error) {
		at, err = t.Target.Clock(ctx)
		return err
	})
	if err != nil {
		return time.Time{}, err
	}
	return at, nil
}

// Open implements archive.Target. A read of the object's content can hang just as the call can. So
// a goroutine copies the content into a pipe, and the caller reads from that pipe. Such a read
// returns when ctx ends or the target stalls.
func (t *BoundedTarget) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	// The watchdog reports a target that is slow to answer, and later cancels ctx. It also times
	// the reads of the content, so it lasts until the caller closes the reader.
	ctx, watchdog := t.calls.watch(ctx)
	var object io.ReadCloser
	err := t.calls.await(ctx, func() (err error) {
		object, err = t.Target.Open(ctx, name)
		if err == nil && ctx.Err() != nil {
			// await may have returned already, and then no other code would close the object.
			return errors.Join(context.Cause(ctx), object.Close())
		}
		return err
	})

	// Pause the watchdog until the caller reads, because only time spent waiting for the target
	// counts. reader.Read restarts it. After an error there is no reader, so the watchdog ends.
	watchdog.pause()
	if err != nil {
		watchdog.end()
		return nil, err
	}

	// When ctx ends, close the pipe, so that a waiting read returns even if passContent hangs in
	// the target. CloseWithError never fails.
	pipeReader, pipeWriter := io.Pipe()
	context.AfterFunc(ctx, func() { _ = pipeWriter.CloseWithError(context.Cause(ctx)) })
	go passContent(pipeWriter, object)
	return &reader{pipeReader, ctx, watchdog}, nil
}

// passContent copies an object to a pipe, and closes both. The reader of the pipe gets the error of
// the object, and a panic as an error.
func passContent(to *io.PipeWriter, object io.ReadCloser) {
	var err error
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
		_ = to.CloseWithError(errors.Join(err, object.Close())) // it never fails
	}()
	_, err = io.Copy(to, object)
}

// reader is the content of an object that a BoundedTarget has opened.
type reader struct {
	content *io.PipeReader
	ctx     context.Context
	watch   *watch
}

// Read implements io.Reader. It returns ErrStalled if the target sends nothing for a minute. Time
// between two reads does not count.
func (r *reader) Read(b []byte) (int, error) {
	r.watch.renew()
	defer r.watch.pause()
	n, err := r.content.Read(b)
	if err != nil && !errors.Is(err, io.EOF) && r.ctx.Err() != nil {
		err = context.Cause(r.ctx)
	}
	return n, err
}

// Close implements io.Closer. It does not wait for the target.
func (r *reader) Close() error {
	r.watch.end()
	return r.content.Close()
}

const (
	// silence is how long a target may take to answer before this is reported. The call continues,
	// because a slow target may still answer.
	silence = 5 * time.Second

	// timeout is how long a target may take to answer before the call is given up. It begins anew
	// with each object of a listing and each read of a content.
	timeout = time.Minute

	// leaveTimeout is how long the caller still waits for a call after its context has ended. An
	// interrupted upload removes its parts in this time.
	leaveTimeout = 5 * time.Second
)

var (
	// ErrSilent describes a target that has not answered yet.
	ErrSilent = fmt.Errorf("%w: it has not answered for %v", archive.ErrUnavailable, silence)

	// ErrStalled is the error of a call that was given up.
	ErrStalled = fmt.Errorf("%w: it has not answered for %v", archive.ErrUnavailable, timeout)
)

// Calls runs calls that may never return, each in its own goroutine, and stops waiting for a call
// when its context ends. A call to a file system whose server is gone ignores its context, and a
// server may accept a request without ever answering it. The number of calls is limited, and so is
// the number of goroutines that such calls leave behind.
type Calls struct {
	room   chan struct{} // has a value for each running call
	report func()
}

// NewCalls returns Calls that runs up to room calls at a time. Further calls wait. report is called
// when a target has not answered a call for 5 seconds. It may be called from any goroutine.
func NewCalls(room int, report func()) *Calls { return &Calls{make(chan struct{}, room), report} }

// outcome is how a call has ended.
type outcome struct {
	err   error
	panic string // with the stack, empty if there was none
}

// await waits until fewer calls run than the limit allows. It then runs f in a goroutine and
// returns the error of f, or the cause for which ctx has ended. Once ctx has ended, await waits for
// f for at most leaveTimeout. So after an error f may still be running, and the caller must not use
// variables that f sets. If f panics, await panics too.
func (c *Calls) await(ctx context.Context, f func() error) error {
	// Take a place among the running calls. The goroutine frees it when f has ended.
	select {
	case c.room <- struct{}{}:
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	// The channel is buffered, so that the goroutine can end after await has returned.
	ended := make(chan outcome, 1)
	go func() {
		var o outcome
		defer func() {
			if p := recover(); p != nil {
				o.panic = fmt.Sprintf("%v\n%s", p, debug.Stack())
			}
			<-c.room
			ended <- o
		}()
		o.err = f()
	}()

	var o outcome
	select {
	case o = <-ended:
	case <-ctx.Done():
		// Most calls return soon after their context has ended. The goroutine of one that does not
		// is left behind.
		patience := time.NewTimer(leaveTimeout)
		defer patience.Stop()
		select {
		case o = <-ended:
		case <-patience.C:
			return context.Cause(ctx)
		}
	}

	if o.panic != "" {
		panic(o.panic) // in the goroutine of the caller, where the member recovers it
	}
	// The cause, such as ErrStalled, says more than the error of a canceled call.
	if o.err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return o.err
}

// Await runs f, which makes one request to a target. It returns the error of f, the cause for which
// ctx has ended, or ErrStalled if f takes longer than a minute. After an error f may still be
// running, so the caller must not use variables that f sets.
func (c *Calls) Await(ctx context.Context, f func(context.Context) error) error {
	ctx, w := c.watch(ctx)
	defer w.end()
	return c.await(ctx, func() error { return f(ctx) })
}

// watch measures how long a call has waited for an answer of the target.
type watch struct {
	silent, stalled *time.Timer // report the target, and give up the call
	cancel          context.CancelCauseFunc
}

// watch begins to wait for an answer. If there is none within a minute, the returned context ends,
// with ErrStalled as its cause.
func (c *Calls) watch(ctx context.Context) (context.Context, *watch) {
	ctx, cancel := context.WithCancelCause(ctx)
	return ctx, &watch{
		time.AfterFunc(silence, c.report), time.AfterFunc(timeout, func() { cancel(ErrStalled) }), cancel,
	}
}

// renew begins to wait for the next answer.
func (w *watch) renew() {
	w.silent.Reset(silence)
	w.stalled.Reset(timeout)
}

// pause stops the timers until renew is called, because no answer is expected.
func (w *watch) pause() {
	w.silent.Stop()
	w.stalled.Stop()
}

// end stops the timers and ends the context of the call.
func (w *watch) end() {
	w.pause()
	w.cancel(nil)
}
