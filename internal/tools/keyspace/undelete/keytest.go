package undelete

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// An API server that cannot read a value ends its watch of that kind. So an encryption key that
// nothing in the store proves is good if no watch of the cluster ends after the write, although each
// API server is at work. The members do not tell whose watch has ended, so another client can make
// the test fail, but not pass.
//
// A value has a lease until it passes, so the store takes it back if the undo is killed.

const (
	countInterval = 250 * time.Millisecond
	countTimeout  = 5 * time.Second

	// maxRenewalWait is how long the test waits for the API servers to renew their entries, which
	// they do every ten seconds.
	maxRenewalWait = 20 * time.Second

	// testTTL is the time to live of a value under test, in seconds. It outlasts an election.
	testTTL = 10

	// maxTestStarts is how often an undo tries to begin a test, with a WatchDelay between. An API
	// server retries its watch for 30 seconds after a value that it could not read, and the members
	// need some seconds to notice that one of them is frozen.
	maxTestStarts = 20

	// maxKeyTests is how often an undo tests its keys if watches may have ended by chance.
	maxKeyTests = 3
)

// Why a key has not passed its test.
var (
	errWatchEnded   = errors.New("a watch has ended")
	errServerSilent = errors.New("an API server has not renewed its entry")
	errServerGone   = errors.New("an API server has stopped or restarted")
)

var errTestOpen = errors.New("the test of an encryption key has not ended, so its values expire")

// keyTest is the state of the cluster before a test.
type keyTest struct {
	members []*pb.Member
	ended   int64            // watches
	servers map[string]int64 // see readServers
}

// newKeyTest fails if the cluster does not allow a test.
func (u *Undo) newKeyTest(ctx context.Context) (t keyTest, _ error) {
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	list, err := u.client.MemberList(ctx)
	if err != nil {
		return t, err
	}
	t.members = list.Members
	if t.ended, err = u.members.CountEndedWatches(ctx, t.members); err != nil {
		return t, err
	}
	if t.servers, err = u.readServers(ctx); err != nil {
		return t, err
	}
	return t, u.checkServers(ctx)
}

// checkServers returns errServerGone if the API servers are stopped, or if one has started since
// the earlier state. Such a server ends no watch: it fails before it has one.
func (u *Undo) checkServers(ctx context.Context) error {
	return u.scanNow(ctx, func(scan kubernetes.ScanFolder) error {
		found, err := u.recovery.FindRestart(scan)
		if found {
			return errServerGone
		}
		return err
	})
}

// readServers returns the revisions at which the API servers have last renewed their entries.
func (u *Undo) readServers(ctx context.Context) (map[string]int64, error) {
	res, err := u.client.Send(ctx, clientv3.OpGet(u.recovery.ServerEntries(), clientv3.WithPrefix()))
	if err != nil {
		return nil, err
	}
	renewed := map[string]int64{}
	for _, kv := range res.Get().Kvs {
		renewed[string(kv.Key)] = kv.ModRevision
	}
	return renewed, nil
}

// checkWatches pauses, and returns errWatchEnded if a watch has ended since a test began.
func (r *run) checkWatches(ctx context.Context, t keyTest, pause time.Duration) error {
	if !r.Sleep(ctx, pause) {
		return ctx.Err()
	}
	ctx, cancel := context.WithTimeout(ctx, countTimeout)
	defer cancel()
	ended, err := r.undo.members.CountEndedWatches(ctx, t.members)
	if err == nil && ended != t.ended {
		return errWatchEnded
	}
	return err
}

// beginKeyTest returns errWatchEnded unless the watches are stable. An API server that has just
// lost its watch lists the kind a second later, and would not show that this fails.
func (r *run) beginKeyTest(ctx context.Context) (keyTest, error) {
	t, err := r.undo.newKeyTest(ctx)
	if err != nil {
		r.Sleep(ctx, kubernetes.WatchDelay) // before the next attempt
		return t, err
	}
	return t, r.checkWatches(ctx, t, kubernetes.WatchDelay)
}

// writeAndTest writes a wave. It removes the values with an assumed key again, unless the API
// servers can read them.
func (r *run) writeAndTest(ctx context.Context, wave []kubernetes.Write) error {
	var assumed []kubernetes.Put
	for _, write := range wave {
		for _, put := range write.Puts {
			if put.TestKey != "" {
				assumed = append(assumed, put)
			}
		}
	}
	if len(assumed) == 0 {
		return r.write(ctx, wave)
	}

	// An interruption lets the test finish, so that readable values stay.
	testing, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	t, err := r.beginKeyTest(ctx)
	if err == nil {
		r.testLease, err = r.holdLease(testing)
	}
	if err != nil {
		r.failedStarts++
		if r.failedStarts >= maxTestStarts || errors.Is(err, errServerGone) {
			r.undo.recovery.MarkKeysUntestable()
		}
		return errOutdated
	}

	writeErr := r.write(ctx, wave)
	verdict := r.observeServers(testing, t)
	if err := r.endKeyTest(testing, assumed, verdict == nil); err != nil {
		return errors.Join(errTestOpen, err)
	}
	switch {
	case errors.Is(verdict, errWatchEnded):
		return errors.Join(writeErr, r.judgeEndedWatch(testing, assumed))
	case verdict != nil:
		r.undo.recovery.MarkKeysUntestable()
	}
	return writeErr
}

// holdLease grants a lease, and renews it until ctx ends.
func (r *run) holdLease(ctx context.Context) (clientv3.LeaseID, error) {
	lease, err := r.client.Grant(ctx, testTTL)
	if err != nil {
		return 0, err
	}
	_, err = r.client.KeepAlive(ctx, lease.ID) // the client drops responses that are not read
	return lease.ID, err
}

// observeServers returns nil if no watch ends until each API server has renewed its entry after the
// last write, and has had the time to see that write.
func (r *run) observeServers(ctx context.Context, t keyTest) error {
	silent := maps.Clone(t.servers)
	for waited, end := time.Duration(0), kubernetes.CollectionDelay; waited < end; waited += countInterval {
		switch err := r.checkWatches(ctx, t, countInterval); {
		case err != nil:
			return err
		case len(silent) == 0:
			continue
		case waited >= maxRenewalWait:
			return errServerSilent
		}

		renewed, err := r.undo.readServers(ctx)
		if err != nil {
			return err
		}
		maps.DeleteFunc(silent, func(key string, _ int64) bool { return renewed[key] > r.result.Revision })
		end = max(end, waited+kubernetes.WatchDelay)
	}
	return r.undo.checkServers(ctx)
}

// endKeyTest revokes the lease of a test, after detaching the values if they have passed. An API
// server that has changed an object could read it, and has detached it already.
func (r *run) endKeyTest(ctx context.Context, puts []kubernetes.Put, hasPassed bool) error {
	isGone := map[string]bool{}
	for _, put := range puts {
		isGone[put.Key] = true
	}
	defer func() { r.dropRestored(maps.Keys(isGone)) }()

	if hasPassed {
		if err := r.detach(ctx, puts); err != nil {
			return err
		}
	}
	if _, err := r.client.Revoke(ctx, r.testLease); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		return err
	}

	stayed, err := readKeys(ctx, r.client, 0, slices.Sorted(maps.Keys(isGone)))
	for _, kv := range stayed {
		delete(isGone, string(kv.Key))
	}
	return err
}

// detach writes the values of a test again without their lease.
func (r *run) detach(ctx context.Context, puts []kubernetes.Put) error {
	for _, put := range puts {
		res, err := r.client.Send(ctx, clientv3.OpTxn(
			[]clientv3.Cmp{clientv3.Compare(clientv3.LeaseValue(put.Key), "=", r.testLease)},
			[]clientv3.Op{clientv3.OpPut(put.Key, "", clientv3.WithIgnoreValue())}, nil))
		if err != nil {
			return err
		}
		if res.Txn().Succeeded {
			r.result.Revision = res.Txn().Header.Revision
		}
	}
	return nil
}

// judgeEndedWatch decides whether a failed test is repeated. An API server goes on retrying its
// watch after the value is gone, so a watch that has ended alone was probably another client's.
// Otherwise the keys get a mark, and no undo tests them again.
func (r *run) judgeEndedWatch(ctx context.Context, puts []kubernetes.Put) error {
	r.failedTests++
	if _, err := r.beginKeyTest(ctx); err == nil && r.failedTests < maxKeyTests {
		return nil
	}

	r.undo.recovery.RefuteAssumedKeys()
	marks := map[string]bool{}
	for _, put := range puts {
		marks[put.TestKey] = true
	}
	for mark := range marks {
		if _, err := r.client.Send(ctx, clientv3.OpPut(mark, "")); err != nil {
			return err
		}
	}
	return nil
}
