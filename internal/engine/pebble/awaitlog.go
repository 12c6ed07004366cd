package pebble

import "github.com/cockroachdb/pebble/v2/vfs"

// flushCategory marks the tables that a flush creates (v2.1.7, compaction.go:
// getDiskWriteCategoryForCompaction).
const flushCategory vfs.DiskWriteCategory = "pebble-memtable-flush"

// logAwaitingFS makes each flush wait for the raft log; see engine.Options.AwaitLog.
//
// When a flush creates a table, its memtables take no further batches, and Pebble holds no lock. So
// reads, commits and compactions continue during the wait. A wait before the manifest's entry would
// block them.
//
// Its methods take a pointer, because Pebble compares file systems, and a func is not comparable.
type logAwaitingFS struct {
	vfs.FS
	awaitLog func() error
}

// Create implements vfs.FS.
func (l *logAwaitingFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if category == flushCategory {
		if err := l.awaitLog(); err != nil {
			return nil, err
		}
	}
	return l.FS.Create(name, category)
}

// Unwrap implements vfs.FS.
func (l *logAwaitingFS) Unwrap() vfs.FS { return l.FS }
