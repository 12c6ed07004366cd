// Package rocksdb is the engine that keeps data on disk in a log-structured merge tree, by RocksDB.
// It is a thin layer over the library's C API, compiled with the build tag rocksdb; without the tag
// Open says how to build it.
//
// RocksDB's own log is off, because the raft log serves as one. A commit goes to the memtable, and
// memtables become tables in the order in which they were filled, each with one synced entry in the
// manifest. A memtable holds whole batches, and there is one column family. A crash therefore
// leaves a prefix of the batches.
//
// Do not ingest files into an engine in service: they overtake the memtables.
package rocksdb

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// ErrNotBuilt says that the program was built without this engine, and how it is built with it.
var ErrNotBuilt = errors.New("this program was built without the rocksdb engine; " +
	"build it with \"make build TAGS=rocksdb\", which needs a C++ compiler and RocksDB's library and headers (Debian: g++ librocksdb-dev)")

// Options are those of all engines. RocksDB takes no memtables below 64 KiB.
type Options = engine.Options

const (
	// defaultCacheBytes holds the tables' indexes and the blocks around recent revisions.
	defaultCacheBytes = 16 << 20

	// DefaultMemTableBytes is the default size of a memtable. It is small, because a member flushes
	// every 10,000 entries or 64 MiB of log in any case.
	DefaultMemTableBytes = 8 << 20

	// memTableCount bounds the memory of unflushed data: one memtable is filled, one is flushed,
	// and one may wait before commits do.
	memTableCount = 3
)

// compression is how blocks are packed: fast where they are written again soon, small on the last
// level, where nearly all data ends. A library may have been built without either.
const (
	compressedTables   = "compression=kLZ4Compression;bottommost_compression=kZSTD"
	uncompressedTables = "compression=kNoCompression"
)

// rocksOptions returns the options as text, in the form of RocksDB's OPTIONS files. There is no
// bloom filter: keys are read by exact revision and nearly always exist, and a revision that does
// not exist lies outside most tables' bounds.
func rocksOptions(o Options, compression string) string {
	memTable, cache := cmp.Or(o.MemTables/memTableCount, DefaultMemTableBytes), cmp.Or(o.BlockCache, defaultCacheBytes)
	table := []string{
		fmt.Sprintf("block_cache=%d", cache),
		// Values that are not resident are read by exact revision, which unpacks a block. The
		// pebble engine's BenchmarkExactRead says what size costs.
		"block_size=8192",
		// Version 5 is the newest that RocksDB 7.8 writes; xxh3 is the fastest of its checksums.
		"format_version=5",
		"checksum=kXXH3",
		// Indexes count as cache, so that memory has one bound however large the data, but the
		// blocks of a long scan do not push them out.
		"cache_index_and_filter_blocks=true",
		"cache_index_and_filter_blocks_with_high_priority=true",
		"pin_l0_filter_and_index_blocks_in_cache=true",
	}
	return strings.Join([]string{
		"create_if_missing=true",
		// In a copy, RocksDB opens the newest state whose tables are all there.
		fmt.Sprintf("best_efforts_recovery=%t", o.Copied),
		// A damaged block, a table of another size than the manifest says, or levels that
		// contradict one another are errors and nothing to work around.
		"paranoid_checks=true",
		"force_consistency_checks=true",
		"block_based_table_factory={" + strings.Join(table, ";") + "}",
		compression,
		fmt.Sprintf("write_buffer_size=%d", memTable),
		fmt.Sprintf("max_write_buffer_number=%d", memTableCount),
		// Commit has one caller, so memtables need not be ready for several.
		"allow_concurrent_memtable_write=false",
		// Obsolete files are removed by a thread of RocksDB and not by a reader.
		"avoid_unnecessary_blocking_io=true",
		// After an error that stops RocksDB it must not resume by itself, because the member has
		// already been told.
		"max_bgerror_resume_count=0",
		// Close flushes, and after a failure nothing may be written.
		"avoid_flush_during_shutdown=true",
		// Tables of 64 MiB, and eight of them in the base level: a member of a few GiB has tens of
		// files.
		"target_file_size_base=67108864",
		"max_bytes_for_level_base=536870912",
		"level_compaction_dynamic_level_bytes=true",
		// Level 0 holds one table a flush. Four of them are worth a compaction; commits are slowed
		// down and held up only when a scan would merge so many runs.
		"level0_file_num_compaction_trigger=4",
		"level0_slowdown_writes_trigger=20",
		"level0_stop_writes_trigger=24",
		// One flush and up to two compactions at a time, to leave processor time for the raft log
		// and the clients.
		"max_background_jobs=3",
		// Far above the number of tables, and far below a usual limit of 1024 descriptors.
		"max_open_files=500",
		// Spreads the writing of a table: the raft log's small syncs would wait behind the table's
		// one.
		"bytes_per_sync=1048576",
		// A new manifest is begun when the old one has this size, in bytes.
		"max_manifest_file_size=67108864",
		// The file LOG stays empty: when it cannot be written, as on a full disk, a library that
		// was built with assertions ends the process, and Debian's was. What matters is returned to
		// us.
		"info_log_level=HEADER_LEVEL",
		"keep_log_file_num=1",
		"stats_dump_period_sec=0",
		"stats_persist_period_sec=0",
	}, ";")
}

// Driver describes and opens this engine. If the program was built without the engine,
// Description.Missing of the driver says so.
func Driver() engine.Driver {
	var missing error
	if !Built {
		missing = ErrNotBuilt
	}
	return engine.NewDriver(engine.Description{
		Name:     "rocksdb",
		Storage:  "on disk",
		BuildTag: "rocksdb",
		Missing:  missing,
	}, Open, OpenReadOnly)
}
