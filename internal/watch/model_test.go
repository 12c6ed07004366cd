package watch

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// expectation is the test's record of one watch: its request, and the events received so far.
type expectation struct {
	// covered is the last header revision from which a client would resume the watch.
	covered int64

	req      CreateRequest
	from     int64 // lowest revision it must be given
	header   int64 // highest header so far
	got      []Event
	canceled bool
	lost     int64 // the compaction that ended it, 0 if none
}

// client is a stream with a reader that checks each response as far as is possible at once.
type client struct {
	stream *Stream
	pause  int // responses between pauses, 0 for a reader that never pauses

	awake  bool // the reader is not blocked in Next
	direct int  // responses that the hub has sent itself
	failed error

	mu       sync.Mutex
	requests []CreateRequest // requests without a response yet
	watches  map[int64]*expectation
	ended    []*expectation
	progress int
	notified int // progress notifications for single watches
}

// take receives the responses that the hub sends itself, and refuses some of them.
func (c *client) take(r Response) bool {
	if c.awake && c.failed == nil {
		c.failed = fmt.Errorf("the hub sends while the reader is awake: %s", format(r))
	}
	if c.direct++; c.direct%5 == 0 || c.failed != nil {
		return false
	}
	c.failed = c.check(r)
	return true
}

func (c *client) read(ctx context.Context) error {
	for n := 1; ; n++ {
		c.awake = false
		r, err := c.stream.Next(ctx)
		c.awake = true
		if c.failed != nil {
			return c.failed
		}
		if err != nil {
			if errors.Is(err, ErrClosed) || ctx.Err() != nil {
				return nil
			}
			return err
		}
		if err := c.check(r); err != nil {
			return err
		}
		if c.pause > 0 && n%c.pause == 0 {
			time.Sleep(time.Millisecond)
		}
	}
}

func (c *client) check(r Response) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.Created {
		req := c.requests[0]
		c.requests = c.requests[1:]
		from := req.StartRevision
		if from == 0 {
			from = r.Revision + 1
		}
		if c.watches[r.WatchID] != nil {
			return fmt.Errorf("watch %d created twice", r.WatchID)
		}
		c.watches[r.WatchID] = &expectation{req: req, from: from, header: r.Revision}
		return nil
	}
	if r.WatchID == NoWatch {
		c.progress++
		for id, w := range c.watches {
			if w.lost == 0 && r.Revision < w.header {
				return fmt.Errorf("progress at %d after watch %d had %d", r.Revision, id, w.header)
			}
			w.header, w.covered = max(w.header, r.Revision), max(w.covered, r.Revision)
		}
		return nil
	}
	w := c.watches[r.WatchID]
	switch {
	case w == nil:
		return fmt.Errorf("response for the unknown watch %d: %s", r.WatchID, format(r))
	case r.CompactRevision != 0:
		w.lost = r.CompactRevision
		return nil
	case r.Canceled:
		w.canceled = true
		delete(c.watches, r.WatchID)
		c.ended = append(c.ended, w)
		return nil
	case w.lost != 0:
		return fmt.Errorf("watch %d: response after its end: %s", r.WatchID, format(r))
	case len(r.Events) == 0 && w.req.ProgressNotify:
		if r.Revision < w.header {
			return fmt.Errorf("watch %d: notification at %d after a header with %d", r.WatchID, r.Revision, w.header)
		}
		c.notified++
		w.header, w.covered = r.Revision, r.Revision
		return nil
	case len(r.Events) == 0:
		return fmt.Errorf("watch %d: empty response", r.WatchID)
	case r.Events[0].Main <= w.covered:
		return fmt.Errorf("watch %d: revision %d follows a header with %d", r.WatchID, r.Events[0].Main, w.covered)
	case r.Events[len(r.Events)-1].Main > r.Revision:
		return fmt.Errorf("watch %d: event above the header: %s", r.WatchID, format(r))
	}
	w.header, w.covered = max(w.header, r.Revision), r.Revision
	w.got = append(w.got, r.Events...)
	return nil
}

// verify compares a watch with the model: it must have received exactly the matching events from
// exp.from on, in order; all of them if whole is set, otherwise a prefix of them.
func (exp *expectation) verify(all []Event, whole bool) error {
	span, _ := newSpan(exp.req.Key, exp.req.End)
	i := 0
	for _, e := range all {
		wanted := (e.Delete && !exp.req.NoDelete) || (!e.Delete && !exp.req.NoPut)
		if e.Main < exp.from || !wanted || !span.contains(e.Key) {
			continue
		}
		if i == len(exp.got) {
			if whole {
				return fmt.Errorf("start %d: event %d/%d is missing after %d", exp.from, e.Main, e.Sub, i)
			}
			return nil
		}
		if g := exp.got[i]; g.Main != e.Main || g.Sub != e.Sub || string(g.KV) != string(e.KV) {
			return fmt.Errorf("start %d: event %d is %d/%d, want %d/%d", exp.from, i, g.Main, g.Sub, e.Main, e.Sub)
		}
		i++
	}
	if i != len(exp.got) {
		return fmt.Errorf("start %d: %d events more than there are", exp.from, len(exp.got)-i)
	}
	return nil
}

// write commits random transactions. It publishes turns of several, and sometimes omits one, as
// after a snapshot.
func write(rnd *rand.Rand, h *history, hub *Hub, revisions int) (all []Event) {
	for n := 0; n < revisions; {
		var turn []Event
		for range 1 + rnd.IntN(4) {
			var changes []string
			for range 1 + rnd.IntN(3) {
				key := fmt.Sprintf("k%d", rnd.IntN(12))
				if rnd.IntN(5) == 0 {
					key = fmt.Sprintf("d%d/k", rnd.IntN(3))
				}
				if rnd.IntN(4) == 0 {
					changes = append(changes, "-"+key)
				} else {
					changes = append(changes, key+"="+strings.Repeat("v", rnd.IntN(100)))
				}
			}
			turn = append(turn, h.commit(changes...)...)
			n++
		}
		all = append(all, turn...)
		switch rnd.IntN(40) {
		case 0: // left out: the next turn jumps
		case 1:
			hub.Publish(nil, turn[len(turn)-1].Main)
		default:
			hub.Publish(turn, turn[len(turn)-1].Main)
		}
		if rnd.IntN(10) == 0 {
			time.Sleep(time.Duration(rnd.IntN(500)) * time.Microsecond)
		}
	}
	hub.Publish(nil, h.current)
	return all
}

func (c *client) churn(rnd *rand.Rand, h *history, steps int) error {
	ctx := context.Background()
	for range steps {
		var err error
		switch rnd.IntN(14) {
		case 0, 1, 2, 3, 4:
			req := CreateRequest{
				Key: fmt.Appendf(nil, "k%d", rnd.IntN(12)), NoPut: rnd.IntN(8) == 0, NoDelete: rnd.IntN(8) == 0,
			}
			req.ProgressNotify = rnd.IntN(3) > 0
			switch n := rnd.IntN(6); n {
			case 3, 4, 5:
				req.Key, req.End = fmt.Appendf(nil, "d%d/", n-3), fmt.Appendf(nil, "d%d0", n-3)
			case 0:
				req.Key, req.End = []byte("k"), []byte("l")
			case 1:
				req.End = []byte{0}
			}
			current, _ := h.Revisions()
			switch rnd.IntN(4) {
			case 0:
				req.StartRevision = max(1, current-rnd.Int64N(400))
			case 1:
				req.StartRevision = current + rnd.Int64N(5)
			}
			c.mu.Lock()
			c.requests = append(c.requests, req)
			c.mu.Unlock()
			err = c.stream.Create(ctx, req)
		case 5, 6:
			c.mu.Lock()
			id := int64(-99)
			if len(c.watches) > 6 {
				for id = range c.watches {
					break
				}
			}
			c.mu.Unlock()
			err = c.stream.Cancel(ctx, id)
		case 7:
			err = c.stream.RequestProgress(ctx)
		case 8, 9, 10, 11:
			c.stream.hub.NoteRead(c, fmt.Appendf(nil, "d%d", rnd.IntN(3)))
		default:
			time.Sleep(time.Duration(rnd.IntN(1500)) * time.Microsecond)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// TestAgainstModel writes, reads at different speeds, creates, cancels and compacts concurrently.
// Every watch must get exactly the model's events, in order, once. The test runs on the clock of a
// synctest bubble, which advances only while all goroutines are blocked. So a slow reader is slow
// relative to the writer on any machine.
func TestAgainstModel(t *testing.T) {
	seeds := uint64(8)
	if testing.Short() {
		seeds = 4
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testAgainstModel(t, seed) })
		})
	}
}

func testAgainstModel(t *testing.T, seed uint64) {
	rnd := rand.New(rand.NewPCG(seed, 0))
	h := newHistory()
	hub := New(h, Options{
		RingBytes: []int{1, 5_000, 100_000, 1 << 20}[seed%4], QueueResponses: 1 + rnd.IntN(20),
		QueueBytes: 2000 + rnd.IntN(4000), QueueControls: 4, BatchRevisions: 1 + rnd.IntN(50),
		BatchBytes: 20_000,
	})
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	runs := make(chan error, 1)
	go func() { runs <- hub.Run(ctx) }()
	var clients []*client
	var readers, churners sync.WaitGroup
	for i := range 6 {
		c := &client{stream: hub.NewStream(), watches: map[int64]*expectation{}, pause: []int{0, 0, 3, 20}[i%4]}
		c.stream.SetConnection(c)
		if i%2 == 0 {
			c.stream.SetTrySend(c.take, func() {})
		}
		clients = append(clients, c)
		readers.Go(func() {
			if err := c.read(ctx); err != nil {
				t.Error(err)
				c.stream.Close()
			}
		})
		rnd := rand.New(rand.NewPCG(seed, uint64(i)+10))
		churners.Go(func() {
			if err := c.churn(rnd, h, 300); err != nil {
				t.Error(err)
			}
		})
	}
	stopCompacting := make(chan struct{})
	var compacting sync.WaitGroup
	compacting.Go(func() {
		for {
			select {
			case <-stopCompacting:
				return
			case <-time.After(5 * time.Millisecond):
				current, _ := h.Revisions()
				h.compact(current - 300)
			}
		}
	})
	all := write(rnd, h, hub, 2000)
	churners.Wait()
	close(stopCompacting)
	compacting.Wait()
	time.Sleep(time.Minute) // the slowest reader is through, and everyone waits for more
	synctest.Wait()
	for _, c := range clients {
		c.stream.Close()
	}
	readers.Wait()
	given := 0
	for i, c := range clients {
		for id, w := range c.watches {
			given += len(w.got)
			if err := w.verify(all, w.lost == 0); err != nil {
				t.Errorf("client %d watch %d: %v", i, id, err)
			}
		}
		for _, w := range c.ended {
			if err := w.verify(all, false); err != nil {
				t.Errorf("client %d, cancelled watch: %v", i, err)
			}
		}
	}
	if clients[0].direct+clients[2].direct+clients[4].direct == 0 {
		t.Error("the hub sent nothing by itself")
	}
	if clients[0].notified == 0 {
		t.Error("no watch was notified")
	}
	if given == 0 {
		t.Error("no watch was given any event")
	}
	cancel()
	if err := <-runs; err != nil {
		t.Error(err)
	}
	if st := hub.Stats(); st.Streams != 0 || st.Watchers != 0 || st.Slow != 0 || st.Pending != 0 {
		t.Errorf("after close: %+v", st)
	}
}
