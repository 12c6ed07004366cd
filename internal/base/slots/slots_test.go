package slots

import (
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAddSpare(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	t.Cleanup(runtime.SetDefaultGOMAXPROCS)
	runtime.SetDefaultGOMAXPROCS()
	plain := runtime.GOMAXPROCS(0)
	for range 2 {
		AddSpare()
		require.Equal(t, plain+1, runtime.GOMAXPROCS(0))
		require.Equal(t, min(plain, runtime.NumCPU()), Processors())
	}

	t.Setenv("GOMAXPROCS", "7")
	runtime.GOMAXPROCS(7) // as Go does at the start
	AddSpare()
	Follow(nil)
	require.Equal(t, 7, runtime.GOMAXPROCS(0), "the operator has set it")
}

func TestNextState(t *testing.T) {
	const calm, moderate, busy = 0.1, (lowLoad + highLoad) / 2, 0.9
	for _, row := range []struct {
		from int32
		load float64
		want int32
	}{
		{single, calm, single}, {single, moderate, single}, {single, busy, needed},
		{needed, calm, spare}, {needed, moderate, needed}, {needed, busy, needed},
		{spare, calm, single}, {spare, moderate, needed}, {spare, busy, needed},
	} {
		require.Equal(t, row.want, nextState(row.from, row.load), "%+v", row)
	}
}

const allSlots = 5

// process is a governor with a simulated scheduler and CPU time.
type process struct {
	*governor
	slots, used atomic.Int64
	isStarved   atomic.Bool // a goroutine is at work, whatever the CPU time says
}

// inCalmProcess runs a test in a process that has given up its slots.
func inCalmProcess(t *testing.T, name string, test func(t *testing.T, p *process)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			p := &process{}
			p.slots.Store(allSlots)
			p.governor = newGovernor(allSlots, func(n int) { p.slots.Store(int64(n)) },
				func() time.Duration { return time.Duration(p.used.Load()) }, p.isStarved.Load)
			done := make(chan struct{})
			defer close(done)
			go p.run(done)

			p.work(2*wideInterval, 0, func() {})
			p.requireSlots(t, 1)
			test(t, p)
		})
	})
}

// work has a load for some time, and calls step in each millisecond.
func (p *process) work(d time.Duration, load float64, step func()) {
	for range d / time.Millisecond {
		p.used.Add(int64(load * float64(time.Millisecond)))
		<-time.After(time.Millisecond)
		synctest.Wait()
		step()
	}
}

func (p *process) requireSlots(t *testing.T, want int) {
	t.Helper()
	synctest.Wait()
	require.EqualValues(t, want, p.slots.Load())
}

func TestGovernor(t *testing.T) {
	inCalmProcess(t, "a moderate load keeps the single slot", func(t *testing.T, p *process) {
		p.work(3*singleInterval, 0.6, func() {
			p.observe()
			p.requireSlots(t, 1)
		})
	})

	inCalmProcess(t, "a rising load is observed within two windows", func(t *testing.T, p *process) {
		p.work(2*window, 1, p.observe)
		p.requireSlots(t, allSlots)
	})

	inCalmProcess(t, "unannounced work gets the slots after an interval", func(t *testing.T, p *process) {
		p.work(singleInterval, 1, func() {})
		p.requireSlots(t, allSlots)
	})

	inCalmProcess(t, "many writes are a high load without CPU time", func(t *testing.T, p *process) {
		write := func() { p.writes.Add(2) }
		p.work(singleInterval, 0, write)
		p.work(singleInterval, 0, func() {
			p.requireSlots(t, allSlots)
			write()
		})
	})

	inCalmProcess(t, "announced work has the slots while it lasts", func(t *testing.T, p *process) {
		p.work(singleInterval-time.Millisecond, 0, func() {})
		p.widen()
		p.requireSlots(t, allSlots)
		p.work(5*singleInterval, 0.6, func() { p.requireSlots(t, allSlots) })
		p.work(3*wideInterval, 0.1, func() {})
		p.requireSlots(t, 1)
	})

	inCalmProcess(t, "announced work keeps the slots on a busy machine", func(t *testing.T, p *process) {
		p.isStarved.Store(true)
		p.widen()
		p.work(5*singleInterval, 0.1, func() { p.requireSlots(t, allSlots) })
		p.isStarved.Store(false)
		p.work(3*wideInterval, 0.1, func() {})
		p.requireSlots(t, 1)
	})

	inCalmProcess(t, "a hold outlasts calm intervals", func(t *testing.T, p *process) {
		release := p.hold()
		require.EqualValues(t, allSlots, p.slots.Load(), "before hold returns")
		p.work(5*singleInterval, 0, func() { p.requireSlots(t, allSlots) })
		release()
		p.work(2*singleInterval, 0, func() {})
		p.requireSlots(t, 1)
	})
}

func TestIsOtherAtWork(t *testing.T) {
	t.Cleanup(runtime.SetDefaultGOMAXPROCS)
	runtime.GOMAXPROCS(allSlots)

	var stop atomic.Bool
	go func() {
		for !stop.Load() {
		}
	}()
	defer stop.Store(true)
	require.Eventually(t, isOtherAtWork, time.Minute, time.Millisecond)

	stop.Store(true)
	require.Eventually(t, func() bool { return !isOtherAtWork() }, time.Minute, time.Millisecond)
}

// TestFollow uses Go's real scheduler.
func TestFollow(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	t.Cleanup(runtime.SetDefaultGOMAXPROCS)
	runtime.GOMAXPROCS(allSlots)
	awaitSlots := func(want int, step func()) {
		t.Helper()
		require.Eventually(t, func() bool {
			step()
			return runtime.GOMAXPROCS(0) == want
		}, time.Minute, window)
	}

	// Nothing happens without Follow, as in a program that embeds a member.
	Widen()
	Observe()
	Hold()()
	require.Equal(t, allSlots, runtime.GOMAXPROCS(0))

	done, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		Follow(done)
	}()

	awaitSlots(1, Observe)
	awaitSlots(allSlots, Widen)

	awaitSlots(1, Observe)
	release := Hold()
	require.Equal(t, allSlots, runtime.GOMAXPROCS(0))
	release()

	awaitSlots(1, Observe)
	close(done)
	<-ended
	require.Equal(t, allSlots, runtime.GOMAXPROCS(0))
}
