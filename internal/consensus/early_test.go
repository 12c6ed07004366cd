package consensus

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
)

// slowFollower is member 1 of three. Its log writes only when the test says so.
type slowFollower struct {
	t       *testing.T
	node    *Node
	stepper *Stepper
	barrier *LogBarrier
	log     *fakeLog
	out     *messageTypes
	applied []position
}

// newSlowFollower returns a follower that has written and applied the entries up to 3, of term 1.
func newSlowFollower(t *testing.T, barrier *LogBarrier) *slowFollower {
	f := &slowFollower{t: t, barrier: barrier, log: &fakeLog{}, out: &messageTypes{}}
	f.node, f.stepper = openStepped(t, Config{
		Log: f.log, Transport: f.out, Barrier: barrier, Bootstrap: []Peer{{ID: 1}, {ID: 2}, {ID: 3}},
	})
	f.settle()
	f.write()
	require.Len(t, f.applied, 3)
	f.applied = nil
	return f
}

// settle runs the loop and the applier until both are idle.
func (f *slowFollower) settle() {
	for f.stepper.TurnPending() {
		_, err := f.stepper.RunTurn()
		require.NoError(f.t, err)
		if len(f.node.Committed()) > 0 {
			b := <-f.node.Committed()
			for _, e := range b.Entries {
				f.applied = append(f.applied, position{e.GetIndex(), e.GetTerm()})
			}
			f.node.BatchApplied(b, changesIn(f.t, b))
		}
	}
}

func (f *slowFollower) write() {
	require.NoError(f.t, f.stepper.WriteLog())
	f.settle()
}

// receive passes the follower an append of the leader of a term.
func (f *slowFollower) receive(term uint64, after position, ents []*raftpb.Entry, commit uint64) {
	require.NoError(f.t, f.node.Step(f.t.Context(), &raftpb.Message{
		Type: raftpb.MsgApp.Enum(), From: new(2 + term%2), To: new(uint64(1)), Term: &term,
		Index: &after.index, LogTerm: &after.term, Entries: ents, Commit: &commit,
	}))
	f.settle()
}

// tryBarrier returns the result of a wait that cannot block.
func (f *slowFollower) tryBarrier() error {
	ctx, cancel := context.WithCancel(f.t.Context())
	cancel()
	return f.barrier.Wait(ctx)
}

func TestAppliesBeforeItsLog(t *testing.T) {
	f := newSlowFollower(t, new(LogBarrier))
	f.receive(2, position{3, 1}, newEntries(2, 4, 5), 3)
	require.Empty(t, f.applied, "the entries are not committed")
	require.NoError(t, f.tryBarrier())

	f.receive(2, position{5, 2}, newEntries(2, 6, 7), 6)
	require.Equal(t, []position{{4, 2}, {5, 2}, {6, 2}}, f.applied)
	require.ErrorIs(t, f.tryBarrier(), ErrLogBehind)
	require.NotContains(t, f.out.sent, raftpb.MsgAppResp, "an acknowledgement waits for the disk")

	f.write()
	require.NoError(t, f.tryBarrier())
	require.Contains(t, f.out.sent, raftpb.MsgAppResp)
	require.EqualValues(t, 6, f.node.loop.core.rn.BasicStatus().Applied)

	f.receive(2, position{7, 2}, nil, 7)
	require.Equal(t, []position{{4, 2}, {5, 2}, {6, 2}, {7, 2}}, f.applied, "each entry is applied once")
}

func TestAppliesNoReplacedEntry(t *testing.T) {
	f := newSlowFollower(t, new(LogBarrier))
	f.receive(2, position{3, 1}, newEntries(2, 4, 7), 3)
	f.receive(3, position{4, 2}, newEntries(3, 5, 6), 6)
	require.Equal(t, []position{{4, 2}, {5, 3}, {6, 3}}, f.applied)
}

// The log has the applied entries, but a queued write of another leader will replace them before a
// third write brings them back.
func TestBarrierOutlastsAReplacement(t *testing.T) {
	f := newSlowFollower(t, new(LogBarrier))
	f.receive(2, position{3, 1}, newEntries(2, 4, 5), 3)
	first, _, _, _ := f.node.writer.takeQueued(nil)
	f.receive(3, position{3, 1}, newEntries(3, 4, 4), 3)
	f.receive(4, position{3, 1}, append(newEntries(2, 4, 5), newEntries(4, 6, 6)...), 5)
	require.Equal(t, []position{{4, 2}, {5, 2}}, f.applied)

	require.NoError(t, f.node.writer.writeMessages(first))
	f.settle()
	require.ErrorIs(t, f.tryBarrier(), ErrLogBehind)
	f.write()
	require.NoError(t, f.tryBarrier())
}

func TestSnapshotCommitsNoUnwrittenEntry(t *testing.T) {
	f := newSlowFollower(t, new(LogBarrier))
	f.receive(2, position{3, 1}, newEntries(2, 4, 9), 3)
	require.NoError(t, f.node.Step(t.Context(), &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), From: new(uint64(3)), To: new(uint64(1)), Term: new(uint64(3)),
		Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
			Index: new(uint64(8)), Term: new(uint64(3)), ConfState: &raftpb.ConfState{Voters: []uint64{1, 2, 3}},
		}},
	}))
	f.settle()
	f.receive(3, position{8, 3}, newEntries(3, 9, 9), 9)
	require.Empty(t, f.applied)
	require.EqualValues(t, 3, f.node.Status().Applied, "the snapshot waits for the disk")

	f.write()
	require.Equal(t, []position{{9, 3}}, f.applied)
}

func TestEntriesThatWaitForTheLog(t *testing.T) {
	for name, prepare := range map[string]func(f *slowFollower, first *raftpb.Entry){
		"a change of members": func(f *slowFollower, first *raftpb.Entry) {
			first.Type = raftpb.EntryConfChange.Enum()
			first.Data = newConfChange(f.t, raftpb.ConfChangeAddLearnerNode, 4)
		},
		"too many bytes": func(_ *slowFollower, first *raftpb.Entry) { first.Data = make([]byte, maxUnwrittenBytes) },
		"a drained barrier": func(f *slowFollower, _ *raftpb.Entry) {
			require.NoError(f.t, f.barrier.Drain(f.t.Context()))
		},
		"no barrier": func(f *slowFollower, _ *raftpb.Entry) { *f = *newSlowFollower(f.t, nil) },
	} {
		t.Run(name, func(t *testing.T) {
			f, ents := newSlowFollower(t, new(LogBarrier)), newEntries(2, 4, 5)
			prepare(f, ents[0])
			f.receive(2, position{3, 1}, ents, 5)
			require.Empty(t, f.applied)
			require.NoError(t, f.tryBarrier())

			f.write()
			f.write() // the commit index of a change of members
			require.Len(t, f.applied, 2)
		})
	}
}

// tickUntilStall returns the number of ticks after which the disk counts as stalled.
func (f *slowFollower) tickUntilStall() (ticks int) {
	for ; !f.node.Status().DiskStalled; ticks++ {
		require.NoError(f.t, f.stepper.Tick())
	}
	return ticks
}

func TestShortStallAppliesEarly(t *testing.T) {
	f := newSlowFollower(t, new(LogBarrier))
	f.receive(2, position{3, 1}, newEntries(2, 4, 5), 3)
	f.tickUntilStall()
	f.receive(2, position{5, 2}, nil, 5)
	require.NotEmpty(t, f.applied)
}

func TestTroubledDiskAppliesNothingEarly(t *testing.T) {
	for name, trouble := range map[string]func(*slowFollower){
		"full": func(f *slowFollower) { f.node.SetDiskFull(true, false) },
		"stuck": func(f *slowFollower) {
			for range stuckStalls * f.tickUntilStall() {
				require.NoError(f.t, f.stepper.Tick())
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newSlowFollower(t, new(LogBarrier))
			f.receive(2, position{3, 1}, newEntries(2, 4, 5), 3)
			trouble(f)
			f.receive(2, position{3, 1}, nil, 3)
			require.NoError(t, f.node.Step(t.Context(), &raftpb.Message{
				Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(2)), Term: new(uint64(2)), Commit: new(uint64(5)),
			}))
			f.settle()
			require.EqualValues(t, 5, f.node.Status().Commit)
			require.Empty(t, f.applied)
		})
	}
}

func TestBarrierEndsWithTheLog(t *testing.T) {
	for name, failure := range map[string]error{"a clean stop": nil, "a failed write": errors.New("no disk")} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newSlowFollower(t, new(LogBarrier))
				f.receive(2, position{3, 1}, newEntries(2, 4, 5), 5)
				waited := make(chan error, 1)
				go func() { waited <- f.barrier.AwaitLog() }()
				synctest.Wait()
				require.Empty(t, waited)

				f.log.fail(failure)
				require.ErrorIs(t, f.stepper.Close(), failure)
				require.ErrorIs(t, <-waited, failure)
			})
		})
	}
}

// A flush must end although the member keeps applying further entries early.
func TestBarrierWaitsForNoLaterEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newSlowFollower(t, new(LogBarrier))
		f.receive(2, position{3, 1}, newEntries(2, 4, 5), 5)
		waited := make(chan error, 1)
		go func() { waited <- f.barrier.AwaitLog() }()
		synctest.Wait()

		require.NoError(t, f.stepper.WriteLog())
		f.receive(2, position{5, 2}, newEntries(2, 6, 6), 6)
		require.NoError(t, <-waited)
		require.ErrorIs(t, f.tryBarrier(), ErrLogBehind)
	})
}
