package mirror

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/feed"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// renewInterval is how often the keeper looks for leases that are due. By default, the shortest
	// TTL that a member grants is 2 s.
	renewInterval = 400 * time.Millisecond
	// renewBatch is how many keep-alives are sent before the responses are read. It is small enough
	// that neither side blocks until the other one reads.
	renewBatch = 500
	// silenceTimeout is how long a member may be silent before the keeper asks another one. A
	// member that is paused or has lost its power does not close the connection, and the shortest
	// leases expire soon.
	silenceTimeout = time.Second
	// maxLeaseChanges bounds how many leases leaseMatcher.match grants and revokes in one call. The
	// mirror writes no revisions meanwhile.
	maxLeaseChanges = 1000
)

// leaseKeeper keeps the leases of the new cluster alive. It renews each after a third of its TTL.
// One goroutine owns a keeper. Only foreign is shared.
type leaseKeeper struct {
	memberConn

	foreign *leaseSet           // leases that the keeper does not renew, see leaseMatcher; nil for none
	due     map[int64]time.Time // when to renew each lease of the cluster that is not foreign

	// responseTimeout is how long the member may be silent. It begins with silenceTimeout and
	// doubles after each failure, since all members may be slow.
	responseTimeout time.Duration

	// stream is the open keep-alive stream, or nil. It is kept, because a client with a password
	// logs in for each stream.
	stream pb.Lease_LeaseKeepAliveClient
	cancel context.CancelFunc // ends the stream; not used while stream is nil
}

func newLeaseKeeper(client *clientv3.Client, foreign *leaseSet) *leaseKeeper {
	return &leaseKeeper{memberConn: memberConn{client: client}, foreign: foreign, responseTimeout: silenceTimeout}
}

// leaseSet is a set of leases that goroutines share.
type leaseSet struct {
	mu  sync.Mutex
	ids map[int64]bool
}

// set adds a lease to the set, or removes it if in is false.
func (s *leaseSet) set(id int64, in bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids == nil {
		s.ids = map[int64]bool{}
	}
	if in {
		s.ids[id] = true
	} else {
		delete(s.ids, id)
	}
}

// has reports whether the set has a lease. A nil set is empty.
func (s *leaseSet) has(id int64) bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ids[id]
}

// intersect removes the leases that are not among ids.
func (s *leaseSet) intersect(ids map[int64]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.ids, func(id int64, _ bool) bool { return !ids[id] })
}

// run renews the leases that are due until ctx ends. Then it renews every lease once more, so that
// the next mirror or the clients have the whole TTL to take over, and returns the error of that
// renewal. It keeps trying while the new cluster does not answer. That is not too late for the
// leases, because a new leader extends all of them to their whole TTL.
func (k *leaseKeeper) run(ctx context.Context) error {
	clock := time.NewTicker(renewInterval)
	defer clock.Stop()
	for {
		_ = k.renew(ctx, false) // the mirror's other requests to the cluster report what is wrong
		select {
		case <-clock.C:
		case <-ctx.Done():
			return k.renewAll(context.WithoutCancel(ctx))
		}
	}
}

// renewAll renews every lease, even if it is not due, and closes the connection. Afterwards the
// keeper renews no leases, so each lease must have its whole TTL left for the clients or the next
// mirror. After an error renewAll tries the next member, until requestTimeout has passed.
func (k *leaseKeeper) renewAll(ctx context.Context) error {
	defer k.closeStream()
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for {
		err := k.renew(ctx, true)
		if err == nil || isFinal(err) || ctx.Err() != nil {
			return err
		}
		deadline.Sleep(ctx, renewInterval)
	}
}

// renew renews the leases that are due, or every lease if all is set. It never renews foreign ones.
// After an error the next call uses another member, and waits longer for its responses.
func (k *leaseKeeper) renew(ctx context.Context, all bool) error {
	now := time.Now()
	batch, err := k.dueLeases(ctx, now, all)
	if err == nil && len(batch) > 0 {
		err = k.sendRenewals(batch, now, all)
	}

	if err != nil {
		k.closeStream()
		k.responseTimeout = min(2*k.responseTimeout, requestTimeout)
		return err
	}

	k.responseTimeout = silenceTimeout
	return nil
}

// dueLeases lists the leases of the new cluster, updates k.due to that list, and returns the leases
// that are due at now. If all is set, every lease counts as due. Foreign leases are always left
// out, because the keeper does not renew them.
func (k *leaseKeeper) dueLeases(ctx context.Context, now time.Time, all bool) (batch []int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, k.responseTimeout)
	defer cancel()
	ids, err := k.listLeases(ctx)
	if err != nil {
		return nil, err
	}

	// Rebuild k.due, so that it omits the leases that have ended. A lease that was not renewed yet
	// gets the zero time, and so is due at once.
	previousDue := k.due
	k.due = make(map[int64]time.Time, len(ids))
	for id := range ids {
		if k.foreign.has(id) {
			continue
		}
		k.due[id] = previousDue[id]
		if all || !now.Before(previousDue[id]) {
			batch = append(batch, id)
		}
	}
	return batch, nil
}

// sendRenewals renews the leases of a batch, which were found to be due at the time began. It fails
// when no response has arrived for k.responseTimeout. Unless mustFinish is set, it skips the rest
// of the batch once requestTimeout has passed since began.
func (k *leaseKeeper) sendRenewals(batch []int64, began time.Time, mustFinish bool) error {
	if err := k.openStream(); err != nil {
		return err
	}

	// The timer ends the stream if the member is silent. Each response resets the timer.
	silenceTimer := time.AfterFunc(k.responseTimeout, k.cancel)
	defer silenceTimer.Stop()
	for chunk := range slices.Chunk(batch, renewBatch) {
		if !mustFinish && time.Since(began) > requestTimeout {
			return nil // the next call renews the rest, together with the leases that have become due meanwhile
		}
		if err := k.exchangeKeepAlives(chunk, began, silenceTimer); err != nil {
			return err
		}
	}
	return nil
}

// openStream opens the keep-alive stream unless it is open. It uses k.conn, which the preceding
// call of dueLeases has connected. It fails if the member does not respond within
// k.responseTimeout.
func (k *leaseKeeper) openStream() (err error) {
	if k.stream != nil {
		return nil
	}

	// A deadline on ctx would also end the stream, which outlives this call. So a timer limits the
	// wait instead. WithRequireLeader makes the stream fail while its member has no leader.
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	silenceTimer := time.AfterFunc(k.responseTimeout, cancel)
	defer silenceTimer.Stop()
	if k.stream, err = pb.NewLeaseClient(k.conn).LeaseKeepAlive(ctx); err != nil {
		cancel()
	}
	k.cancel = cancel // harmless after an error, because k.stream is then nil
	return err
}

// exchangeKeepAlives sends a keep-alive for each lease and reads the responses. It schedules the
// next renewal of each lease for a third of its TTL after began. Each response restarts
// silenceTimer, which would end the stream if it fired.
func (k *leaseKeeper) exchangeKeepAlives(ids []int64, began time.Time, silenceTimer *time.Timer) error {
	for _, id := range ids {
		if err := k.stream.Send(&pb.LeaseKeepAliveRequest{ID: id}); err != nil {
			return err
		}
	}

	for range ids {
		resp, err := k.stream.Recv()
		if err != nil {
			return err
		}
		silenceTimer.Reset(k.responseTimeout)
		k.due[resp.GetID()] = began.Add(time.Duration(resp.GetTTL()) * time.Second / 3)
	}
	return nil
}

// closeStream closes the stream and the connection. The next stream is to another member.
func (k *leaseKeeper) closeStream() {
	if k.stream != nil {
		k.cancel()
		k.stream = nil
	}
	k.disconnect()
}

// leaseMatcher gives the new cluster the leases of the old one. The mirror's main goroutine owns
// it, and shares only foreign with the leaseKeeper.
type leaseMatcher struct {
	from, to memberConn // of the old cluster and of the new one
	fence    *fence

	// known has the leases of the new cluster, without foreign ones, as of the last comparison and
	// the grants since.
	known map[int64]bool

	// seen has the leases that the old cluster has listed since this mirror began. grantOnlyInOld
	// adds them, and match removes a lease once neither cluster lists it.
	seen map[int64]bool

	// foreign has the leases that may belong to a client of the new cluster: match found them only
	// there, without keys, and they were not in seen. A lease is removed when it ends, when the old
	// cluster lists it, or when the mirror grants it.
	foreign *leaseSet

	matched     time.Time // when the leases of the clusters were last compared
	differences int       // how many leases still differed then
}

func (l *leaseMatcher) disconnect() {
	l.from.disconnect()
	l.to.disconnect()
}

// matchIfDue calls match if the last comparison was leaseInterval ago.
func (l *leaseMatcher) matchIfDue(ctx context.Context) (err error) {
	if time.Since(l.matched) < leaseInterval {
		return nil
	}
	if l.differences, err = l.match(ctx); err == nil {
		l.matched = time.Now()
	}
	return err
}

// match grants the leases of the old cluster in the new one, and revokes those that have ended in
// the old one. A lease with keys in the new cluster stays until the mirror has written the
// revisions that delete these keys. match returns how many leases still differ. After an error that
// number is unknown, and match returns 0.
//
// A lease that this mirror has never seen in the old cluster may belong to a client of the new one,
// for example if --from and --to were swapped. match never revokes such a lease, but marks it as
// foreign if it has no keys. The mirror does not renew a foreign lease, so it expires unless a
// client keeps it alive.
func (l *leaseMatcher) match(ctx context.Context) (differing int, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	inOld, err := l.from.listLeases(ctx)
	if err != nil {
		return 0, err
	}
	inNew, err := l.to.listLeases(ctx)
	if err != nil {
		return 0, err
	}

	// A cut-over by another mirror leaves a fence (an alarm) in the old cluster, and this mirror
	// must then end. So look for the fence even if no lease differs.
	if err := l.fence.ensureAbsent(ctx); err != nil {
		return 0, err
	}

	l.foreign.intersect(inNew)  // forget the foreign leases that have ended
	l.known = maps.Clone(inNew) // endOnlyInNew takes the foreign leases out again

	round := matchRound{inOld: inOld, inNew: inNew}
	if err := l.grantOnlyInOld(ctx, &round); err != nil {
		return 0, err
	}
	if err := l.endOnlyInNew(ctx, &round); err != nil {
		return 0, err
	}

	// Forget the leases that have ended in both clusters.
	maps.DeleteFunc(l.seen, func(id int64, _ bool) bool { return !inOld[id] && !inNew[id] })
	return round.differing, nil
}

// matchRound is the state of one call of leaseMatcher.match.
type matchRound struct {
	inOld, inNew map[int64]bool // the leases that the old and the new cluster have listed
	changes      int            // how many leases this call has tried to grant or to end
	differing    int            // how many leases are left for a later call
}

// grantOnlyInOld gives the new cluster the leases that only the old one has. Once the round has
// reached maxLeaseChanges, it only counts the remaining leases in round.differing. It also records
// all leases of the old cluster in l.seen.
func (l *leaseMatcher) grantOnlyInOld(ctx context.Context, round *matchRound) error {
	for id := range round.inOld {
		l.seen[id] = true
		switch {
		case round.inNew[id]:
			l.foreign.set(id, false) // a lease that both clusters have is not foreign
		case round.changes >= maxLeaseChanges:
			round.differing++
		default:
			round.changes++
			const evenIfEnded = false // the lease is skipped if it has ended since it was listed
			if err := l.grant(ctx, id, evenIfEnded); err != nil {
				return err
			}
		}
	}
	return nil
}

// endOnlyInNew revokes the leases that only the new cluster has, or marks them as foreign; endEmpty
// decides which. It removes those that are already foreign from l.known, and examines the others
// until the round has reached maxLeaseChanges. It counts in round.differing the leases that remain
// for a later round: those beyond that limit, and those that cannot end yet.
func (l *leaseMatcher) endOnlyInNew(ctx context.Context, round *matchRound) error {
	for id := range round.inNew {
		switch {
		case round.inOld[id]: // both clusters have the lease
		case l.foreign.has(id):
			delete(l.known, id) // l.known excludes foreign leases
		case round.changes >= maxLeaseChanges:
			round.differing++
		default:
			round.changes++
			stillDiffers, err := l.endEmpty(ctx, id)
			if err != nil {
				return err
			}
			if stillDiffers {
				round.differing++
			}
		}
	}
	return nil
}

// grant grants a lease in the new cluster with its ID and TTL from the old one. If the lease has
// ended in the old cluster, grant skips it, or grants it with endedTTL if evenIfEnded is set. The
// mirror needs an ended lease to write an earlier revision that attaches a key to it.
//
// It is no error if the new cluster has the lease already. Unless grant skips the lease, it records
// the lease as known and as not foreign, so that the keeper renews it.
func (l *leaseMatcher) grant(ctx context.Context, id int64, evenIfEnded bool) error {
	// If another mirror has cut over, this one must no longer change the new cluster.
	if err := l.fence.ensureAbsent(ctx); err != nil {
		return err
	}

	oldLease, err := l.from.client.TimeToLive(ctx, clientv3.LeaseID(id))
	if err != nil {
		return err
	}
	ttl := oldLease.GrantedTTL
	if hasEnded := ttl <= 0; hasEnded {
		if !evenIfEnded {
			return nil
		}
		ttl = endedTTL
	}

	// clientv3's Grant cannot choose the ID.
	_, err = pb.NewLeaseClient(l.to.client.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
	if err != nil && !errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseExist) {
		return err
	}

	l.known[id] = true
	l.foreign.set(id, false)
	return nil
}

// endEmpty handles a lease of the new cluster that was missing from the old cluster's list:
//
//   - If the lease exists in the old cluster after all, or still has keys in the new one, endEmpty
//     changes nothing and returns stillDiffers = true.
//   - If this mirror has never seen the lease in the old cluster, a client of the new one may own
//     it. endEmpty marks it as foreign, so that the mirror neither renews nor revokes it.
//   - Otherwise the lease has ended in the old cluster, and endEmpty revokes it in the new one.
//
// After an error stillDiffers is true, because the lease may still exist in the new cluster.
func (l *leaseMatcher) endEmpty(ctx context.Context, id int64) (stillDiffers bool, err error) {
	// If several members share an address, the list may have come from one that lags. So ask again
	// with TimeToLive, which the leader answers. GrantedTTL is positive if the lease exists.
	oldLease, err := l.from.client.TimeToLive(ctx, clientv3.LeaseID(id))
	if err != nil || oldLease.GrantedTTL > 0 {
		return true, err
	}
	newLease, err := l.to.client.TimeToLive(ctx, clientv3.LeaseID(id), clientv3.WithAttachedKeys())
	if err != nil || len(newLease.Keys) > 0 {
		return true, err
	}

	if !l.seen[id] {
		l.foreign.set(id, true)
		delete(l.known, id)
		return false, nil
	}

	// If another mirror has cut over, this one must no longer change the new cluster.
	if err := l.fence.ensureAbsent(ctx); err != nil {
		return true, err
	}
	_, err = l.to.client.Revoke(ctx, clientv3.LeaseID(id))
	if err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return true, err
	}
	delete(l.known, id)
	return false, nil
}

// grantMissingLeases grants the leases that revisions need and the new cluster may lack. It returns
// no error: if a lease is missing, the write of its revision fails with the cause.
func (m *mirror) grantMissingLeases(ctx context.Context, revisions []feed.Revision) {
	for _, r := range revisions {
		if slices.ContainsFunc(r.Events, func(e *mvccpb.Event) bool {
			id := e.GetKv().GetLease()
			return id != 0 && !m.leases.known[id]
		}) {
			if m.grantLeasesFor(ctx, r) != nil {
				return
			}
		}
	}
}

// grantLeasesFor grants in the new cluster each lease to which revision r attaches keys. That does
// no harm if the lease exists already.
//
// It returns only errors that a retry cannot mend. After a temporary error it skips the lease, so a
// nil result does not mean that all leases exist. The write of r then fails, and writeRevision
// calls grantLeasesFor again.
func (m *mirror) grantLeasesFor(ctx context.Context, r feed.Revision) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	tried := map[int64]bool{}
	for _, e := range r.Events {
		id := e.GetKv().GetLease()
		if id == int64(clientv3.NoLease) || tried[id] {
			continue
		}
		tried[id] = true
		const evenIfEnded = true // the revision needs the lease even if it has ended in the old cluster
		switch err := m.leases.grant(ctx, id, evenIfEnded); {
		case err == nil:
		case errors.Is(err, errFenced):
			// Another mirror has cut over. The next case would blame the new cluster for that.
			return err
		case isFinal(err) || rpcerr.IsLasting(err):
			return m.explainRefusal(r, err)
		default:
			// The error is temporary. Pause here, because writeRevision retries at once.
			m.lastError = err
			deadline.Sleep(ctx, retryPause)
		}
	}
	return nil
}

// memberConn is a connection to one member of a cluster. After disconnect, it connects to the next
// member. The requests of a clientv3.Client go to all members in turn instead: a retry may reach
// the silent member again, and two responses may show different states.
type memberConn struct {
	client       *clientv3.Client
	nextEndpoint int              // the index of the client's endpoint to which connect goes next
	conn         *grpc.ClientConn // nil if there is none
}

// connect returns the connection. If there is none, it connects to the next member.
func (m *memberConn) connect() (conn *grpc.ClientConn, err error) {
	if m.conn == nil {
		endpoints := m.client.Endpoints()
		m.conn, err = m.client.Dial(endpoints[m.nextEndpoint%len(endpoints)])
		m.nextEndpoint++
	}
	return m.conn, err
}

func (m *memberConn) disconnect() {
	if m.conn != nil {
		_ = m.conn.Close() // nothing of it is needed any more
		m.conn = nil
	}
}

// listLeases lists the leases of the cluster. After an error the next call asks the next member.
//
// A member lists the leases that it has applied, however far it lags. So listLeases first sends a
// linearizable read, which the member answers only when it has caught up.
func (m *memberConn) listLeases(ctx context.Context) (ids map[int64]bool, err error) {
	defer func() {
		if err != nil {
			m.disconnect()
		}
	}()
	conn, err := m.connect()
	if err != nil {
		return nil, err
	}

	readCtx, cancel := context.WithTimeout(ctx, revisionTimeout)
	defer cancel()
	// This is the linearizable read. Its key and its result do not matter.
	if _, err := pb.NewKVClient(conn).Range(readCtx,
		&pb.RangeRequest{Key: []byte("revision"), CountOnly: true}); err != nil {
		return nil, err
	}

	res, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	if err != nil {
		return nil, err
	}
	ids = make(map[int64]bool, len(res.GetLeases()))
	for _, l := range res.GetLeases() {
		ids[l.GetID()] = true
	}
	return ids, nil
}
