package selfrepair

import (
	"context"
	"errors"
	"io/fs"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// This file has what the scrubs of the engine and of the raft log share.

const (
	// A scrub begins firstScrub after the start, and then scrubPause after the last one.
	firstScrub = 30 * time.Second
	scrubPause = 12 * time.Hour

	// scrubRate is the speed of a scrub, in bytes a second. Small volumes deliver thirty times as
	// much.
	scrubRate = 4 << 20

	// scrubBurst is how many bytes a scrub reads between two pauses. Each pause costs CPU time.
	scrubBurst = 1 << 20

	// A file is damaged if it fails scrubReads reads, which are rereadPause apart. One may fail
	// because the path to a network disk has changed.
	scrubReads  = 3
	rereadPause = time.Second
)

// findLasting returns the error of a check if it fails scrubReads times, or the error of ctx.
func findLasting(ctx context.Context, check func() error) error {
	for reads := 1; ; reads++ {
		switch err := check(); {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil, reads == scrubReads:
			return err
		}
		deadline.Sleep(ctx, rereadPause)
	}
}

// isDamagedFile reports whether a lasting error of a scrub shows damage. Any error of a read does,
// because a bad sector gives other errors than EIO past the page cache. A file that does not open
// may only lack a permission or a descriptor.
func isDamagedFile(err error) bool {
	failed, found := errors.AsType[*fs.PathError](err)
	return (found && failed.Op == "read") || errs.IsAny(err, engine.ErrCorrupt, wal.ErrCorrupt)
}

// pacedDiscard takes bytes at scrubRate, until its context ends.
type pacedDiscard struct {
	ctx    context.Context
	unpaid int // the bytes since the last pause
}

// Write implements io.Writer.
func (p *pacedDiscard) Write(b []byte) (int, error) {
	if p.unpaid += len(b); p.unpaid >= scrubBurst {
		deadline.Sleep(p.ctx, time.Duration(p.unpaid)*time.Second/scrubRate)
		p.unpaid = 0
	}
	return len(b), p.ctx.Err()
}
