// Package rocksdb is the engine that keeps data on disk in RocksDB, a log-structured merge tree. It
// is a thin layer over the library's C API, compiled with the build tag rocksdb. Without the tag,
// Open returns an error that says how to build it.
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

// Options are the options of all engines. RocksDB's smallest memtable has 64 KiB.
type Options = engine.Options

const (
	// defaultCacheBytes holds the tables' indexes and the blocks around recent revisions.
	defaultCacheBytes = 16 << 20

	// DefaultMemTableBytes is the default size of a memtable. It is small, because a member flushes
	// every 10,000 entries or 16 MiB of log in any case.
	DefaultMemTableBytes = 8 << 20

	// memTableCount bounds the memory of unflushed data: one memtable is being filled, one is being
	// flushed, and one more may wait for its flush before commits stall.
	memTableCount = 3
)

// The compression settings. Upper levels use a fast algorithm, because their blocks are soon
// rewritten. The last level holds nearly all data, and uses a stronger one. The library may have
// been built without either algorithm.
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
		// A value that the key index does not keep in memory is read by its revision, and such a
		// read decompresses a whole block. The pebble engine's BenchmarkExactRead measures the cost
		// of each block size.
		"block_size=8192",
		// Version 5 is the newest that RocksDB 7.8 writes; xxh3 is the fastest of its checksums.
		"format_version=5",
		"checksum=kXXH3",
		// Indexes are charged to the cache, so that memory has one bound for any amount of data.
		// Their high priority keeps a long scan from evicting them.
		"cache_index_and_filter_blocks=true",
		"cache_index_and_filter_blocks_with_high_priority=true",
		"pin_l0_filter_and_index_blocks_in_cache=true",
	}

	return strings.Join([]string{
		"create_if_missing=true",
		// A directory that was copied while its engine ran may lack tables. With this option,
		// RocksDB opens the newest state whose tables are all there.
		fmt.Sprintf("best_efforts_recovery=%t", o.Copied),
		// Fail on a damaged block, on a table whose size differs from the manifest's, and on levels
		// that contradict each other.
		"paranoid_checks=true",
		"force_consistency_checks=true",
		"block_based_table_factory={" + strings.Join(table, ";") + "}",
		compression,
		fmt.Sprintf("write_buffer_size=%d", memTable),
		fmt.Sprintf("max_write_buffer_number=%d", memTableCount),
		// Commit has one caller at a time.
		"allow_concurrent_memtable_write=false",
		// Obsolete files are removed by a thread of RocksDB and not by a reader.
		"avoid_unnecessary_blocking_io=true",
		// RocksDB must not resume by itself after an error has stopped it, because the engine
		// reports that error to the member as a permanent failure.
		"max_bgerror_resume_count=0",
		// RocksDB must not flush when it closes, because nothing may be written after a failure.
		// Without a failure, Engine.Close flushes the memtables itself.
		"avoid_flush_during_shutdown=true",
		// Tables have 64 MiB, and the base level holds eight of them. So a member of a few GiB has
		// tens of files.
		"target_file_size_base=67108864",
		"max_bytes_for_level_base=536870912",
		"level_compaction_dynamic_level_bytes=true",
		// Each flush adds one table to level 0, and four tables trigger a compaction. Commits are
		// throttled at 20 tables and stall at 24, because a scan has to merge them all.
		"level0_file_num_compaction_trigger=4",
		"level0_slowdown_writes_trigger=20",
		"level0_stop_writes_trigger=24",
		// One flush and up to two compactions run at a time, to leave CPU time for the raft log and
		// the clients.
		"max_background_jobs=3",
		// Far above the number of tables, and far below a usual limit of 1024 descriptors.
		"max_open_files=500",
		// Sync a table in steps. The raft log's small syncs would wait behind one large sync.
		"bytes_per_sync=1048576",
		// A new manifest is begun when the old one has this size, in bytes.
		"max_manifest_file_size=67108864",
		// The file LOG stays empty. A library that was built with assertions, as Debian's is, ends
		// the process if it cannot write this file, for example on a full disk. Calls return the
		// errors that matter.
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

		UsesMalloc: true,
	}, Open, OpenReadOnly)
}
