package engine

import (
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGate(t *testing.T) {
	g := NewGate()
	require.True(t, g.Enter())
	require.True(t, g.Enter(), "any number may be inside")
	require.True(t, g.Close())
	require.False(t, g.Close(), "it was closed before")
	require.False(t, g.Enter())
	g.Leave()
	require.NotPanics(t, func() {
		select {
		case <-g.Drained():
			panic("someone is still inside")
		default:
		}
	})
	g.Leave()
	<-g.Drained()
	require.False(t, g.Enter(), "nobody who comes later makes it empty twice")
}

func TestGateWithNobodyInside(t *testing.T) {
	g := NewGate()
	require.True(t, g.Close())
	<-g.Drained()
}

// TestGateUnderLoad closes the gate while calls enter and leave: no call is inside when Drained is
// closed.
func TestGateUnderLoad(t *testing.T) {
	g := NewGate()
	var inside atomic.Int64
	var wg sync.WaitGroup
	started := make(chan struct{}, 4)
	for range 4 {
		wg.Go(func() {
			for n := 0; g.Enter(); n++ {
				inside.Add(1)
				if n == 100 {
					started <- struct{}{}
				}
				inside.Add(-1)
				g.Leave()
			}
		})
	}
	for range 4 {
		<-started
	}
	require.True(t, g.Close())
	<-g.Drained()
	require.Zero(t, inside.Load())
	wg.Wait()
}

func TestFailure(t *testing.T) {
	var reported []error
	f, g := NewFailure(func(err error) { reported = append(reported, err) }), NewGate()
	require.NoError(t, f.Err())
	require.NoError(t, g.EnterUnlessFailed(f, "granite", "get"))
	g.Leave()

	f.MarkServing()
	f.RecordError(syscall.ENOSPC)
	f.RecordError(errors.New("a later one"))
	<-f.Failed()
	require.ErrorIs(t, f.Err(), syscall.ENOSPC)
	require.ErrorContains(t, f.Err(), "make room on it")
	require.Equal(t, []error{f.Err()}, reported)

	err := g.EnterUnlessFailed(f, "granite", "get")
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.ErrorContains(t, err, "granite: get: the engine has stopped: ")
	require.True(t, g.Close())
	<-g.Drained() // the refused call has left
	err = g.EnterUnlessFailed(f, "granite", "get")
	require.ErrorIs(t, err, ErrClosed)
	require.ErrorContains(t, err, "granite: get: ")
}

// TestFailureOfOpen: an error before the engine serves is returned by Open and not reported.
func TestFailureOfOpen(t *testing.T) {
	f := NewFailure(func(err error) { t.Error("reported", err) })
	f.RecordError(errors.New("while it opens"))
	f.MarkServing()
	f.RecordError(errors.New("a later one"))
	require.EqualError(t, f.Err(), "while it opens")
}

// TestStatsCache: stats are taken anew when they are old, and stay as they were once the engine is
// closed.
func TestStatsCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, f, taken := NewGate(), StatsCache{}, int64(0)
		closed := false
		enter := func(string) error {
			if closed || !g.Enter() {
				return errors.New("closed")
			}
			return nil
		}
		measure := func() Stats { taken++; return Stats{DiskBytes: taken} }
		ask := func() int64 { return f.Get(g, enter, measure).DiskBytes }
		closed = true
		require.Zero(t, ask(), "it was never open")
		closed = false
		require.Equal(t, int64(1), ask())
		require.Equal(t, int64(1), ask())
		time.Sleep(200 * time.Millisecond)
		require.Equal(t, int64(2), ask())
		closed = true
		time.Sleep(time.Hour)
		require.Equal(t, int64(2), ask())
		require.True(t, g.Close())
		<-g.Drained() // no call is left inside
	})
}
