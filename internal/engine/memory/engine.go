// Package memory is the engine that keeps all data in memory and makes it durable by checkpoint
// files.
//
// The data is a copy-on-write B+ tree. A commit copies the nodes that it changes and then publishes
// the new root with one atomic store. Readers take no lock, a snapshot is a root pointer, and a
// checkpoint is written from a snapshot while commits continue. Replaced nodes stay in memory as
// long as a snapshot or the last checkpoint refers to them. Besides its data, the engine therefore
// holds in memory everything that was overwritten or deleted since the last Flush.
//
// A Flush writes the changes since the last Flush to a new file. It finds them in the nodes that
// commits have created since then. When such files have grown to half the size of the full
// checkpoint, a new full checkpoint replaces them. While it is written, the disk holds both.
package memory

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"sync/atomic"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// Options are the options of all engines. Free keeps a full checkpoint from filling the disk, which
// the raft log needs too.
type Options = engine.Options

// withDefaults returns the options with defaults for the fields that must not be nil.
func withDefaults(o Options) Options {
	if o.Files == nil {
		o.Files = files.OS()
	}
	if o.Logger == nil {
		o.Logger = zap.NewNop()
	}
	return o
}

// Engine is an engine.Engine in memory.
type Engine struct {
	name string
	dir  *directory
	log  *zap.Logger
	free func() (int64, error)

	// awaitLog is Options.AwaitLog.
	awaitLog func() error

	// current is the version of the last commit. After Open, only Commit replaces it.
	current atomic.Pointer[version]

	// durable is the version in the last complete checkpoint. After Open, only the holder of
	// writeToken replaces it. Invariant: durable.seq <= current.seq.
	durable atomic.Pointer[version]

	// commitMu is held during Commit, and while Close sets closed. So Close flushes each commit
	// that succeeds.
	commitMu sync.Mutex
	closed   atomic.Bool

	// readOnly makes Commit and Flush return an error. So current always equals durable.
	readOnly bool

	// copied says that the directory is a copy of a running engine, see engine.Options.Copied. Open
	// clears it after it has removed the obsolete files.
	copied bool

	// writeToken is a channel with one token. Only the goroutine that has taken the token may write
	// a checkpoint, change dir, and use number and chain.
	writeToken chan struct{}

	// number is the number of the last checkpoint that was begun. It starts as the highest number
	// of a finished checkpoint in the directory, or 0 if there is none. A failed attempt uses up
	// its number: its file may exist after a crash, and must not be overwritten.
	number uint64

	// chain lists the files of the durable version.
	chain chain

	// chainBytes is the size of the chain's files. extraBytes is the size of the file being written
	// and of the files of earlier chains that are not removed yet. fullBytes is the size that a
	// single file with all data would have. The holder of writeToken updates them; they are atomic
	// because Stats reads them.
	chainBytes atomic.Int64
	extraBytes atomic.Int64
	fullBytes  atomic.Int64
}

var (
	_ engine.Engine        = (*Engine)(nil)
	_ engine.Compactor     = (*Engine)(nil)
	_ engine.StableScanner = (*Engine)(nil)
)

// Open loads the newest checkpoint in dir, or starts empty if there is none. It creates dir if it
// does not exist, locks it against other processes, and removes files that a crash left unfinished.
// If the checkpoint or one of its parents is damaged or missing, Open removes nothing. The error
// then wraps engine.ErrCorrupt and names the file.
func Open(dir string, opts Options) (*Engine, error) {
	opts = withDefaults(opts)
	d, err := openDirectory(dir, opts)
	if err != nil {
		return nil, fmt.Errorf("memory: open %s: %w", dir, err)
	}

	e := &Engine{
		name:       dir,
		dir:        d,
		log:        opts.Logger,
		free:       opts.Free,
		awaitLog:   opts.AwaitLog,
		copied:     opts.Copied,
		writeToken: make(chan struct{}, 1),
	}
	v, err := e.loadAndClean()
	if err != nil {
		return nil, errors.Join(engine.WithAdvice(fmt.Errorf("memory: open %s: %w", dir, err)), e.dir.Close())
	}

	e.current.Store(v)
	e.durable.Store(v)
	e.writeToken <- struct{}{} // a call that writes files takes the token as its lock
	return e, nil
}

// Commit implements engine.Engine. It refuses the whole batch if a put has an empty key, or if its
// key or value is too large for a checkpoint.
func (e *Engine) Commit(b *engine.Batch) error {
	e.commitMu.Lock()
	defer e.commitMu.Unlock()

	if e.closed.Load() {
		return fmt.Errorf("memory: commit: %w", engine.ErrClosed)
	}
	if e.readOnly {
		return fmt.Errorf("memory: commit: %w", engine.ErrReadOnly)
	}
	// Report the size to the retainer, which keeps obsolete files for programs that copy the
	// directory. It keeps fewer of them while writes are heavy. The size only serves to
	// estimate the load, so it does no harm that a batch counts even if it is refused below.
	e.dir.retainer.AddWritten(b.DataSize())

	// Check all operations before the first one is applied.
	for _, op := range b.Ops() {
		switch {
		case op.Kind > engine.OpDelete:
			return fmt.Errorf("memory: commit: unknown operation kind %d", op.Kind)
		case op.Kind == engine.OpPut && len(op.Key) == 0:
			return errors.New("memory: commit: put under an empty key")
		case op.Kind == engine.OpPut && len(op.Key) > maxKeySize:
			return fmt.Errorf("memory: commit: key of %d bytes, the limit is %d", len(op.Key), maxKeySize)
		case op.Kind == engine.OpPut && len(op.Key)+len(op.Value) > maxEntrySize:
			return fmt.Errorf("memory: commit: entry of %d bytes, the limit is %d",
				len(op.Key)+len(op.Value), maxEntrySize)
		}
	}

	edit := e.current.Load().beginEdit()
	for _, op := range b.Ops() {
		switch op.Kind {
		case engine.OpPut:
			edit.put(op.Key, op.Value)
		case engine.OpDelete:
			edit.delete(op.Key)
		}
	}
	e.current.Store(edit.publish())
	return nil
}

// Get implements engine.Engine.
func (e *Engine) Get(key []byte) ([]byte, error) { return e.getFrom(&e.current, key) }

// GetDurable implements engine.Engine. It answers from the tree that was written to the last
// checkpoint.
func (e *Engine) GetDurable(key []byte) ([]byte, error) { return e.getFrom(&e.durable, key) }

// getFrom reads a key from the current or the durable version.
func (e *Engine) getFrom(v *atomic.Pointer[version], key []byte) ([]byte, error) {
	if e.closed.Load() {
		return nil, fmt.Errorf("memory: get: %w", engine.ErrClosed)
	}
	value, found := v.Load().root.get(key)
	if !found {
		return nil, engine.ErrNotFound
	}
	return value, nil
}

// Stats implements engine.Engine. LiveBytes is the estimated size of a full checkpoint, with the
// compression ratio of the last one. MemoryBytes is the data of the last commit with its share of
// the tree. It does not include data that only snapshots and the last checkpoint refer to.
func (e *Engine) Stats() engine.Stats {
	files, durable, v := e.chainBytes.Load(), e.durable.Load(), e.current.Load()
	return engine.Stats{
		DiskBytes:     files + e.extraBytes.Load(),
		RetainedBytes: e.dir.retainer.Bytes(),
		LiveBytes:     min(files, e.fullBytes.Load()),
		MemoryBytes:   v.memoryBytes(),
		HeapBytes:     v.memoryBytes(),
		GarbageBytes:  v.garbageBytes - durable.garbageBytes,
	}
}

// StableScan implements engine.StableScanner. A caller that keeps a value keeps only this value in
// memory. A key also keeps the other keys of its leaf, up to maxEntries.
func (*Engine) StableScan() bool { return true }

// Close implements engine.Engine. It flushes any commits that are not in a checkpoint yet. If
// this flush fails, Close still unlocks the directory, and a later Open loads the last complete
// checkpoint.
func (e *Engine) Close() error {
	<-e.writeToken
	defer func() { e.writeToken <- struct{}{} }()

	// No commit succeeds after this, so the flush below includes every commit.
	e.commitMu.Lock()
	wasClosed := e.closed.Swap(true)
	e.commitMu.Unlock()
	if wasClosed {
		return fmt.Errorf("memory: close: %w", engine.ErrClosed)
	}

	err := e.flushUpTo(e.current.Load().seq)
	if cerr := e.dir.Close(); cerr != nil {
		err = errors.Join(err, fmt.Errorf("memory: close %s: %w", e.name, cerr))
	}
	return err
}

// Snapshot implements engine.Engine. A snapshot needs no memory itself, but keeps the data that
// commits replace while it is open.
func (e *Engine) Snapshot() (engine.Snapshot, error) {
	if e.closed.Load() {
		return nil, fmt.Errorf("memory: snapshot: %w", engine.ErrClosed)
	}
	s := &snapshot{engine: e}
	s.version.Store(e.current.Load())
	return s, nil
}

// snapshot is an engine.Snapshot. Close drops the version, so that a forgotten snapshot value does
// not keep a tree alive.
type snapshot struct {
	engine  *Engine
	version atomic.Pointer[version]
}

// openVersion returns the version of the snapshot, or ErrClosed if the snapshot or the engine is
// closed.
func (s *snapshot) openVersion() (*version, error) {
	v := s.version.Load()
	if v == nil || s.engine.closed.Load() {
		return nil, fmt.Errorf("memory: snapshot: %w", engine.ErrClosed)
	}
	return v, nil
}

// Get implements engine.Snapshot.
func (s *snapshot) Get(key []byte) ([]byte, error) {
	v, err := s.openVersion()
	if err != nil {
		return nil, err
	}
	value, found := v.root.get(key)
	if !found {
		return nil, engine.ErrNotFound
	}
	return value, nil
}

// Scan implements engine.Snapshot.
func (s *snapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	v, err := s.openVersion()
	if err != nil {
		return err
	}

	if hi != nil && bytes.Compare(lo, hi) >= 0 {
		return nil // the range is empty
	}
	if reverse {
		v.root.descend(lo, hi, fn)
	} else {
		v.root.ascend(lo, hi, fn)
	}
	return nil
}

// Close implements engine.Snapshot.
func (s *snapshot) Close() error {
	if s.version.Swap(nil) == nil {
		return fmt.Errorf("memory: close snapshot: %w", engine.ErrClosed)
	}
	return nil
}

// Driver describes and opens this engine.
func Driver() engine.Driver {
	return engine.NewDriver(engine.Description{
		Name:      "memory",
		Storage:   "in memory with checkpoint files",
		InMemory:  true,
		AwaitsLog: true,
	}, Open, OpenReadOnly)
}

// OpenReadOnly opens the engine in dir for reading. It writes nothing and takes no lock, so the
// caller must know that no other process writes to dir. Commit and Flush return an error. The
// newest checkpoint is read completely and checked, with the files on which it builds. The error
// wraps fs.ErrNotExist if there is no checkpoint, and engine.ErrCorrupt if one is damaged.
func OpenReadOnly(dir string, opts Options) (*Engine, error) {
	opts = withDefaults(opts)
	e := &Engine{
		name:       dir,
		dir:        &directory{fsys: opts.Files, path: dir},
		log:        opts.Logger,
		copied:     opts.Copied,
		writeToken: make(chan struct{}, 1),
		readOnly:   true,
	}

	v, err := e.loadNewest()
	if err == nil && e.number == 0 { // loadNewest has found no checkpoint: their numbers begin at 1
		err = fmt.Errorf("there is no checkpoint in it: %w", fs.ErrNotExist)
	}
	if err != nil {
		return nil, fmt.Errorf("memory: open %s: %w", dir, err)
	}

	e.current.Store(v)
	e.durable.Store(v)
	e.writeToken <- struct{}{} // a call that writes files takes the token as its lock
	return e, nil
}
