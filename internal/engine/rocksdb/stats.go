//go:build rocksdb

package rocksdb

import (
	"os"
	"strconv"
	"unsafe"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

/*
#cgo CXXFLAGS: -std=c++17 -fno-rtti
#include "bridge.h"
#include <stdlib.h>
#include "retain.h"
*/
import "C"

// Names of RocksDB's properties, as zero-terminated C strings.
const (
	propErrors    = "rocksdb.background-errors\x00"
	propStopped   = "rocksdb.is-write-stopped\x00"
	propLive      = "rocksdb.estimate-live-data-size\x00"
	propMemTables = "rocksdb.size-all-mem-tables\x00"
	propCache     = "rocksdb.block-cache-usage\x00"
	propReaders   = "rocksdb.estimate-table-readers-mem\x00"
)

// intProperty returns an integer property of RocksDB, or 0 if RocksDB does not know the property.
// name must end with a zero byte, because it is passed to C without a copy.
func (e *Engine) intProperty(name string) uint64 {
	var n C.uint64_t
	if C.rocksdb_property_int(e.db, (*C.char)(unsafe.Pointer(unsafe.StringData(name))), &n) != 0 {
		return 0
	}
	return uint64(n)
}

// Stats implements engine.Engine, from an engine.StatsCache.
func (e *Engine) Stats() engine.Stats { return e.stats.Get(e.gate, e.enter, e.computeStats) }

// computeStats returns the current sizes.
func (e *Engine) computeStats() engine.Stats {
	// Retained files are still in the directory, but do not count as DiskBytes.
	disk := diskBytes(e.name)
	retained := min(disk, e.files.bytes())
	disk -= retained
	return engine.Stats{
		DiskBytes:     disk,
		RetainedBytes: retained,
		LiveBytes:     min(disk, int64(e.intProperty(propLive))),
		MemoryBytes:   int64(e.intProperty(propMemTables) + e.intProperty(propCache) + e.intProperty(propReaders)),
	}
}

// diskBytes returns the size of all files in dir. RocksDB's own number does not include files that
// are about to be removed.
func diskBytes(dir string) int64 {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return 0
	}
	sum := int64(0)
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil { // else it has just been removed
			sum += info.Size()
		}
	}
	return sum
}

var _ engine.Monitored = (*Engine)(nil)

// levels is how many levels RocksDB has by default.
const levels = 7

// Metrics implements engine.Monitored. It has no counters of cache hits and of past write stalls:
// RocksDB counts them only with statistics enabled, which slow down each read.
func (e *Engine) Metrics() []engine.Metric {
	if e.enter("metrics") != nil {
		return nil
	}
	defer e.gate.Leave()

	// RocksDB reports the number of tables in a level only as text, which floatProperty parses.
	var all []engine.Metric
	for level := range levels {
		all = append(all, engine.Metric{Name: "level_tables", Help: "Number of tables in each level.", Level: level,
			Value: e.floatProperty("rocksdb.num-files-at-level" + strconv.Itoa(level))})
	}

	// The other properties are integers. Their names end with the zero byte that intProperty needs.
	for _, f := range []struct{ name, help, property string }{
		{"memtable_bytes", "Memory of memtables, including those kept for reuse.", propMemTables},
		{"cache_bytes", "Memory of cached blocks.", propCache},
		{"table_bytes", "Bytes of the tables that are in use.", "rocksdb.live-sst-files-size\x00"},
		{"compactions_running", "Table compactions in progress.", "rocksdb.num-running-compactions\x00"},
		{"flushes_running", "Memtable flushes in progress.", "rocksdb.num-running-flushes\x00"},
		{"compaction_debt_bytes", "Bytes that must be compacted for the LSM tree to reach a stable state.",
			"rocksdb.estimate-pending-compaction-bytes\x00"},
		{"writes_stopped", "Whether commits wait for flushes or compactions.", propStopped},
		{"delayed_write_bytes_per_second", "Maximum write rate while commits are throttled, 0 if they are not.",
			"rocksdb.actual-delayed-write-rate\x00"},
	} {
		all = append(all, engine.Metric{
			Name:  f.name,
			Help:  f.help,
			Level: engine.NoLevel,
			Value: float64(e.intProperty(f.property)),
		})
	}
	return all
}

// floatProperty returns a number that RocksDB reports as text, or 0 if it does not know the
// property.
func (e *Engine) floatProperty(name string) float64 {
	c := C.CString(name)
	defer C.free(unsafe.Pointer(c))
	value := C.rocksdb_property_value(e.db, c)
	if value == nil {
		return 0
	}
	defer C.rocksdb_free(unsafe.Pointer(value))

	n, err := strconv.ParseFloat(C.GoString(value), 64)
	if err != nil {
		return 0
	}
	return n
}

// retainedFiles keeps files that RocksDB wants to remove for files.RetainFor. This needs a file
// system of our own, which RocksDB's C API does not support. So it is written in C++ (retain.cc).
// The methods of a nil *retainedFiles do nothing.
type retainedFiles struct {
	removed  *C.dolmen_files
	retainer *files.Retainer
	needed   *neededFiles
}

// newRetainedFiles returns a file system for a database that is about to open, see attachTo.
func newRetainedFiles(dir string, opts Options) *retainedFiles {
	f := &retainedFiles{removed: C.dolmen_files_new()}
	f.needed = newNeededFiles(dir, f.removed)
	f.retainer = opts.NewRetainer(f.needed.remove)
	return f
}

func (f *retainedFiles) attachTo(options *C.rocksdb_options_t) {
	if f != nil {
		C.dolmen_files_use(f.removed, options)
	}
}

// collectRemoved passes the files that RocksDB has removed since the last call to the retainer.
func (f *retainedFiles) collectRemoved() {
	if f == nil {
		return
	}
	for name := C.dolmen_files_removed(f.removed); name != nil; name = C.dolmen_files_removed(f.removed) {
		path := C.GoString(name)
		C.free(unsafe.Pointer(name))
		if info, err := os.Stat(path); err == nil {
			f.retainer.RemoveLater(path, info.Size())
		}
	}
}

// addWritten is files.Retainer.AddWritten.
func (f *retainedFiles) addWritten(bytes int) {
	if f != nil {
		f.retainer.AddWritten(bytes)
	}
}

// bytes returns the total size of the files that the retainer has.
func (f *retainedFiles) bytes() int64 {
	if f == nil {
		return 0
	}
	return f.retainer.Bytes()
}

// close is called after the database was closed. Files that are still retained are removed when
// RocksDB opens the directory again.
func (f *retainedFiles) close() {
	if f != nil {
		f.retainer.Close()
		f.needed.close()
		C.dolmen_files_free(f.removed)
	}
}
