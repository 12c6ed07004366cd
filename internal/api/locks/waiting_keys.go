package locks

import (
	"context"
	"fmt"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/request"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// maxOwned limits the length of waitingKeys.ownedRevisions, and so its memory to about 2 MiB. If a
// key is dropped from this map too early, the next call for the key only makes one more write.
const maxOwned = 1 << 16

// waitingKeys has the keys for which calls wait on this member, to decide which keys must be
// removed when callers give up.
//
// A call that waits for a lock or an election has a key in the store. As in etcd, all calls with
// the same name and lease share a key. So the key of a call that has ended without success may be
// removed only under these conditions:
//
//   - A call on this member has created the key.
//   - No other call on this member waits for the key.
//   - No caller was told that it owns the key, which means that it holds the lock or is elected.
//   - No call on another member waits for the key.
//
// Members do not know each other's calls. For the last condition, a call that finds a key that
// another member has created writes the key again. A member then removes a key only if it has made
// all writes of the key itself, which it recognizes by the version of the key.
type waitingKeys struct {
	// mu guards both maps and the fields of each waitingKey.
	mu    sync.Mutex
	byKey map[string]*waitingKey

	// ownedRevisions has the create revisions of keys that callers were told they own. No member
	// removes these keys when a caller gives up.
	ownedRevisions map[int64]struct{}
}

// notOwned is the ownedRevision of a call that has not acquired its key, and of a transaction that
// counts as a call (see addTransaction).
const notOwned = 0

// waitingKey is a key for which calls wait on this member. The key can be removed and created again
// meanwhile.
type waitingKey struct {
	// calls is the number of calls, plus their transactions in flight.
	calls int

	// createRevision is the create revision of the newest key that the calls have written; 0 if
	// they have written none.
	createRevision int64

	created bool  // one of the calls has created the key with this revision
	writes  int64 // how often the calls have written the key with this revision

	// ownedRevision is the create revision of the newest key that a caller was told it owns.
	ownedRevision int64

	// removed is nil until the removal of the key begins, and is closed when the removal ends.
	removed chan struct{}
}

// addCall registers a call that waits for a key. If this member is deleting the key from the store,
// addCall first waits for the deletion to end.
func (k *waitingKeys) addCall(ctx context.Context, key string) (*waitingKey, error) {
	for {
		k.mu.Lock()
		entry := k.byKey[key]
		if entry == nil {
			entry = &waitingKey{}
			k.byKey[key] = entry
		}
		removed := entry.removed
		if removed == nil { // no removal has begun
			entry.calls++
			k.mu.Unlock()
			return entry, nil
		}
		k.mu.Unlock()

		// The end of the removal drops entry from byKey, so the next round gets a new waitingKey.
		select {
		case <-removed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// addTransaction counts a transaction of a call like a further call, because the transaction may
// write the key after the call has ended. It is ended with endCall too.
func (k *waitingKeys) addTransaction(entry *waitingKey) {
	k.mu.Lock()
	defer k.mu.Unlock()
	entry.calls++
}

// Values for the argument created of recordWrite.
const (
	createdKey = true
	rewroteKey = false
)

// recordWrite records that a call has written the key that has the given create revision. created
// says whether the write has created the key. Calls may record their writes in any order.
func (k *waitingKeys) recordWrite(entry *waitingKey, revision int64, created bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if revision > entry.createRevision { // the key was removed and created again
		entry.createRevision, entry.created, entry.writes = revision, false, 0
	}
	if revision == entry.createRevision {
		entry.created = entry.created || created
		entry.writes++
	}
}

// isRetained reports whether no other member will remove the key with the given create revision:
// either a call on this member has written the key, or a caller was told that it owns the key.
func (k *waitingKeys) isRetained(entry *waitingKey, revision int64) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	_, isOwned := k.ownedRevisions[revision]
	return isOwned || entry.createRevision == revision
}

// endCall ends a call that addCall has registered, or a transaction that addTransaction counts as a
// call. ownedRevision is the create revision of the key if the call has acquired it, and otherwise
// notOwned.
//
// The last call to end runs remove if this member has created the key and no caller owns it. remove
// gets the key's create revision, and the number of times that this member has written the key. It
// must delete the key from the store only if the key's create revision and version equal these.
// Otherwise a call on another member may need the key.
func (k *waitingKeys) endCall(key string, entry *waitingKey, ownedRevision int64, remove func(revision, writes int64)) {
	if mustRemove := k.dropCall(key, entry, ownedRevision); !mustRemove {
		return
	}

	// After the removal, wake the new calls for the key, which wait in addCall.
	defer func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		close(entry.removed)
		delete(k.byKey, key)
	}()

	// Reading entry needs no lock, because no call changes it any more: new calls wait in addCall.
	remove(entry.createRevision, entry.writes)
}

// dropCall unregisters a call from entry, and reports whether the key must now be removed from the
// store. If so, new calls for the key wait until entry.removed is closed. ownedRevision is the
// create revision of the key if the call has acquired it, and otherwise notOwned.
func (k *waitingKeys) dropCall(key string, entry *waitingKey, ownedRevision int64) (remove bool) {
	k.mu.Lock()
	defer k.mu.Unlock()

	// Remember an owned key beyond the life of entry, so that later calls need not write the key to
	// protect it (see retainKey).
	if ownedRevision != notOwned {
		if len(k.ownedRevisions) >= maxOwned { // a forgotten key only costs a later call one more write
			clear(k.ownedRevisions)
		}
		k.ownedRevisions[ownedRevision] = struct{}{}
	}

	entry.ownedRevision = max(entry.ownedRevision, ownedRevision)
	entry.calls--
	if entry.calls > 0 {
		return false // another call needs the key
	}

	// This was the last call. The key must be removed if a call on this member has created it and
	// no call has acquired it. The revisions are compared because the key may have been deleted and
	// created again: an owner of the earlier key does not own the present one.
	isUnowned := entry.ownedRevision < entry.createRevision
	if entry.created && isUnowned {
		entry.removed = make(chan struct{})
		return true
	}
	delete(k.byKey, key) // only the record is dropped, and the key stays in the store
	return false
}

// acquiredKey is the key of a call that holds a lock or is elected: the oldest key below the name
// of the lock or election.
type acquiredKey struct {
	lockqueue.QueueKey
	createHeader  *pb.ResponseHeader // the header of the transaction that has created or found the key
	acquireHeader *pb.ResponseHeader // the header of the response that has shown that no other key is older
}

// waitRequest has the arguments of a call of Lock or Campaign.
type waitRequest struct {
	session *concurrency.Session
	name    string
	value   string // the value for the key if the call creates it

	// onExisting is called if an earlier call has created the key, and reports whether it has
	// written the key. It may be nil.
	onExisting func(context.Context, *mvccpb.KeyValue) (wrote bool, err error)
}

// acquireKey waits until the caller holds a lock or is elected: it creates a key below the name in
// r, and waits until no other key below this name is older. Calls with the same name and lease
// share one key. After an error the caller must ignore the acquiredKey.
//
// If the call fails or the caller gives up, the key is removed, unless another call may need it or
// has acquired it. The type waitingKeys has the exact conditions. The key also stays if the cluster
// writes it late, after its transaction has already ended with an error. A key that stays is
// deleted when its lease ends.
func (s *Services) acquireKey(ctx context.Context, r waitRequest) (acquiredKey, error) {
	key := fmt.Sprintf("%s/%x", r.name, r.session.Lease())
	entry, err := s.waitingKeys.addCall(ctx, key)
	if err != nil {
		return acquiredKey{}, err
	}

	acquired, err := s.createAndWait(ctx, r, entry, key)
	if err == nil {
		err = ctx.Err() // if the caller has given up meanwhile, it does not learn that it owns the key
	}

	ownedRevision := acquired.Revision
	if err != nil {
		ownedRevision = notOwned // so endCall may remove the key
	}
	s.endCall(ctx, key, entry, ownedRevision)
	return acquired, err
}

// endCall calls waitingKeys.endCall, with a function that removes the key from the store.
func (s *Services) endCall(ctx context.Context, key string, entry *waitingKey, ownedRevision int64) {
	s.waitingKeys.endCall(key, entry, ownedRevision, func(revision, writes int64) {
		// Retry until Stop is called. If this does not succeed, the key is removed when its lease
		// ends.
		_, _ = lockqueue.Retry(s.running, func() (struct{}, error) {
			if s.commit(context.WithoutCancel(ctx), removeTxn([]byte(key), revision, writes)) != nil {
				return struct{}{}, rpctypes.ErrTimeout // Retry tries again after this error
			}
			return struct{}{}, nil
		})
	})
}

// removeTxn returns a transaction that deletes a key, but only if the key has the given create
// revision and was written the given number of times. Otherwise a call on another member may need
// it.
func removeTxn(key []byte, revision, writes int64) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{
			{Key: key, Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: revision}},
			{Key: key, Target: pb.Compare_VERSION, TargetUnion: &pb.Compare_Version{Version: writes}},
		},
		Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}},
		},
	}
}

// createAndWait does the work of acquireKey, for a call that is registered in entry: it creates the
// key unless it exists, and waits until no other key below the name is older. After an error the
// caller must ignore the acquiredKey, which may be partly filled.
func (s *Services) createAndWait(
	ctx context.Context, r waitRequest, entry *waitingKey, key string,
) (acquiredKey, error) {
	// One transaction creates the key or reads the existing one. In both cases it then reads the
	// oldest key below the name. These are the positions of the two results in its response.
	const ownKeyOp, oldestKeyOp = 0, 1
	client, prefix := r.session.Client(), r.name+"/"
	getOldest := clientv3.OpGet(prefix, clientv3.WithFirstCreate()...)
	resp, err := s.create(ctx, entry, key, func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return client.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), "=", 0)).
			Then(clientv3.OpPut(key, r.value, clientv3.WithLease(r.session.Lease())), getOldest).
			Else(clientv3.OpGet(key), getOldest).Commit()
	})
	if err != nil {
		return acquiredKey{}, err
	}

	// Assume that the transaction has created the key. The revision of the response is then the
	// key's create revision.
	acquired := acquiredKey{
		QueueKey:      lockqueue.QueueKey{Key: key, Revision: resp.Header.Revision},
		createHeader:  resp.Header,
		acquireHeader: resp.Header,
	}

	// If the key existed, an earlier call with the same name and lease has created it. This call
	// then shares the key and its place in the queue.
	if !resp.Succeeded {
		existing := resp.Responses[ownKeyOp].GetResponseRange().Kvs[0]
		acquired.Revision = existing.CreateRevision
		stillExists, err := s.shareKey(ctx, r, entry, acquired.QueueKey, existing)
		if err != nil {
			return acquiredKey{}, err
		}
		if !stillExists { // the key was removed meanwhile, so this call begins again
			return s.createAndWait(ctx, r, entry, key)
		}
	}

	// If the oldest key is the caller's own, the call need not wait. Otherwise it waits until the
	// older keys are gone. The check of the length is only a precaution: the caller's key is below
	// the name, so the transaction has found at least that key.
	oldest := resp.Responses[oldestKeyOp].GetResponseRange().Kvs
	if len(oldest) == 0 || oldest[0].CreateRevision == acquired.Revision {
		return acquired, nil
	}
	acquired.acquireHeader, err = acquired.AwaitFirst(ctx, lockqueue.NewClient(client), prefix)
	return acquired, err
}

// shareKey lets the call r use found, a key that an earlier call has created. kv is the content of
// that key. shareKey protects the key from removal by another member, and then calls r.onExisting.
// It returns false if the key turns out to be deleted before it could be protected.
func (s *Services) shareKey(
	ctx context.Context, r waitRequest, entry *waitingKey, found lockqueue.QueueKey, kv *mvccpb.KeyValue,
) (stillExists bool, err error) {
	exists, err := s.retainKey(ctx, r.session.Client(), entry, found)
	if err != nil || !exists {
		return false, err
	}
	if r.onExisting == nil {
		return true, nil
	}

	wrote, err := r.onExisting(ctx, kv)
	if err != nil {
		return false, err
	}
	if wrote { // the write has raised the key's version, which removeTxn compares with entry.writes
		s.waitingKeys.recordWrite(entry, found.Revision, rewroteKey)
	}
	return true, nil
}

// create runs commit, the transaction that creates a key, and returns its result. If the key was
// created, create records that in entry.
//
// If the leader becomes unreachable, the transaction may be lost. create then returns
// ErrTimeoutDueToLeaderFail without waiting for the outcome. But the leader may come back and still
// write the key, which must then be removed. So the transaction runs in a goroutine of its own, and
// counts as one more call in entry until it ends.
func (s *Services) create(
	ctx context.Context, entry *waitingKey, key string, commit func(context.Context) (*clientv3.TxnResponse, error),
) (*clientv3.TxnResponse, error) {
	type outcome struct {
		resp *clientv3.TxnResponse
		err  error
	}

	// create waits until stopWaiting is called, which happens in two cases. Package consensus calls
	// it if the transaction may be lost. The goroutine below calls it when the transaction has
	// ended. The end of ctx stops neither this wait nor the transaction, see localConn.Invoke.
	lostOrEnded, stopWaiting := context.WithCancel(context.WithoutCancel(ctx))
	ended := make(chan outcome, 1)

	// A request records its timings in a request.Stages, for the log of slow requests. The
	// transaction may outlive the call, so it must not write to the Stages of ctx, and gets its
	// own. create copies them to ctx if it receives the outcome.
	txnCtx, stages := request.WithStages(consensus.WithLostSignal(ctx, stopWaiting))
	s.waitingKeys.addTransaction(entry)

	go func() {
		defer stopWaiting()
		var o outcome
		o.err = s.methods.recoverPanics("Txn", func() (err error) {
			defer s.endCall(ctx, key, entry, notOwned) // undoes addTransaction
			if o.resp, err = commit(txnCtx); err == nil && o.resp.Succeeded {
				s.waitingKeys.recordWrite(entry, o.resp.Header.Revision, createdKey)
			}
			return err
		})
		ended <- o
	}()

	// The goroutine sends its outcome before it calls stopWaiting. So an empty channel means that
	// consensus has called it.
	<-lostOrEnded.Done()
	select {
	case o := <-ended:
		*request.StagesOf(ctx) = *stages
		return o.resp, o.err
	default: // the transaction may be lost
		return nil, rpctypes.ErrTimeoutDueToLeaderFail
	}
}

// retainKey protects found, a key that an earlier call has created, from removal by another member.
// A member removes a key when its callers give up, but only if it has made all writes of the key
// itself. So retainKey writes the key once from this member. It skips the write if this member has
// already written the key, or if a caller on this member has acquired it.
//
// stillExists is false if that write finds that the key was deleted.
func (s *Services) retainKey(
	ctx context.Context, client *clientv3.Client, entry *waitingKey, found lockqueue.QueueKey,
) (stillExists bool, err error) {
	if s.waitingKeys.isRetained(entry, found.Revision) {
		return true, nil
	}

	// The put keeps the value and the lease, and raises the version.
	rewrite := clientv3.OpPut(found.Key, "", clientv3.WithIgnoreValue(), clientv3.WithIgnoreLease())
	resp, err := client.Txn(ctx).If(found.ExistsCmp()).Then(rewrite).Commit()
	if err != nil || !resp.Succeeded {
		return false, err
	}
	s.waitingKeys.recordWrite(entry, found.Revision, rewroteKey)
	return true, nil
}
