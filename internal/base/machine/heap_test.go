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

func TestGCPercentFor(t *testing.T) {
	require.Equal(t, maxPercent, gcPercentFor(10, 10, 1000<<20, 1<<30))
	require.Equal(t, 400, gcPercentFor(4<<30, 4<<30, 1<<30, 1<<30))
	require.Equal(t, 6400, gcPercentFor(256<<20, 512<<20, 0, 0), "before the first collection")
	require.Equal(t, 10, gcPercentFor(1<<20, 100<<20, 1000<<20, 50<<20), "most are values")
	require.Equal(t, 60, gcPercentFor(40<<20, 128<<20, 100<<20, 30<<20), "twice the pointers")
	require.Equal(t, 30, gcPercentFor(40<<20, 128<<20, 1000<<20, 200<<20), "less above the high minimum")
	require.Equal(t, 1, gcPercentFor(0, 0, 1<<40, 0))

	require.Equal(t, 80, gcPercentFor(40<<20, 64<<20, 50<<20, 0), "the low minimum")
	require.Equal(t, 50, gcPercentFor(40<<20, 64<<20, 120<<20, 0), "between the two")
	require.Equal(t, 16, gcPercentFor(40<<20, 64<<20, 400<<20, 0), "the high minimum")
}

func TestGarbageForShare(t *testing.T) {
	const mib = 1 << 20
	before := gcTotals{allocated: 1000 * mib, collecting: 5, capacity: 100}
	after := func(allocated uint64, collecting, capacity float64) gcTotals {
		return gcTotals{before.allocated + allocated, before.collecting + collecting, before.capacity + capacity}
	}
	require.InDelta(t, 200*mib, garbageForShare(before, after(40*mib, 0.08, 2)), mib, "under load")
	require.InDelta(t, 200*mib, garbageForShare(before, after(200*mib, 0.08, 10)), mib, "the result is stable")
	require.Less(t, garbageForShare(before, after(20*mib, 0.08, 240)), uint64(mib), "at rest")
	require.Zero(t, garbageForShare(before, before))
	require.Zero(t, garbageForShare(gcTotals{}, before), "the start is no load")
}

// TestSetMinGarbage: the size of the live memory after a collection decides how much garbage the
// next collection waits for.
func TestSetMinGarbage(t *testing.T) {
	stop := SetMinGarbage(1<<30, 1<<30, 0)
	defer stop()
	percent := func() int {
		p := debug.SetGCPercent(100)
		debug.SetGCPercent(p)
		return p
	}
	runtime.GC()
	require.Eventually(t, func() bool { return percent() > 1000 }, time.Minute, time.Millisecond)
	used := make([]byte, 256<<20)
	require.Eventually(t, func() bool {
		runtime.GC()
		return percent() <= 400
	}, time.Minute, time.Millisecond)
	runtime.KeepAlive(used)
	stop()
	stop = SetMinGarbage(1, 1, 0)
	values := make([]byte, 256<<20)
	require.Eventually(t, func() bool {
		runtime.GC()
		return percent() < 100
	}, time.Minute, time.Millisecond, "memory without pointers needs no garbage")
	runtime.KeepAlive(values)
	stop()
	runtime.GC()
	require.Equal(t, 100, percent())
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
