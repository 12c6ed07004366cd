package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// removeBatch is the number of revisions that a step of compaction removes. It is small, so that
// crashes come between two steps.
const removeBatch = 20

// applyBatch applies a batch and passes on its results, in the order of internal/server's applier.
func (m *simMember) applyBatch(b consensus.Batch) {
	w := m.world
	if b.Snapshot != nil {
		m.installSnapshot(b)
		return
	}
	entries, err := decodeEntries(b.Entries)
	if err != nil {
		m.reportFailure("read entries", err)
		return
	}
	for _, e := range b.Entries {
		w.log.CheckApply(&m.who, e, w.now)
	}
	if w.options.bugs.reorder {
		swapRequests(entries)
	}
	if m.checkLogged() != nil {
		w.result.Early++
	}
	m.unflushed += len(entries)
	m.applyTurn(b, entries)
}

// applyTurn applies as many entries of a batch as one turn takes, and the others a little later.
func (m *simMember) applyTurn(b consensus.Batch, entries []state.Entry) {
	w := m.world
	turn, err := m.state.Apply(entries)
	if err != nil {
		m.reportFailure("apply", err)
		return
	}
	if m.volume.ProcessEnded() {
		return // the process ended in a flush that ran at the same time
	}
	m.expiry.ApplyChanges(turn.LeaseChanges, m.now())
	w.checkApplied(m, turn)
	m.revision = turn.View.KV.CurrentRevision()
	m.publishEvents(turn.Events, m.revision)
	if turn.AppliedEntries == len(entries) {
		m.node.BatchApplied(b, turn.ConfChanges)
	}
	for _, o := range turn.Outcomes {
		m.endRequest(o.ID, o.Result, nil)
	}
	m.indexApplied(turn.View.Applied.Index)
	if w.options.bugs.bitRot && m == w.members[0] {
		m.corruptEngine()
	}
	w.checkContents(m)
	if turn.AppliedEntries < len(entries) {
		m.applying = true
		m.afterFunc(w.randomDuration(0, 100*time.Microsecond), func() {
			m.applying = false
			m.applyTurn(b, entries[turn.AppliedEntries:])
		})
		return
	}
	m.removeCompacted()
	if m.unflushed >= w.scenario.flushEvery {
		m.flush()
	}
}

// decodeEntries decodes the entries of the log as internal/server does.
func decodeEntries(in []*raftpb.Entry) ([]state.Entry, error) {
	out := make([]state.Entry, len(in))
	for i, e := range in {
		var err error
		if out[i], err = state.NewEntry(e.GetIndex(), e.GetTerm(), e.GetType(), e.GetData()); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// swapRequests swaps the requests of the first two entries of a turn.
func swapRequests(entries []state.Entry) {
	if len(entries) >= 2 && entries[0].ConfChange == nil && entries[1].ConfChange == nil {
		entries[0].Data, entries[1].Data = entries[1].Data, entries[0].Data
	}
}

// corruptEngine changes data in the engine.
func (m *simMember) corruptEngine() {
	var b engine.Batch
	b.Put(engine.TableKey(engine.TableCluster, []byte("rot")), nil)
	m.checkStep(m.eng.Commit(&b))
}

// publishEvents hands events to watchers and has the hub dispatch them.
func (m *simMember) publishEvents(events []watch.Event, current int64) {
	m.hub.Publish(events, current)
	if err := m.hub.Run(&oneRound{}); err != nil {
		m.reportFailure("dispatch to its watchers", err)
	}
}

// indexApplied calls the functions that wait for an index up to the given one.
func (m *simMember) indexApplied(index uint64) {
	waits := m.waits
	m.waits = nil
	for _, x := range waits {
		if x.index <= index {
			x.done()
		} else {
			m.waits = append(m.waits, x)
		}
	}
}

// whenApplied calls done when index is applied.
func (m *simMember) whenApplied(index uint64, done func()) {
	if m.state.Applied().Index >= index {
		done()
		return
	}
	m.waits = append(m.waits, wait{index, done})
}

// removeCompacted carries out a compaction in steps, with pauses between them.
func (m *simMember) removeCompacted() {
	if m.removing || !m.state.RemovalDue() {
		return
	}
	m.removing = true
	m.afterFunc(m.world.randomDuration(time.Millisecond, 10*time.Millisecond), func() {
		m.removing = false
		if _, err := m.state.RemoveCompacted(removeBatch, true); err != nil {
			m.reportFailure("remove what was compacted", err)
			return
		}
		m.world.checkContents(m)
		m.removeCompacted()
	})
}

// history is the state of a member as its watchers read it: the one that it has now.
type history struct{ *simMember }

// ReadEvents implements watch.History.
func (h history) ReadEvents(from, to int64, key, end []byte, fn func(watch.Event) bool) error {
	if h.world.options.bugs.shortHistory {
		whole := fn
		fn = func(e watch.Event) bool { return e.Main%5 == 0 || whole(e) }
	}
	return h.state.ReadEvents(from, to, key, end, fn)
}

// ReadKV implements watch.History.
func (h history) ReadKV(at watch.KVRef) ([]byte, error) { return h.state.ReadKV(at) }

// Revisions implements watch.History.
func (h history) Revisions() (current, compacted int64) { return h.state.Revisions() }

// flush makes the engine durable and then lets the log go below that. Entries are applied in
// between.
func (m *simMember) flush() {
	if m.flushing {
		return
	}
	m.flushing, m.unflushed = true, 0
	m.afterLogged(m.diskDelay(), func() {
		durable, err := m.flushEngine()
		if err != nil {
			m.reportFailure("flush", err)
			return
		}
		m.afterFunc(10*m.diskDelay(), func() {
			m.flushing = false
			m.releaseLog(durable)
		})
	})
}

// flushDuringApply flushes the engine between two batches of one turn, now and then while a flush
// is due.
func (m *simMember) flushDuringApply() error {
	if !m.flushing || m.eng == nil || !m.world.chance(10) || m.checkLogged() != nil {
		return nil
	}
	_, err := m.flushEngine()
	return err
}

func (m *simMember) flushEngine() (state.Applied, error) {
	if err := m.eng.Flush(); err != nil {
		return state.Applied{}, err
	}
	durable, err := state.DurableApplied(m.eng)
	if err == nil {
		m.world.log.RecordFlush(&m.who, durable.Index)
	}
	return durable, err
}

// releaseLog has the log record how far the engine is durable, and release what is not needed any
// more.
func (m *simMember) releaseLog(durable state.Applied) {
	if durable.Index <= m.checkpoint {
		return
	}
	keep := m.world.scenario.keep
	if len(durable.ConfState.GetVoters())+len(durable.ConfState.GetLearners()) == 1 {
		keep = 0
	}
	m.node.Checkpoint(durable.Index, durable.Term, durable.ConfState, keep)
	m.checkpoint = durable.Index
}

// installSnapshot puts the engine of a received snapshot in the place of the one in use.
func (m *simMember) installSnapshot(b consensus.Batch) {
	index := b.Snapshot.GetIndex()
	if err := m.switchEngine(index); err != nil {
		m.reportFailure("install a snapshot", err)
		return
	}
	if _, err := m.state.Reload(); err != nil {
		m.reportFailure("open the state of a snapshot", err)
		return
	}
	m.expiry.ReloadLeases(m.state.LoadedLeases(), m.now())
	if at := m.state.Applied().Index; at != index {
		m.world.reportViolation("failure", "%s has installed a snapshot at index %d that is at %d", m.name, index, at)
		return
	}
	m.world.result.Installs++
	m.world.tracef("%s installs a snapshot at %d", m.name, index)
	m.world.log.RecordFlush(&m.who, index)
	m.revision, _ = m.state.Revisions()
	m.publishEvents(nil, m.revision)
	m.indexApplied(index)
	m.node.BatchApplied(b, nil)
	m.world.checkContents(m)
	m.removeCompacted()
	m.flush()
}

// switchEngine adopts a staged engine. The previous one is closed and removed a little later.
func (m *simMember) switchEngine(index uint64) error {
	staged := m.staged[index]
	if staged == nil {
		return fmt.Errorf("no state was received for the snapshot at index %d", index)
	}
	delete(m.staged, index)
	m.adopted = index
	remove, err := m.dir.SwitchToStaged(index)
	if err != nil {
		return err
	}
	old := replaced{m.eng.Engine, remove}
	m.replaced = append(m.replaced, old)
	m.eng.Engine, m.eng.sum = staged.Engine, staged.sum
	m.afterLogged(m.world.randomDuration(0, 50*m.diskDelay()), func() {
		if err := m.closeReplaced(); err != nil {
			m.reportFailure("remove an engine that a snapshot has replaced", err)
		}
	})
	return nil
}

// replaced is an engine that a snapshot has replaced, and what removes its files.
type replaced struct {
	*memory.Engine
	remove func() error
}

func (m *simMember) closeReplaced() error {
	for _, old := range m.replaced {
		if err := old.Close(); err != nil {
			return err
		}
		if err := old.remove(); err != nil {
			return err
		}
	}
	m.replaced = nil
	return nil
}

// sendSnapshot makes the snapshot that a message speaks of from what is applied now, and sends it,
// as internal/server does with internal/peers.
func (t memberTransport) sendSnapshot(promise *raftpb.Message) {
	w := t.world
	content, err := readContent(t.eng)
	if err != nil {
		t.reportFailure("make a snapshot", err)
		return
	}
	applied := t.state.Applied()
	m := proto.CloneOf(promise)
	m.Snapshot = &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		Index: &applied.Index, Term: &applied.Term, ConfState: proto.CloneOf(applied.ConfState)}}
	t.node.RetainEntries(m.GetTo(), applied.Index)
	to := w.memberByID(m.GetTo())
	w.tracef("%s sends a snapshot at %d to %x", t.name, applied.Index, m.GetTo())
	lost := to == nil || w.net.isLost(t.id, to.id)
	took := w.net.messageDelay() + w.randomDuration(10*time.Millisecond, 400*time.Millisecond)
	report := func(failed bool) {
		t.afterFunc(w.net.messageDelay(), func() {
			t.node.ReleaseEntries(m.GetTo())
			t.node.ReportSnapshot(m.GetTo(), failed)
		})
	}
	if t.disks.levels.Of(m.GetTo(), t.now()) == diskspace.DiskFull {
		t.afterFunc(time.Second, func() { report(true) }) // it has no room for the snapshot
		return
	}
	endRequest := func(failed bool) {
		t.recordRequest(m.GetTo(), failed)
		report(failed)
	}
	if lost {
		t.afterFunc(took, func() { endRequest(true) })
		return
	}
	w.afterFunc(took, func() {
		if !to.up || w.net.isLost(t.id, to.id) || to.space.full {
			endRequest(true)
			return
		}
		to.receiveSnapshot(m, content, endRequest)
	})
}

// readContent returns batches that write everything that an engine holds.
func readContent(e engine.Engine) ([]*engine.Batch, error) {
	sn, err := e.Snapshot()
	if err != nil {
		return nil, err
	}
	all := []*engine.Batch{{}}
	err = sn.Scan(nil, nil, false, func(key, value []byte) bool {
		last := all[len(all)-1]
		if last.ByteSize() > maxBatchBytes/2 {
			last = &engine.Batch{}
			all = append(all, last)
		}
		last.Put(key, value) // both stay as they are
		return true
	})
	if cerr := sn.Close(); err == nil {
		err = cerr
	}
	return all, err
}

// receiveSnapshot makes a staged engine of a snapshot and then steps its message.
func (m *simMember) receiveSnapshot(msg *raftpb.Message, content []*engine.Batch, report func(failed bool)) {
	life, ended := m.lives, false
	m.afterLogged(m.diskDelay(), func() {
		ended = true
		index := msg.GetSnapshot().GetMetadata().GetIndex()
		m.removeUnusedStaged(0) // those that the log has overtaken
		if m.isRemoved(msg.GetFrom()) || m.stopping || m.space.missing > 0 || len(m.staged) >= maxStaged {
			report(true)
			return
		}
		if index > m.state.Applied().Index && m.staged[index] == nil && index > m.adopted {
			if err := m.stageSnapshot(index, content); err != nil {
				m.reportFailure("receive a snapshot", err)
				report(true)
				return
			}
		}
		err := m.node.Step(context.Background(), msg)
		if err != nil && !errors.Is(err, consensus.ErrUnconfirmed) {
			m.reportFailure("step a snapshot", err)
		}
		report(err != nil)
		m.afterTurns(2, func() { m.removeUnusedStaged(index) })
	})
	// A stream breaks with its receiver, which its sender notices, however long a disk hangs before
	// that.
	var look func()
	look = func() {
		switch {
		case ended:
		case m.up && m.lives == life:
			m.world.afterFunc(5*time.Second, look)
		default:
			report(true)
		}
	}
	m.world.afterFunc(5*time.Second, look)
}

// afterTurns calls a function when the member's loop has taken so many turns, however long the
// member stands still before that.
func (m *simMember) afterTurns(n int, run func()) {
	if n == 0 {
		m.afterFunc(m.world.randomDuration(time.Millisecond, 5*time.Millisecond), run)
		return
	}
	m.node.Matches(func(_ map[uint64]uint64, err error) {
		if err == nil { // otherwise the member stops, and its next start decides
			m.afterTurns(n-1, run)
		}
	})
}

// maxStaged is how many snapshots may wait to be installed, as in internal/server.
const maxStaged = 2

// stageSnapshot makes a durable engine of a snapshot beside the one in use.
func (m *simMember) stageSnapshot(index uint64, content []*engine.Batch) error {
	eng, err := m.dir.OpenStaged(index, nil)
	if err != nil {
		return err
	}
	for _, b := range content {
		if err := eng.Commit(b); err != nil {
			return err
		}
	}
	if err := eng.Flush(); err != nil {
		return err
	}
	m.staged[index] = eng.(*summedEngine)
	m.world.tracef("%s has received a snapshot at %d, %d wait", m.name, index, len(m.staged))
	return m.dir.SyncStaged(index)
}

// removeUnusedStaged removes a staged engine whose snapshot raft has not accepted. If raft accepts
// a snapshot, it moves its commit index to the snapshot's. removeUnusedStaged also removes staged
// engines that are older than the state.
func (m *simMember) removeUnusedStaged(index uint64) {
	var gone []uint64
	for i := range m.staged {
		if i == index && m.node.Status().Commit < i || i <= m.state.Applied().Index {
			gone = append(gone, i)
		}
	}
	slices.Sort(gone)
	for _, i := range gone {
		err := m.staged[i].Close()
		delete(m.staged, i)
		if err == nil {
			err = m.dir.RemoveStaged(i)
		}
		if err != nil {
			m.reportFailure("remove a snapshot that is not needed", err)
		}
	}
}
