package deadline

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// fakeTimer counts how often it has woken the process. It is late by delay.
type fakeTimer struct {
	timer        *time.Timer
	wakes, delay atomic.Int64
}

func (f *fakeTimer) start(call func()) *fakeTimer {
	f.timer = time.AfterFunc(time.Hour, func() {
		f.wakes.Add(1)
		call()
	})
	f.timer.Stop()
	return f
}

func (f *fakeTimer) Set(d time.Duration) {
	if f.timer.Stop(); d > 0 {
		f.timer.Reset(d + time.Duration(f.delay.Load()))
	}
}

func TestTickersShareWakeUps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var timer fakeTimer
		AlignTickers(timer.start)
		defer processGrid.Store(nil)

		var tickers []Ticker
		for _, interval := range []time.Duration{100 * time.Millisecond, 500 * time.Millisecond, time.Second} {
			time.Sleep(7 * time.Millisecond)
			tickers = append(tickers, NewTicker(interval), NewTicker(3*interval))
		}
		time.Sleep(10 * time.Second)
		require.EqualValues(t, 100, timer.wakes.Load())

		for _, ticker := range tickers {
			ticker.Stop()
		}
		time.Sleep(10 * time.Second)
		require.EqualValues(t, 101, timer.wakes.Load(), "only the tick that was planned follows")
	})
}

func TestTicksAreNeverLate(t *testing.T) {
	for _, interval := range []time.Duration{30 * time.Millisecond, time.Second, 2500 * time.Millisecond, time.Hour} {
		for _, isAligned := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				if isAligned {
					AlignTickers(new(fakeTimer).start)
					defer processGrid.Store(nil)
				}
				time.Sleep(1234 * time.Millisecond)

				began, ticker := time.Now(), NewTicker(interval)
				defer ticker.Stop()
				first := <-ticker.C
				require.LessOrEqual(t, time.Since(began), interval)
				require.Greater(t, time.Since(began), max(0, interval-gridStep))
				require.Equal(t, interval, (<-ticker.C).Sub(first))

				// A slow receiver misses ticks, and the later ones keep their places.
				time.Sleep(3*interval + interval/2)
				require.Equal(t, 2*interval, (<-ticker.C).Sub(first))
				require.Equal(t, 5*interval, (<-ticker.C).Sub(first))
			})
		}
	}
}

func TestLateTimerGetsHelp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const interval, delay = 100 * time.Millisecond, 20 * time.Millisecond
		var timer fakeTimer
		timer.delay.Store(int64(delay))
		ticker := newGrid(timer.start).newTicker(interval)
		defer ticker.Stop()

		require.Equal(t, delay, time.Since(<-ticker.C))
		for range busyTime / interval {
			require.Zero(t, time.Since(<-ticker.C))
		}
	})
}
