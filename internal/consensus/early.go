package consensus

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// A committed entry is durable on a majority, so a member may apply it before its own log has it.
// The clients of a member with a slow disk then do not wait for that disk.
//
// raft hands out only the entries that are in the local log. So the core remembers the entries that
// it has passed to the log writer, and queues the committed ones for the applier itself. raft learns
// nothing of that. It hands the entries out later, and the applyQueue skips them. All of raft's
// rules therefore still wait for the disk: acknowledgements, votes, and the limits of a leader.
//
// A restart replays the log on top of the engine, so no file may get ahead of the log. The
// LogBarrier holds such writes back.

// maxUnwrittenBytes bounds the entries that wait for the log while a member applies early. Beyond
// it the member applies only written entries, so it lags and forwards its clients' requests. The
// bound is about what the slowest rented volumes write within an election timeout.
const maxUnwrittenBytes = 16 << 20

// unwrittenEntries has the entries that the log writer has got and has not completed. The loop owns
// it.
type unwrittenEntries struct {
	// writes has the entries of each MsgStorageAppend, oldest first. A write replaces the entries of
	// earlier ones from its first index on.
	writes [][]*raftpb.Entry
	bytes  uint64 // of writes, as entrySize counts
}

func sizeOfEntries(ents []*raftpb.Entry) uint64 {
	return payloadSize(ents) + entryOverhead*uint64(len(ents))
}

// addWrite records the entries of a MsgStorageAppend that goes to the log writer.
func (u *unwrittenEntries) addWrite(ents []*raftpb.Entry) {
	if len(ents) > 0 {
		u.writes = append(u.writes, ents)
		u.bytes += sizeOfEntries(ents)
	}
}

// completeWrite undoes addWrite for the oldest write, which has these entries.
func (u *unwrittenEntries) completeWrite(ents []*raftpb.Entry) {
	if len(ents) > 0 {
		u.writes[0] = nil // so that the entries can be freed
		u.writes = u.writes[1:]
		u.bytes -= sizeOfEntries(ents)
	}
}

// untouchedIndex returns the index up to which no write changes the log. The log can hold the right
// entries beyond that index, and still lose them to a queued write of an intermediate leader.
func (u *unwrittenEntries) untouchedIndex() uint64 {
	index := uint64(math.MaxUint64)
	for _, ents := range u.writes {
		index = min(index, ents[0].GetIndex()-1)
	}
	return index
}

// entriesBetween returns the entries from first to last, as the log will have them after all writes.
// The log must then reach last. The result is empty if the entry at first is written already.
func (u *unwrittenEntries) entriesBetween(first, last uint64) []*raftpb.Entry {
	// Go from the newest write to older ones. Each supplies the entries that no later one replaces.
	var parts [][]*raftpb.Entry
	for _, ents := range slices.Backward(u.writes) {
		begin := ents[0].GetIndex()
		if begin > last {
			continue
		}
		parts = append(parts, ents[max(first, begin)-begin:last+1-begin])
		if begin <= first {
			slices.Reverse(parts)
			return slices.Concat(parts...)
		}
		last = begin - 1
	}
	return nil
}

// queueUnwrittenEntries queues the committed entries for the applier that are not in the log yet.
// It queues none while other entries wait, which bounds the size of a batch.
func (c *core) queueUnwrittenEntries() {
	q := &c.applyQueue
	if c.barrier == nil || c.commit <= q.queued || len(q.runs) > 0 {
		return
	}

	// An accepted snapshot raises the commit index above entries that were never committed.
	awaitsSnapshot := c.snapshotIndex > q.queued
	isDiskTroubled := c.disk.isStuck || c.disk.full || c.unwritten.bytes > maxUnwrittenBytes
	if awaitsSnapshot || isDiskTroubled {
		return
	}

	// A change of members waits for the disk; see syncBeforeConfChange.
	ents := c.unwritten.entriesBetween(q.queued+1, c.commit)
	if at := slices.IndexFunc(ents, isConfChange); at >= 0 {
		ents = ents[:at]
	}
	if len(ents) > 0 && c.barrier.tryRequire(LastIndex(ents)) {
		c.earlyIndex = LastIndex(ents)
		q.addEntries(ents)
	}
}

// advanceBarrier tells the barrier how far the log has the entries that were queued early.
func (c *core) advanceBarrier() {
	if c.earlyIndex == 0 {
		return
	}
	logged := min(c.unwritten.untouchedIndex(), c.earlyIndex)
	c.barrier.advance(logged)
	if logged == c.earlyIndex {
		c.earlyIndex = 0
	}
}

// ErrLogBehind means that the raft log lacks entries that the member has applied.
var ErrLogBehind = errors.New("the raft log lacks entries that this member has applied")

// LogBarrier keeps the files of a member from getting ahead of its raft log. Code that stores
// something about the applied state writes it through Guard. Code that must decide what happens
// if the log lags first takes that state, then calls Wait, and then writes.
//
// The barrier exists before its Node, because the engine is opened first. The zero value is ready
// to use, and a nil barrier never waits. Any goroutine may call its methods.
type LogBarrier struct {
	mu struct {
		sync.Mutex

		// required is the last entry that the applier has got early. The log has the committed
		// entries up to logged for good. Both only grow.
		required, logged uint64

		draining bool  // no further entries are applied early
		failure  error // the log will never advance again

		// changed is closed when logged or failure changes. It is nil while no caller waits.
		changed chan struct{}
	}
}

// Wait returns nil when the log durably has all entries that the applier had got at the call. That
// takes at most two writes of the log. It returns ErrLogBehind if the log has failed, or if ctx
// ends first.
func (b *LogBarrier) Wait(ctx context.Context) error {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()

	for required := b.mu.required; b.mu.logged < required; {
		if err := errors.Join(b.mu.failure, ctx.Err()); err != nil {
			return fmt.Errorf("%w: %w", ErrLogBehind, err)
		}
		if b.mu.changed == nil {
			b.mu.changed = make(chan struct{})
		}
		changed := b.mu.changed

		b.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		b.mu.Lock()
	}
	return nil
}

// AwaitLog is Wait without a deadline.
func (b *LogBarrier) AwaitLog() error { return b.Wait(context.Background()) }

// Guard returns a file system whose writes first call Wait with ctx.
func (b *LogBarrier) Guard(ctx context.Context, fsys files.System) files.System {
	return files.Gated(fsys, func() error { return b.Wait(ctx) })
}

// Drain makes the member apply only written entries from now on, and then waits like Wait. After a
// success, no call of Wait blocks any more.
func (b *LogBarrier) Drain(ctx context.Context) error {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	b.mu.draining = true
	b.mu.Unlock()
	return b.Wait(ctx)
}

// tryRequire records that the applier gets the entries up to index early. It returns false and does
// nothing after Drain.
func (b *LogBarrier) tryRequire(index uint64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.mu.draining {
		b.mu.required = index
	}
	return !b.mu.draining
}

// advance records that the log has the committed entries up to an index.
func (b *LogBarrier) advance(logged uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if logged > b.mu.logged {
		b.mu.logged = logged
		b.wakeLocked()
	}
}

// end ends all waits after the log writer has exited. Without a failure, it has written everything.
func (b *LogBarrier) end(failure error) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.mu.failure = failure; failure == nil {
		b.mu.logged = b.mu.required
	}
	b.wakeLocked()
}

func (b *LogBarrier) wakeLocked() {
	if b.mu.changed != nil {
		close(b.mu.changed)
		b.mu.changed = nil
	}
}
