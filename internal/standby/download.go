package standby

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
)

// roomCheck returns an error if the disks lack room for a snapshot file with some data in it.
type roomCheck func(fileBytes, dataBytes int64) error

// snapshotStream returns the next part of a snapshot, or io.EOF.
type snapshotStream func() (*pb.SnapshotResponse, error)

// openSnapshot begins a snapshot over gRPC. The caller must cancel ctx in the end.
func (l *link) openSnapshot(ctx context.Context) (snapshotStream, error) {
	stream, err := pb.NewMaintenanceClient(l).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return nil, err
	}
	return stream.Recv, nil
}

// withSnapshot downloads a snapshot of the source, verifies it, and passes it to use.
func (s *session) withSnapshot(ctx context.Context, checkRoom roomCheck, use func(*etcdfile.File) error) error {
	defer s.reportWork(func(w *work) { w.copying = "" })
	f, remove, err := s.createScratch()
	if err != nil {
		return err
	}
	defer remove()

	// The request renews the token, and the member has all acknowledged changes afterwards.
	p, err := s.ask(ctx, s.data, question{})
	if err != nil {
		return err
	}
	began := time.Now()
	if s.gauge == nil {
		err = s.downloadFromDolmen(ctx, f, checkRoom)
	} else {
		err = s.downloadFromEtcd(ctx, f, p.Cluster, checkRoom)
	}
	s.downloads.pause(time.Now(), time.Since(began))
	if err != nil {
		return fmt.Errorf("fetch a snapshot of the source: %w", err)
	}

	file, err := etcdfile.Open(ctx, f.Name())
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }() // it is only read
	if err := file.VerifyTrailer(ctx, nil); err != nil {
		return err
	}
	return use(file)
}

// downloadFromDolmen needs no deadline, because a snapshot does not make Dolmen's data grow.
func (s *session) downloadFromDolmen(ctx context.Context, to io.Writer, checkRoom roomCheck) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	next, err := s.data.openSnapshot(ctx)
	if err != nil {
		return err
	}

	isChecked := false
	return s.receive(to, next, func(_, remaining int64) error {
		if isChecked {
			return nil
		}
		isChecked = true
		return checkRoom(remaining, remaining)
	})
}

// downloadFromEtcd makes a second attempt if the link turns out slower than the first one has
// assumed.
func (s *session) downloadFromEtcd(ctx context.Context, to *os.File, cluster uint64, checkRoom roomCheck) error {
	u := s.gauge.usage()
	if err := checkRoom(u.size, u.inUse); err != nil {
		return err
	}

	err := s.holdEtcd(ctx, to, cluster)
	if !errors.Is(err, errHoldTooShort) {
		return err
	}
	if _, err := to.Seek(0, io.SeekStart); err != nil {
		return err
	}
	if err := to.Truncate(0); err != nil {
		return err
	}
	return s.holdEtcd(ctx, to, cluster)
}

// planDownload is planHold with a new usage, which shows a fence that the caller has seen.
func (s *session) planDownload(ctx context.Context) (u usage, limit time.Duration, err error) {
	for called := time.Now(); time.Since(called) < 2*requestTimeout && deadline.Sleep(ctx, gaugeInterval/5); {
		u = s.gauge.usage()
		if growth, isKnown := s.gauge.growth(); isKnown && u.at.After(called) {
			limit, err = s.downloads.planHold(u, growth)
			return u, limit, err
		}
	}
	return u, 0, errors.New("etcd does not tell its size")
}

// holdEtcd downloads a snapshot within the time that etcd can afford.
func (s *session) holdEtcd(ctx context.Context, to io.Writer, cluster uint64) error {
	r, err := s.chooseRoute(ctx, cluster)
	if err != nil {
		return err
	}
	defer r.close()
	open := s.data.openSnapshot
	if r.gateway != nil {
		open = r.gateway.openSnapshot
	}

	before, limit, err := s.planDownloadBy(ctx, r)
	if err != nil {
		return err
	}
	h := &hold{before: before, began: time.Now(), limit: limit}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if r.gatewayErr != nil {
		s.killIfFrozen(limited, limit+frozenTimeout, r.gatewayErr)
	}

	s.gauge.setHeld(true)
	defer s.gauge.setHeld(false)
	err = runAll(limited, func(ctx context.Context) error {
		next, err := open(ctx)
		if err != nil {
			return err
		}
		return s.receive(to, next, func(done, remaining int64) error { return h.advance(time.Now(), done, remaining) })
	}, guard(func() error { return h.checkHeadroom(s.gauge.usage()) }))

	s.downloads.learn(h, s.gauge.usage(), time.Now())
	if err != nil && ctx.Err() == nil && time.Since(h.began) >= limit {
		return errHoldTooShort
	}
	return err
}

// receive writes a snapshot. It calls check with the bytes before and after each part.
func (s *session) receive(to io.Writer, next snapshotStream, check func(done, remaining int64) error) error {
	for done := int64(0); ; {
		part, err := next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		remaining := int64(part.GetRemainingBytes())
		if err := check(done, remaining); err != nil {
			return err
		}
		if _, err := to.Write(part.GetBlob()); err != nil {
			return err
		}
		done += int64(len(part.GetBlob()))
		s.reportCopy("fetched", done, done+remaining)
	}
}
