package watch

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dolmen-io/dolmen/internal/request"
)

// TestSlowReaderIsBounded publishes far more than the stream and the ring may hold, while the
// client reads nothing.
func TestSlowReaderIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		opts := Options{RingBytes: 100_000, QueueResponses: 50, QueueBytes: 20_000, BatchBytes: 30_000}
		s := newScenario(t, opts)
		defer s.close()
		st := s.stream("slow")
		for _, end := range []string{"", "\x00", "z"} {
			if err := st.Create(t.Context(), CreateRequest{Key: []byte("k"), End: []byte(end)}); err != nil {
				t.Fatal(err)
			}
		}
		value := fmt.Sprintf("k=%01000d", 7)
		const n = 5000
		for i := range n {
			s.hub.Publish(s.history.commit(value), s.history.current)
			if i%10 == 0 {
				synctest.Wait()
			}
		}
		synctest.Wait()
		if st.mu.responses > opts.QueueResponses || st.mu.bytes > opts.QueueBytes || cap(st.mu.queue) > 200 {
			t.Errorf("%d responses of %d bytes queued, room for %d",
				st.mu.responses, st.mu.bytes, cap(st.mu.queue))
		}
		if b := s.hub.ring.mu.bytes; b > opts.RingBytes {
			t.Errorf("the ring holds %d bytes", b)
		}
		if c := cap(s.hub.ring.mu.groups); c > 1000 {
			t.Errorf("the ring has room for %d groups of 1100 bytes", c)
		}
		got := map[int64]int{}
		for len(got) < 3 || got[0]+got[1]+got[2] < 3*n {
			r, err := st.Next(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if c := eventBytes(r.Events); c > opts.BatchBytes+2*1200 {
				t.Errorf("one response of %d bytes", c)
			}
			got[r.WatchID] += len(r.Events)
		}
		for id, events := range got {
			if events != n {
				t.Errorf("watch %d: %d events, want %d", id, events, n)
			}
		}
	})
}

// TestControlBackpressure: requests block while the client does not read the responses.
func TestControlBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueControls: 3})
		defer s.close()
		st := s.stream("main")
		for range 3 {
			if err := st.Create(t.Context(), CreateRequest{Key: []byte("a")}); err != nil {
				t.Fatal(err)
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for name, call := range map[string]func() error{
			"create":   func() error { return st.Create(ctx, CreateRequest{Key: []byte("a")}) },
			"refuse":   func() error { return st.Refuse(ctx, "no") },
			"cancel":   func() error { return st.Cancel(ctx, 0) },
			"progress": func() error { return st.RequestProgress(ctx) },
		} {
			if err := call(); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: got %v, want a deadline", name, err)
			}
		}
		blocked := make(chan error, 1)
		go func() { blocked <- st.Create(t.Context(), CreateRequest{Key: []byte("a")}) }()
		synctest.Wait()
		if r, err := st.Next(t.Context()); err != nil || !r.Created {
			t.Fatalf("got %v, %v", r, err)
		}
		if err := <-blocked; err != nil {
			t.Errorf("after one was read: %v", err)
		}
		go func() { blocked <- st.Create(t.Context(), CreateRequest{Key: []byte("a")}) }()
		synctest.Wait()
		st.Close()
		st.Close()
		if err := <-blocked; !errors.Is(err, ErrClosed) {
			t.Errorf("after close: got %v", err)
		}
	})
}

// TestProgressNotifyOfManyWatches: all notifications arrive, even if there are more than the queue
// holds.
func TestProgressNotifyOfManyWatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueResponses: 5, QueueControls: 500, ProgressInterval: time.Nanosecond})
		defer s.close()
		st := s.stream("main")
		if st.interval < minProgressInterval || st.interval > minProgressInterval*11/10 {
			t.Errorf("interval %v", st.interval)
		}
		time.Sleep(10 * st.interval) // ticks that pass without a watch are skipped
		const n = 100
		for range n {
			if err := st.Create(t.Context(), CreateRequest{Key: []byte("a"), ProgressNotify: true}); err != nil {
				t.Fatal(err)
			}
		}
		seen := map[int64]int{}
		for range 3 * n {
			r, err := st.Next(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if !r.Created {
				seen[r.WatchID]++
			}
		}
		for id := range int64(n) {
			if seen[id] != 2 {
				t.Errorf("watch %d: %d notifications in two ticks", id, seen[id])
			}
		}
	})
}

// TestHistoryFails: a failure of the history ends the stream that was reading, or the hub, with the
// cause in the error.
func TestHistoryFails(t *testing.T) {
	broken := errors.New("disk on fire")
	h := newHistory()
	h.commit("a=1")
	hub := New(h, Options{})
	h.fail = broken
	st := hub.NewStream()
	defer st.Close()
	if err := st.Create(t.Context(), CreateRequest{Key: []byte("a"), StartRevision: 2}); err != nil {
		t.Fatal(err)
	}
	if r, err := st.Next(t.Context()); err != nil || !r.Created {
		t.Fatalf("got %v, %v", r, err)
	}
	if _, err := st.Next(t.Context()); !errors.Is(err, broken) {
		t.Errorf("stream: got %v", err)
	}
	h.fail = ErrCompacted // without a compaction that explains it
	if _, err := st.Next(t.Context()); !errors.Is(err, ErrCompacted) {
		t.Errorf("stream: got %v", err)
	}
	live := hub.NewStream()
	defer live.Close()
	if err := live.Create(t.Context(), CreateRequest{Key: []byte("b")}); err != nil {
		t.Fatal(err)
	}
	h.fail = broken
	h.commit("a=1")
	hub.Publish(nil, 3)
	hub.dispatchPublished(t.Context())
	if r, err := live.Next(t.Context()); err != nil || !r.Created {
		t.Fatalf("got %v, %v", r, err)
	}
	if _, err := live.Next(t.Context()); !errors.Is(err, broken) {
		t.Errorf("after the hub's read has failed, the stream must read for itself: got %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := st.Next(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("next: got %v", err)
	}
}

// fanOut returns a hub with watchers spread over streams. Their created responses have been read.
func fanOut(tb testing.TB, streams, watches int, req func(i int) CreateRequest) (*Hub, *history, []*Stream) {
	h := newHistory()
	hub := New(h, Options{})
	var opened []*Stream
	for i := range streams {
		st := hub.NewStream()
		opened = append(opened, st)
		for j := range watches {
			if err := st.Create(context.Background(), req(i*watches+j)); err != nil {
				tb.Fatal(err)
			}
			if _, err := st.Next(context.Background()); err != nil {
				tb.Fatal(err)
			}
		}
	}
	return hub, h, opened
}

// step publishes one event and reads all resulting responses.
func step(tb testing.TB, hub *Hub, events []Event, rev int64, streams []*Stream, each int) {
	events[0].Main = rev
	hub.Publish(events, rev)
	hub.dispatchPublished(context.Background())
	for _, st := range streams {
		for range each {
			if r, err := st.Next(context.Background()); err != nil || r.Revision != rev {
				tb.Fatalf("got %v, %v", r, err)
			}
		}
	}
}

func onePrefix(int) CreateRequest { return CreateRequest{Key: []byte("k"), End: []byte("l")} }

func ownKey(i int) CreateRequest { return CreateRequest{Key: fmt.Appendf(nil, "k%06d", i)} }

var fanOuts = []struct {
	name             string
	streams, watches int
	request          func(i int) CreateRequest
	receivers, each  int // how many streams receive how many responses per event
}{
	{"1000 streams of one prefix", 1000, 1, onePrefix, 1000, 1},
	{"1 stream with 100 watches of one prefix", 1, 100, onePrefix, 1, 100},
	{"100000 single keys", 100, 1000, ownKey, 1, 1},
}

// TestFanOutDoesNotCopy: the cost of a watcher does not grow with the size of the event, and
// nothing is allocated for a watcher. The allowance is for the ring and the dispatch as a whole.
func TestFanOutDoesNotCopy(t *testing.T) {
	for _, f := range fanOuts {
		t.Run(f.name, func(t *testing.T) {
			hub, h, streams := fanOut(t, f.streams, f.watches, f.request)
			rev := h.current
			allocs := testing.AllocsPerRun(100, func() {
				rev++
				events := []Event{{Key: []byte("k000000"), KV: []byte("v")}}
				step(t, hub, events, rev, streams[:f.receivers], f.each)
			})
			if allocs > 12 {
				t.Errorf("%.0f allocations an event for %d watchers", allocs, f.receivers*f.each)
			}
		})
	}
}

// BenchmarkFanOut measures an event from Publish to Next. ns/watcher is the cost of one more
// watcher.
func BenchmarkFanOut(b *testing.B) {
	for _, f := range fanOuts {
		b.Run(f.name, func(b *testing.B) {
			hub, h, streams := fanOut(b, f.streams, f.watches, f.request)
			rev := h.current
			b.ReportAllocs()
			for b.Loop() {
				rev++
				step(b, hub, []Event{{Key: []byte("k000000"), KV: []byte("v")}}, rev, streams[:f.receivers], f.each)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*f.receivers*f.each), "ns/watcher")
		})
	}
}

// TestPreviousNotInMemory: a replaced value that is not in memory is read for the watches that want
// it, whether they are live or catching up, and only for these.
func TestPreviousNotInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{RingBytes: 1, BatchBytes: 2500})
		defer s.close()
		wants, other := s.stream("wants"), s.stream("other")
		for st, prev := range map[*Stream]bool{wants: true, other: false} {
			if err := st.Create(t.Context(), CreateRequest{Key: []byte("a"), PrevKV: prev}); err != nil {
				t.Fatal(err)
			}
		}
		next := func(st *Stream) Response {
			t.Helper()
			r, err := st.Next(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			return r
		}
		next(wants)
		next(other)
		events := s.history.commitCold("a=1")
		s.hub.Publish(events, s.history.current)
		if got := string(next(wants).Events[0].Prev); got != "stored at 1.0" {
			t.Errorf("live: got %q", got)
		}
		if e := next(other).Events[0]; e.Prev != nil || s.history.stored != 1 {
			t.Errorf("a watch without previous values: got %q, %d were read", e.Prev, s.history.stored)
		}
		if events[0].Prev != nil {
			t.Error("the shared event has changed")
		}
		for range 6 {
			s.hub.Publish(s.history.commitCold("a=2"), s.history.current)
		}
		if err := wants.Create(t.Context(),
			CreateRequest{ID: 7, Key: []byte("a"), PrevKV: true, StartRevision: 3}); err != nil {
			t.Fatal(err)
		}
		late := 0
		for late < 6 {
			r := next(wants)
			if r.WatchID != 7 || r.Created {
				continue
			}
			if len(r.Events) > 3 {
				t.Errorf("%d events of 1000 bytes and more in one response of 2500", len(r.Events))
			}
			for _, e := range r.Events {
				if want := fmt.Sprintf("stored at %d.0", e.Main-1); string(e.Prev) != want {
					t.Errorf("catching up: got %q, want %q", e.Prev, want)
				}
			}
			late += len(r.Events)
		}
		broken := errors.New("disk on fire")
		s.history.mu.Lock()
		s.history.failStored = broken
		s.history.mu.Unlock()
		s.hub.Publish(s.history.commitCold("a=3"), s.history.current)
		for {
			if _, err := wants.Next(t.Context()); err != nil {
				if !errors.Is(err, broken) {
					t.Errorf("got %v", err)
				}
				return
			}
		}
	})
}

// TestCatchUpReserves: a catch-up reads no more than the reservation allows, and keeps the
// reservation until its response is sent.
func TestCatchUpReserves(t *testing.T) {
	const value = 10_000 // bytes
	budget, h := request.NewBudget(request.MinStreamChunk), newHistory()
	for i := range 50 {
		h.commit(fmt.Sprintf("k=%0*d", value, i))
	}
	hub := New(h, Options{Budget: budget})
	st := hub.NewStream()
	if err := st.Create(t.Context(), CreateRequest{Key: []byte("k"), StartRevision: 2}); err != nil {
		t.Fatal(err)
	}
	if r, err := st.Next(t.Context()); err != nil || !r.Created {
		t.Fatalf("got %v, %v", r, err)
	}
	for next, responses := int64(2), 0; next <= 51; responses++ {
		r, err := st.Next(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if got := eventBytes(r.Events); budget.Used() != int64(got) || got > request.MinStreamChunk+value+200 {
			t.Fatalf("a response of %d bytes, with %d reserved", got, budget.Used())
		}
		if st.ResizeReservation(7000); budget.Used() != 7000 {
			t.Fatalf("%d bytes are reserved, and 7000 are said to be", budget.Used())
		}
		for _, e := range r.Events {
			if e.Main != next {
				t.Fatalf("revision %d, want %d", e.Main, next)
			}
			next++
		}
		if responses > 20 {
			t.Fatal("the responses are smaller than what was granted")
		}
	}
	st.Close()
	if budget.Used() != 0 {
		t.Errorf("%d bytes are reserved after the end", budget.Used())
	}
}

// TestNextTakesLittle: Next takes no more from the queue at once than its bounds allow.
func TestNextTakesLittle(t *testing.T) {
	for _, tc := range []struct {
		name         string
		value        int // bytes
		first, taken int // by the first call, and by the one after what that took
	}{
		{"small", 10, maxDequeuedResponses, maxDequeuedResponses},
		{"large", maxDequeuedBytes / 4, 3, 3}, // an event takes a little more than its value
		{"larger than the bound", 2 * maxDequeuedBytes, 1, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			h := newHistory()
			hub := New(h, Options{QueueBytes: 100 * 3 * maxDequeuedBytes})
			st := hub.NewStream()
			defer st.Close()
			if err := st.Create(t.Context(), CreateRequest{Key: []byte("k")}); err != nil {
				t.Fatal(err)
			}
			const n = 100
			for i := range n {
				hub.Publish(h.commit(fmt.Sprintf("k=%0*d", tc.value, i)), h.current)
				hub.dispatchPublished(t.Context())
			}
			for i := range 2 + tc.first { // the created response is taken alone
				if r, err := st.Next(t.Context()); err != nil || r.Created != (i == 0) {
					t.Fatalf("got %v, %v", r, err)
				}
				want := n
				if i > 0 {
					want -= tc.first
				}
				if i > tc.first {
					want -= tc.taken
				}
				if left := hub.Stats().Pending; left != int64(want) {
					t.Fatalf("%d events wait after call %d, want %d", left, i, want)
				}
			}
		})
	}
}

// TestNextWaitsForTheHub: the hub and the goroutine of Next never send on a stream at the same
// time.
func TestNextWaitsForTheHub(t *testing.T) {
	h := newHistory()
	hub := New(h, Options{})
	st := hub.NewStream()
	defer st.Close()
	entered, leave := make(chan struct{}), make(chan struct{})
	st.SetTrySend(func(Response) bool {
		close(entered)
		<-leave
		return true
	}, func() {})
	if err := st.Create(t.Context(), CreateRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	if r, err := st.Next(t.Context()); err != nil || !r.Created {
		t.Fatalf("got %v, %v", r, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := make(chan error, 1)
	go func() {
		_, err := st.Next(ctx)
		ended <- err
	}()
	for asleep := false; !asleep; time.Sleep(time.Millisecond) {
		st.mu.Lock()
		asleep = st.mu.isSleeping && st.sendMu.TryLock()
		st.mu.Unlock()
	}
	st.sendMu.Unlock()
	go func() {
		hub.Publish(h.commit("k=v"), h.current)
		hub.dispatchPublished(t.Context())
	}()
	<-entered
	cancel()
	select {
	case err := <-ended:
		t.Fatalf("Next returned %v while the hub was sending", err)
	case <-time.After(50 * time.Millisecond):
	}
	close(leave)
	if err := <-ended; !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}

// TestTrySendPanics: a panic of the send function does not end the hub, and Next returns the same
// response.
func TestTrySendPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{})
		defer s.close()
		st := s.hub.NewStream()
		defer st.Close()
		st.SetTrySend(func(Response) bool { panic("on purpose") }, func() {})
		if err := st.Create(t.Context(), CreateRequest{Key: []byte("k")}); err != nil {
			t.Fatal(err)
		}
		got := make(chan Response)
		go func() {
			for range 3 {
				r, err := st.Next(t.Context())
				if err != nil {
					t.Error(err)
				}
				got <- r
			}
		}()
		<-got
		for range 2 {
			synctest.Wait()
			s.hub.Publish(s.history.commit("k=v"), s.history.current)
			if r := <-got; len(r.Events) != 1 || r.Revision != s.history.current {
				t.Errorf("got %v", r)
			}
		}
	})
}

// One dispatch can list a stream twice. If the client's connection refuses a response the first
// time, the second attempt must not overwrite the responses that are left for Next.
func TestTrySendTwiceLosesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{})
		defer s.close()
		st := s.hub.NewStream()
		defer st.Close()
		st.SetTrySend(func(Response) bool { return false }, func() {})
		if err := st.Create(t.Context(), CreateRequest{Key: []byte("k")}); err != nil {
			t.Fatal(err)
		}
		if _, err := st.Next(t.Context()); err != nil {
			t.Fatal(err)
		}

		const puts = maxDequeuedResponses + 2
		first := s.history.current + 1
		for range puts {
			s.hub.Publish(s.history.commit("k=v"), s.history.current)
			synctest.Wait()
		}

		// The hub gets its turn twice before the stream's goroutine wakes.
		st.sendMu.Unlock()
		st.trySendQueued()
		st.trySendQueued()
		st.sendMu.Lock()

		for want := first; want < first+puts; want++ {
			if r, err := st.Next(t.Context()); err != nil || r.Revision != want {
				t.Fatalf("got revision %d and error %v, want revision %d", r.Revision, err, want)
			}
		}
	})
}

// TestNobodyWatches: revisions that fell out of the ring are not read from the history while there
// is no watcher.
func TestNobodyWatches(t *testing.T) {
	past := newHistory()
	hub := New(past, Options{})
	past.commit("a=1", "b=1")
	hub.Publish(nil, past.current)
	hub.dispatchPublished(t.Context())
	if past.reads != 0 || hub.dispatchedTo() != past.current {
		t.Errorf("%d reads, dispatched up to %d of %d", past.reads, hub.dispatchedTo(), past.current)
	}
}
