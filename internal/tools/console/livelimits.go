package console

import (
	"cmp"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"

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

var (
	errManyLiveViews = requestError{
		http.StatusTooManyRequests, errors.New("the console has too many live views; close one, or try again later"),
	}
	errViewEvicted = errors.New("this live view was closed to make room for another user; you had the most of them")
)

// liveViews shares the streams and the backlog of live views among users. The backlog may be the
// memory of a member. The zero value is ready to use, and safe for concurrent use.
type liveViews struct {
	mu           sync.Mutex
	all          []*liveView // the oldest first
	backlogBytes int64
	// shares has an entry for each owner with a view that has not closed yet, even if it is
	// evicted.
	shares map[string]*liveShare
}

// liveShare is what the views of one owner use.
type liveShare struct {
	views        int
	backlogBytes int64
}

// liveView is the place of one stream in liveViews.
type liveView struct {
	views *liveViews
	owner string
	evict func() // ends the stream, and must not block
}

func (v *liveView) ownerName() string { return v.owner }

// hasRoom reports whether an owner can open a further view.
func (vs *liveViews) hasRoom(owner string) bool {
	vs.mu.Lock()
	defer vs.mu.Unlock()
	return vs.hasRoomLocked(owner)
}

func (vs *liveViews) hasRoomLocked(owner string) bool {
	if len(vs.all) < maxLiveViews {
		return true
	}
	// Browsers reopen a view that has ended. So the owner that loses a view must keep at least as
	// many as the new owner then has, or the two would evict each other for ever.
	owned := countOwned(vs.all, (*liveView).ownerName)
	return slices.Max(slices.Collect(maps.Values(owned))) > owned[owner]+1
}

// open adds a view, which the caller must close. If there are too many, the owner with the most
// loses the oldest one. open fails if that would be the new view's owner.
func (vs *liveViews) open(owner string, evict func()) (*liveView, error) {
	vs.mu.Lock()
	defer vs.mu.Unlock()
	if !vs.hasRoomLocked(owner) {
		return nil, errManyLiveViews
	}
	if len(vs.all) == maxLiveViews {
		at := chooseEvicted(vs.all, (*liveView).ownerName)
		vs.all[at].evict()
		vs.all = slices.Delete(vs.all, at, at+1)
	}

	if vs.shares == nil {
		vs.shares = map[string]*liveShare{}
	}
	vs.shares[owner] = cmp.Or(vs.shares[owner], &liveShare{})
	vs.shares[owner].views++
	v := &liveView{vs, owner, evict}
	vs.all = append(vs.all, v)
	return v, nil
}

// close removes the view. All its batches must have been released.
func (v *liveView) close() {
	vs := v.views
	vs.mu.Lock()
	defer vs.mu.Unlock()
	vs.all = slices.DeleteFunc(vs.all, func(other *liveView) bool { return other == v })
	share := vs.shares[v.owner]
	if share.views--; share.views == 0 {
		delete(vs.shares, v.owner)
	}
}

// addBacklog changes the size of the backlog by some bytes, and reports whether there was room.
// Each owner may use an equal part of maxBacklogBytes.
func (v *liveView) addBacklog(bytes int64) bool {
	vs := v.views
	vs.mu.Lock()
	defer vs.mu.Unlock()
	share := vs.shares[v.owner]
	free := min(maxBacklogBytes-vs.backlogBytes, maxBacklogBytes/int64(len(vs.shares))-share.backlogBytes)
	if bytes > max(free, 0) {
		return false
	}
	vs.backlogBytes += bytes
	share.backlogBytes += bytes
	return true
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
func (v *liveView) enqueue(backlog chan<- *eventBatch, b *eventBatch) bool {
	if !v.addBacklog(b.memory()) {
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

func (v *liveView) release(b *eventBatch) { v.addBacklog(-b.memory()) }
