package pebble

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/dolmen-io/dolmen/internal/base/errs"
)

// checkBlock returns pebble.ErrCorruption unless a block matches the checksum in its trailer.
//
// After a mismatch, Pebble's own check searches for the flipped bit. That takes seconds for a value
// of 100 KB, and minutes for the largest ones (v2.1.7, sstable/block/block.go: ValidateChecksum).
func checkBlock(stored []byte, offset int64) error {
	if length := len(stored) - block.TrailerLen; length >= 0 {
		summer := block.Checksummer{Type: block.ChecksumTypeCRC32c} // of all tables that this engine writes
		if summer.Checksum(stored[:length], stored[length]) == binary.LittleEndian.Uint32(stored[length+1:]) {
			return nil
		}
	}
	return fmt.Errorf("%w: checksum mismatch in the block at offset %d", pebble.ErrCorruption, offset)
}

// checkingFS checks each block of a table before Pebble does, so that a read of a damaged one fails
// at once.
type checkingFS struct{ vfs.FS }

// Open implements vfs.FS.
func (c checkingFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := c.FS.Open(name, opts...)
	if err != nil || !strings.HasSuffix(name, ".sst") || slices.Contains(opts, vfs.OpenOption(besidePebble{})) {
		return f, err
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return &checkedFile{File: f, size: info.Size()}, nil
}

// Unwrap implements vfs.FS.
func (c checkingFS) Unwrap() vfs.FS { return c.FS }

// badSectorPause is how long a block is not read again after the disk has failed to read it. A disk
// may try for many seconds each time. But the path to a network disk may also work again.
const badSectorPause = time.Minute

// checkedFile is a table that Pebble reads. Each read is of one block, or ends with the footer.
type checkedFile struct {
	vfs.File
	size int64

	// failedAt has the time of the last EIO for the offset of a block.
	failedAt sync.Map
}

// ReadAt implements vfs.File. It also reports a block that is unreadable or cut off as damaged.
func (f *checkedFile) ReadAt(b []byte, offset int64) (n int, err error) {
	if at, hasFailed := f.failedAt.Load(offset); hasFailed && time.Since(at.(time.Time)) < badSectorPause {
		err = syscall.EIO
	} else if n, err = f.File.ReadAt(b, offset); errors.Is(err, syscall.EIO) {
		f.failedAt.Store(offset, time.Now())
	}

	switch isFooter := offset+int64(n) == f.size; {
	case n < len(b) && errs.IsAny(err, syscall.EIO, io.EOF):
		return 0, fmt.Errorf("%w: read the block at offset %d: %w", pebble.ErrCorruption, offset, err)
	case err != nil, isFooter:
		return n, err
	}
	return n, checkBlock(b, offset)
}
