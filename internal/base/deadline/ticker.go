package deadline

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// gridStep is the distance of the points at which tickers with longer intervals begin.
	gridStep = time.Second

	// Go's scheduler looks at the kernel's timer only when it lacks work, or every 10 ms. So after
	// a tick that is more than maxLateness late, a timer of the runtime serves too, for busyTime.
	maxLateness = 5 * time.Millisecond
	busyTime    = 2 * time.Second
)

// Ticker is a time.Ticker for work that a member repeats for as long as it runs. Waking an idle
// process costs more CPU time than most such work. So after AlignTickers, tickers whose intervals
// are multiples of each other tick at the same moments. The first tick can then come up to a second
// early, but never late.
type Ticker struct {
	// C delivers the times at which the ticks were due. A slow receiver misses ticks.
	C <-chan time.Time

	// Stop ends the ticks. A tick that was already due may still be received.
	Stop func()
}

// Timer calls a function once, d after the last call of Set. It is stopped if d is 0.
type Timer interface{ Set(d time.Duration) }

// processGrid is nil until AlignTickers is called.
var processGrid atomic.Pointer[grid]

// AlignTickers makes one timer drive all tickers that are created afterwards. That timer should be
// the kernel's: a timer of Go's runtime wakes several threads several times.
//
// Only a program's main function may call AlignTickers. Two members in one process must not share
// their ticks, because they would often campaign at the same moment.
func AlignTickers[T Timer](newTimer func(f func()) T) { processGrid.Store(newGrid(newTimer)) }

// NewTicker returns a running ticker. The interval must be positive.
func NewTicker(interval time.Duration) Ticker {
	if g := processGrid.Load(); g != nil {
		return g.newTicker(interval)
	}
	t := time.NewTicker(interval)
	return Ticker{C: t.C, Stop: t.Stop}
}

// grid drives tickers. It measures all times from origin, on the monotonic clock.
type grid struct {
	origin time.Time

	mu struct {
		sync.Mutex
		timer     Timer
		spare     *time.Timer   // runs beside timer until busyUntil
		busyUntil time.Duration // see maxLateness
		tickers   []*gridTicker
	}
}

type gridTicker struct {
	c             chan time.Time
	interval, due time.Duration
}

func newGrid[T Timer](newTimer func(f func()) T) *grid {
	g := &grid{origin: time.Now()}
	g.mu.timer = newTimer(g.tick)
	g.mu.spare = time.AfterFunc(time.Hour, g.tick)
	g.mu.spare.Stop()
	return g
}

func (g *grid) newTicker(interval time.Duration) Ticker {
	t := &gridTicker{c: make(chan time.Time, 1), interval: interval}
	t.due = (time.Since(g.origin) + interval).Truncate(min(interval, gridStep))

	g.mu.Lock()
	g.mu.tickers = append(g.mu.tickers, t)
	g.mu.Unlock()
	g.tick() // sets the timer

	return Ticker{C: t.c, Stop: func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.mu.tickers = slices.DeleteFunc(g.mu.tickers, func(other *gridTicker) bool { return other == t })
	}}
}

// tick delivers the ticks that are due, and sets the timer for the next one.
func (g *grid) tick() {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := time.Now()
	at := now.Sub(g.origin)

	var pause time.Duration // 0 without tickers
	for _, t := range g.mu.tickers {
		if late := at - t.due; late >= 0 {
			select {
			case t.c <- now.Add(-late):
			default:
			}
			t.due += late.Truncate(t.interval) + t.interval
			if late > maxLateness {
				g.mu.busyUntil = at + busyTime
			}
		}
		if pause == 0 || t.due-at < pause {
			pause = t.due - at
		}
	}

	// Waking the receivers has taken time.
	if pause > 0 {
		pause = max(pause-time.Since(now), 1)
	}
	g.mu.timer.Set(pause)
	if pause > 0 && at < g.mu.busyUntil {
		g.mu.spare.Reset(pause)
	}
}
