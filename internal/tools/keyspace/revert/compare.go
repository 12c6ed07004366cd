package revert

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Change is a key that differs between two revisions. Before or After is nil if the key does not
// exist there.
type Change struct{ Before, After *mvccpb.KeyValue }

// Key returns the name of the key.
func (c Change) Key() []byte {
	if c.Before != nil {
		return c.Before.Key
	}
	return c.After.Key
}

// isSame reports whether a key has equal values and leases. It may have been written in between.
func (c Change) isSame() bool {
	return c.Before != nil && c.After != nil && bytes.Equal(c.Before.Value, c.After.Value) &&
		c.Before.Lease == c.After.Lease
}

// Compare calls fn for each key that differs between the states from and to, in the order of the
// keys. A key differs if only one state has it, or if its values or leases differ.
//
// k selects the keys of a state that is read from the cluster. If a state has its keys in
// State.Saved instead, only k.Filter applies to them.
func (c *Client) Compare(ctx context.Context, k Keys, from, to State, fn func(Change) error) error {
	return c.CompareWritten(ctx, k, from, to, math.MaxInt64, fn)
}

// CompareWritten is Compare, but also passes on equal keys that were written after the revision
// since.
func (c *Client) CompareWritten(ctx context.Context, k Keys, from, to State, since int64, fn func(Change) error) error {
	before, after := c.newCursor(k, from), c.newCursor(k, to)

	// The cursors read the cluster's keys without values. The loader reads the values of each key
	// that may have changed, so that isSame can tell whether it has.
	values := c.newValueLoader(from, to, func(change Change) error {
		if change.isSame() && change.After.ModRevision <= since {
			return nil
		}
		return fn(change)
	})

	// If both states are read from the cluster, equal ModRevisions prove that a key is unchanged.
	// Saved keys may be from before a restore, after which the cluster may have used the same
	// revisions for other writes.
	isOneHistory := from.Saved == nil && to.Saved == nil
	for {
		a, err := before.peek(ctx)
		if err != nil {
			return err
		}
		b, err := after.peek(ctx)
		if err != nil {
			return err
		}

		// Merge the two sorted sequences. A key that comes first in one is missing in the other.
		var change Change
		switch {
		case a == nil && b == nil: // both have ended, but some changes may still be pending
			return values.load(ctx)
		case b == nil || (a != nil && bytes.Compare(a.Key, b.Key) < 0): // only the first state has the key
			change.Before = before.next()
		case a == nil || bytes.Compare(a.Key, b.Key) > 0: // only the second state has the key
			change.After = after.next()
		default:
			change = Change{before.next(), after.next()}
			if isOneHistory && a.ModRevision == b.ModRevision && b.ModRevision <= since {
				continue // the key was not written in between
			}
		}
		if err := values.add(ctx, change); err != nil {
			return err
		}
	}
}

// ReadAll calls fn for each key that exists at a revision, in the order of the keys.
func (c *Client) ReadAll(ctx context.Context, k Keys, revision int64, fn func(*mvccpb.KeyValue) error) error {
	return c.ReadState(ctx, k, State{Revision: revision}, fn)
}

// ReadState calls fn for each key of a state, in the order of the keys.
func (c *Client) ReadState(ctx context.Context, k Keys, s State, fn func(*mvccpb.KeyValue) error) error {
	return c.Compare(ctx, k, State{Saved: NewSavedKeys("")}, s, func(created Change) error {
		return fn(created.After)
	})
}

// CompareEach calls fn for each of some key-values, in their order. After is the key-value, and
// Before is the same key in the cluster at a revision, even if the two are equal.
func (c *Client) CompareEach(
	ctx context.Context, revision int64, wanted []*mvccpb.KeyValue, fn func(Change) error,
) error {
	values := c.newValueLoader(State{Revision: revision}, State{Saved: NewSavedKeys("")}, fn)
	for _, kv := range wanted {
		if err := values.add(ctx, Change{&mvccpb.KeyValue{Key: kv.Key}, kv}); err != nil {
			return err
		}
	}
	return values.load(ctx)
}

// valueLoader reads the values of changed keys, for several keys in one request.
type valueLoader struct {
	client       *Client
	from, to     State
	pending      []Change
	pendingBytes int // the size of the saved values in pending
	batchSize    int // how many changes are loaded together; it follows the size of the values
	maxReads     int // how many values one transaction reads
	fn           func(Change) error
}

func (c *Client) newValueLoader(from, to State, fn func(Change) error) *valueLoader {
	return &valueLoader{client: c, from: from, to: to, batchSize: 8, maxReads: 2 * maxPending, fn: fn}
}

const (
	// maxPending keeps a transaction that reads two versions of each key below etcd's limit of 128
	// operations.
	maxPending = 60
	// The number of keys in a request grows while responses are below smallResponse bytes, and
	// shrinks above largeResponse.
	smallResponse, largeResponse = 1 << 20, 8 << 20
)

// add adds a change to the pending ones, and loads them when there are enough.
func (l *valueLoader) add(ctx context.Context, c Change) error {
	l.pending = append(l.pending, c)
	l.pendingBytes += len(c.Before.GetValue()) + len(c.After.GetValue())
	if len(l.pending) < l.batchSize && l.pendingBytes < largeResponse {
		return nil
	}
	return l.load(ctx)
}

// valueRead says that the value of kv is to be read from a state. The result replaces kv. It is
// nil if the state lacks the key.
type valueRead struct {
	kv   **mvccpb.KeyValue
	from State
}

// load reads the values of the pending changes from the cluster, and passes the changes to fn.
// After a success no change is pending. After an error the loader must not be used again, because
// the changes that fn has already received are still pending.
func (l *valueLoader) load(ctx context.Context) error {
	size, err := l.readPending(ctx)
	if err != nil {
		return err
	}

	// The size of values is unknown until they are read. So these values decide the size of the
	// next batch: small ones allow fewer requests, and large ones need smaller responses.
	if size < smallResponse {
		l.batchSize = min(2*l.batchSize, maxPending)
	} else if size > largeResponse {
		l.batchSize = max(l.batchSize/4, 1)
	}

	for _, change := range l.pending {
		if err := l.fn(change); err != nil {
			return err
		}
	}
	l.pending, l.pendingBytes = l.pending[:0], 0
	return nil
}

// readPending reads the values that the pending changes still lack, and stores them in the changes.
// It returns the size of these values. If a transaction or its response is too large, readPending
// retries with half as many reads, and keeps that limit for later calls.
func (l *valueLoader) readPending(ctx context.Context) (total int, err error) {
	// Each change has two sides, Before and After. A side is nil if its state lacks the key, and
	// then needs no read.
	var reads []valueRead
	for i := range l.pending {
		for _, side := range []valueRead{{&l.pending[i].Before, l.from}, {&l.pending[i].After, l.to}} {
			if *side.kv != nil && side.from.Saved == nil { // saved keys have their values already
				reads = append(reads, side)
			}
		}
	}

	for len(reads) > 0 {
		n := min(len(reads), l.maxReads)
		size, err := l.read(ctx, reads[:n])
		if rpcerr.IsTooLarge(err) && n > 1 {
			l.maxReads = n / 2 // the values are large, or the cluster has low limits
			continue
		}
		if err != nil {
			return 0, err
		}
		reads = reads[n:]
		total += size
	}
	return total, nil
}

// read reads values from the cluster in one transaction, and returns their size. It replaces the
// key-value of each read by the result, or by nil if the key does not exist.
func (l *valueLoader) read(ctx context.Context, reads []valueRead) (size int, err error) {
	operations := make([]clientv3.Op, len(reads))
	for i, r := range reads {
		operations[i] = l.client.newRead(Keys{Start: string((*r.kv).Key)}, r.from.Revision)
	}
	res, err := l.client.Send(ctx, clientv3.OpTxn(nil, operations, nil))
	if err != nil {
		// explainCompaction needs a key to watch. Any of the keys will do, because a compaction
		// applies to all of them.
		return 0, l.client.explainCompaction(ctx, Keys{Start: string((*reads[0].kv).Key)}, lowestRevision(reads), err)
	}

	// Each r.kv points to the field Before or After of a pending change.
	for i, r := range reads {
		*r.kv = nil
		if found := res.Txn().Responses[i].GetResponseRange().Kvs; len(found) > 0 {
			*r.kv = found[0]
			size += len(found[0].Value)
		}
	}
	return size, nil
}

// lowestRevision returns the lowest revision of some reads. If a compaction has made one of the
// reads fail, it has also removed this revision.
func lowestRevision(reads []valueRead) int64 {
	lowest := reads[0].from.Revision
	for _, r := range reads {
		lowest = min(lowest, r.from.Revision)
	}
	return lowest
}

// State is a state of the keys: the one that the cluster has at Revision, or Saved if that is not
// nil.
type State struct {
	Revision int64
	Saved    *SavedKeys
}

// SavedKeys are keys with their values that were not read from the cluster. The owner must close
// them.
type SavedKeys struct{ records recordFile }

// NewSavedKeys returns an empty state. Many keys are kept in a temporary file in dir. If dir is
// empty, the file is in the system's directory for temporary files.
func NewSavedKeys(dir string) *SavedKeys { return &SavedKeys{recordFile{dir: dir}} }

// Add adds a key. Keys come in ascending order.
func (s *SavedKeys) Add(kv *mvccpb.KeyValue) error { return s.records.add(kv) }

// Close discards the keys.
func (s *SavedKeys) Close() error { return s.records.close() }

// pageKeys is the number of keys that a cursor reads at a time, without their values.
const pageKeys = 1000

// cursor reads the keys of a state in ascending order. Keys that it reads from the cluster have no
// values.
type cursor struct {
	client   *Client
	keys     Keys // that are still to be read
	revision int64
	saved    *recordReader // nil for a state of the cluster
	page     []*mvccpb.KeyValue
	atEnd    bool
}

func (c *Client) newCursor(k Keys, s State) *cursor {
	if s.Saved != nil {
		return &cursor{keys: k, saved: s.Saved.records.read()}
	}
	return &cursor{client: c, keys: k, revision: s.Revision}
}

// peek returns the next key, nil at the end.
func (c *cursor) peek(ctx context.Context) (*mvccpb.KeyValue, error) {
	for len(c.page) == 0 {
		if c.atEnd {
			return nil, nil
		}
		if err := c.readPage(ctx); err != nil {
			return nil, err
		}
		c.page = slices.DeleteFunc(c.page, func(kv *mvccpb.KeyValue) bool { return c.keys.Excludes(kv.Key) })
	}
	return c.page[0], nil
}

// readPage refills c.page, and sets c.atEnd if no keys follow. A page from the cluster has up to
// pageKeys keys, without values. A page of saved keys has a single key. After an error c.atEnd is
// meaningless, and the cursor must not be used again.
func (c *cursor) readPage(ctx context.Context) error {
	if c.saved != nil {
		kv := &mvccpb.KeyValue{}
		more, err := c.saved.next(kv)
		c.atEnd = !more
		if more {
			c.page = []*mvccpb.KeyValue{kv}
		}
		return err
	}
	res, err := c.client.get(ctx, c.keys, c.revision, clientv3.WithKeysOnly(), clientv3.WithLimit(pageKeys))
	if err != nil {
		return err
	}
	c.page, c.atEnd = res.Kvs, !res.More
	if res.More {
		c.keys.Start = string(res.Kvs[len(res.Kvs)-1].Key) + "\x00" // the smallest key after the page
	}
	return nil
}

func (c *cursor) next() *mvccpb.KeyValue {
	kv := c.page[0]
	c.page = c.page[1:]
	return kv
}

// memoryBytes is how much of a recordFile stays in memory. Most previews need no more.
const memoryBytes = 4 << 20

// recordFile keeps a sequence of records. If they do not fit into memory, it moves them to a
// temporary file. The file has no name, so the system removes it however the process ends.
type recordFile struct {
	dir  string   // of the file; empty for the system's directory for temporary files
	file *os.File // nil until it is needed
	size int64    // of the file
	tail bytes.Buffer
}

// add appends a record.
func (f *recordFile) add(record proto.Message) error {
	if _, err := protodelim.MarshalTo(&f.tail, record); err != nil {
		return err
	}
	if f.tail.Len() < memoryBytes {
		return nil
	}
	if err := f.writeTail(); err != nil {
		return fmt.Errorf("keep values in a temporary file: %w; --scratch-dir chooses another directory for it",
			err)
	}
	return nil
}

// writeTail moves the records in f.tail to the end of the file. The first call creates the file and
// unlinks it at once, so that it disappears however the process ends.
//
// If the write fails, f.tail is emptied all the same. The unwritten records are then lost, so the
// caller must only close f after an error.
func (f *recordFile) writeTail() error {
	if f.file == nil {
		file, err := os.CreateTemp(f.dir, "dolmen-")
		if err != nil {
			return err
		}
		f.file = file
		if err := os.Remove(file.Name()); err != nil {
			return err
		}
	}
	n, err := f.file.WriteAt(f.tail.Bytes(), f.size)
	f.size += int64(n)
	f.tail.Reset()
	return err
}

// read returns a reader of all records. It is valid until the next call of add or close.
func (f *recordFile) read() *recordReader {
	var stored io.Reader = bytes.NewReader(nil)
	if f.file != nil {
		stored = io.NewSectionReader(f.file, 0, f.size)
	}
	return &recordReader{bufio.NewReaderSize(io.MultiReader(stored, bytes.NewReader(f.tail.Bytes())), 64<<10)}
}

// close discards all records.
func (f *recordFile) close() error {
	f.tail = bytes.Buffer{}
	if f.file == nil {
		return nil
	}
	return f.file.Close()
}

// recordReader reads a recordFile.
type recordReader struct{ *bufio.Reader }

// next reads the next record. It returns false after the last one.
func (r *recordReader) next(record proto.Message) (bool, error) {
	err := protodelim.UnmarshalOptions{MaxSize: -1}.UnmarshalFrom(r.Reader, record)
	if errors.Is(err, io.EOF) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("read values from a temporary file: %w", err)
	}
	return true, nil
}
