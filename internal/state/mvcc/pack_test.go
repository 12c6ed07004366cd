package mvcc

import (
	"bytes"
	"math/bits"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestPacksKeepValues fills a table, replaces random values and empties it.
func TestPacksKeepValues(t *testing.T) {
	type value struct {
		version version
		kv      []byte
		slot    uint32
	}
	const n = 1000
	random := rand.New(rand.NewPCG(1, 2))
	var table valueTable
	var values []value
	packed := 0

	for step := range 10 * n {
		if step >= n {
			i := random.IntN(len(values))
			v := values[i]
			values[i], values = values[len(values)-1], values[:len(values)-1]

			got, _ := table.find(v.slot, &v.version)
			require.Equal(t, v.kv, got)
			require.Equal(t, &got[0] != &v.kv[0], table.isPacked(v.slot))
			if table.isPacked(v.slot) {
				packed++
			}

			b := table.block(v.slot)
			table.remove(v.slot)
			var resident uint32
			for rest := b.pack.members; rest != 0; rest &= rest - 1 {
				resident += b.sizes[bits.TrailingZeros64(rest)]
			}
			require.LessOrEqual(t, b.pack.size, 2*resident)
		}
		if step < 9*n {
			v := value{kv: bytes.Repeat([]byte{byte(step)}, 1+random.IntN(maxPackedValue+50))}
			v.version.encode(&versionInfo{rev: Revision{Main: int64(step + 2)}, size: uint32(len(v.kv))}, 0)
			v.slot = table.add(v.version.rev(), v.kv, false).slot
			values = append(values, v)
		}
	}
	require.Greater(t, packed, 9*n/2)
}

// TestReplacedValueLeavesItsPack: an event has the replaced value, and may be queued for long.
func TestReplacedValueLeavesItsPack(t *testing.T) {
	s, _ := loadStore(t, openEngine(t), LoadOptions{})
	putKeys(t, s, blockSlots, 1)
	require.True(t, s.values.table.isPacked(s.tree.get(benchKey(0)).slot.Load()))
	packed, _ := findNewest(s, benchKey(0))

	applyTurn(t, s, func(txn *Txn) {
		_, err := txn.Put(benchKey(0), nil, 0)
		require.NoError(t, err)
		prev := s.events[len(s.events)-1].Prev
		require.Equal(t, packed, prev)
		require.NotSame(t, &packed[0], &prev[0])
	})
}

func TestStableValuesAreNotCopied(t *testing.T) {
	s, _ := loadStore(t, stable{openEngine(t)}, LoadOptions{})
	putKeys(t, s, blockSlots, 1)
	require.False(t, s.values.table.isPacked(s.tree.get(benchKey(0)).slot.Load()))
}
