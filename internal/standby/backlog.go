package standby

import (
	"bufio"
	"context"
	"io"
	"os"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/dolmen-io/dolmen/internal/mirror/feed"
)

// backlog is a file with the revisions that the source writes during a copy. Without it, a copy that
// takes longer than the source keeps its history would need the next copy, for ever.
type backlog struct {
	file    *os.File
	stop    func() // returns when the file is no longer written
	discard func()
}

// recordBacklog writes the revisions from first on to a backlog. If that fails, the backlog ends
// early, and the next watch asks for the rest.
func (s *session) recordBacklog(ctx context.Context, first int64) (*backlog, error) {
	f, remove, err := s.createScratch()
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(ctx)
	var recording sync.WaitGroup
	recording.Go(func() {
		_ = (&feed.Gatherer{Next: first}).Watch(ctx, s.control, func(revisions []feed.Revision) error {
			for _, r := range revisions {
				if _, err := protodelim.MarshalTo(f, &pb.WatchResponse{Events: r.Events}); err != nil {
					return err
				}
			}
			return s.Backup.CheckSpace()
		})
	})

	stop := func() {
		cancel()
		recording.Wait()
	}
	return &backlog{file: f, stop: stop, discard: func() {
		stop()
		remove()
	}}, nil
}

// commitBacklog commits the revisions of a backlog that the installed copy lacks.
func (s *session) commitBacklog(ctx context.Context, later *backlog) error {
	later.stop()
	if _, err := later.file.Seek(0, io.SeekStart); err != nil {
		return err
	}

	in, installed, b := bufio.NewReader(later.file), s.revision(), &batch{}
	for {
		var changes pb.WatchResponse
		if (protodelim.UnmarshalOptions{MaxSize: maxEntryBytes}).UnmarshalFrom(in, &changes) != nil ||
			len(changes.Events) == 0 {
			return s.commitBatch(ctx, b) // the end of the file, or of its usable part
		}

		r := feed.Revision{Number: changes.Events[0].GetKv().GetModRevision(), Events: changes.Events}
		if r.Number <= installed {
			continue
		}
		if err := b.add(r); err != nil {
			return err
		}
		if b.isFull() {
			if err := s.commitBatch(ctx, b); err != nil {
				return err
			}
			b = &batch{}
		}
	}
}
