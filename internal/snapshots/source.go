// Package snapshots copies all data of a member:
//
//   - Sender sends it to members that lag so far behind that the leader no longer has the log
//     entries that they need.
//   - Receiver receives it on such a member.
//   - Backup provides it to clients, and to the continuous backup.
//
// A client gets etcd's database file, which is made while it is sent.
//
// A member gets its snapshot in one of three ways. In each, the raft message contains the
// membership as a v2 store.
//
//   - Two members with Pebble copy its files. The sender holds them open (Offers), and the snapshot
//     only lists them. The receiver fetches those that it lacks (Fetcher), and builds the key index
//     itself. A member that repairs its engine uses the same transfer.
//   - Any other Dolmen member gets the packed format of package etcdfile: a seventh of the size or
//     less, if the data is Pods.
//   - A member of etcd gets a database file whose consistent_index equals the snapshot's index.
//
// LogKeeper keeps the raft log until the receiver has caught up.
//
// The receiver writes a snapshot into a second engine. The member then begins a new log segment,
// which invalidates the older log, and switches to the second engine. The next start completes an
// interrupted switch.
package snapshots

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
)

// Source is the data from which snapshots are made.
type Source struct {
	Logger *zap.Logger
	State  *state.State
	Engine *engine.Swappable

	// DataDir is the data directory. Files that are being sent are in a directory below it.
	DataDir string

	// InMemory says that the engine has all data in Go's heap. A snapshot is then written to a file
	// before it is sent. Otherwise a slow reader would make the engine retain removed data in
	// memory.
	InMemory bool

	// CheckSpace returns an error while the disk of the data is nearly full. The raft log may be on
	// another disk, which does not matter.
	CheckSpace func() error

	// CheckRoom returns an error if the disk of the data has no room for a copy of records with a
	// total of recordBytes.
	CheckRoom func(recordBytes int64) error
}

const (
	// checkInterval is how often the current transfers are checked.
	checkInterval = time.Second
	// idleTimeout is how long a client or a member may read nothing of a snapshot. The engine
	// retains the data that is removed during a transfer, so a reader that has stopped must not
	// keep the transfer open.
	idleTimeout = 10 * time.Minute
)

// Errors that the reader of an aborted snapshot gets.
var (
	errStalled  = errors.New("the snapshot was aborted: no data was read for too long")
	errReplaced = errors.New(
		"the snapshot was aborted: this member has received newer data from another one; repeat the request")
)

// abortStale aborts transfers that only make the engine retain data. These are transfers that were
// not read for the duration of timeout, and transfers from an engine that a snapshot of another
// member has replaced. It skips a transfer during a read; the next call checks it again.
func (s *Source) abortStale(t *transfers, now time.Time, timeout time.Duration) {
	current, unpin := s.Engine.PinCurrent()
	unpin()

	for _, o := range t.list() {
		if o.engine != current {
			s.tryAbort(o, errReplaced, now, 0)
		} else {
			s.tryAbort(o, errStalled, now, timeout)
		}
	}
}

// tryAbort calls transfer.tryAbort, and logs if the transfer was aborted.
func (s *Source) tryAbort(o *transfer, reason error, now time.Time, timeout time.Duration) (aborted bool) {
	aborted, err := o.tryAbort(reason, now, timeout)
	if aborted {
		s.Logger.Warn("aborting the transfer of a snapshot", zap.NamedError("reason", reason), zap.Error(err))
	}
	return aborted
}

// transfer is the data of a snapshot that is being sent. It retains a view of the engine, or a
// file, until it is closed. Another goroutine may abort it while it is being sent.
type transfer struct {
	engine  engine.Engine // the engine with the data
	data    io.Reader
	release func() error // closes the view or removes the file; abortLocked calls it at most once
	now     func() time.Time
	began   time.Time

	mu struct {
		sync.Mutex           // held while data is read
		closed     error     // the error of later reads; nil while the transfer is open
		read       time.Time // when the last read ended
	}
}

func newTransfer(now func() time.Time, eng engine.Engine, data io.Reader, release func() error) *transfer {
	o := &transfer{engine: eng, data: data, release: release, now: now, began: now()}
	o.mu.read = o.began
	return o
}

// Read implements io.Reader.
func (t *transfer) Read(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed != nil {
		return 0, t.mu.closed
	}
	n, err := t.data.Read(p)
	t.mu.read = t.now()
	return n, err
}

// Close implements io.Closer. Further calls do nothing.
func (t *transfer) Close() error { return t.abort(os.ErrClosed) }

// abort closes the transfer. It waits for a read in progress. Later reads return reason.
func (t *transfer) abort(reason error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.abortLocked(reason)
}

// tryAbort aborts the transfer if nothing was read from it for the duration of timeout, and reports
// whether it has aborted it. If timeout is 0, the last read does not matter. tryAbort does not
// abort a transfer during a read. Such a read can take long, because it creates the data.
func (t *transfer) tryAbort(reason error, now time.Time, timeout time.Duration) (aborted bool, err error) {
	if !t.mu.TryLock() {
		return false, nil
	}
	defer t.mu.Unlock()
	if t.mu.closed != nil || timeout > 0 && now.Sub(t.mu.read) < timeout {
		return false, nil
	}
	return true, t.abortLocked(reason)
}

// abortLocked is abort for a caller that holds t.mu.
func (t *transfer) abortLocked(reason error) error {
	if t.mu.closed != nil {
		return nil
	}
	t.mu.closed = reason
	return t.release()
}

// transfers is the set of open transfers. All of them must end before the engine is closed.
//
// Lock order: transfer.mu before transfers.mu, because a transfer leaves the set while it is
// closed.
type transfers struct {
	mu struct {
		sync.Mutex
		open  []*transfer // the oldest first
		ended error       // the reason of abortAll, nil before it
	}
}

// add adds a transfer to the set. The transfer leaves the set when it is closed. After abortAll,
// add returns an error, and the caller must release the data itself.
func (t *transfers) add(added *transfer) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.ended != nil {
		return t.mu.ended
	}

	t.mu.open = append(t.mu.open, added)

	// Wrap the transfer's release function, so that closing the transfer removes it from the set.
	release := added.release
	added.release = func() error {
		t.mu.Lock()
		t.mu.open = slices.DeleteFunc(t.mu.open, func(other *transfer) bool { return other == added })
		t.mu.Unlock()
		return release()
	}
	return nil
}

// list returns the transfers, the oldest first.
func (t *transfers) list() []*transfer {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.mu.open)
}

// abortAll aborts all transfers and makes later calls of add fail.
func (t *transfers) abortAll(reason error) {
	t.mu.Lock()
	t.mu.ended = reason
	t.mu.Unlock()

	// The transfers are aborted without t.mu, which each of them locks to leave the set.
	for _, o := range t.list() {
		// The error can be ignored. A view that could not be closed makes closing the engine fail,
		// and the next start removes leftover files.
		_ = o.abort(reason)
	}
}

// snapshotFile is the data of a snapshot in the form in which it is sent. It is either in a file on
// the disk, or made from a view of the engine while it is read.
type snapshotFile struct {
	data io.Reader
	size int64
	path string // the file on the disk; empty without one

	// remove closes and removes the file on the disk. It is nil without such a file. Then the view
	// must stay open until the data is sent.
	remove func() error
}

// retain returns the function that releases the source of the data: the file on disk, or the view.
// If the data is in a file, retain closes the view at once.
func (f *snapshotFile) retain(view engine.Snapshot) (release func() error, err error) {
	if f.remove == nil {
		return view.Close, nil
	}
	return f.remove, view.Close()
}

// exportFunc writes a view of an engine to a new file, in one of the formats for snapshots, and
// returns the size of the file.
type exportFunc func(ctx context.Context, view engine.Snapshot, path string) (int64, error)

// writeFile calls export to write a view of the engine to a new file on the disk. name must differ
// from the file names of concurrent transfers. The caller must have checked that the disk has room.
func (s *Source) writeFile(
	ctx context.Context, view engine.Snapshot, name string, export exportFunc,
) (*snapshotFile, error) {
	dir := datadir.ExportDir(s.DataDir)
	if err := files.OS().MkdirAll(dir, files.DirMode); err != nil {
		return nil, err
	}

	path := filepath.Join(dir, name)
	size, err := export(ctx, view, path)
	if err != nil {
		return nil, err
	}

	f, err := os.Open(path)
	if err != nil {
		return nil, errors.Join(err, os.Remove(path))
	}
	return &snapshotFile{
		data:   bulk.NewReader(ctx, f),
		size:   size,
		path:   path,
		remove: func() error { return errors.Join(f.Close(), files.RemoveLater(path)) },
	}, nil
}

// checkRoomForCopy returns an error if the disk has no room for a copy of all data. A transfer can
// need that much: for a file, or for the removed data that the engine retains for a view.
func (s *Source) checkRoomForCopy() error { return s.CheckRoom(s.storedBytes()) }

// storedBytes returns the size of all revisions.
func (s *Source) storedBytes() int64 {
	v := s.State.AcquireView()
	defer v.Release()
	return v.KV.StoredBytes()
}

// fileSHA256 returns the SHA-256 of a file. It returns an error if ctx ends first.
func fileSHA256(ctx context.Context, path string) (sum [sha256.Size]byte, err error) {
	f, err := os.Open(path)
	if err != nil {
		return sum, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	h := sha256.New()
	if _, err := io.Copy(h, bulk.NewReader(ctx, f)); err != nil {
		return sum, fmt.Errorf("take the checksum of %s: %w", path, err)
	}
	return [sha256.Size]byte(h.Sum(nil)), nil
}
