// Package slots sets how many goroutines Go's scheduler runs at the same time (GOMAXPROCS).
//
// While a slot is idle, Go wakes a second thread whenever one goroutine hands work to another. At a
// moderate load that thread finds nothing to do, and these wake-ups take a fifth of a member's CPU
// time. So the process has a single slot while one processor is enough, and otherwise all slots:
//
//	state     slots   Widen or Hold   a calm interval   a busy interval
//	single    1       needed          single            needed
//	needed    all     needed          spare             needed
//	spare     all     needed          single            needed
//
// An interval is busy if its load is high. With all slots, it is also busy if a goroutine is at work
// at both of its ends: on a busy machine, long work gets too little CPU time to show as a load.
//
// With a single slot, everything waits for the goroutine that runs, heartbeats too. So code that
// computes for more than a few milliseconds calls Widen first, and connections call Observe, which
// notices a rising load. Other long work gets all slots at the end of the interval.
//
// These functions do nothing unless Follow runs. A member that is embedded in another program
// therefore leaves the scheduler alone.
package slots

import (
	"os"
	"runtime"
	"runtime/metrics"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/machine"
)

const (
	// The intervals over which the load is measured, with a single slot and with all. The first is
	// long, so that an idle process rarely wakes. Its timer is Go's own, and not a deadline.Ticker:
	// the runtime's monitor thread sleeps until the next such timer, and only that thread can
	// interrupt a goroutine that keeps the single slot. The second is about the time of a flush.
	singleInterval, wideInterval = 200 * time.Millisecond, 50 * time.Millisecond

	// The load is the CPU time of the process in a second. Requests queue for a single slot above
	// highLoad. The same work costs a quarter more with all slots, so they stay down to lowLoad.
	highLoad, lowLoad = 0.75, 0.5

	// minWriteCost is the least CPU time with which a write counts in an interval. So 1,000 writes a
	// second are a high load. From that rate on they share their turns, and a single slot saves
	// little. It would delay them on a busy machine, where the CPU time understates the load.
	minWriteCost = 750 * time.Microsecond

	// Observe looks for fullLoad within a window. With lower values, requests that merely coincide
	// would look like a rising load.
	window, fullLoad = 10 * time.Millisecond, 0.9
)

// isFixed reports whether the operator has chosen the number of slots.
func isFixed() bool { return os.Getenv("GOMAXPROCS") != "" }

// AddSpare gives the process one more slot than it has processors, unless the operator has set
// GOMAXPROCS in the environment. A goroutine that returns from a long system call, such as the log
// writer from its sync, needs a free slot to continue. Without one it queues behind all runnable
// goroutines, and every request that waits for the log waits too. With a spare slot the operating
// system divides the processors, and prefers threads that have waited to threads that have just run.
//
// AddSpare changes the whole process, so only the program's main function should call it.
// Afterwards Go no longer follows changes of the control group's processor limit.
func AddSpare() {
	if !isFixed() {
		runtime.SetDefaultGOMAXPROCS()
		runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
		spareSlots.Store(1)
	}
}

// spareSlots is the number of slots that AddSpare has added.
var spareSlots atomic.Int32

// Processors returns how many processors the process can use, also under a control group's limit.
func Processors() int {
	release := Hold()
	defer release()
	return min(runtime.GOMAXPROCS(0)-int(spareSlots.Load()), runtime.NumCPU())
}

// running is the governor of the process, nil unless Follow runs.
var running atomic.Pointer[governor]

// Follow fits the slots to the load until done is closed. It never exceeds the number that the
// process has at the call, and restores it at the end. It returns at once if the operator has set
// GOMAXPROCS in the environment. Only the program's main function should call it.
func Follow(done <-chan struct{}) {
	if isFixed() {
		return
	}
	g := newGovernor(runtime.GOMAXPROCS(0), func(n int) { runtime.GOMAXPROCS(n) }, machine.ReadCPUTime, isOtherAtWork)
	running.Store(g)
	defer running.Store(nil)
	g.run(done)
}

// Widen gives the process all slots, for as long as it then stays busy. It does not block, so the
// caller may hold locks. During a garbage collection, Go changes the slots only at its end.
func Widen() {
	if g := running.Load(); g != nil {
		g.widen()
	}
}

// Observe calls Widen if the single slot was nearly always busy in the last milliseconds. It is
// cheap enough for each read and write of a connection.
func Observe() {
	if g := running.Load(); g != nil {
		g.observe()
	}
}

// CountWrites adds n writes to the load.
func CountWrites(n int) {
	if g := running.Load(); g != nil {
		g.writes.Add(int64(n))
	}
}

// Hold waits until the process has all slots, and keeps them until release is called. It is for
// code that sizes itself by GOMAXPROCS, as libraries do.
func Hold() (release func()) {
	if g := running.Load(); g != nil {
		return g.hold()
	}
	return func() {}
}

// isOtherAtWork reports whether a goroutine besides the caller has a slot, even if its thread is
// waiting for a processor.
func isOtherAtWork() bool {
	sample := []metrics.Sample{{Name: "/sched/goroutines/running:goroutines"}}
	metrics.Read(sample)
	return sample[0].Value.Uint64() > 1
}

// The states of a governor. The package's comment has their transitions.
const (
	needed int32 = iota
	spare
	single
)

// nextState returns the state after an interval with this load.
func nextState(state int32, load float64) int32 {
	switch {
	case state == single && load <= highLoad:
		return single
	case load > lowLoad:
		return needed
	case state == needed:
		return spare
	}
	return single
}

// governor sets the slots of a process.
type governor struct {
	all      int
	setSlots func(int)
	cpuTime  func() time.Duration
	isAtWork func() bool
	writes   atomic.Int64 // since the start

	// state is changed by widen to needed, and otherwise only under mu. The slots follow it as soon
	// as run has received from wake.
	state atomic.Int32
	wake  chan struct{} // of capacity 1

	// mu is held while the slots are set.
	mu struct {
		sync.Mutex
		holds int // the calls of hold that are not released
	}

	recent struct {
		sync.Mutex
		meter // of observe
	}
}

func newGovernor(all int, setSlots func(int), cpuTime func() time.Duration, isAtWork func() bool) *governor {
	g := &governor{all: all, setSlots: setSlots, cpuTime: cpuTime, isAtWork: isAtWork, wake: make(chan struct{}, 1)}
	g.recent.meter = newMeter(cpuTime)
	return g
}

// run sets the slots until done is closed, and leaves the process with all of them.
func (g *governor) run(done <-chan struct{}) {
	timer := time.NewTimer(wideInterval)
	defer timer.Stop()

	cpu := newMeter(g.cpuTime)
	writes := newMeter(func() time.Duration { return time.Duration(g.writes.Load()) * minWriteCost })
	readLoad := func() float64 { return max(cpu.read(), writes.read()) }
	wasAtWork := false // at the beginning of the interval

	for {
		select {
		case <-done:
			g.hold()
			return
		case <-g.wake:
			g.hold()()
			readLoad() // begins a new interval
			wasAtWork = true
		case <-timer.C:
			load, isAtWork := readLoad(), g.state.Load() != single && g.isAtWork()
			if wasAtWork && isAtWork {
				load = fullLoad
			}
			wasAtWork = isAtWork
			g.endInterval(load)
		}

		if g.state.Load() == single {
			timer.Reset(singleInterval)
		} else {
			timer.Reset(wideInterval)
		}
	}
}

// endInterval moves to the next state, and sets the slots for it.
func (g *governor) endInterval(load float64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.mu.holds > 0 {
		return
	}

	// The swap fails if widen has come between. Its state then holds.
	state := g.state.Load()
	next := nextState(state, load)
	if !g.state.CompareAndSwap(state, next) || (state == single) == (next == single) {
		return
	}

	if next == single {
		g.setSlots(1)
	} else {
		g.setSlots(g.all)
	}
}

func (g *governor) widen() {
	if g.state.Load() == needed || g.state.Swap(needed) != single {
		return
	}

	// Setting the slots can block, so run does it. It needs the caller's slot for that.
	chans.Wake(g.wake)
	runtime.Gosched()
}

func (g *governor) observe() {
	if g.state.Load() != single || !g.recent.TryLock() {
		return
	}
	isBusy := time.Since(g.recent.since) >= window && g.recent.read() > fullLoad
	g.recent.Unlock()

	if isBusy {
		g.widen()
	}
}

func (g *governor) hold() (release func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mu.holds++
	g.state.Store(needed)
	g.setSlots(g.all)

	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.mu.holds--
	}
}

// meter measures the load of the process.
type meter struct {
	cpuTime func() time.Duration
	since   time.Time
	used    time.Duration // cpuTime at since
}

func newMeter(cpuTime func() time.Duration) meter {
	return meter{cpuTime: cpuTime, since: time.Now(), used: cpuTime()}
}

// read returns the load since the previous call.
func (m *meter) read() float64 {
	before := *m
	*m = newMeter(m.cpuTime)
	return float64(m.used-before.used) / float64(max(m.since.Sub(before.since), 1))
}
