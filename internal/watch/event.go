package watch

import "errors"

// Event is one change of one key. All slices are immutable and shared by every watcher.
type Event struct {
	// Main and Sub are the revision. Main increases by one with each transaction; Sub numbers the
	// changes of a transaction from 0.
	Main, Sub int64

	// Key is the user key.
	Key []byte

	// KV is the encoded mvccpb.KeyValue of the event as clients get it: the complete key-value for
	// a put, key and mod_revision for a delete.
	KV []byte

	// Prev is the encoded key-value that this change replaced. It is nil if there was none, if a
	// compaction has removed it, or if it is not in memory; see PrevRef.
	Prev []byte

	// PrevRef is the revision of the replaced key-value if that exists but is not in memory. It can
	// be read with History.ReadKV.
	PrevRef KVRef

	// Delete is set for a delete.
	Delete bool
}

// KVRef is the revision of a key-value that can be read from the history. The zero value means
// none.
type KVRef struct {
	Main, Sub int64

	// Size is the length of the encoded key-value.
	Size int64
}

var (
	// ErrCompacted is returned by a History for events below the compacted revision.
	ErrCompacted = errors.New("watch: revision has been compacted")

	// ErrClosed is returned by the methods of a closed stream.
	ErrClosed = errors.New("watch: stream is closed")
)

// History reads committed events by revision. Its methods may be called from any goroutine.
//
// An error other than ErrCompacted means that the member cannot read its data. It ends the stream
// that was reading, or Hub.Run.
type History interface {
	// ReadEvents calls fn for the events with from <= Main <= to, ordered by Main, then Sub, until
	// fn returns false. key and end are a range in a client's form: an empty end means the single
	// key, "\0" no upper limit. fn may also get events outside the range. Revisions above the
	// current one have no events. If events at from or above are missing because of a compaction,
	// ReadEvents returns ErrCompacted, before or after some calls of fn.
	ReadEvents(from, to int64, key, end []byte, fn func(Event) bool) error

	// ReadKV returns the encoded key-value of a revision, nil if a compaction has removed it.
	ReadKV(KVRef) ([]byte, error)

	// Revisions returns the newest published revision and the compacted one, which is -1 before any
	// compaction. It is cheap and does not block. Neither value ever decreases.
	Revisions() (current, compacted int64)
}
