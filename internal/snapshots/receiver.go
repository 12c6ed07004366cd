package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Disk stores staged engines beside the engine in use. A staged engine has the data of a received
// snapshot, and is identified by the snapshot's index in the raft log.
type Disk interface {
	// OpenStaged creates an empty staged engine. The engine calls fatal after an error from which
	// it cannot recover.
	OpenStaged(index uint64, fatal func(error)) (engine.Engine, error)
	// SyncStaged makes the directory of a staged engine durable.
	SyncStaged(index uint64) error
	// RemoveStaged removes a staged engine, which must be closed.
	RemoveStaged(index uint64) error
	// SwitchToStaged makes a staged engine the one that the next start opens. remove removes the
	// engine that was in use before.
	SwitchToStaged(index uint64) (remove func() error, err error)
}

// maxStaged is the largest number of staged engines: one for a snapshot that raft has accepted but
// that is not installed yet, and one for a newer snapshot.
const maxStaged = 2

// ErrRefused says that this member has refused a snapshot. Its own data is unchanged.
var ErrRefused = errors.New("a snapshot is refused")

// Consensus decides whether a snapshot is accepted. *consensus.Node implements it.
type Consensus interface {
	Step(ctx context.Context, m *raftpb.Message) error
	Matches(done func(matches map[uint64]uint64, err error))
	Status() consensus.Status
}

// ReceiverConfig configures a Receiver.
type ReceiverConfig struct {
	Logger    *zap.Logger
	MemberID  uint64 // the ID of this member
	State     *state.State
	Engine    *engine.Swappable
	Disk      Disk
	Consensus Consensus

	// AdmitSnapshot returns an error if writing more bytes of a snapshot would fill the disk. total
	// is how many bytes the snapshot needs in all.
	AdmitSnapshot func(more, total int64) error

	// Fetcher is nil unless the engine opens the files of another member. FindURLs returns the peer
	// URLs that the cluster has stored for a member. IsRepairing reports whether a repair may use
	// the fetched files.
	Fetcher     *Fetcher
	FindURLs    func(id uint64) []string
	IsRepairing func() bool

	// Work grows during an import, see Reporter. It may be nil.
	Work *atomic.Int64

	// Fatal is called after an error from which an engine cannot recover.
	Fatal func(error)
}

// Receiver receives snapshots from other members. It first imports a snapshot into a new engine,
// the staged engine. When raft has accepted the snapshot and the log has recorded it, the staged
// engine replaces the engine in use.
type Receiver struct {
	ReceiverConfig

	// slot is a semaphore with capacity 1, so snapshots are received one at a time. Stop takes it
	// and never returns it.
	slot chan struct{}

	ctx    context.Context // ends when Stop is called
	cancel context.CancelFunc

	// refused counts snapshots that could not be staged.
	refused atomic.Uint64

	offerFailures offerFailures

	// lastFetch is the end of the last fetch or the start of this member, in Unix nanoseconds. It
	// is 0 once the leftovers of that fetch are removed.
	lastFetch atomic.Int64

	mu struct {
		sync.Mutex
		engines map[uint64]engine.Engine // the staged engines, by the index of their snapshot

		// adopted is the index of the newest snapshot that was installed or is being installed. The
		// applied index reaches it only later. Until then, adopted keeps the same snapshot from
		// being staged again.
		adopted uint64
	}
}

// NewReceiver returns a receiver. The caller must also call Run, which discards obsolete snapshots.
func NewReceiver(c ReceiverConfig) *Receiver {
	r := &Receiver{ReceiverConfig: c, slot: make(chan struct{}, 1)}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	r.mu.engines = map[uint64]engine.Engine{}
	r.Work = cmp.Or(r.Work, new(atomic.Int64))
	r.lastFetch.Store(time.Now().UnixNano())
	return r
}

// Refused returns how many snapshots were refused.
func (r *Receiver) Refused() uint64 { return r.refused.Load() }

// discardInterval is how often Run looks for obsolete snapshots.
const discardInterval = time.Second

// Run removes staged engines that can no longer be installed, because the member has applied later
// log entries, and the files of transfers that have not resumed. It returns when ctx ends.
func (r *Receiver) Run(ctx context.Context) error {
	deadline.Every(ctx, discardInterval, func(now time.Time) {
		r.discardStale(r.State.AppliedIndex())
		r.discardLeftovers(now)
	})
	return nil
}

// Stop ends the receiver for good. It waits until no snapshot is being received, and closes the
// staged engines. The next start installs or removes them.
func (r *Receiver) Stop() error {
	// Canceling interrupts an import in progress, whose Receive then frees the slot.
	r.cancel()
	r.slot <- struct{}{}

	r.mu.Lock()
	defer r.mu.Unlock()
	var errs []error
	for _, eng := range r.mu.engines {
		errs = append(errs, eng.Close())
	}
	clear(r.mu.engines)
	return errors.Join(errs...)
}

// needsSnapshot reports whether the snapshot of an index is not staged yet, and is newer than any
// snapshot that was installed or is being installed.
func (r *Receiver) needsSnapshot(index uint64) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return index > r.mu.adopted && r.mu.engines[index] == nil
}

// takeForInstall removes the staged engine of an index from the receiver and returns it, nil if
// there is none. The caller then makes it the engine in use.
func (r *Receiver) takeForInstall(index uint64) engine.Engine {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.adopted = index
	eng := r.mu.engines[index]
	delete(r.mu.engines, index)
	return eng
}

func (r *Receiver) countStaged() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.mu.engines)
}

func (r *Receiver) addStaged(index uint64, eng engine.Engine) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.engines[index] = eng
}

// takeStaged removes the staged engine of an index from the receiver and returns it, nil if there
// is none. The caller must close it.
func (r *Receiver) takeStaged(index uint64) engine.Engine {
	r.mu.Lock()
	defer r.mu.Unlock()
	eng := r.mu.engines[index]
	delete(r.mu.engines, index)
	return eng
}

// discardStale removes the staged engines whose snapshots are not newer than the data in use.
// applied is the index of the last entry that the member has applied.
func (r *Receiver) discardStale(applied uint64) {
	r.mu.Lock()
	var stale []uint64
	for index := range r.mu.engines {
		if index <= applied {
			stale = append(stale, index)
		}
	}
	r.mu.Unlock()

	for _, index := range stale {
		r.discardStaged(index)
	}
}

// discardStaged closes the staged engine of an index and removes its files. It does nothing if
// there is none.
func (r *Receiver) discardStaged(index uint64) {
	eng := r.takeStaged(index)
	if eng == nil {
		return
	}
	if err := errors.Join(eng.Close(), r.Disk.RemoveStaged(index)); err != nil {
		r.Logger.Warn("could not remove an obsolete snapshot; the next start removes it",
			zap.Uint64("snapshot-index", index), zap.Error(err))
	}
}

// Receive processes a snapshot message m, whose data is in the file at path. It imports the data
// into a staged engine, and then passes the message to raft, which accepts or rejects the snapshot.
// If raft rejects it, Receive removes the staged engine. If raft accepts it, the applier calls
// Install later. A snapshot that the member does not need is not imported.
func (r *Receiver) Receive(ctx context.Context, m *raftpb.Message, path string) error {
	meta := m.GetSnapshot().GetMetadata()
	if m.GetTo() != r.MemberID {
		return fmt.Errorf("%w: it is for member %x", ErrRefused, m.GetTo())
	}

	// Only one snapshot is processed at a time.
	select {
	case r.slot <- struct{}{}:
	case <-r.ctx.Done():
		return consensus.ErrStopped
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-r.slot }()

	// The select may have taken the slot although Stop has begun.
	if r.ctx.Err() != nil {
		return consensus.ErrStopped
	}

	// Remove the staged engines that the applier has overtaken, so that they do not count towards
	// maxStaged.
	applied := r.State.AppliedIndex()
	r.discardStale(applied)
	index := meta.GetIndex()

	// Import the snapshot only if it is ahead of the applied entries, is newer than any snapshot
	// being installed, and is not staged yet. Otherwise its message still goes to raft below, which
	// answers the sender.
	isNew := index > applied && r.needsSnapshot(index)
	if isNew {
		if r.countStaged() >= maxStaged {
			return fmt.Errorf("%w: %d wait to be taken up", ErrRefused, maxStaged)
		}
		eng, err := r.stageSnapshot(m, path)
		if err != nil {
			r.refused.Add(1)
			r.Logger.Warn("refused a snapshot from another member; the data of this member is unchanged",
				zap.Stringer("remote-peer-id", types.ID(m.GetFrom())), zap.Uint64("snapshot-index", index),
				zap.Error(err))
			return err
		}
		r.addStaged(index, eng)
	}

	// Raft gets the message only now, because the snapshot must be durable before raft accepts it.
	if err := r.Consensus.Step(ctx, m); err != nil {
		if isNew { // an engine that an earlier call has staged may still be installed, so it stays
			r.discardStaged(index)
		}
		return err
	}

	// Raft decides on the queued message even if the sender's request ends now. So the wait for
	// that decision uses r.ctx, which only Stop ends.
	return r.discardIfRejected(r.ctx, index)
}

// discardIfRejected waits until raft has processed the message of a snapshot, and removes the
// staged engine if raft has rejected the snapshot, for example because its sender no longer leads.
// The caller must have queued the message with Step. Raft does not report its decision. But if it
// has accepted the snapshot, its commit index is at least the snapshot's index.
func (r *Receiver) discardIfRejected(ctx context.Context, index uint64) error {
	// Wait for two turns of the consensus loop. A turn processes the queued messages, then answers
	// Matches, and only then publishes the status. So the first answer shows that raft has the
	// message, and the second one that Status has the resulting commit index.
	for range 2 {
		turned := make(chan error, 1)
		// Matches is called only to wait: the loop calls the function in its next turn.
		r.Consensus.Matches(func(_ map[uint64]uint64, err error) { turned <- err })
		select {
		case err := <-turned:
			if err != nil {
				return err // it is unknown whether raft has accepted the snapshot; the next start finds out
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	if isRejected := r.Consensus.Status().Commit < index; isRejected {
		r.discardStaged(index)
	}
	return nil
}

// stageSnapshot imports the file of a snapshot into a staged engine. Meanwhile it verifies the file
// against the checksum in its message. A wrong checksum ends the import, and explains its error.
func (r *Receiver) stageSnapshot(m *raftpb.Message, path string) (engine.Engine, error) {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	verified := make(chan error, 1)
	go func() {
		err := verifyChecksum(ctx, m.GetSnapshot().GetData(), path)
		if err != nil {
			cancel()
		}
		verified <- err
	}()

	awaitChecksum := sync.OnceValue(func() error { return <-verified })
	if offer, err := readOffer(path); offer != nil || err != nil {
		if err := cmp.Or(awaitChecksum(), err); err != nil {
			return nil, err
		}
		return r.stageOffer(ctx, m, offer)
	}
	eng, err := r.importSnapshot(ctx, m.GetSnapshot().GetMetadata(), path, awaitChecksum)
	return eng, cmp.Or(awaitChecksum(), err)
}

// verifyChecksum returns an error if the SHA-256 of a file differs from the checksum in its
// message. data is the field Data of the message. A message from a member of etcd has no checksum.
// Then verifyChecksum returns nil, and only the import checks the file.
func verifyChecksum(ctx context.Context, data []byte, path string) error {
	want, found, err := etcdfile.DecodeChecksum(data)
	if err != nil || !found {
		return err
	}
	got, err := fileSHA256(ctx, path)
	if err == nil && got != want {
		err = fmt.Errorf("%w: its SHA-256 is %x, its message says %x; it was damaged on its way", ErrRefused, got, want)
	}
	return err
}

// verifyContents returns ErrRefused unless the database of a snapshot, described by c, agrees with
// the metadata in its message. Both must have the same index, term, voters and learners. The
// database must also have at least one member.
func verifyContents(meta *raftpb.SnapshotMetadata, c *etcdfile.Contents) error {
	switch {
	case c.Index != meta.GetIndex(), c.Term != meta.GetTerm():
		return fmt.Errorf("%w: its message says index %d of term %d, its database %d of %d", ErrRefused,
			meta.GetIndex(), meta.GetTerm(), c.Index, c.Term)
	case c.Members == 0:
		return fmt.Errorf("%w: it knows no member", ErrRefused)
	case !sameIDs(meta.GetConfState().GetVoters(), c.Conf.GetVoters()),
		!sameIDs(meta.GetConfState().GetLearners(), c.Conf.GetLearners()):
		return fmt.Errorf("%w: its message says voters %x and learners %x, its database has voters %x and learners %x",
			ErrRefused, meta.GetConfState().GetVoters(), meta.GetConfState().GetLearners(),
			c.Conf.GetVoters(), c.Conf.GetLearners())
	}
	return nil
}

// sameIDs reports whether a and b have the same IDs, in any order.
func sameIDs(a, b []uint64) bool {
	return slices.Equal(slices.Sorted(slices.Values(a)), slices.Sorted(slices.Values(b)))
}

// importSnapshot imports the database file of a snapshot into a new staged engine, and checks the
// contents. meta comes from the message of the snapshot. After an error, importSnapshot removes the
// engine. It makes the engine durable only if awaitChecksum returns nil.
func (r *Receiver) importSnapshot(
	ctx context.Context, meta *raftpb.SnapshotMetadata, path string, awaitChecksum func() error,
) (engine.Engine, error) {
	begun, index := time.Now(), meta.GetIndex()

	file, err := etcdfile.Open(ctx, path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = file.Close() }() // it is only read

	// The engine will take about the size of the file. The file is already on the disk, so the
	// snapshot needs twice that size in all.
	engineBytes, totalBytes := file.Size(), 2*file.Size()
	if err := r.AdmitSnapshot(engineBytes, totalBytes); err != nil {
		return nil, err
	}
	r.Logger.Info("applying snapshot of another member: reading it", zap.Uint64("snapshot-index", index),
		zap.Int64("bytes", file.Size()))

	eng, err := r.Disk.OpenStaged(index, r.Fatal)
	if err != nil {
		return nil, err
	}
	removeEngine := func() error { return errors.Join(eng.Close(), r.Disk.RemoveStaged(index)) }

	lastLog := begun
	contents, err := file.Import(ctx, eng, etcdfile.ImportOptions{
		Position: &state.Applied{Index: index, Term: meta.GetTerm(), ConfState: meta.GetConfState()},
		Progress: func(bytes int64) {
			r.Work.Add(1)
			if time.Since(lastLog) >= datadir.ProgressLogInterval {
				lastLog = time.Now()
				r.Logger.Info("reading a snapshot of another member",
					zap.Int64("bytes", bytes), zap.Int64("of", file.Size()), zap.Duration("took", lastLog.Sub(begun)))
			}
		},
	})
	if err != nil {
		return nil, errors.Join(err, removeEngine())
	}

	if err := cmp.Or(awaitChecksum(), verifyContents(meta, contents)); err != nil {
		return nil, errors.Join(err, removeEngine())
	}
	if err := r.Disk.SyncStaged(index); err != nil {
		return nil, errors.Join(err, removeEngine())
	}

	r.Logger.Info("received a snapshot of another member",
		append(datadir.ContentFields(contents), zap.Duration("took", time.Since(begun)))...)
	return eng, nil
}

// Install replaces the engine in use with the staged engine of a snapshot. The applier calls it
// when the log has recorded the snapshot, before it applies later entries.
func (r *Receiver) Install(b consensus.Batch) error {
	index := b.Snapshot.GetIndex()
	eng := r.takeForInstall(index)
	if eng == nil {
		return fmt.Errorf("the log says that a snapshot at index %d takes the engine's place, but there is none", index)
	}

	return r.switchTo(index, eng)
}

// InstallCopy replaces the engine in use with a new one, which fill brings to an index and makes
// durable. After a crash before the switch, the applier reaches the index again.
func (r *Receiver) InstallCopy(index uint64, fill func(engine.Engine) error) error {
	select {
	case r.slot <- struct{}{}:
	case <-r.ctx.Done():
		return consensus.ErrStopped
	}
	// A late snapshot at the same index has the same data. None is staged from now on.
	eng := r.takeForInstall(index)
	<-r.slot
	if eng != nil {
		return r.switchTo(index, eng)
	}

	eng, err := r.Disk.OpenStaged(index, r.Fatal)
	if err != nil {
		return err
	}
	if err = fill(eng); err == nil {
		err = r.Disk.SyncStaged(index)
	}
	if err != nil {
		return errors.Join(err, eng.Close(), r.Disk.RemoveStaged(index))
	}
	return r.switchTo(index, eng)
}

// switchTo makes the staged engine of an index the one in use.
func (r *Receiver) switchTo(index uint64, eng engine.Engine) error {
	// The data directory must name the new engine as the one in use before the files of the
	// previous engine are removed.
	removePrevious, err := r.Disk.SwitchToStaged(index)
	if err != nil {
		return errors.Join(err, eng.Close())
	}

	// Replace returns at once. It closes the previous engine after the last reader has finished,
	// and then calls the function.
	r.Engine.Replace(eng, func(closeErr error) {
		if err := errors.Join(closeErr, removePrevious()); err != nil {
			r.Logger.Warn("could not remove the engine that a snapshot has replaced; the next start removes it",
				zap.Error(err))
		}
	})
	return nil
}
