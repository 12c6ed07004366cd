package pebble

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/files"
)

const (
	// anchorPoll is how often a waiting flush or compaction looks whether its directory is back.
	anchorPoll = 250 * time.Millisecond

	// maxHeldTables bounds the descriptors of tables that Pebble has not read yet.
	maxHeldTables = maxOpenFiles / 2
)

// anchoredFS keeps the data of a running member readable after its directory was deleted or
// replaced. The process may then have the last copy.
//
// Pebble opens a new table only for its first read, and stops if the file is missing. So anchoredFS
// opens it at once, and hands that descriptor over later. While the directory is gone, a flush
// waits instead of failing, and no file is removed, because it would be one of other data.
type anchoredFS struct {
	vfs.FS
	ctx  context.Context // ends when the engine begins to close
	lock files.Anchor

	mu   sync.Mutex
	held map[string]vfs.File // by name
}

// newAnchoredFS returns the file system for the engine in dir, which must be locked. fs must be
// that of the operating system.
func newAnchoredFS(ctx context.Context, fs vfs.FS, dir string) *anchoredFS {
	lock := files.NewAnchor(files.OS(), fs.PathJoin(dir, "LOCK"))
	return &anchoredFS{FS: fs, ctx: ctx, lock: lock, held: map[string]vfs.File{}}
}

// Create implements vfs.FS.
func (a *anchoredFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	for {
		err := a.lock.Check(files.OS())
		if err == nil {
			break
		}
		if !deadline.Sleep(a.ctx, anchorPoll) {
			return nil, err
		}
	}

	f, err := a.FS.Create(name, category)
	if err == nil && strings.HasSuffix(name, ".sst") {
		a.hold(name)
	}
	return f, err
}

// hold opens a table for a later Open. After a failure, Open opens the table itself.
func (a *anchoredFS) hold(name string) {
	f, err := a.FS.Open(name)
	if err != nil {
		return
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	if a.held == nil || len(a.held) >= maxHeldTables {
		_ = f.Close() // nothing was written to it
		return
	}
	a.held[name] = f
}

// take returns a held table, which the caller must close, or nil.
func (a *anchoredFS) take(name string) vfs.File {
	a.mu.Lock()
	defer a.mu.Unlock()
	f := a.held[name]
	delete(a.held, name)
	return f
}

// Open implements vfs.FS.
func (a *anchoredFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f := a.take(name)
	if f == nil {
		return a.FS.Open(name, opts...)
	}
	for _, opt := range opts {
		opt.Apply(f)
	}
	return f, nil
}

// Remove implements vfs.FS.
func (a *anchoredFS) Remove(name string) error {
	if f := a.take(name); f != nil {
		_ = f.Close() // nothing was written to it
	}
	if isGone := a.lock.Check(files.OS()) != nil; isGone {
		return nil
	}
	return a.FS.Remove(name)
}

// Unwrap implements vfs.FS.
func (a *anchoredFS) Unwrap() vfs.FS { return a.FS }

// release closes the held tables, and holds no further ones.
func (a *anchoredFS) release() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, f := range a.held {
		_ = f.Close() // nothing was written to it
	}
	a.held = nil
}
