package member

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"
)

// recordedRead is a read that records its result.
type recordedRead struct {
	name     string
	notes    *notes
	deadline time.Time
}

func (r recordedRead) Deadline() time.Time { return r.deadline }

type notes struct {
	sync.Mutex
	all []string
}

func (r recordedRead) Done(err error, _ *request.ResponseBatch) {
	r.notes.Lock()
	defer r.notes.Unlock()
	if err != nil {
		r.name += ": " + err.Error()
	}
	r.notes.all = append(r.notes.all, r.name)
}

// neverHalted is diskspace.Monitor.Halted of a member whose disk has room.
func neverHalted() <-chan struct{} { return nil }

// TestReadQueue: each read ends exactly once: when its index is applied, when it times out, or when
// the member stops.
func TestReadQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		applied, said := newWatermark(5), &notes{}
		r := newReadQueue(applied, time.Second, neverHalted, nil)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- r.run(ctx, 2) }()
		add := func(name string, index uint64, err error) {
			read := r.admit(recordedRead{name: name, notes: said})
			require.NotNil(t, read)
			r.setIndex(read, index, err)
		}
		expect := func(want ...string) {
			t.Helper()
			synctest.Wait()
			said.Lock()
			defer said.Unlock()
			require.ElementsMatch(t, want, said.all, "in what order depends on how many each round takes")
			said.all = nil
		}
		add("applied", 5, nil)
		add("refused", 0, errors.New("no leader"))
		add("without a leader", 0, consensus.ErrTimeout)
		expect("refused: no leader", "without a leader: "+request.ErrTimeout.Error(), "applied")
		add("next", 6, nil)
		expect()
		add("same round", 6, nil)
		applied.Advance(6)
		expect("next", "same round")
		add("too late", 9, nil)
		time.Sleep(time.Second)
		expect("too late: " + request.ErrTimeout.Error())

		late := r.admit(recordedRead{name: "past its deadline", notes: said, deadline: time.Now().Add(time.Second)})
		other := r.admit(recordedRead{name: "in time", notes: said, deadline: time.Now().Add(time.Minute)})
		r.endExpired(time.Now())
		expect()
		r.endExpired(time.Now().Add(time.Second))
		expect("past its deadline: " + context.DeadlineExceeded.Error())
		r.setIndex(late, 5, nil)
		r.setIndex(other, 5, nil)
		expect("in time")

		last := r.admit(recordedRead{name: "without an index", notes: said})
		add("interrupted", 9, nil)
		synctest.Wait()
		add("behind it", 9, nil)
		cancel()
		require.NoError(t, <-done)
		expect("interrupted: "+consensus.ErrStopped.Error(), "behind it: "+consensus.ErrStopped.Error(),
			"without an index: "+consensus.ErrStopped.Error())
		require.Nil(t, r.admit(recordedRead{}))
		r.setIndex(last, 5, nil)
		expect()
	})
}

// heldRead is a read whose answer lasts until a channel is closed.
type heldRead struct {
	recordedRead
	begun *atomic.Int32
	until <-chan struct{}
}

func (r heldRead) Done(err error, batch *request.ResponseBatch) {
	r.begun.Add(1)
	<-r.until
	r.recordedRead.Done(err, batch)
}

// TestReadQueueSpreadsLargeBatches counts how many reads of one round are answered at a time.
func TestReadQueueSpreadsLargeBatches(t *testing.T) {
	const workers = 4
	for reads, want := range map[int]int32{1: 1, minWorkerReads - 1: 1, 2 * minWorkerReads: 2, 2000: workers} {
		synctest.Test(t, func(t *testing.T) {
			r := newReadQueue(newWatermark(5), time.Second, neverHalted, nil)
			said, until := &notes{}, make(chan struct{})
			var begun atomic.Int32
			for range reads {
				r.setIndex(r.admit(heldRead{recordedRead{notes: said}, &begun, until}), 5, nil)
			}

			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { _ = r.run(ctx, workers) }()
			synctest.Wait()
			require.Equal(t, want, begun.Load(), "%d reads", reads)
			close(until)
			synctest.Wait()
			require.Equal(t, make([]string, reads), said.all)
		})
	}
}

// TestReadQueueIsBounded: admit refuses further reads when too many are waiting.
func TestReadQueueIsBounded(t *testing.T) {
	r := newReadQueue(newWatermark(0), time.Second, neverHalted, nil)
	var read *queuedRead
	for range maxQueuedReads {
		read = r.admit(recordedRead{})
		require.NotNil(t, read)
	}
	require.Nil(t, r.admit(recordedRead{}))
	r.setIndex(read, 0, nil)
	require.Len(t, r.takeReady(nil), 1)
	require.NotNil(t, r.admit(recordedRead{}))
}

func TestWatermark(t *testing.T) {
	p := newWatermark(5)
	reached, cancel := p.Wait(5)
	<-reached
	cancel()
	later, cancelLater := p.Wait(7)
	never, cancelNever := p.Wait(9)
	p.Advance(6)
	p.Advance(3) // nothing goes back
	require.False(t, chans.IsClosed(later))
	p.Advance(8)
	require.True(t, chans.IsClosed(later))
	require.False(t, chans.IsClosed(never))
	cancelLater()
	cancelNever()
	require.Zero(t, p.waiterCount())

	var all sync.WaitGroup
	for i := range uint64(100) {
		all.Go(func() {
			reached, cancel := p.Wait(i + 1)
			defer cancel()
			<-reached
		})
	}
	for i := range uint64(100) {
		p.Advance(i + 1)
	}
	all.Wait()
	require.Zero(t, p.waiterCount())
}

// TestWatermarkInAnyOrder: in any order of calls, exactly those goroutines wait whose value is not
// reached yet.
func TestWatermarkInAnyOrder(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 5))
	type waiting struct {
		value   uint64
		reached <-chan struct{}
		cancel  func()
	}
	p, all, now := newWatermark(0), []waiting{}, uint64(0)
	for range 5000 {
		switch rng.IntN(5) {
		case 0, 1, 2:
			w := waiting{value: now + rng.Uint64N(100)}
			if rng.IntN(10) == 0 {
				w.value = math.MaxUint64 // as a forged token says
			}
			w.reached, w.cancel = p.Wait(w.value)
			all = append(all, w)
		case 3:
			now += rng.Uint64N(3)
			p.Advance(now)
		case 4:
			if len(all) > 0 {
				i := rng.IntN(len(all))
				all[i].cancel()
				all = slices.Delete(all, i, i+1)
			}
		}
		left := 0
		for _, w := range all {
			if chans.IsClosed(w.reached) != (w.value <= now) {
				t.Fatalf("at %d, is who waits for %d told: %v", now, w.value, chans.IsClosed(w.reached))
			}
			if w.value > now {
				left++
			}
		}
		require.Equal(t, left, p.waiterCount())
	}
	for _, w := range all {
		w.cancel()
		w.cancel() // the second does nothing
	}
	require.Zero(t, p.waiterCount())
}
