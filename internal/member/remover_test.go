package member

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
)

// startRemover returns the remover of an empty state. Its hasher runs until the test ends.
func startRemover(t *testing.T, pace CompactionPace) *remover {
	t.Helper()
	eng := emptyEngine(t)
	s, err := state.Open(eng, state.Config{})
	require.NoError(t, err)
	r := &remover{
		lg: zap.NewNop(), state: s, eng: eng, hasher: newHasher(s, pace), pace: pace,
		metrics: newCompactionMetrics(), removed: newWatermark(0),
	}

	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan error)
	go func() { stopped <- r.hasher.run(ctx) }()
	t.Cleanup(func() {
		cancel()
		require.NoError(t, <-stopped)
		require.NoError(t, eng.Close())
	})
	return r
}

// applyAndStep applies requests as one batch, which takes as long as a pause. It then gives the
// remover one step, as a busy applier does.
func applyAndStep(t *testing.T, r *remover, requests ...*pb.InternalRaftRequest) {
	t.Helper()
	applyTo(t, r.state, requests...)
	r.startNext()
	time.Sleep(r.pace.Pause)
	synctest.Wait()

	begun, done := r.hashChannels()
	select {
	case <-begun:
		r.hashBegun()
	case sum := <-done:
		r.hash = &sum
	default:
	}
	require.NoError(t, r.step())
}

// TestChecksumsFindDamage: a value that has changed in the engine changes the checksums after
// verifyInterval. Until then they read no large values.
func TestChecksumsFindDamage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pace := CompactionPace{}.withDefaults()
		sound, damaged := startRemover(t, pace), startRemover(t, pace)
		compact := func(r *remover) uint32 {
			current, _ := r.state.Revisions()
			applyAndStep(t, r, put(fmt.Sprint(current), strings.Repeat("v", 2000)), compaction(current+1))
			for r.phase != removalIdle {
				applyAndStep(t, r)
			}
			return r.hash.Sum
		}
		require.Equal(t, compact(sound), compact(damaged))

		var b engine.Batch
		b.Put(mvcc.Revision{Main: 2}.EngineKey(false), (&mvcc.KeyValue{Key: []byte("1")}).Encode())
		require.NoError(t, damaged.eng.Commit(&b))
		require.Equal(t, compact(sound), compact(damaged))

		time.Sleep(verifyInterval)
		require.NotEqual(t, compact(sound), compact(damaged))
		require.NotEqual(t, compact(sound), compact(damaged), "the cache has what was read")
	})
}

// TestRemovalKeepsUp: the stored revisions stay bounded although each batch of writes adds five
// times as many as a step at the usual pace removes.
func TestRemovalKeepsUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const batchesPerCompaction, putsPerBatch = 10, 50
		r := startRemover(t, CompactionPace{Batch: putsPerBatch / 5, Pause: defaultPause})
		var puts []*pb.InternalRaftRequest
		for i := range putsPerBatch {
			puts = append(puts, put(fmt.Sprint(i), "v"))
		}

		for range 20 {
			for range batchesPerCompaction {
				applyAndStep(t, r, puts...)
			}
			v := r.state.AcquireView()
			current, stored := v.KV.CurrentRevision(), v.KV.RevisionCount()
			v.Release()
			require.Less(t, stored, int64(3*batchesPerCompaction*putsPerBatch))
			applyTo(t, r.state, compaction(current))
		}
	})
}
