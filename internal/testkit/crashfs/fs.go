// Package crashfs is a file system in memory that simulates power cuts. It implements files.System
// for tests and simulations.
//
// Synced data survives a power cut. Of the rest any part may survive: bytes in sectors of 512, and
// changes of names one by one. All random choices come from the generator that the caller passes,
// so a seed leads to the same result each time.
package crashfs

import (
	"errors"
	"math/rand/v2"
	"sync"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// Options configures a file system.
type Options struct {
	// Ordered makes changes of names survive a power cut in the order in which they were made: none
	// without those before it. POSIX does not promise that. File systems that keep a journal of
	// names do (ext4, XFS, Btrfs).
	Ordered bool
	// Size is the size of the volume in bytes. Writes that need more fail with syscall.ENOSPC. 0
	// means that there is always room.
	Size int64
	// DropSyncs makes the file system lie: each sync reports success and does nothing.
	DropSyncs bool
}

// FS is a file system in memory. Its methods may be called from several goroutines.
type FS struct {
	opts Options

	mu struct {
		sync.Mutex
		root *node
		// pending are the changes of names that are not durable yet, in the order in which they
		// were made.
		pending []change
		used    int64
		// process is the number of the running process. Files that an earlier one opened are
		// closed.
		process int
		// endAfter is after how many more changes the process ends, negative if that is not
		// planned. ended says that it has.
		endAfter int
		ended    bool
		inject   func(op Op, name string) error
		changes  int // operations that may have changed something
		cut      *powerCut
	}
}

var _ files.System = (*FS)(nil)

// New returns an empty file system.
func New(opts Options) *FS {
	f := &FS{opts: opts}
	f.mu.root = &node{dir: true, perm: files.DirMode}
	f.mu.endAfter = -1
	return f
}

// Op is a kind of operation.
type Op int

// The kinds of operations.
const (
	OpOpen Op = iota
	OpRead
	OpList
	OpStat
	OpCreate
	OpWrite
	OpTruncate
	OpPreallocate
	OpSync
	OpClose
	OpMkdir
	OpRename
	OpRemove
	OpSyncDir
)

var opNames = [...]string{"open", "read", "list", "stat", "create", "write", "truncate", "preallocate", "sync", "close",
	"mkdir", "rename", "remove", "sync"}

// String implements fmt.Stringer.
func (o Op) String() string { return opNames[o] }

// IsReadOnly reports whether operations of this kind change nothing.
func (o Op) IsReadOnly() bool { return o < OpCreate }

// InjectFaults makes fault decide before each operation whether it fails. The operation then
// returns the error that fault returned, in an fs.PathError, and does nothing. A nil fault ends
// that.
//
// A sync of a file that fails does what Linux does: the written pages count as clean from then on
// although they are not on the disk. They can still be read, the next sync succeeds, and a power
// cut loses them.
func (f *FS) InjectFaults(fault func(op Op, name string) error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.inject = fault
}

// ErrProcessEnded is the error of all operations after EndProcessAfter has ended the process.
var ErrProcessEnded = errors.New("the process has ended")

// EndProcessAfter ends the process after n more changes: from then on each operation fails with
// ErrProcessEnded and does nothing, until EndProcess. A power cut in the middle of something is
// this and a Crash afterwards.
func (f *FS) EndProcessAfter(n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.endAfter = n
}

// ProcessEnded reports whether the process has ended by itself.
func (f *FS) ProcessEnded() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.mu.ended
}

// EndProcess closes all open files and releases their locks, as the end of a process does. Written
// data stays, and the next process begins.
func (f *FS) EndProcess() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.mu.process++
	f.mu.endAfter, f.mu.ended = -1, false
	f.releaseLocks(f.mu.root)
	f.mu.used = f.mu.root.totalBytes() // files without a name are gone with the process
}

// releaseLocks releases the locks below a directory and forgets which processes had its files open.
func (f *FS) releaseLocks(n *node) {
	n.locked, n.opens = false, 0
	for _, e := range n.names {
		f.releaseLocks(e.node)
	}
}

// Crash returns what a power cut at this moment would leave. Each sector and each change of a name
// that is not durable survives with a probability of percent. The file system itself does not
// change.
func (f *FS) Crash(rng *rand.Rand, percent int) *FS {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.crashLocked(rng, percent)
}

// powerCut is a power cut that is to be recorded before a change.
type powerCut struct {
	at     int
	rng    *rand.Rand
	before func()
	image  *FS
}

// CrashAt records what a power cut just before change n from now, counted from zero, would leave.
// before is called first, while the operation waits. The function returned ends the recording. It
// returns nil if there were no n changes.
func (f *FS) CrashAt(n int, rng *rand.Rand, before func()) func() *FS {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := &powerCut{at: f.mu.changes + n, rng: rng, before: before}
	f.mu.cut = c
	return func() *FS {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.mu.cut = nil
		return c.image
	}
}

// beginOp is called before each operation, with f.mu held. It returns the failure that the
// operation is to have.
func (f *FS) beginOp(op Op, name string) error {
	if f.mu.endAfter == 0 && !op.IsReadOnly() {
		f.mu.ended = true
	}
	if f.mu.ended {
		return pathError(op, name, ErrProcessEnded)
	}
	if !op.IsReadOnly() {
		f.mu.endAfter = max(f.mu.endAfter-1, -1)
		if c := f.mu.cut; c != nil && c.image == nil && f.mu.changes >= c.at {
			c.before()
			c.image = f.crashLocked(c.rng, []int{0, 50, 100}[c.rng.IntN(3)])
		}
		f.mu.changes++
	}
	if f.mu.inject == nil {
		return nil
	}
	if err := f.mu.inject(op, name); err != nil {
		return pathError(op, name, err)
	}
	return nil
}

// crashLocked is Crash with f.mu held.
func (f *FS) crashLocked(rng *rand.Rand, percent int) *FS {
	after := New(f.opts)
	s := survivors{chance: func() bool { return rng.IntN(100) < percent }, names: map[*node]names{}}
	s.replayChanges(f.mu.pending, f.opts.Ordered)
	after.mu.root = s.copyNode(f.mu.root)
	after.mu.used = after.mu.root.totalBytes()
	return after
}

// WriteBack makes some of what is not durable durable, each sector with a probability of percent,
// as an operating system does at any time. A sector that is written again afterwards may then
// survive with its content in between.
func (f *FS) WriteBack(rng *rand.Rand, percent int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.opts.DropSyncs {
		f.mu.root.writeBack(func() bool { return rng.IntN(100) < percent })
	}
}
