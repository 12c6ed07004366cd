package consensus

import (
	"context"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
)

// maxGapReads is the number of reads that may wait. Each catch-up has one at a time, so only a disk
// that hangs can fill the queue.
const maxGapReads = 32

// gapRead is one read for a catch-up. It passes from the loop to the reader, and back with the
// result.
type gapRead struct {
	of     *catchUp // only the loop may look inside
	gap    Gap
	reader GapReader // nil before the first read of a gap

	previousTerm uint64
	entries      []*raftpb.Entry
	err          error
}

// gapReads is the queue of the goroutine that reads the files of the log, so that the loop never
// waits for them.
type gapReads chan gapRead

func (q gapReads) add(r gapRead) error {
	select {
	case q <- r:
		return nil
	default:
		return ErrBusy
	}
}

// runGapReads performs reads until ctx ends.
func (n *Node) runGapReads(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case r := <-n.gapReads:
			n.readGap(ctx, r)
		}
	}
}

// readGap performs a read, and passes the result to the loop. No failure stops the member, because
// a snapshot can take the place of the entries.
func (n *Node) readGap(ctx context.Context, r gapRead) {
	defer func() {
		if p := recover(); p != nil {
			r.err = fmt.Errorf("panic: %v", p)
		}
		n.inbox.addGapRead(r)
	}()

	if r.reader == nil {
		if r.reader, r.err = n.cfg.OpenGap(ctx, r.gap); r.err != nil {
			return
		}
	}
	r.previousTerm, r.entries, r.err = r.reader.Read(maxSizePerMsg)
}

// GapReadPending reports whether there is work for ReadGap.
func (s *Stepper) GapReadPending() bool { return len(s.node.gapReads) > 0 }

// ReadGap performs the next read from the files of the log, if there is one.
func (s *Stepper) ReadGap() {
	select {
	case r := <-s.node.gapReads:
		s.node.readGap(context.Background(), r)
	default:
	}
}
