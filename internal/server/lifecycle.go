package server

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// lifecycle starts and stops the goroutines of a member.
type lifecycle struct {
	lg *zap.Logger

	// ready is closed when the member serves clients. done is closed when it has stopped.
	ready, done chan struct{}

	// stopping is closed when the member begins to stop. It still answers requests in flight then.
	stopping chan struct{}

	stopOnce sync.Once // closes stopping

	// logWaits ends soon after the member has begun to stop. It bounds the waits of jobs for the raft
	// log, so that a log that hangs does not block the stop.
	logWaits    context.Context
	endLogWaits context.CancelFunc

	// reopens is true if beginReopen has closed stopping.
	reopens atomic.Bool

	// failure buffers the first error that stops the member. supervise receives it.
	failure chan error

	// err is the result of Err. Only supervise writes it, before it closes done.
	err error

	// started is set when startParts begins to start the goroutines.
	started atomic.Bool

	// background and core hold the goroutines of the parts. core has consensus and the applier, and
	// stops after background.
	background, core group

	// lateClose runs closeLate, which may end after done is closed.
	lateClose sync.WaitGroup
}

func newLifecycle(lg *zap.Logger) *lifecycle {
	logWaits, endLogWaits := context.WithCancel(context.Background())
	return &lifecycle{
		logWaits:    logWaits,
		endLogWaits: endLogWaits,
		lg:          lg,
		ready:       make(chan struct{}),
		done:        make(chan struct{}),
		stopping:    make(chan struct{}),
		failure:     make(chan error, 1),
		background:  newGroup(),
		core:        newGroup(),
	}
}

// guardFiles returns the file system for jobs that store something about the applied state.
func (l *lifecycle) guardFiles(d disk) files.System {
	return d.LogBarrier().Guard(l.logWaits, d.FileSystem())
}

// runPart runs one part of the member. If the part returns an error or panics, the member stops,
// but not the program that embeds it.
func (l *lifecycle) runPart(ctx context.Context, name string, run func(context.Context) error) {
	defer func() {
		if p := recover(); p != nil {
			l.lg.Error("a part of the member has panicked", zap.String("part", name), zap.Any("panic", p),
				zap.Stack("stack"))
			l.fail(fmt.Errorf("%s: panic: %v", name, p))
		}
	}()
	if err := run(ctx); err != nil {
		l.fail(fmt.Errorf("%s: %w", name, err))
	}
}

// startPart calls runPart in a goroutine of a group.
func (l *lifecycle) startPart(g *group, name string, run func(context.Context) error) {
	g.Go(func() { l.runPart(g.ctx, name, run) })
}

// startBackground is startPart in the group background. The job's errors begin with name, so name
// says what the job does, as in "expire leases".
func (l *lifecycle) startBackground(name string, run func(context.Context) error) {
	l.startPart(&l.background, name, run)
}

// startCore is startPart in the group core.
func (l *lifecycle) startCore(name string, run func(context.Context) error) {
	l.startPart(&l.core, name, run)
}

// fail stops the member because of an error, which Err then returns. If the member has failed
// before, fail does nothing.
func (l *lifecycle) fail(err error) {
	select {
	case l.failure <- err:
	default:
	}
}

// supervise waits until a part fails or beginStop is called, and then calls shutdown. It closes
// l.done when shutdown has returned. l.err then has the failure, if a part has reported one.
//
// explain gets a failure first, and returns the error to report. shutdown reports whether it has
// closed the files.
func (l *lifecycle) supervise(explain func(error) error, shutdown func(failed bool) (isClosed bool)) {
	defer close(l.done)
	select {
	case failure := <-l.failure:
		l.err = explain(failure)
		if errors.Is(l.err, start.ErrForceRequested) {
			l.lg.Warn("stopping, so that the next start forces a new cluster", zap.Error(l.err))
		} else {
			l.lg.Error("a part of the member has failed; stopping", zap.Error(l.err))
		}
		l.beginStop()
		shutdown(true)
	case <-l.stopping:
		isClosed := shutdown(false)
		select {
		case l.err = <-l.failure: // it occurred during the shutdown
		default:
		}

		// A damaged engine may fail to close, but the next start does not open it.
		if l.reopens.Load() && isClosed {
			l.err = errors.Join(selfrepair.ErrReopen, l.err)
		} else if l.reopens.Load() {
			l.err = errors.Join(selfrepair.ErrDue, l.err)
		}
	}
}

// beginReopen is beginStop for a member that its program must open again.
func (l *lifecycle) beginReopen() {
	l.stopOnce.Do(func() {
		l.reopens.Store(true)
		close(l.stopping)
	})
}

// beginStop closes stopping, and does not wait. It may be called more than once.
func (l *lifecycle) beginStop() {
	l.stopOnce.Do(func() { close(l.stopping) })
}

// stop is beginStop, and waits until the member has stopped or ctx ends.
func (l *lifecycle) stop(ctx context.Context) error {
	l.beginStop()
	select {
	case <-l.done:
		return l.err
	case <-ctx.Done():
		return fmt.Errorf("stop the member: %w", ctx.Err())
	}
}

// group is a set of goroutines that are stopped together.
type group struct {
	sync.WaitGroup
	ctx    context.Context
	cancel context.CancelFunc
}

func newGroup() group {
	ctx, cancel := context.WithCancel(context.Background())
	return group{ctx: ctx, cancel: cancel}
}

func (g *group) stop() {
	g.cancel()
	g.Wait()
}

// stopWithin cancels the group's goroutines, waits at most timeout for them, and reports whether
// all have ended. It is used after a member has failed, when a goroutine may hang, for example in a
// failed engine.
func (g *group) stopWithin(timeout time.Duration) bool {
	g.cancel()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		g.Wait()
	}()

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-ended:
		return true
	case <-timer.C:
		return false
	}
}

// StartError is the error of Open if an operator can correct its cause. Its text is the text of
// Err.
type StartError struct {
	Part StartPart
	Err  error
}

// StartPart is the part that an operator has to correct.
type StartPart int

const (
	// PartListeners is the addresses to listen at.
	PartListeners StartPart = iota + 1

	// PartCertificates is the certificates, keys and authorities for TLS.
	PartCertificates

	// PartData is the data directory and its files.
	PartData
)

// Error implements error.
func (e *StartError) Error() string { return e.Err.Error() }

// Unwrap returns Err.
func (e *StartError) Unwrap() error { return e.Err }

// asStartError returns err as the StartError of a part, nil for nil.
func asStartError(part StartPart, err error) error {
	if err == nil {
		return nil
	}
	return &StartError{part, err}
}

// asDataError wraps err in a StartError with PartData if it is a known error of the data directory
// or the raft log. It returns other errors unchanged.
func asDataError(err error) error {
	for _, known := range []error{
		datadir.ErrForeign, datadir.ErrMismatch, datadir.ErrRunning, files.ErrNoRoom,
		wal.ErrCorrupt, wal.ErrExists, wal.ErrLocked, wal.ErrNoCheckpoint, wal.ErrOccupied,
	} {
		if errors.Is(err, known) {
			return asStartError(PartData, err)
		}
	}
	return err
}
