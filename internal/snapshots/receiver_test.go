package snapshots

import (
	"context"
	"errors"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/memory"
	"github.com/dolmen-io/dolmen/internal/state"
)

func emptyEngine(t *testing.T) engine.Engine {
	t.Helper()
	eng, err := memory.Open(t.TempDir(), memory.Options{})
	require.NoError(t, err)
	return eng
}

// openState returns a state and its engine, which are closed at the end of the test.
func openState(t *testing.T) (*state.State, *engine.Swappable) {
	t.Helper()
	eng := engine.NewSwappable(emptyEngine(t), engine.NopObserver{})
	s, err := state.Open(eng, state.Config{})
	require.NoError(t, err)
	t.Cleanup(func() {
		s.Close()
		require.NoError(t, eng.Close())
	})
	return s, eng
}

// sourceOf returns the data of a state, on a disk that has room.
func sourceOf(t *testing.T, s *state.State, eng *engine.Swappable) Source {
	t.Helper()
	return Source{
		Logger: zap.NewNop(), State: s, Engine: eng, DataDir: t.TempDir(),
		CheckSpace: func() error { return nil }, CheckRoom: func(int64) error { return nil },
	}
}

// sideDisk is a disk with room for one engine beside the one in use.
type sideDisk struct {
	engine.Engine
	removed bool
}

func (s *sideDisk) OpenStaged(uint64, func(error)) (engine.Engine, error) { return s.Engine, nil }
func (*sideDisk) SyncStaged(uint64) error                                 { return nil }
func (s *sideDisk) RemoveStaged(uint64) error                             { s.removed = true; return nil }
func (*sideDisk) SwitchToStaged(uint64) (func() error, error) {
	return func() error { return nil }, nil
}

// refusingConsensus is a consensus that takes no message.
type refusingConsensus struct{}

var errNotTaken = errors.New("raft does not take it")

func (refusingConsensus) Step(context.Context, *raftpb.Message) error { return errNotTaken }
func (refusingConsensus) Matches(done func(map[uint64]uint64, error)) { done(nil, nil) }
func (refusingConsensus) Status() consensus.Status                    { return consensus.Status{} }

// TestRepeatedSnapshot: a snapshot comes again while the first is on its way through the log, or
// takes the engine's place and the state does not show it yet, and raft refuses the second: the
// engine that the log has named, or is about to name, must stay.
func TestRepeatedSnapshot(t *testing.T) {
	s, eng := openState(t)
	disk := &sideDisk{Engine: emptyEngine(t)}
	r := NewReceiver(ReceiverConfig{
		Logger:        zap.NewNop(),
		MemberID:      1,
		State:         s,
		Engine:        eng,
		Disk:          disk,
		Consensus:     refusingConsensus{},
		AdmitSnapshot: func(int64, int64) error { return nil },
	})
	r.addStaged(1000, disk.Engine)
	again := &raftpb.Message{Type: raftpb.MsgSnap.Enum(), To: new(uint64(1)), Snapshot: &raftpb.Snapshot{
		Metadata: &raftpb.SnapshotMetadata{Index: new(uint64(1000)), Term: new(uint64(1))}}}
	nowhere := filepath.Join(t.TempDir(), "db")
	require.ErrorIs(t, r.Receive(t.Context(), again, nowhere), errNotTaken)
	require.False(t, disk.removed)

	require.NoError(t, r.Install(consensus.Batch{Snapshot: again.GetSnapshot().GetMetadata()}))
	require.Less(t, s.AppliedIndex(), uint64(1000))
	require.ErrorIs(t, r.Receive(t.Context(), again, nowhere), errNotTaken)
	require.False(t, disk.removed)
	require.NoError(t, r.Stop())
	require.ErrorIs(t, r.Receive(t.Context(), again, nowhere), consensus.ErrStopped)
}
