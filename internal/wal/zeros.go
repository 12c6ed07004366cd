package wal

import (
	"io"
	"slices"
	"time"
)

const (
	// Zeros are written in portions, whose size is a power of two between these limits. A portion
	// delays the syncs beside it by its size, and each portion costs a commit of the file system's
	// journal. So a slow log needs small portions, and a fast one large ones.
	minZeroBytes, maxZeroBytes = 64 << 10, 1 << 20

	// zeroInterval is the least time that a portion should last. With 30 ms, many small entries,
	// such as deletions, waited so often for the journal that their rate fell by an eighth.
	zeroInterval = 200 * time.Millisecond

	// maxZeroedAppend is the mean size of appends from which zeros cost more than they save. They
	// save each append two operations of the journal, and a volume writes about this many bytes in
	// that time.
	maxZeroedAppend = 256 << 10

	// meanAppends is about the number of appends in that mean.
	meanAppends = 8
)

// zeros is the source of all zero fills. It is shared, and must never be modified.
var zeros [maxZeroBytes]byte

// zeroWrites is the number of writes for a portion. The page cache keeps each write in one piece (a
// large folio), and ext4 visits all its blocks for each append and each sync in it.
const zeroWrites = 16

// writeZeros writes size bytes of zeros, which are a portion or less, at an offset.
func writeZeros(f io.WriterAt, at, size, portion int64) error {
	for piece := range slices.Chunk(zeros[:size], int(portion/zeroWrites)) {
		if _, err := f.WriteAt(piece, at); err != nil {
			return err
		}
		at += int64(len(piece))
	}
	return nil
}

// zeroPace fits the portion of zeros to the rate at which the log grows, and to the size of its
// appends.
type zeroPace struct {
	meanAppend int64 // the moving average of the appends' bytes

	portion int64
	now     func() time.Time // nil keeps the portion as it is

	// The log has grown by this many bytes since the portion was chosen.
	grown int64
	since time.Time
}

// newZeroPace returns a pace that reads no clock if Options.Inline is set.
func newZeroPace(opts Options) zeroPace {
	if opts.Inline {
		return zeroPace{portion: maxZeroBytes}
	}
	return zeroPace{portion: minZeroBytes, now: time.Now, since: time.Now()}
}

// wantsZeros reports whether the recent appends were small enough to gain from zeros.
func (z *zeroPace) wantsZeros() bool { return z.meanAppend < maxZeroedAppend }

// grow records an append, and returns the portion.
func (z *zeroPace) grow(bytes int64) int64 {
	z.meanAppend += (bytes - z.meanAppend) / meanAppends
	if z.now == nil {
		return z.portion
	}

	z.grown += bytes
	now := z.now()
	if passed := now.Sub(z.since); passed >= zeroInterval {
		needed := z.grown * int64(zeroInterval) / int64(passed)
		z.portion, z.grown, z.since = minZeroBytes, 0, now
		for z.portion < min(needed, maxZeroBytes) {
			z.portion *= 2
		}
	}
	return z.portion
}
