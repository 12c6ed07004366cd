package watch

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// maxLoadedValues and maxLoadedBytes bound the work of one call of LoadPrevValues, because a single
// delete can replace millions of values.
const (
	maxLoadedValues = 256
	maxLoadedBytes  = 4 << 20
)

// Each read can wait for the disk, or for a processor after its system call. So up to maxReaders
// goroutines read at a time. One is worth starting for minReaderValues values, because its
// stack must grow first.
const (
	maxReaders      = 8
	minReaderValues = 8
)

// prevDemand has the watches that want previous values, whether they are live or catching up. It
// has its own lock, so that the applier does not wait while the hub dispatches. No other lock is
// taken while it is held.
type prevDemand struct {
	sync.Mutex
	live, lagging index // of watcher.prevEntry
}

// indexOf returns the index for the state of a watcher.prevEntry.
func (d *prevDemand) indexOf(entry *watcher) *index {
	if entry.state == live {
		return &d.live
	}
	return &d.lagging
}

// add records that a watcher wants previous values. Stream.mu is held.
func (d *prevDemand) add(w *watcher) {
	// A watcher can be in only one index, so this one gets a copy.
	w.prevEntry = &watcher{span: w.span, filter: w.filter}

	d.Lock()
	defer d.Unlock()
	d.live.add(w.prevEntry)
}

// updateState records that a watcher has fallen behind or caught up. Stream.mu is held.
func (d *prevDemand) updateState(w *watcher) {
	entry := w.prevEntry
	if entry == nil {
		return
	}

	d.Lock()
	defer d.Unlock()
	d.indexOf(entry).remove(entry)
	entry.state = w.state
	d.indexOf(entry).add(entry)
}

// remove undoes add. It does nothing for other watchers. Stream.mu is held.
func (d *prevDemand) remove(w *watcher) {
	if w.prevEntry == nil {
		return
	}

	d.Lock()
	defer d.Unlock()
	d.indexOf(w.prevEntry).remove(w.prevEntry)
	w.prevEntry = nil
}

// covers reports whether a watch wants the previous value of an event, and whether a live one does.
func (d *prevDemand) covers(e *Event) (found, isLive bool) {
	d.Lock()
	defer d.Unlock()
	check := func(s *watcherSet) {
		found = found || slices.ContainsFunc(s.watchers, func(w *watcher) bool { return w.filter.passes(e) })
	}
	d.live.visit(e.Key, check)
	if found {
		return true, true
	}
	d.lagging.visit(e.Key, check)
	return found, false
}

// WantsPrevValues reports whether any watch wants previous values.
func (h *Hub) WantsPrevValues() bool {
	h.prev.Lock()
	defer h.prev.Unlock()
	return !h.prev.live.isEmpty() || !h.prev.lagging.isEmpty()
}

// LoadPrevValues reads the previous values that watches want and that are not in memory, and stores
// them in the events. The applier calls it before Publish. So each value is read once for all
// watches and before a compaction can remove it, and writes cannot outrun these reads.
//
// It stops at the deadline, and after a bounded amount of data. Each stream then reads the
// remaining values itself.
func (h *Hub) LoadPrevValues(events []Event, deadline time.Time) error {
	wanted := h.selectWanted(events)
	readers := min(len(wanted)/minReaderValues, maxReaders)
	if readers < 2 {
		return h.loadEach(wanted, deadline)
	}

	var running sync.WaitGroup
	failures := make([]error, readers)
	for i := range readers {
		part := wanted[i*len(wanted)/readers : (i+1)*len(wanted)/readers]
		running.Go(func() { failures[i] = h.loadEach(part, deadline) })
	}
	running.Wait()
	return errors.Join(failures...)
}

// selectWanted returns the events whose previous values LoadPrevValues should read.
func (h *Hub) selectWanted(events []Event) (wanted []*Event) {
	var bytes int64
	for i := 0; i < len(events) && len(wanted) < maxLoadedValues && bytes < maxLoadedBytes; i++ {
		e := &events[i]
		if !e.lacksPrev() {
			continue
		}
		if isWanted, isLive := h.prev.covers(e); isWanted {
			wanted = append(wanted, e)
			bytes += e.PrevRef.Size
			h.starvation.hasRead = h.starvation.hasRead || isLive
		}
	}
	return wanted
}

// loadEach reads the previous values of events one after the other, until the deadline.
func (h *Hub) loadEach(events []*Event, deadline time.Time) error {
	for _, e := range events {
		if time.Now().After(deadline) {
			break
		}
		if err := e.loadPrev(h.history); err != nil {
			return err
		}
	}
	return nil
}

// lacksPrev reports whether the event has a previous value that is not in memory.
func (e *Event) lacksPrev() bool { return e.PrevRef != KVRef{} }

// loadPrev replaces PrevRef by the value. The event must not be shared.
func (e *Event) loadPrev(history History) error {
	kv, err := history.ReadKV(e.PrevRef)
	if err != nil {
		return fmt.Errorf("watch: read revision %d: %w", e.PrevRef.Main, err)
	}
	e.Prev, e.PrevRef = kv, KVRef{}
	return nil
}

// readsHistory reports whether withPrevValues has to read values from the history.
func (r *Response) readsHistory() bool {
	return r.PrevKV && slices.ContainsFunc(r.Events, func(e Event) bool { return e.lacksPrev() })
}

// prevBytes returns the size in bytes of the values that withPrevValues reads.
func (r *Response) prevBytes() (bytes int) {
	for i := 0; r.PrevKV && i < len(r.Events); i++ {
		bytes += int(r.Events[i].PrevRef.Size)
	}
	return bytes
}

// withPrevValues returns the response with the previous values of its events, if the watch wants
// them. It reads those that are not in memory from the history.
func (s *Stream) withPrevValues(r Response) (Response, error) {
	if !r.readsHistory() {
		return r, nil
	}

	r.Events = slices.Clone(r.Events) // other watches share the events
	for i := range r.Events {
		if e := &r.Events[i]; e.lacksPrev() {
			if err := e.loadPrev(s.hub.history); err != nil {
				return Response{}, err
			}
		}
	}
	return r, nil
}
