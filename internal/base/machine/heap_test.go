package machine

import (
	"runtime"
	"runtime/debug"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestReadHeap(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(8 << 30))
	before := ReadHeap()
	require.EqualValues(t, 8<<30, before.Limit)
	block := make([]byte, 64<<20)
	runtime.GC()
	after := ReadHeap()
	require.Greater(t, after.Collections, before.Collections)
	require.GreaterOrEqual(t, after.Live, uint64(len(block)))
	runtime.KeepAlive(block)
}

// TestTrimmer: memory is returned once after each load, and not while requests are answered.
func TestTrimmer(t *testing.T) {
	const mib = 1 << 20
	use := heapUse{}
	freed := 0
	trimmer := &Trimmer{readHeap: func() heapUse { return use }, freeMemory: func() {
		freed++
		use.resident = use.live
	}}
	check := func(times int, allocated uint64) {
		for range times {
			use.allocated += allocated
			use.resident += allocated
			trimmer.check()
		}
	}
	check(100, 10*mib)
	require.Zero(t, freed, "under load")
	check(1, 0)
	require.Equal(t, 1, freed, "after a load")
	check(100, 0)
	require.Equal(t, 1, freed, "nothing is left to return")
	check(5, mib)
	require.Equal(t, 1, freed, "little is unused")
	check(4, 3*mib)
	require.Equal(t, 3, freed, "a light load leaves garbage too")

	use.live, use.resident = 1000*mib, 1000*mib
	freed = 0
	check(20, 10*mib)
	check(100, 0)
	require.Zero(t, freed, "a collection of a large heap costs more than 200 MiB are worth")
	check(20, 10*mib)
	check(100, 0)
	require.Equal(t, 1, freed)
}

func TestReadHeapUse(t *testing.T) {
	before := readHeapUse()
	block := make([]byte, 64<<20)
	after := readHeapUse()
	require.GreaterOrEqual(t, after.allocated-before.allocated, uint64(len(block)))
	require.GreaterOrEqual(t, after.resident, uint64(len(block)))
	NewTrimmer().check()
	require.Len(t, block, 64<<20)
}

func TestTrimmerChecksUntilItStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var checks atomic.Int64
		trimmer := &Trimmer{readHeap: func() heapUse {
			checks.Add(1)
			return heapUse{}
		}}
		done := make(chan struct{})
		go trimmer.Run(done)

		time.Sleep(3*checkInterval + checkInterval/2)
		require.EqualValues(t, 3, checks.Load())

		close(done)
		time.Sleep(3 * checkInterval)
		require.EqualValues(t, 3, checks.Load())
	})
}
