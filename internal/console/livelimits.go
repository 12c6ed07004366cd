package console

import (
	"errors"
	"net/http"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	// maxLiveViews is how many streams of live views a console serves at once.
	maxLiveViews = 64
	// maxBacklogBytes bounds the events that all live views of a console have received but not yet
	// turned into rows. maxBacklogBatches bounds the responses of one watch among them.
	maxBacklogBytes, maxBacklogBatches = 64 << 20, 4096
	// eventOverhead is roughly the memory of an event without its key and value, in bytes.
	eventOverhead = 256
)

var errManyLiveViews = refusal{
	http.StatusTooManyRequests, errors.New("the console has too many live views; close one, or try again later"),
}

// liveViews counts what the live views of a console use, which may be the memory of a member. The
// zero value is ready to use.
type liveViews struct {
	streams, backlogBytes atomic.Int64
}

// reserve adds n to a counter unless the sum would exceed limit, and reports whether it did.
func reserve(counter *atomic.Int64, n, limit int64) bool {
	for {
		before := counter.Load()
		if before+n > limit {
			return false
		}
		if counter.CompareAndSwap(before, before+n) {
			return true
		}
	}
}

// eventBatch is the events of one response of a watch.
type eventBatch struct {
	events []*mvccpb.Event
	bytes  int64 // of their keys and values
}

func newEventBatch(events []*mvccpb.Event) *eventBatch {
	b := &eventBatch{events: events}
	for _, e := range events {
		b.bytes += int64(len(e.Kv.Key) + len(e.Kv.Value))
	}
	return b
}

func (b *eventBatch) memory() int64 { return b.bytes + int64(len(b.events))*eventOverhead }

// enqueue adds a batch to a backlog without waiting, and reports whether there was room. The
// receiver must release the batch.
func (v *liveViews) enqueue(backlog chan<- *eventBatch, b *eventBatch) bool {
	if !reserve(&v.backlogBytes, b.memory(), maxBacklogBytes) {
		return false
	}
	select {
	case backlog <- b:
		return true
	default:
		v.release(b)
		return false
	}
}

func (v *liveViews) release(b *eventBatch) { v.backlogBytes.Add(-b.memory()) }
