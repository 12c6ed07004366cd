package mvcc

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// busyKey is a store with one key, whose engine keeps nothing.
type busyKey struct {
	*Store
	t     testing.TB
	batch engine.Batch
}

func newBusyKey(t testing.TB, versions int) *busyKey {
	t.Helper()
	s, err := Load(openEngine(t), LoadOptions{})
	require.NoError(t, err)
	k := &busyKey{Store: s, t: t}
	for ; versions > 0; versions -= 1000 {
		k.put(min(versions, 1000))
	}
	return k
}

// put begins a turn with n puts.
func (k *busyKey) put(n int) {
	k.batch.Reset()
	k.BeginTurn(&k.batch, 0)
	for range n {
		txn := k.BeginTxn()
		_, err := txn.Put([]byte("k"), []byte("v"), 0)
		require.NoError(k.t, err)
		txn.End()
	}
}

// revisions returns those of the key in the index, oldest first.
func (k *busyKey) revisions() (all []int64) {
	for v := range k.log.versions(k.tree.get([]byte("k"))) {
		all = append(all, v.main())
	}
	slices.Reverse(all)
	return all
}

// TestCutInSteps: no step works on all versions of a key, and writes during the cut neither get lost
// nor outrun it.
func TestCutInSteps(t *testing.T) {
	t.Parallel()
	const versions, revision, limit = 4000, 1001, 5
	for _, putsPerStep := range []int{0, 3 * limit * versionsPerWork} {
		k := newBusyKey(t, versions)
		usage := usageByKey{}
		k.BeginCount(usage)
		require.True(t, k.ContinueCount(versions))
		require.NoError(t, k.Compact(revision))

		var deleted [][]byte
		steps := 0
		for isDone := false; !isDone; steps++ {
			require.Less(t, steps, versions, "the cut does not end")
			k.put(putsPerStep)
			puts, position := len(k.batch.Ops()), k.writer.position
			res := k.RemoveCompacted(limit, true)
			isDone = res.Done

			const maxVersionBytes = 32
			copied := int(k.writer.position-position) / maxVersionBytes
			require.LessOrEqual(t, copied, limit*versionsPerWork+putsPerStep)
			for _, op := range k.batch.Ops()[puts:][:res.Removed] {
				deleted = append(deleted, slices.Clone(op.Key))
			}
		}

		require.Len(t, deleted, revision-2)
		for i, key := range deleted {
			require.Equal(t, Revision{Main: int64(2 + i)}.EngineKey(false), key, "the oldest goes first")
		}
		var want []int64
		for main := int64(revision); main <= k.CurrentRevision(); main++ {
			want = append(want, main)
		}
		require.Equal(t, want, k.revisions())
		inIndex, _ := k.log.usage(k.tree.get([]byte("k")))
		require.Equal(t, inIndex, usage["k"])
	}
}

// BenchmarkBusyKey reports the longest step in the removal of a quarter of two million versions. The
// steps have the size of the applier's longest usual ones.
func BenchmarkBusyKey(b *testing.B) {
	var longest time.Duration
	for b.Loop() {
		k := newBusyKey(b, 2_000_000)
		require.NoError(b, k.Compact(500_000))
		for isDone := false; !isDone; {
			k.put(0)
			began := time.Now()
			isDone = k.RemoveCompacted(16<<10, true).Done
			longest = max(longest, time.Since(began))
		}
	}
	b.ReportMetric(longest.Seconds()*1000, "ms/longest-step")
}
