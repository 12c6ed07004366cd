package engine

import (
	"context"
	"errors"
	"io"
)

// FileHolder is implemented by engines whose files another member can open as they are.
type FileHolder interface {
	// FileFormat is the Driver.FileFormat of the programs that can open the files.
	FileFormat() string

	// HoldFiles returns the files of the durable state. They stay readable until they are closed,
	// even if the engine removes them or is closed. The error wraps ErrCorrupt if it finds damage.
	HoldFiles() (*HeldFiles, error)

	// ListTables returns the immutable files that the engine uses now, in the order of their paths.
	ListTables() []Table

	// FindManifest returns the path of the file that lists the tables. The engine appends to it.
	FindManifest() string
}

// Table is an immutable file of an engine.
type Table struct {
	Path string
	Size int64
}

// HeldTable is a table that is open for reading.
type HeldTable struct {
	Table
	File interface {
		io.ReaderAt
		io.Closer
	}
}

// HeldFiles are the files of one durable state of an engine.
type HeldFiles struct {
	// Origin is new each time that an engine is opened. The names of tables repeat in other
	// engines, but tables with the same origin and name are equal.
	Origin string

	Tables map[string]HeldTable // by name
	Others map[string][]byte    // by name
}

// Close releases the tables.
func (h *HeldFiles) Close() (err error) {
	for _, t := range h.Tables {
		err = errors.Join(err, t.File.Close())
	}
	return err
}

// TableVerifier checks all checksums of a table, and writes the checked bytes to w in steps of
// about StepBytes. The error wraps ErrCorrupt if the table is damaged or shorter than size.
type TableVerifier func(ctx context.Context, table io.ReaderAt, size int64, w io.Writer) error

// StepBytes is the most that rented volumes count as one operation. A sync of the raft log waits
// for at most one such step of other work.
const StepBytes = 256 << 10

// FindFileHolder returns the engine as a FileHolder, or nil if it is none. e may be the result of
// Swappable.PinCurrent.
func FindFileHolder(e Engine) FileHolder {
	if counted, isPinned := e.(*refCounted); isPinned {
		e = counted.Engine
	}
	holder, _ := e.(FileHolder)
	return holder
}
