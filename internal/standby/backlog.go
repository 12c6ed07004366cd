package standby

import (
	"bufio"
	"context"
	"errors"
	"io"
	"math"
	"os"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/client/feed"
)

// backlog is a file with the revisions that the source writes during a copy. Without it, a copy
// that takes longer than the source keeps its history would need the next copy, for ever.
type backlog struct {
	file    *os.File
	size    atomic.Int64 // of the complete revisions in the file
	stop    func()       // returns when the file is no longer written
	discard func()
}

// recordBacklog writes the revisions from first on to a backlog. If that fails, the backlog ends
// early, and the next watch asks for the rest.
func (s *session) recordBacklog(ctx context.Context, first int64) (*backlog, error) {
	f, remove, err := s.createScratch()
	if err != nil {
		return nil, err
	}

	b := &backlog{file: f}
	b.discard = func() {
		b.stop()
		remove()
	}

	record := func(_ context.Context, revisions []feed.Revision) error {
		for _, r := range revisions {
			n, err := protodelim.MarshalTo(f, &pb.WatchResponse{Events: r.Events})
			if err != nil {
				return err
			}
			b.size.Add(int64(n))
		}
		return s.Backup.CheckSpace()
	}
	b.stop = chans.Start(ctx, func(ctx context.Context) {
		_ = s.watch(ctx, s.control, &feed.Gatherer{Next: first}, record)
	})
	return b, nil
}

// commitBacklog commits the revisions of a backlog that the installed copy lacks. The recording
// goes on while the rest shrinks, so that little is left for the next watch.
func (s *session) commitBacklog(ctx context.Context, later *backlog) error {
	for done, lastPart := int64(0), int64(math.MaxInt64); ; {
		part := later.size.Load() - done
		isLast := part < batchBytes/8 || part >= lastPart
		if isLast {
			later.stop()
			part = later.size.Load() - done
		}

		isWhole, err := s.commitRecorded(ctx, io.NewSectionReader(later.file, done, part))
		if err != nil || isLast || !isWhole {
			return err
		}
		done, lastPart = done+part, part
	}
}

// commitRecorded commits a part of a backlog. It stops early at a revision that it cannot read, and
// leaves that to the next watch.
func (s *session) commitRecorded(ctx context.Context, part io.Reader) (isWhole bool, err error) {
	in, installed, b := bufio.NewReader(part), s.revision(), &batch{}
	for {
		var changes pb.WatchResponse
		if err := (protodelim.UnmarshalOptions{MaxSize: maxEntryBytes}).UnmarshalFrom(in, &changes); err != nil {
			return errors.Is(err, io.EOF), s.commitBatch(ctx, b)
		}

		r := feed.Revision{Number: changes.Events[0].GetKv().GetModRevision(), Events: changes.Events}
		if r.Number <= installed {
			continue
		}
		if err := b.add(r); err != nil {
			return false, err
		}
		if b.isFull() {
			if err := s.commitBatch(ctx, b); err != nil {
				return false, err
			}
			b = &batch{}
		}
	}
}
