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

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"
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
		positions := [2]int{before.position, after.position}
		if err := values.add(ctx, pendingChange{Change: change, positions: positions}); err != nil {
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
		if err := values.add(ctx, pendingChange{Change: Change{&mvccpb.KeyValue{Key: kv.Key}, kv}}); err != nil {
			return err
		}
	}
	return values.load(ctx)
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
	position int // of the last key that was taken, among all keys of the range; the first is 1
}

func (c *Client) newCursor(k Keys, s State) *cursor {
	if s.Saved != nil {
		return &cursor{keys: k, saved: s.Saved.records.read()}
	}
	return &cursor{client: c, keys: k, revision: s.Revision}
}

// peek returns the next key, nil at the end.
func (c *cursor) peek(ctx context.Context) (*mvccpb.KeyValue, error) {
	for {
		switch {
		case len(c.page) > 0 && c.keys.Excludes(c.page[0].Key):
			c.next()
		case len(c.page) > 0:
			return c.page[0], nil
		case c.atEnd:
			return nil, nil
		default:
			if err := c.readPage(ctx); err != nil {
				return nil, err
			}
		}
	}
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
	c.position++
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
