package revert

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"io"
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// UnknownWriter is the reason to skip a key if an undo cannot tell which changes are the user's.
const UnknownWriter = "the writer of one of its changes is unknown"

// UserChanges finds the keys that one user has changed in a period, and for each the version before
// the user's last uninterrupted series of changes. It keeps the names of these keys in memory, but
// not their values. The owner must close it.
type UserChanges struct {
	user   string
	caller string // the administrator who runs the undo
	end    int64  // the last revision of the period

	keys     map[string]*userSeries
	versions recordFile
}

// userSeries is the last series of changes to a key of which none is known to be another writer's.
type userSeries struct {
	before int64 // the position in UserChanges.versions of the version before it, or noVersion

	hasUnknown bool // the writer of one of its changes is unknown
	isOver     bool // another writer has changed the key since, or any writer after the period

	// current is the ModRevision of the key after its last change in the series, 0 for a deletion.
	current int64

	// values has the checksums of the values that the user has written in the series.
	values map[[sha256.Size]byte]bool
}

// noVersion stands for a key that did not exist.
const noVersion = -1

// NewUserChanges returns the changes of a user in a period that ends at the revision end. It has
// none yet. dir is as in Undo.
func NewUserChanges(user, caller string, end int64, dir string) *UserChanges {
	return &UserChanges{
		user: user, caller: caller, end: end, keys: map[string]*userSeries{}, versions: recordFile{dir: dir},
	}
}

// followsFrom reports whether a change by another writer only follows from an open series. That is
// so for the end of the lease that the user has put the key on. It is also so if the caller has
// brought back a value of the series, as an earlier undo does whose period began too late.
func (u *UserChanges) followsFrom(s *userSeries, e *mvccpb.Event, w *protocol.Writer) bool {
	if s == nil || s.isOver || w == nil {
		return false
	}
	if e.Type == mvccpb.Event_DELETE {
		return w.LeaseEnded && w.User == ""
	}
	return w.User == u.caller && w.User != u.user && s.values[sha256.Sum256(e.Kv.Value)]
}

// Add takes the next change of a key, with the version before it. It must get all changes from the
// beginning of the period up to the preview of the undo. w is nil if the writer is unknown.
func (u *UserChanges) Add(e *mvccpb.Event, w *protocol.Writer) error {
	s := u.keys[string(e.Kv.Key)]
	if (e.Kv.ModRevision > u.end || w != nil && w.User != u.user) && !u.followsFrom(s, e, w) {
		if s != nil {
			s.isOver = true
		}
		return nil
	}

	if s == nil || s.isOver {
		s = &userSeries{before: noVersion, values: map[[sha256.Size]byte]bool{}}
		u.keys[string(e.Kv.Key)] = s
		if !e.IsCreate() {
			if e.PrevKv == nil { // members leave out a compacted version
				return errCompactedMeanwhile
			}
			s.before = u.versions.end()
			if err := u.versions.add(e.PrevKv); err != nil {
				return err
			}
		}
	}

	s.hasUnknown, s.current = s.hasUnknown || w == nil, e.Kv.ModRevision
	if e.Type == mvccpb.Event_DELETE {
		s.current = 0
	} else {
		s.values[sha256.Sum256(e.Kv.Value)] = true
	}
	return nil
}

// IsEmpty reports whether other writers have made all changes of the period.
func (u *UserChanges) IsEmpty() bool { return len(u.keys) == 0 }

// Unknown returns the number of keys that an undo skips with the reason UnknownWriter.
func (u *UserChanges) Unknown() (n int) {
	for _, s := range u.keys {
		if s.hasUnknown && !s.isOver {
			n++
		}
	}
	return n
}

// ReadValues calls fn, in key order, with the versions that an undo would bring back.
func (u *UserChanges) ReadValues(fn func(*mvccpb.KeyValue) error) error {
	for _, key := range slices.Sorted(maps.Keys(u.keys)) {
		if s := u.keys[key]; !s.isOver && !s.hasUnknown && s.before != noVersion {
			kv := &mvccpb.KeyValue{}
			if _, err := u.versions.readAt(s.before).next(kv); err != nil {
				return err
			}
			if err := fn(kv); err != nil {
				return err
			}
		}
	}
	return nil
}

// Close discards the versions.
func (u *UserChanges) Close() error { return u.versions.close() }

// listSteps calls fn, in key order, with the steps that take the changes back at the revision
// preview. There is no step for a key that already has its earlier value.
func (u *UserChanges) listSteps(ctx context.Context, c *Client, preview int64, fn func(Step) error) error {
	keys := slices.Sorted(maps.Keys(u.keys))
	loaded := 0 // the loader keeps the order of the keys
	values := c.newValueLoader(State{Revision: preview}, State{Saved: NewSavedKeys("")}, func(change Change) error {
		key := keys[loaded]
		loaded++

		s, step := u.keys[key], Step{Change: change}
		isAbsent := change.Before == nil && change.After == nil
		switch {
		case s.hasUnknown && !s.isOver:
			step.Skipped = UnknownWriter
			if isAbsent {
				step.After = &mvccpb.KeyValue{Key: []byte(key)} // only names the key
			}
		case isAbsent || change.isSame():
			return nil
		case s.isOver || change.Before.GetModRevision() != s.current:
			step.Skipped = ChangedAgain
		}
		return fn(step)
	})

	for _, key := range keys {
		change := Change{Before: &mvccpb.KeyValue{Key: []byte(key)}}
		if at := u.keys[key].before; at != noVersion {
			change.After = &mvccpb.KeyValue{}
			if _, err := u.versions.readAt(at).next(change.After); err != nil {
				return err
			}
		}
		if err := values.add(ctx, pendingChange{Change: change}); err != nil {
			return err
		}
	}
	return values.load(ctx)
}

// end returns the position of the next record that is added.
func (f *recordFile) end() int64 { return f.size + int64(f.tail.Len()) }

// readAt returns a reader of the record at a position. It is valid until the next call of add.
func (f *recordFile) readAt(at int64) *recordReader {
	if at >= f.size {
		return &recordReader{bufio.NewReader(bytes.NewReader(f.tail.Bytes()[at-f.size:]))}
	}
	return &recordReader{bufio.NewReader(io.NewSectionReader(f.file, at, f.size-at))}
}

// ListChanges calls fn for each put and deletion after a revision and up to the revision last, with
// the version before it. If the cluster has compacted the first of them, the error is a
// CompactedError.
func (c *Client) ListChanges(ctx context.Context, k Keys, after, last int64, fn func(*mvccpb.Event) error) error {
	if after >= last {
		return nil
	}
	// A watch from a compacted revision itself succeeds, but lacks deletions and earlier versions.
	if _, err := c.ReadHeader(ctx, k, after); err != nil {
		return err
	}
	compacted, err := c.readEvents(ctx, k, after+1, last, true, fn)
	if compacted != 0 {
		return &CompactedError{Revision: after, First: compacted}
	}
	return err
}
