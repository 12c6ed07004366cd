package standby

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/mirror/feed"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// After a planned switch, the fenced etcd still serves the clients that have not moved yet. They
// renew leases and delete keys there, and wait for the locks of clients that have moved.
//
// So a lease must live at both sites while its holder renews it at either. Deletions are only
// reported. If they were repeated here, clearing out the old etcd would destroy the live data.

const (
	// leaseMargin covers the whole seconds in which etcd reports, and a renewal between its last
	// answer and its end.
	leaseMargin = time.Second
	// A record names up to maxDeletedKeys deleted keys, with up to maxDeletedBytes in all.
	maxDeletedKeys, maxDeletedBytes = 100, 16 << 10
)

// tendOldEtcd does the leader's work while site.Record.SharesLeases is true.
func (l *leader) tendOldEtcd(ctx context.Context) {
	_ = runAll(ctx, (&sharedLeases{leader: l, began: time.Now()}).run, l.recordDeletions) // both run until ctx ends
}

// hearsOtherSite reports whether the last poll has not failed. heard is zero before the first
// answer.
func (s *Site) hearsOtherSite() (hears bool, heard time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &s.mu.contact
	return c.role != "" || c.err == nil, c.heard
}

// sharedLeases keeps the leases alive that both this site and the fenced etcd have.
type sharedLeases struct {
	*leader
	began time.Time
	etcd  *link // nil without a connection
	// ids has the leases that etcd may still have. It is nil until etcd has listed them.
	ids map[int64]struct{}
}

func (s *sharedLeases) run(ctx context.Context) error {
	defer func() { s.etcd.close() }()
	defer s.Lessor.Expiry.TakeRenewed(false)
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()

	for renewed := map[int64]struct{}{}; ; {
		maps.Copy(renewed, s.Lessor.Expiry.TakeRenewed(true))
		if s.connectEtcd(ctx) {
			s.renewAtEtcd(ctx, renewed)
		}
		maps.DeleteFunc(renewed, func(id int64, _ struct{}) bool { return !s.State.Leases().Exists(id) })

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ticker.C:
		case expired := <-s.Lessor.Shared:
			s.settle(ctx, expired)
		}
	}
}

// connectEtcd reports whether etcd and its list of leases are at hand. It does not try an etcd that
// is known to be silent, because expired leases wait meanwhile.
func (s *sharedLeases) connectEtcd(ctx context.Context) bool {
	if hears, _ := s.hearsOtherSite(); !hears {
		return false
	}

	var err error
	if s.etcd == nil {
		s.etcd, _, err = s.connect(ctx, s.State.Site().Other.Endpoints, s.askOtherSite)
	}
	if err == nil && s.ids == nil {
		s.ids, err = s.etcd.listLeaseIDs(ctx)
	}
	return s.keepLinkUnless(err)
}

// keepLinkUnless drops the connection after an error, and reports whether err is nil.
func (s *sharedLeases) keepLinkUnless(err error) bool {
	if err != nil {
		s.etcd.close()
		s.etcd = nil
	}
	return err == nil
}

func (s *sharedLeases) isShared(id int64) bool {
	_, isListed := s.ids[id]
	return isListed || s.ids == nil
}

// renewAtEtcd repeats the renewals of clients that have moved, and empties renewed if that
// succeeds.
func (s *sharedLeases) renewAtEtcd(ctx context.Context, renewed map[int64]struct{}) {
	ids := slices.DeleteFunc(slices.Collect(maps.Keys(renewed)), func(id int64) bool { return !s.isShared(id) })
	gone, err := s.etcd.renewLeases(ctx, ids)
	for _, id := range gone {
		delete(s.ids, id)
	}
	if s.keepLinkUnless(err) {
		clear(renewed)
	}
}

// settle revokes the expired leases that have ended at etcd too, and extends the others.
func (s *sharedLeases) settle(ctx context.Context, expired member.ExpiredLeases) {
	var atEtcd map[int64]*pb.LeaseTimeToLiveResponse
	hasAnswered := s.connectEtcd(ctx)
	if hasAnswered {
		var err error
		asked := slices.DeleteFunc(slices.Clone(expired.IDs), func(id int64) bool { return !s.isShared(id) })
		atEtcd, err = s.etcd.lookUpLeases(ctx, asked)
		hasAnswered = s.keepLinkUnless(err)
	}

	_, heard := s.hearsOtherSite()
	silence := time.Since(cmp.Or(heard, s.began))
	for _, id := range expired.IDs {
		var extra time.Duration
		if lease, exists := s.State.Leases().Get(id); exists && s.isShared(id) {
			extra = timeAtEtcd(atEtcd[id], hasAnswered, lease.TTL, silence)
		}
		if s.Lessor.Expiry.Reconsider(id, time.Now(), extra) {
			s.Lessor.Revoke(id, expired.Term)
		}
	}
}

// timeAtEtcd returns how long etcd may still have a lease. found is nil if etcd lacks the lease, or
// has not answered. A silent etcd is taken to have renewed it with its last answer.
func timeAtEtcd(found *pb.LeaseTimeToLiveResponse, hasAnswered bool, ttl int64, silence time.Duration) time.Duration {
	switch {
	case !hasAnswered:
		return time.Duration(ttl)*time.Second + leaseMargin - silence
	case found == nil:
		return 0
	}
	return time.Duration(max(found.GetTTL(), 0))*time.Second + leaseMargin
}

// recordDeletions notes the keys that clients delete at etcd, until ctx ends.
func (l *leader) recordDeletions(ctx context.Context) error {
	for ctx.Err() == nil {
		var err error
		if hears, _ := l.hearsOtherSite(); hears {
			err = l.watchDeletions(ctx)
		}
		if gap, ok := errors.AsType[*feed.CanceledError](err); ok && gap.Compacted != 0 {
			err = l.change(ctx, func(r *site.Record) { r.Deleted.Through, r.Deleted.HasGap = gap.Compacted, true })
		}
		deadline.Sleep(ctx, max(pollInterval, pauseAfter(err))) // the guard reports a failing etcd
	}
	return ctx.Err()
}

func (l *leader) watchDeletions(ctx context.Context) error {
	r := l.State.Site()
	etcd, _, err := l.connect(ctx, r.Other.Endpoints, l.askOtherSite)
	if err != nil {
		return err
	}
	defer etcd.close()

	changes := &feed.Gatherer{Next: max(r.Fork, r.Deleted.Through) + 1}
	return changes.Watch(ctx, etcd, func(revisions []feed.Revision) error {
		if len(revisions) == 0 {
			return nil
		}
		keys, err := l.findKeptKeys(ctx, etcd, revisions, r.Fork)
		if err != nil {
			return err
		}
		if len(keys) > 0 {
			l.Logger.Warn("the fenced etcd has deleted keys that stay at this site; move its clients",
				zap.Int("keys", len(keys)), zap.ByteString("first-key", keys[0]))
		}
		return l.change(ctx, func(r *site.Record) {
			r.Deleted = addDeletions(r.Deleted, keys, revisions[len(revisions)-1].Number)
		})
	})
}

// findKeptKeys returns the keys that etcd's revisions delete, and that this site has as at the
// fork. It leaves out those whose leases have ended at etcd, because they end here too.
func (l *leader) findKeptKeys(
	ctx context.Context, etcd *link, revisions []feed.Revision, fork int64,
) ([][]byte, error) {
	var kept []*mvccpb.KeyValue
	leases := map[int64]struct{}{}
	for _, revision := range revisions {
		for _, e := range revision.Events {
			if kv := l.findUnchanged(e.GetKv().GetKey(), fork); kv != nil && e.GetType() == mvccpb.Event_DELETE {
				kept, leases[kv.Lease] = append(kept, kv), struct{}{}
			}
		}
	}
	delete(leases, 0)

	alive, err := etcd.lookUpLeases(ctx, slices.Collect(maps.Keys(leases)))
	var keys [][]byte
	for _, kv := range kept {
		if kv.Lease == 0 || alive[kv.Lease] != nil {
			keys = append(keys, kv.Key)
		}
	}
	return keys, err
}

// findUnchanged returns a key and its lease, or nil unless it exists and has not changed after
// fork.
func (s *Site) findUnchanged(key []byte, fork int64) *mvccpb.KeyValue {
	v := s.State.AcquireView()
	defer v.Release()

	found, err := v.KV.Range(mvcc.RangeOptions{Key: key, KeysOnly: true})
	if err != nil || len(found.KVs) == 0 {
		return nil
	}
	kv, err := mvcc.DecodeKeyValue(found.KVs[0])
	if err != nil || kv.ModRevision > fork {
		return nil
	}
	return &mvccpb.KeyValue{Key: key, Lease: kv.LeaseID}
}

// addDeletions returns d with the keys that etcd has deleted up to a revision.
func addDeletions(d site.Deletions, keys [][]byte, through int64) site.Deletions {
	d.Through, d.Count, d.Keys = through, d.Count+len(keys), slices.Clone(d.Keys)
	size := 0
	for _, key := range d.Keys {
		size += len(key)
	}
	for _, key := range keys {
		if size += len(key); size > maxDeletedBytes || len(d.Keys) == maxDeletedKeys {
			break
		}
		d.Keys = append(d.Keys, key)
	}
	return d
}

// describeDeletions returns nil if no deletion of the fenced etcd is missing here. Keys that were
// deleted or written here since no longer count, as far as the record names them.
func (s *Site) describeDeletions(r *site.Record) *diagnosis.MissedDeletions {
	missed := &diagnosis.MissedDeletions{Count: r.Deleted.Count, HasGap: r.Deleted.HasGap}
	for _, key := range r.Deleted.Keys {
		if s.findUnchanged(key, r.Fork) == nil {
			missed.Count--
		} else {
			missed.Keys = append(missed.Keys, string(key))
		}
	}
	if missed.Count == 0 && !missed.HasGap || r.Role != site.Primary {
		return nil
	}
	return missed
}
