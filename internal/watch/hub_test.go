package watch

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"
)

// TestUnwatchedEventsAreNotKept: when the hub reads a revision again for the live watchers, it
// keeps only events that they watch.
func TestUnwatchedEventsAreNotKept(t *testing.T) {
	past := newHistory()
	hub := New(past, Options{})
	stream := hub.NewStream()
	defer stream.Close()
	if err := stream.Create(t.Context(), CreateRequest{Key: []byte("k500")}); err != nil {
		t.Fatal(err)
	}
	var changes []string
	for i := range 1000 {
		changes = append(changes, fmt.Sprintf("k%d=v", i))
	}
	past.commit(changes...)
	groups, last, err := hub.readHistory(past.current, past.current)
	if err != nil || last != past.current || len(groups) != 1 || len(groups[0].events) != 1 {
		t.Fatalf("%d groups up to %d, %v", len(groups), last, err)
	}
	hub.dispatch(groups, last)
	for _, want := range []string{"id=0 rev=1 created\n", "id=0 rev=2 2/500:k500=v\n"} {
		if r, err := stream.Next(t.Context()); err != nil || format(r) != want {
			t.Errorf("%q, %v", format(r), err)
		}
	}
}

// TestRingKeepsWhatIsNeeded: the ring keeps more than keptRevisions only for a watcher that catches
// up.
func TestRingKeepsWhatIsNeeded(t *testing.T) {
	past := newHistory()
	hub := New(past, Options{})
	publish := func(revisions int) (kept int64) {
		for range revisions {
			events := past.commit("k=v")
			hub.Publish(events, past.current)
		}
		hub.dispatchPublished(t.Context())
		_, low, high := hub.ring.read(0, 0, nil)
		return high - low + 1
	}
	if kept := publish(keptRevisions + 10); kept != keptRevisions {
		t.Errorf("%d revisions without a watcher", kept)
	}
	stream := hub.NewStream()
	if err := stream.Create(t.Context(), CreateRequest{Key: []byte("k")}); err != nil {
		t.Fatal(err)
	}
	if kept := publish(keptRevisions); kept != 2*keptRevisions {
		t.Errorf("%d revisions with a watcher whose client reads nothing", kept)
	}
	stream.Close()
	if kept := publish(1); kept != keptRevisions {
		t.Errorf("%d revisions after the watcher has ended", kept)
	}
}

// TestRingShrinks: large events leave the ring once they are dispatched, but not before.
func TestRingShrinks(t *testing.T) {
	past := newHistory()
	hub := New(past, Options{})
	for range 12 {
		events := past.commit("k=" + strings.Repeat("v", keptBytes/8))
		hub.Publish(events, past.current)
	}
	published := hub.ring.mu.bytes
	hub.ring.shrink(hub.dispatchedTo()+1, keptRevisions, keptBytes)
	if kept := hub.ring.mu.bytes; kept != published || kept <= keptBytes {
		t.Errorf("%d of %d bytes before they are dispatched", kept, published)
	}

	hub.dispatchPublished(t.Context())
	if kept := hub.ring.mu.bytes; kept > keptBytes || kept < keptBytes/2 {
		t.Errorf("%d bytes after they are dispatched", kept)
	}
}

// TestCatchingUpWhileTheHubReads: a watcher that catches up while the hub reads a newer revision
// for the live watchers still gets the events of that revision.
func TestCatchingUpWhileTheHubReads(t *testing.T) {
	past := newHistory()
	hub := New(past, Options{RingBytes: 1})
	other, late := hub.NewStream(), hub.NewStream()
	defer other.Close()
	defer late.Close()
	if err := other.Create(t.Context(), CreateRequest{Key: []byte("a")}); err != nil {
		t.Fatal(err)
	}
	first := past.commit("b=1")
	hub.Publish(first, past.current)
	hub.dispatchPublished(t.Context())
	if err := late.Create(t.Context(), CreateRequest{Key: []byte("b"), StartRevision: first[0].Main}); err != nil {
		t.Fatal(err)
	}
	if r, err := late.Next(t.Context()); err != nil || !r.Created {
		t.Fatal(r, err)
	}

	// The hub reads the next revision after the late watcher has read all that there was, and ends
	// after that has caught up.
	read, caughtUp, drained := make(chan struct{}), make(chan struct{}), make(chan struct{})
	var once sync.Once
	past.read = func(from int64) {
		if from == first[0].Main {
			hub.Publish(past.commit("b=2"), past.current)
			go func() { hub.dispatchPublished(t.Context()); close(drained) }()
			<-read
			return
		}
		once.Do(func() {
			close(read)
			<-caughtUp
		})
	}
	if r, err := late.Next(t.Context()); err != nil || format(r) != "id=0 rev=2 2/0:b=1\n" {
		t.Fatalf("%q, %v", format(r), err)
	}
	close(caughtUp)
	<-drained
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if r, err := late.Next(ctx); err != nil || format(r) != "id=0 rev=3 3/0:b=2\n" {
		t.Errorf("%q, %v", format(r), err)
	}
}
