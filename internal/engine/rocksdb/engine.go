//go:build rocksdb

package rocksdb

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"unsafe"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

/*
#cgo LDFLAGS: -lrocksdb
#cgo noescape dolmen_write
#cgo nocallback dolmen_write
#cgo noescape dolmen_get
#cgo nocallback dolmen_get
#cgo noescape dolmen_scan_new
#cgo nocallback dolmen_scan_new
#cgo nocallback dolmen_scan_first
#cgo nocallback dolmen_scan_next
#include "bridge.h"
*/
import "C"

// Built reports whether the engine is part of this program.
const Built = true

// Engine is an engine.Engine on RocksDB.
type Engine struct {
	name     string
	log      *zap.Logger
	readOnly bool

	// linkDir is the directory of links that openUntornReadOnly has created, or empty. Close
	// removes it.
	linkDir string

	gate    *engine.Gate
	failure *engine.Failure
	stats   engine.StatsCache
	files   *retainedFiles // nil without Options.Retain

	// The following objects are allocated in C. freeObjects frees them once no call is running.
	// write has the options of Commit. probe has those of the empty commit with which checkStopped
	// tests whether RocksDB still accepts writes. persisted has the options of GetDurable.
	db           *C.rocksdb_t
	write, probe *C.rocksdb_writeoptions_t
	read         *C.rocksdb_readoptions_t
	persisted    *C.rocksdb_readoptions_t
	flushing     *C.rocksdb_flushoptions_t

	// batch is for Commit. emptyBatch is for checkStopped, and always stays empty.
	batch, emptyBatch *C.rocksdb_writebatch_t

	// encodedOps is a buffer for Commit, which has one caller at a time and so needs no lock.
	encodedOps []byte

	// snapshots holds the open snapshots, so that Close can release those that were leaked.
	snapshots struct {
		sync.Mutex
		open map[*snapshot]struct{}
	}

	// closing is closed when Close begins. watchEnded is closed when watchFailures has returned, or
	// at once in a read-only engine.
	closing, watchEnded chan struct{}
}

var (
	_ engine.Engine    = (*Engine)(nil)
	_ engine.Compactor = (*Engine)(nil)
)

// newEngine returns an engine around an open database, and allocates the C objects that its calls
// share. freeObjects frees them and closes the database.
func newEngine(dir string, db *C.rocksdb_t, opts Options) *Engine {
	e := &Engine{
		name:       dir,
		log:        opts.Logger,
		gate:       engine.NewGate(),
		failure:    engine.NewFailure(opts.Fatal),
		db:         db,
		write:      C.rocksdb_writeoptions_create(),
		probe:      C.rocksdb_writeoptions_create(),
		read:       C.rocksdb_readoptions_create(),
		persisted:  C.rocksdb_readoptions_create(),
		flushing:   C.rocksdb_flushoptions_create(),
		batch:      C.rocksdb_writebatch_create(),
		emptyBatch: C.rocksdb_writebatch_create(),
		closing:    make(chan struct{}),
		watchEnded: make(chan struct{}),
	}
	if e.log == nil {
		e.log = zap.NewNop()
	}

	e.snapshots.open = map[*snapshot]struct{}{}

	// No commit uses RocksDB's own log, because the raft log serves as one.
	C.rocksdb_writeoptions_disable_WAL(e.write, 1)
	C.rocksdb_writeoptions_disable_WAL(e.probe, 1)

	// The empty commit of checkStopped must not wait while commits are throttled or stalled. With
	// this option it fails with "Result incomplete" instead.
	C.rocksdb_writeoptions_set_no_slowdown(e.probe, 1)

	// GetDurable must not see memtables, which a crash loses.
	C.rocksdb_readoptions_set_read_tier(e.persisted, persistedTier)
	return e
}

// persistedTier is RocksDB's kPersistedTier, for which its C API has no name. With this option and
// without RocksDB's own log, a read ignores memtables. This applies only after the first commit
// (db/db_impl/db_impl.cc: GetImpl, has_unpersisted_data_).
const persistedTier = 2

// freeObjects closes the database and frees all objects of the C API. No call may be running.
func (e *Engine) freeObjects() {
	C.rocksdb_writebatch_destroy(e.batch)
	C.rocksdb_writebatch_destroy(e.emptyBatch)
	C.rocksdb_flushoptions_destroy(e.flushing)
	C.rocksdb_readoptions_destroy(e.persisted)
	C.rocksdb_readoptions_destroy(e.read)
	C.rocksdb_writeoptions_destroy(e.probe)
	C.rocksdb_writeoptions_destroy(e.write)
	C.rocksdb_close(e.db)
	e.files.close()
}

// enter begins a call. If it returns nil, the caller must call gate.Leave at its end.
func (e *Engine) enter(op string) error {
	return e.gate.EnterUnlessFailed(e.failure, "rocksdb", op)
}

// enterWriting is enter for calls that change the engine.
func (e *Engine) enterWriting(op string) error {
	if err := e.enter(op); err != nil {
		return err
	}
	if e.readOnly {
		e.gate.Leave()
		return fmt.Errorf("rocksdb: %s: %w", op, engine.ErrReadOnly)
	}
	return nil
}

const (
	// maxBatchBytes is the largest batch, in bytes, the same as for the pebble engine.
	// internal/state commits larger changes in parts.
	maxBatchBytes = 2 << 30

	// maxKeptBytes bounds the buffers that Commit keeps for the next batch, in bytes.
	maxKeptBytes = 1 << 20
)

// Commit implements engine.Engine. It refuses the whole batch if the batch puts an empty key or has
// more than 2 GiB. It waits while more than three memtables are not flushed.
func (e *Engine) Commit(b *engine.Batch) error {
	if err := e.enterWriting("commit"); err != nil {
		return err
	}
	defer e.gate.Leave()

	if b.ByteSize() > maxBatchBytes {
		return fmt.Errorf("rocksdb: commit: batch of %d bytes, the limit is %d", b.ByteSize(), maxBatchBytes)
	}

	// Report the size to the retainer, which keeps obsolete files for programs that copy the
	// directory. It keeps fewer of them while writes are heavy. The size only serves to
	// estimate the load, so it does no harm that a batch counts even if it fails below.
	e.files.addWritten(b.DataSize())

	packed, err := encodeOps(e.encodedOps[:0], b.Ops())
	if err != nil {
		return fmt.Errorf("rocksdb: commit: %w", err)
	}
	if len(packed) == 0 {
		return nil
	}

	err = e.wrapWrite("commit", C.dolmen_write(e.db, e.write, e.batch, bytesPointer(packed), C.size_t(len(packed))))

	// The next commit reuses the memory of packed and of e.batch, even after an error. After a
	// large batch, both are released instead.
	e.encodedOps = packed
	if len(packed) > maxKeptBytes {
		e.encodedOps = nil
		C.rocksdb_writebatch_destroy(e.batch)
		e.batch = C.rocksdb_writebatch_create()
	}
	return err
}

// bytesPointer returns the address of b for a call of C code. It is nil if b is empty.
func bytesPointer(b []byte) *C.char {
	if len(b) == 0 {
		return nil
	}
	return (*C.char)(unsafe.Pointer(unsafe.SliceData(b)))
}

// bytesView returns bytes of C code without a copy. They are valid for as long as C code keeps
// them.
func bytesView(p *C.char, n C.size_t) []byte { return unsafe.Slice((*byte)(unsafe.Pointer(p)), int(n)) }

// Get implements engine.Engine.
func (e *Engine) Get(key []byte) ([]byte, error) {
	if err := e.enter("get"); err != nil {
		return nil, err
	}
	defer e.gate.Leave()
	return e.getValue("get", e.read, key)
}

// GetDurable implements engine.Engine. It ignores memtables and reads only tables, whose entries in
// the manifest are synced.
func (e *Engine) GetDurable(key []byte) ([]byte, error) {
	if err := e.enter("durable"); err != nil {
		return nil, err
	}
	defer e.gate.Leave()
	return e.getValue("durable", e.persisted, key)
}

// getValue returns the value of a key, or engine.ErrNotFound. The value is a copy in Go's memory,
// so it stays valid after Close. op names the operation in errors.
func (e *Engine) getValue(op string, options *C.rocksdb_readoptions_t, key []byte) ([]byte, error) {
	if len(key) == 0 { // Commit stores no value under an empty key
		return nil, engine.ErrNotFound
	}

	found := C.dolmen_get(e.db, options, bytesPointer(key), C.size_t(len(key)))
	if found.err != nil {
		return nil, e.wrapRead(op, found.err)
	}
	if found.slice == nil {
		return nil, engine.ErrNotFound
	}

	// found.data points into RocksDB's memory, and is valid only until found.slice is destroyed.
	value := bytes.Clone(bytesView(found.data, found.length))
	C.rocksdb_pinnableslice_destroy(found.slice)
	return value, nil
}

// Flush implements engine.Engine.
func (e *Engine) Flush() error {
	if err := e.enterWriting("flush"); err != nil {
		return err
	}
	defer e.gate.Leave()
	return e.flushMemtables("flush")
}

// flushMemtables flushes all memtables. It also waits for flushes that are already running.
func (e *Engine) flushMemtables(op string) error {
	var cerr *C.char
	C.rocksdb_flush(e.db, e.flushing, &cerr)
	return e.wrapWrite(op, cerr)
}

// Compact implements engine.Compactor. If the engine is closed meanwhile, it ends early.
func (e *Engine) Compact() error {
	if err := e.enterWriting("compact"); err != nil {
		return err
	}
	defer e.gate.Leave()

	options := C.rocksdb_compactoptions_create()
	defer C.rocksdb_compactoptions_destroy(options)
	// Automatic compactions continue meanwhile. Otherwise commits would have to wait for this
	// compaction.
	C.rocksdb_compactoptions_set_exclusive_manual_compaction(options, 0)
	C.rocksdb_compact_range_opt(e.db, options, nil, 0, nil, 0) // without bounds, it compacts all keys

	if chans.IsClosed(e.closing) { // Close may have ended the compaction early
		return fmt.Errorf("rocksdb: compact: %w", engine.ErrClosed)
	}
	// The C API does not return the error of the compaction. So check whether an error has stopped
	// RocksDB.
	return e.checkStopped("compact")
}

// Close implements engine.Engine. It aborts a running Compact, waits for all running calls, and
// flushes the memtables unless the engine is read-only. If an error has stopped the engine, Close
// does not flush, and returns this error. Snapshots that are still open are closed, and reported as
// an error too.
func (e *Engine) Close() error {
	if !e.gate.Close() {
		return fmt.Errorf("rocksdb: close: %w", engine.ErrClosed)
	}

	// Running calls and watchFailures use the C objects, so both must end before freeObjects. A
	// call of Compact could take long, so its compaction is aborted.
	close(e.closing)
	C.rocksdb_disable_manual_compaction(e.db)
	<-e.gate.Drained()
	<-e.watchEnded

	err := e.releaseSnapshots()
	if e.failure.Err() == nil && !e.readOnly {
		err = errors.Join(err, e.flushMemtables("close"))
	} else if failure := e.failure.Err(); failure != nil {
		err = errors.Join(err, fmt.Errorf("rocksdb: close: the engine has stopped: %w", failure))
	}

	e.freeObjects()
	// If the process runs as root, the files that RocksDB has created belong to root. Give them to
	// the owner of the directory.
	if !e.readOnly {
		files.InheritOwners(e.name)
	}
	if e.linkDir != "" {
		err = errors.Join(err, os.RemoveAll(e.linkDir))
	}
	return err
}

// Checkpoint writes a copy of the engine to dir, which must not exist. The copy has everything that
// was committed before the call, and can be opened with Open. It is durable when Checkpoint
// returns. If dir is on the same file system, tables are linked and not copied.
func (e *Engine) Checkpoint(dir string) error {
	if err := e.enterWriting("checkpoint"); err != nil {
		return err
	}
	defer e.gate.Leave()

	op := "checkpoint to " + dir
	var cerr *C.char
	checkpoint := C.rocksdb_checkpoint_object_create(e.db, &cerr)
	if cerr != nil {
		return e.wrapRead(op, cerr)
	}
	defer C.rocksdb_checkpoint_object_destroy(checkpoint)

	name := C.CString(dir)
	defer C.free(unsafe.Pointer(name))
	// The argument 0 makes RocksDB always flush the memtables first. RocksDB's own log is off, so
	// the copy would otherwise lack their data.
	C.rocksdb_checkpoint_create(checkpoint, name, 0, &cerr)

	// A failed copy, for example because dir exists, must not stop the engine as wrapWrite would.
	return e.wrapRead(op, cerr)
}

// Verify reads all data of the engine, including deleted ranges, and so checks the checksum of each
// block. The error wraps engine.ErrCorrupt and names the file.
func (e *Engine) Verify() error {
	if err := e.enter("verify"); err != nil {
		return err
	}
	defer e.gate.Leave()

	// The scan must not evict the blocks that clients use. scanRange frees options.
	options := C.rocksdb_readoptions_create()
	C.rocksdb_readoptions_set_fill_cache(options, 0)
	C.rocksdb_readoptions_set_ignore_range_deletions(options, 1)
	return e.scanRange("verify", options, nil, nil, false, func(_, _ []byte) bool { return true })
}

// Snapshot implements engine.Engine.
func (e *Engine) Snapshot() (engine.Snapshot, error) {
	if err := e.enter("snapshot"); err != nil {
		return nil, err
	}
	defer e.gate.Leave()

	s := &snapshot{engine: e, snap: C.rocksdb_create_snapshot(e.db), read: C.rocksdb_readoptions_create()}
	s.users.Store(1) // the open snapshot counts as one user, until Close releases it
	C.rocksdb_readoptions_set_snapshot(s.read, s.snap)

	e.snapshots.Lock()
	defer e.snapshots.Unlock()
	e.snapshots.open[s] = struct{}{}
	return s, nil
}

// releaseSnapshots closes the snapshots that are still open, and reports them as leaked in its
// error. All calls on the engine and its snapshots must have ended.
func (e *Engine) releaseSnapshots() error {
	e.snapshots.Lock()
	leaked := e.snapshots.open
	e.snapshots.open = map[*snapshot]struct{}{}
	e.snapshots.Unlock()

	// Close each snapshot as snapshot.Close does. No call uses it, so release frees its C objects.
	for s := range leaked {
		if wasClosed := s.closed.Swap(true); !wasClosed {
			s.release()
		}
	}

	if len(leaked) > 0 {
		return fmt.Errorf("rocksdb: close: leaked snapshots: %d", len(leaked))
	}
	return nil
}

// snapshot is an engine.Snapshot.
type snapshot struct {
	engine *Engine
	closed atomic.Bool

	// users is the number of running calls, plus one until Close. snap and read are freed when it
	// becomes 0, and not by Close itself: a function that Scan calls may close the snapshot that is
	// being scanned.
	users atomic.Int64

	snap *C.rocksdb_snapshot_t
	read *C.rocksdb_readoptions_t
}

// enter begins a call. If it returns nil, the caller must call leave at its end.
func (s *snapshot) enter(op string) error {
	if err := s.engine.enter(op); err != nil {
		return err
	}

	// Count the call as a user, unless the snapshot is closed. The count must never rise from 0,
	// because the C objects are already freed then.
	for n := s.users.Load(); n > 0 && !s.closed.Load(); n = s.users.Load() {
		if s.users.CompareAndSwap(n, n+1) {
			return nil
		}
	}

	s.engine.gate.Leave()
	return fmt.Errorf("rocksdb: %s: %w", op, engine.ErrClosed)
}

func (s *snapshot) leave() {
	s.release()
	s.engine.gate.Leave()
}

// release subtracts one from s.users, and frees the snapshot's C objects if no user is left.
func (s *snapshot) release() {
	if s.users.Add(-1) == 0 {
		C.rocksdb_readoptions_destroy(s.read)
		C.rocksdb_release_snapshot(s.engine.db, s.snap)
	}
}

// Get implements engine.Snapshot.
func (s *snapshot) Get(key []byte) ([]byte, error) {
	if err := s.enter("snapshot get"); err != nil {
		return nil, err
	}
	defer s.leave()
	return s.engine.getValue("snapshot get", s.read, key)
}

// Scan implements engine.Snapshot.
func (s *snapshot) Scan(lo, hi []byte, reverse bool, fn func(key, value []byte) bool) error {
	if err := s.enter("scan"); err != nil {
		return err
	}
	defer s.leave()

	if hi != nil && bytes.Compare(lo, hi) >= 0 {
		return nil
	}

	options := C.rocksdb_readoptions_create()
	C.rocksdb_readoptions_set_snapshot(options, s.snap)
	return s.engine.scanRange("scan", options, lo, hi, reverse, fn)
}

// scanRange calls fn for the keys from lo up to hi, exclusive, until fn returns false. An empty lo
// or hi means no limit on that side. The arguments of fn point to RocksDB's own memory, and are
// valid until fn returns. scanRange takes ownership of options: dolmen_scan_free frees them, or
// dolmen_scan_new if it fails.
func (e *Engine) scanRange(op string, options *C.rocksdb_readoptions_t, lo, hi []byte, reverse bool,
	fn func(key, value []byte) bool,
) error {
	scan := C.dolmen_scan_new(e.db, options, bytesPointer(lo), C.size_t(len(lo)), bytesPointer(hi), C.size_t(len(hi)))
	if scan == nil {
		return errors.New("rocksdb: " + op + ": out of memory")
	}
	defer C.dolmen_scan_free(scan)

	backward := C.int(0)
	if reverse {
		backward = 1
	}
	for at := C.dolmen_scan_first(scan, backward); at.found != 0; at = C.dolmen_scan_next(scan, backward) {
		if !fn(bytesView(at.key, at.key_length), bytesView(at.value, at.value_length)) {
			return nil
		}
	}

	return e.wrapRead(op, C.dolmen_scan_error(scan))
}

// Close implements engine.Snapshot. Unlike Get and Scan, it also works after an error has stopped
// the engine. So it enters the gate directly, without Engine.enter.
func (s *snapshot) Close() error {
	if !s.engine.gate.Enter() {
		return fmt.Errorf("rocksdb: close snapshot: %w", engine.ErrClosed)
	}
	defer s.engine.gate.Leave()

	if s.closed.Swap(true) {
		return fmt.Errorf("rocksdb: close snapshot: %w", engine.ErrClosed)
	}

	s.engine.snapshots.Lock()
	delete(s.engine.snapshots.open, s)
	s.engine.snapshots.Unlock()
	s.release()
	return nil
}

// opHeader is the size of an operation without its key and value, in the form that dolmen_write
// reads.
const opHeader = 9

// encodeOps packs operations into one buffer for dolmen_write. Unlike ops, the buffer contains no
// Go pointers, so one call can pass the whole batch to C. b must be empty; its memory is reused if
// it is large enough. A put with an empty key is an error, and so is an unknown kind of operation.
func encodeOps(b []byte, ops []engine.Op) ([]byte, error) {
	size := 0
	for _, op := range ops {
		size += opHeader + len(op.Key) + len(op.Value)
	}
	if cap(b) < size {
		b = make([]byte, 0, size)
	}

	for _, op := range ops {
		switch op.Kind {
		case engine.OpPut:
			if len(op.Key) == 0 {
				return nil, errors.New("put under an empty key")
			}
		case engine.OpDelete: // a delete needs no check
		default:
			return nil, fmt.Errorf("unknown operation kind %d", op.Kind)
		}

		b = append(b, byte(op.Kind))
		b = binary.NativeEndian.AppendUint32(b, uint32(len(op.Key)))
		b = binary.NativeEndian.AppendUint32(b, uint32(len(op.Value)))
		b = append(append(b, op.Key...), op.Value...)
	}
	return b, nil
}
