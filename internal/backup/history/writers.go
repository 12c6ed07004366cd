package history

import (
	"slices"
	"sort"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// WriterOf returns the writer of the revision that a request has produced.
func WriterOf(r *pb.InternalRaftRequest) protocol.Writer {
	w := protocol.Writer{User: r.GetHeader().GetUsername(), LeaseEnded: r.LeaseRevoke != nil}
	if w.LeaseEnded && w.User == auth.RootUser {
		w.User = "" // the leader revokes expired leases as root
	}
	return w
}

// MaxSpans bounds the memory of a member's WriterIndex to about 4 MB.
const MaxSpans = 1 << 16

// WriterIndex has the writers of the newest revisions. Its methods may be called from any
// goroutine, but only one may save it at a time. The zero value is empty.
type WriterIndex struct {
	// Limit is the largest number of spans, which are runs of revisions with the same writer. When
	// it is reached, the oldest half is dropped. 0 means no limit.
	Limit int

	// mu guards the following fields.
	mu    sync.Mutex
	spans []span // by ascending revisions
	last  int64  // the newest revision of the index

	// unsaved says that the index has changed since it was loaded, or copied for Save.
	unsaved bool

	// savedUpTo is the newest revision up to which the file agrees with the index.
	savedUpTo int64

	// fileBytes is the size of the file, and firstLineBytes that of its first line. Both are 0 if
	// the next Save must replace the file. Only Save uses them.
	fileBytes, firstLineBytes int64
}

// span is a run of revisions with the same writer. It ends where the next one begins. The writer is
// nil if it is unknown.
type span struct {
	First  int64            `json:"first"`
	Writer *protocol.Writer `json:"writer,omitempty"`
}

// Add records the writer of a revision. If revisions between the last one and this one were not
// added, their writers are unknown. If the revision is not after the last one, Add first drops it
// and all later ones: after a crash, a member applies entries again.
func (wi *WriterIndex) Add(revision int64, w protocol.Writer) {
	wi.mu.Lock()
	defer wi.mu.Unlock()

	wi.cut(revision - 1)
	wi.skip(revision - 1)

	if n := len(wi.spans); n == 0 || wi.spans[n-1].Writer == nil || *wi.spans[n-1].Writer != w {
		added := w // a copy, so that Add allocates only for a new span
		wi.append(span{revision, &added})
	}
	wi.last, wi.unsaved = revision, true
}

// Last returns the newest revision.
func (wi *WriterIndex) Last() int64 {
	wi.mu.Lock()
	defer wi.mu.Unlock()
	return wi.last
}

// Skip records that the writers of all revisions after the last one, up to the given one, are
// unknown.
func (wi *WriterIndex) Skip(revision int64) {
	wi.mu.Lock()
	defer wi.mu.Unlock()
	wi.skip(revision)
}

// skip is Skip with mu held.
func (wi *WriterIndex) skip(revision int64) {
	if revision <= wi.last {
		return
	}
	if n := len(wi.spans); n > 0 && wi.spans[n-1].Writer != nil {
		wi.append(span{First: wi.last + 1})
	}
	wi.last, wi.unsaved = revision, true
}

// append adds a span. If the limit is reached, it drops the oldest half before.
func (wi *WriterIndex) append(s span) {
	if wi.Limit > 0 && len(wi.spans) >= wi.Limit {
		wi.spans = slices.Delete(wi.spans, 0, wi.Limit/2)
	}
	wi.spans = append(wi.spans, s)
}

// Cut removes the writers of all revisions after the given one.
func (wi *WriterIndex) Cut(revision int64) {
	wi.mu.Lock()
	defer wi.mu.Unlock()
	wi.cut(revision)
}

// cut is Cut with mu held.
func (wi *WriterIndex) cut(revision int64) {
	if revision < wi.last {
		wi.spans, wi.last, wi.unsaved = wi.spans[:wi.find(revision)+1], revision, true
		wi.savedUpTo = min(wi.savedUpTo, revision)
	}
}

// Forget removes the writers of all revisions that the index has, to free memory. Later revisions
// can still be added.
func (wi *WriterIndex) Forget() {
	wi.mu.Lock()
	defer wi.mu.Unlock()
	wi.spans = nil
}

// find returns the position of the span that contains a revision, -1 if the revision is before the
// first span.
func (wi *WriterIndex) find(revision int64) int {
	return sort.Search(len(wi.spans), func(i int) bool { return wi.spans[i].First > revision }) - 1
}

// Find returns the writer of a revision, nil if it is unknown.
func (wi *WriterIndex) Find(revision int64) *protocol.Writer {
	wi.mu.Lock()
	defer wi.mu.Unlock()
	if i := wi.find(revision); i >= 0 && revision <= wi.last {
		return wi.spans[i].Writer
	}
	return nil
}
