package server

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/files"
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
	return &lifecycle{
		lg:         lg,
		ready:      make(chan struct{}),
		done:       make(chan struct{}),
		stopping:   make(chan struct{}),
		failure:    make(chan error, 1),
		background: newGroup(),
		core:       newGroup(),
	}
}

// startPart runs one part of the member in a goroutine. If the part returns an error or panics, the
// member stops, but not the program that embeds it.
func (l *lifecycle) startPart(g *group, name string, run func(context.Context) error) {
	g.Go(func() {
		defer func() {
			if p := recover(); p != nil {
				l.lg.Error("a part of the member has panicked", zap.String("part", name), zap.Any("panic", p),
					zap.Stack("stack"))
				l.fail(fmt.Errorf("%s: panic: %v", name, p))
			}
		}()
		if err := run(g.ctx); err != nil {
			l.fail(fmt.Errorf("%s: %w", name, err))
		}
	})
}

// startBackground is startPart in the group background.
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
func (l *lifecycle) supervise(shutdown func(failed bool)) {
	defer close(l.done)
	select {
	case l.err = <-l.failure:
		if errors.Is(l.err, start.ErrForceRequested) {
			l.lg.Warn("stopping, so that the next start forces a new cluster", zap.Error(l.err))
		} else {
			l.lg.Error("a part of the member has failed; stopping", zap.Error(l.err))
		}
		l.beginStop()
		shutdown(true)
	case <-l.stopping:
		shutdown(false)
		select {
		case l.err = <-l.failure: // it occurred during the shutdown
		default:
		}
	}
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

// failedStopTimeout is how long a failed member waits for its requests in flight, and then for each
// group of goroutines. A member that is told to stop waits longer: the requests have
// requestTimeout, and the goroutines have no timeout.
const failedStopTimeout = time.Second

// shutdown stops the member: it ends the requests and the goroutines, disconnects from the other
// members, and closes the audit log and the data files. failed says that a part of the member has
// failed. If a goroutine then does not end in time, it may still use the data files. So shutdown
// leaves the files open, and closeLate closes them later.
func (m *Member) shutdown(failed bool) {
	m.lg.Info("closing etcd server", zap.String("name", m.cfg.Name), zap.String("data-dir", m.cfg.DataDir))

	allEnded := true
	if failed {
		allEnded = m.stopAfterFailure()
	} else {
		m.stopInOrder()
	}
	if !allEnded {
		m.lg.Error(
			"a part of the member does not stop; the files of the member stay open until it stops or the process ends",
			zap.String("data-dir", m.cfg.DataDir))
		m.life.lateClose.Go(m.closeLate) // closes the files when the goroutines have ended
		m.disconnectPeers()
		m.closeAudit(failed)
		return
	}

	m.disconnectPeers()
	m.closeAudit(failed)
	if err := m.close(); err != nil {
		m.life.fail(err)
	}
	m.lg.Info("closed etcd server", zap.String("name", m.cfg.Name), zap.String("data-dir", m.cfg.DataDir))
}

// stopInOrder ends the requests and the goroutines of a member that has not failed, and writes
// everything that is only in memory.
func (m *Member) stopInOrder() {
	// Record the remaining times of the leases and transfer leadership first. Clients that do not
	// end their requests would otherwise leave the cluster with a leader that is stopping.
	m.lessor.CheckpointAll()
	m.serving.operator.ResignLeadership()

	m.drainClients(m.settings.requestTimeout)
	if m.requests.role.IsLeader() {
		m.serving.operator.ResignLeadership() // the first attempt has failed, or this member was elected again
	}

	m.requests.halt() // ends all waiting requests
	m.stopPartsAndSave()
}

// stopAfterFailure ends the requests and the goroutines of a member that has failed. The member's
// state may be wrong, so stopAfterFailure writes nothing and waits only for a short time. It
// reports whether all goroutines have ended.
func (m *Member) stopAfterFailure() (allEnded bool) {
	m.requests.halt() // ends all waiting requests
	m.drainClients(failedStopTimeout)

	// The background parts stop first, because they use consensus and the applier.
	return m.life.background.stopWithin(failedStopTimeout) && m.life.core.stopWithin(failedStopTimeout)
}

// drainClients refuses new requests of clients, and waits for those in flight. It cuts them off
// after timeout.
func (m *Member) drainClients(timeout time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	m.serving.responseBudget.Stop()
	if err := m.frontend.shutdownClients(ctx); err != nil {
		m.lg.Warn("some requests were cut off", zap.Error(err))
	}
}

// stopPartsAndSave stops the goroutines of a member that has not failed, and writes everything that
// is only in memory.
func (m *Member) stopPartsAndSave() {
	m.life.background.stop()
	if err := m.flusher.Flush(); err != nil {
		m.life.fail(err)
	}

	// The applier must have ended before archiveRest runs.
	m.life.core.stop()
	m.archiving.archiveRest()
	m.history.saveWriters()
	if m.keyIndex != nil {
		m.keyIndex.Write()
	}
}

// closeLate closes the files of a failed member after shutdown has given up waiting for its
// goroutines. It waits for them without a timeout. The files must be closed because the program
// that embeds the member may continue, and an open engine would retry its writes for ever.
func (m *Member) closeLate() {
	m.life.background.stop()
	m.life.core.stop()
	if err := m.close(); err != nil {
		m.lg.Warn("could not close the files of a member that has failed", zap.String("data-dir", m.cfg.DataDir),
			zap.Error(err))
	}
}

// disconnectPeers closes all connections with other members, and the engines of snapshots that were
// received but not installed.
func (m *Member) disconnectPeers() {
	m.peering.stopTransport()
	m.frontend.shutdownPeers()
	if err := m.peering.close(); err != nil {
		m.lg.Warn("could not close a snapshot that was received", zap.Error(err))
	}
}

// close closes the raft log, the engine, the spool of the backup and the data directory. It also
// runs after Open has failed halfway, so it skips the parts that were never opened.
func (m *Member) close() error {
	var errs []error
	if m.log != nil { // nil once consensus runs, which closes the log itself
		errs = append(errs, m.log.Close())
	}
	if m.storage != nil {
		errs = append(errs, m.storage.close())
	}
	if m.archiving != nil {
		errs = append(errs, m.archiving.close())
	}
	if m.disk != nil {
		errs = append(errs, m.disk.Close())
	}
	return errors.Join(errs...)
}

// abortOpen closes everything that Open had opened before it failed.
func (m *Member) abortOpen() error {
	m.life.background.stop()
	m.life.core.stop()
	if m.peering != nil {
		m.peering.stopTransport()
	}
	m.closeAudit(true)
	return errors.Join(m.frontend.close(), m.close())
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
