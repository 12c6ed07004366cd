package standby

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/protocol"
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
	defer l.disinheritLeases()
	_ = runAll(ctx, (&sharedLeases{leader: l, began: time.Now()}).run, l.recordDeletions) // both run until ctx ends
}

// inheritedLeases has the leases that no client has renewed here since the switch. Only the leader
// that has made the switch knows them.
type inheritedLeases struct {
	sync.Mutex
	term      uint64 // of that leader, or 0
	unrenewed map[int64]int64
}

// inheritLeases must precede the promotion, so that no renewal is missed.
func (s *Site) inheritLeases(term uint64) {
	s.inherited.Lock()
	defer s.inherited.Unlock()
	s.inherited.term, s.inherited.unrenewed = term, s.leaseTTLs()
	s.Lessor.Expiry.TakeRenewed(true)
}

func (s *Site) disinheritLeases() {
	s.inherited.Lock()
	defer s.inherited.Unlock()
	s.inherited.term, s.inherited.unrenewed = 0, nil
	s.Lessor.Expiry.TakeRenewed(false)
}

// takeRenewed returns the leases that clients have renewed here since the last call.
func (s *Site) takeRenewed() map[int64]struct{} {
	s.inherited.Lock()
	defer s.inherited.Unlock()
	renewed := s.Lessor.Expiry.TakeRenewed(true)
	for id := range renewed {
		delete(s.inherited.unrenewed, id)
	}
	return renewed
}

// endWithEtcd ends a lease that has ended at etcd, unless its holder has moved here. It returns
// false if this leader cannot know that.
func (l *leader) endWithEtcd(id int64) (isKnown bool) {
	l.inherited.Lock()
	defer l.inherited.Unlock()
	if l.inherited.term != l.tenure.term {
		return false
	}
	if _, isUnrenewed := l.inherited.unrenewed[id]; isUnrenewed {
		l.Lessor.Expiry.Shorten(id, time.Now())
	}
	return true
}

// askOldEtcd is askOtherSite, but also fails for a site of Dolmen with etcd's addresses and ID.
func (s *Site) askOldEtcd(ctx context.Context, l *link) (*position, error) {
	p, err := s.askOtherSite(ctx, l)
	if err == nil && p.Record.Exists() {
		return nil, errors.New("another site has the addresses of etcd")
	}
	return p, err
}

// hearsOtherSite reports whether the last poll has not failed. heard is zero before the first
// answer.
func (s *Site) hearsOtherSite() (hears bool, heard time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &s.mu.contact
	return c.role != "" || c.err == nil, c.heard
}

// mayReachEtcd reports whether the guard's last poll leaves it possible that etcd answers.
func (s *Site) mayReachEtcd() bool {
	hears, _ := s.hearsOtherSite()
	return hears && !s.isOldSiteStandby()
}

// sharedLeases keeps the leases alive that both this site and the fenced etcd have.
type sharedLeases struct {
	*leader
	began time.Time
	etcd  *link // nil without a connection
	// failingSince is zero if the last request has succeeded. The guard's contact does not tell,
	// because another cluster may answer at etcd's addresses.
	failingSince time.Time
	// ids has the leases that etcd may still have. It is nil until etcd has listed them.
	ids map[int64]struct{}
}

func (s *sharedLeases) run(ctx context.Context) error {
	defer func() { s.etcd.close() }()
	ticker := time.NewTicker(pollInterval)
	defer ticker.Stop()

	for renewed := map[int64]struct{}{}; ; {
		maps.Copy(renewed, s.takeRenewed())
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
	if !s.mayReachEtcd() {
		return s.keepLinkUnless(errors.New("etcd is silent"))
	}

	var err error
	if s.etcd == nil {
		s.etcd, _, err = s.connect(ctx, s.State.Site().Other.Endpoints, s.askOldEtcd)
	}
	if err == nil && s.ids == nil {
		s.ids, err = s.etcd.listLeaseIDs(ctx)
	}
	return s.keepLinkUnless(err)
}

// keepLinkUnless drops the connection after an error, and reports whether err is nil.
func (s *sharedLeases) keepLinkUnless(err error) bool {
	if err == nil {
		s.failingSince = time.Time{}
		return true
	}
	s.etcd.close()
	s.etcd, s.failingSince = nil, cmp.Or(s.failingSince, time.Now())
	return false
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
	silence := max(time.Since(cmp.Or(heard, s.began)), time.Since(cmp.Or(s.failingSince, time.Now())))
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
		if l.mayReachEtcd() {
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
	etcd, _, err := l.connect(ctx, r.Other.Endpoints, l.askOldEtcd)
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
// fork. If their leases have ended at etcd, it passes these to endWithEtcd instead, where that is
// possible.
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
	if err != nil {
		return nil, err
	}
	var keys [][]byte
	for _, kv := range kept {
		if kv.Lease == 0 || alive[kv.Lease] != nil || !l.endWithEtcd(kv.Lease) {
			keys = append(keys, kv.Key)
		}
	}
	return keys, nil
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
func (s *Site) describeDeletions(r *site.Record) *protocol.MissedDeletions {
	missed := &protocol.MissedDeletions{Count: r.Deleted.Count, HasGap: r.Deleted.HasGap}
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
