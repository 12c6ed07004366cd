package server

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// newSlowLogFleet returns three members. The gate holds up the log of the first one, whose disk
// counts as stalled after an election timeout.
func newSlowLogFleet(t *testing.T, engineName string, election time.Duration) (*fleet, *gate) {
	t.Helper()
	f, g := newEmptyFleet(t), newGate()
	t.Cleanup(g.release)
	for range 3 {
		f.configure(engineName).ElectionTimeout = election
	}
	for _, cfg := range f.cfgs {
		cfg.InitialCluster = f.cluster()
	}

	d, err := openDirectory(t.Context(), f.cfgs[0], machine.Budget{}, zap.NewNop())
	require.NoError(t, err)
	f.members[0], err = openConnected(t, f.cfgs[0], zap.NewNop(), hangingLogDisk{d.(directory), g})
	require.NoError(t, err)
	f.open(1)
	f.open(2)
	for i := range 3 {
		f.awaitReady(i)
	}
	require.NoError(t, d.LogBarrier().AwaitLog()) // the leader sends freely only after an acknowledgement
	return f, g
}

// A member serves its clients while its log writes nothing, and none of its files gets ahead.
func TestNoFileOvertakesTheLog(t *testing.T) {
	for _, engineName := range []string{config.EnginePebble, config.EngineMemory} {
		t.Run(engineName, func(t *testing.T) {
			f, log := newSlowLogFleet(t, engineName, 10*time.Second)
			m := f.members[0]
			log.hang()
			f.put(0, "early", "v")
			unwritten := m.storage.state.AppliedIndex()

			// These puts make a flush due, and outlast a flush that does not wait.
			saved := make(chan struct{})
			go func() {
				defer close(saved)
				if m.keyIndex != nil {
					newKeyIndexWriter(m.localCopy, m.applier).Write()
				}
			}()
			for i := range 3 * f.cfgs[0].SnapshotCount {
				f.put(0, fmt.Sprint(i), "v")
			}
			f.require("early", "v")

			isFlushed := func() bool {
				durable, err := state.DurableApplied(m.storage.eng)
				return err == nil && durable.Index >= unwritten
			}
			require.False(t, isFlushed())
			_, err := os.Stat(filepath.Join(datadir.MemberDir(f.cfgs[0].DataDir), "engine.index"))
			require.ErrorIs(t, err, os.ErrNotExist)

			log.release()
			<-saved
			require.Eventually(t, isFlushed, fleetPatience, time.Millisecond)
			f.killAll()
		})
	}
}

func TestHangingLogBlocksNoStop(t *testing.T) {
	slowtest.Skip(t)
	f, log := newSlowLogFleet(t, config.EnginePebble, 10*time.Second)
	m := f.members[0]
	log.hang()
	f.put(0, "early", "v")
	m.flusher.RequestFlush()

	ctx, cancel := context.WithTimeout(t.Context(), fleetPatience)
	defer cancel()
	require.ErrorIs(t, m.life.stop(ctx), consensus.ErrLogBehind)

	log.release()
	m.life.lateClose.Wait()
	f.open(0)
	f.require("early", "v")
}
