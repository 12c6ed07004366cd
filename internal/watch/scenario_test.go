package watch

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/datadriven"
)

// scenario runs the commands of a testdata file on one hub, in a synctest bubble.
type scenario struct {
	t       *testing.T
	history *history
	hub     *Hub
	streams map[string]*Stream
	stop    context.CancelFunc
	failed  error
}

func newScenario(t *testing.T, opts Options) *scenario {
	s := &scenario{t: t, history: newHistory(), streams: map[string]*Stream{}}
	s.hub = New(s.history, opts)
	ctx, stop := context.WithCancel(context.Background())
	s.stop = stop
	go func() { s.failed = s.hub.Run(ctx) }()
	return s
}

func (s *scenario) close() {
	for _, st := range s.streams {
		st.Close()
	}
	s.stop()
	synctest.Wait()
	if s.failed != nil {
		s.t.Error(s.failed)
	}
	if st := s.hub.Stats(); st.Streams != 0 || st.Watchers != 0 || st.Slow != 0 || st.Pending != 0 {
		s.t.Errorf("after close: %+v", st)
	}
	if n := len(s.hub.mu.index.keys) + len(s.hub.mu.index.ranges); n != 0 || s.hub.mu.index.tree.root != nil {
		s.t.Errorf("after close the index holds %d spans", n)
	}
}

func (s *scenario) stream(name string) *Stream {
	st := s.streams[name]
	if st == nil {
		st = s.hub.NewStream()
		s.streams[name] = st
	}
	return st
}

// recv reads the responses that the stream has within a time, at most limit of them.
func (s *scenario) recv(st *Stream, limit int, within time.Duration) string {
	ctx, cancel := context.WithCancel(context.Background())
	var b strings.Builder
	done := make(chan struct{})
	go func() {
		defer close(done)
		for range limit {
			r, err := st.Next(ctx)
			if err != nil {
				if ctx.Err() == nil {
					fmt.Fprintf(&b, "error: %v\n", err)
				}
				return
			}
			b.WriteString(format(r))
		}
	}()
	time.Sleep(within)
	synctest.Wait()
	cancel()
	<-done
	if b.Len() == 0 {
		return "nothing\n"
	}
	return b.String()
}

func format(r Response) string {
	var b strings.Builder
	fmt.Fprintf(&b, "id=%d rev=%d", r.WatchID, r.Revision)
	for _, f := range []struct {
		on   bool
		name string
	}{{r.Created, "created"}, {r.Canceled, "canceled"}, {r.PrevKV, "prevkv"}, {r.Fragment, "fragment"}} {
		if f.on {
			b.WriteString(" " + f.name)
		}
	}
	if r.CompactRevision != 0 {
		fmt.Fprintf(&b, " compacted=%d", r.CompactRevision)
	}
	if r.Reason != "" {
		fmt.Fprintf(&b, " %q", r.Reason)
	}
	for _, e := range r.Events {
		if e.Delete {
			fmt.Fprintf(&b, " %d/%d:-%s", e.Main, e.Sub, e.Key)
		} else {
			fmt.Fprintf(&b, " %d/%d:%s=%s", e.Main, e.Sub, e.Key, e.KV)
		}
		if r.PrevKV && e.Prev != nil {
			fmt.Fprintf(&b, "(%s)", e.Prev)
		}
	}
	return b.String() + "\n"
}

func scan[T any](t *testing.T, d *datadriven.TestData, name string, v T) T {
	if d.HasArg(name) {
		d.ScanArgs(t, name, &v)
	}
	return v
}

// bytesOf reads a key; \0 stands for the zero byte.
func bytesOf(s string) []byte { return []byte(strings.ReplaceAll(s, `\0`, "\x00")) }

func (s *scenario) run(d *datadriven.TestData) string {
	ctx := context.Background()
	st := s.stream(scan(s.t, d, "stream", "main"))
	var err error
	switch d.Cmd {
	case "commit", "commit-late":
		for line := range strings.Lines(d.Input) {
			events := s.history.commit(strings.Fields(line)...)
			if d.Cmd == "commit" {
				s.hub.Publish(events, s.history.current)
				synctest.Wait()
			}
		}
		return fmt.Sprintf("revision %d\n", s.history.current)
	case "publish": // what commit-late left out, as after a received snapshot
		rev := scan(s.t, d, "rev", int64(0))
		if rev == 0 {
			s.hub.Publish(nil, s.history.current)
		} else {
			s.hub.Publish(s.history.revisions[rev], rev)
		}
		synctest.Wait()
	case "compact":
		s.history.compact(scan(s.t, d, "rev", int64(0)))
	case "create":
		err = st.Create(ctx, CreateRequest{
			ID: scan(s.t, d, "id", int64(0)), StartRevision: scan(s.t, d, "start", int64(0)),
			Key: bytesOf(scan(s.t, d, "key", "")), End: bytesOf(scan(s.t, d, "end", "")),
			NoPut: d.HasArg("noput"), NoDelete: d.HasArg("nodelete"),
			PrevKV: d.HasArg("prevkv"), Fragment: d.HasArg("fragment"), ProgressNotify: d.HasArg("notify"),
		})
	case "refuse":
		err = st.Refuse(ctx, "etcdserver: permission denied")
	case "cancel":
		err = st.Cancel(ctx, scan(s.t, d, "id", int64(0)))
	case "progress":
		err = st.RequestProgress(ctx)
	case "close":
		st.Close()
	case "recv":
		within, err := time.ParseDuration(scan(s.t, d, "within", "0s"))
		if err != nil {
			d.Fatalf(s.t, "%v", err)
		}
		return s.recv(st, scan(s.t, d, "limit", 1000), within)
	case "stats":
		return fmt.Sprintf("%+v reads=%d\n", s.hub.Stats(), s.history.reads)
	default:
		d.Fatalf(s.t, "unknown command %s", d.Cmd)
	}
	if err != nil {
		return err.Error() + "\n"
	}
	return ""
}

func TestScenarios(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		opts := Options{}
		if strings.Contains(path, "small") {
			opts = Options{
				RingBytes: 4 * (eventOverhead + 16), QueueResponses: 2, BatchRevisions: 3,
				QueueControls: 4, StreamWatches: 3,
			}
		}
		synctest.Test(t, func(t *testing.T) {
			s := newScenario(t, opts)
			defer s.close()
			datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string { return s.run(d) })
		})
	})
}

// history is an in-memory History with all events by revision.
type history struct {
	mu        sync.Mutex
	revisions map[int64][]Event
	current   int64
	compacted int64
	reads     int
	stored    int // values read
	// failStored is the error of ReadKV, if it is set.
	failStored error
	fail       error
	// read, if not nil, is called when ReadEvents has passed on the last event, before it returns.
	read func(from int64)
}

func newHistory() *history {
	return &history{revisions: map[int64][]Event{}, current: 1, compacted: -1}
}

// commit creates the next revision from changes of the form "key=value" or "-key", and returns its
// events.
func (h *history) commit(changes ...string) []Event {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.current++
	var events []Event
	for i, c := range changes {
		e := Event{Main: h.current, Sub: int64(i)}
		if c[0] == '-' {
			e.Delete = true
			e.Key = []byte(c[1:])
		} else {
			for j := range c {
				if c[j] == '=' {
					e.Key, e.KV = []byte(c[:j]), []byte(c[j+1:])
					break
				}
			}
		}
		e.Prev = fmt.Appendf(nil, "before %d", h.current)
		events = append(events, e)
	}
	h.revisions[h.current] = events
	return events
}

func (h *history) compact(rev int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if rev <= h.compacted {
		return
	}
	h.compacted = rev
	for r := range h.revisions {
		if r < rev {
			delete(h.revisions, r)
		}
	}
}

// ReadKV implements History for events of commitCold.
func (h *history) ReadKV(at KVRef) ([]byte, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failStored != nil {
		return nil, h.failStored
	}
	h.stored++
	if at.Main < h.compacted {
		return nil, nil
	}
	return fmt.Appendf(nil, "stored at %d.%d", at.Main, at.Sub), nil
}

// commitCold is commit for events whose previous values are not in memory; PrevRef refers to the
// revision before.
func (h *history) commitCold(changes ...string) []Event {
	events := h.commit(changes...)
	h.mu.Lock()
	defer h.mu.Unlock()
	for i := range events {
		events[i].Prev, events[i].PrevRef = nil, KVRef{Main: events[i].Main - 1, Sub: int64(i), Size: 1000}
	}
	return events
}

func (h *history) Revisions() (current, compacted int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.current, h.compacted
}

func (h *history) ReadEvents(from, to int64, _, _ []byte, fn func(Event) bool) error {
	h.mu.Lock()
	h.reads++
	fail := h.fail
	h.mu.Unlock()
	if fail != nil {
		return fail
	}
	for rev := from; rev <= to; rev++ {
		h.mu.Lock()
		events, lost := h.revisions[rev], rev < h.compacted
		h.mu.Unlock()
		if lost {
			return ErrCompacted
		}
		for _, e := range events {
			if !fn(e) {
				return nil
			}
		}
	}
	if h.read != nil {
		h.read(from)
	}
	return nil
}
