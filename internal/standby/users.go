package standby

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// copyUsers gives the standby the users, roles and passwords of the source. etcd reveals passwords
// only in a snapshot, so the standby serves only root until the next one is due. isUrgent makes it
// due at once.
func (s *session) copyUsers(ctx context.Context, p *position, isUrgent bool) error {
	if own := s.State.Users(); p.Auth == (usersVersion{own.Revision(), own.Enabled()}) {
		s.reportWork(func(w *work) { w.usersErr = nil })
		return s.setRootOnly(ctx, false)
	}

	if !p.isEtcd {
		attached, err := s.askSource(ctx, s.control, protocol.SiteAttach, question{})
		if err != nil {
			return err
		}
		return s.commitUsers(ctx, attached.Users)
	}

	if err := s.setRootOnly(ctx, p.Auth.Enabled); err != nil {
		return err
	}
	if !isUrgent && time.Now().Before(s.downloads.nextForUsers) {
		return nil
	}
	err := s.downloadUsers(ctx)
	if isUrgent || ctx.Err() != nil {
		return err
	}
	s.reportWork(func(w *work) { w.usersErr = err }) // the keys need not wait for the users
	return nil
}

func (s *session) downloadUsers(ctx context.Context) error {
	checkRoom := func(fileBytes, _ int64) error { return s.Backup.CheckRoom(fileBytes) }
	return s.withSnapshot(ctx, checkRoom, func(file *etcdfile.File) error {
		var users []byte
		if _, err := file.ScanData(ctx, func(key, value []byte) error {
			if auth.IsRecord(key) {
				users = site.AppendPair(users, key, value)
			}
			return nil
		}); err != nil {
			return err
		}
		return s.commitUsers(ctx, users)
	})
}

// commitUsers checks the records first, because a malformed entry would stop all members.
func (s *session) commitUsers(ctx context.Context, users []byte) error {
	var records engine.Batch
	if err := errors.Join(site.ReadPairs(users, records.Put), auth.CheckRecords(records.Ops())); err != nil {
		return fmt.Errorf("read the users of the source: %w", err)
	}
	return s.commit(ctx, site.Entry{Kind: site.Users, Body: users})
}

func (l *leader) setRootOnly(ctx context.Context, isRootOnly bool) error {
	if l.State.Site().Following.IsRootOnly == isRootOnly {
		return nil
	}
	return l.change(ctx, func(r *site.Record) { r.Following.IsRootOnly = isRootOnly })
}

// canFetchUsers reports whether a switch would get the source's users. Behind its fence, etcd needs
// no headroom for a snapshot.
func (s *Site) canFetchUsers() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.mu.work.usersErr
	return err == nil || errors.Is(err, errNoHeadroom) || errors.Is(err, errHoldTooShort)
}
