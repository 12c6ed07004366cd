package concurrency

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/lockqueue"
)

// Election elects one leader from its candidates, in the order in which they arrive. The leader
// publishes a value, such as its address, which other clients can read and observe.
type Election struct {
	session *Session
	prefix  string
}

// NewElection returns the election called name. Its keys are below name and a slash.
func NewElection(s *Session, name string) *Election { return &Election{session: s, prefix: name + "/"} }

// Term is the time during which one candidate is the leader. Its Token is the fencing token, and
// its Context ends with the term. That includes the deletion of its key by another client or with
// the lease, for which the cause is ErrNotHeld.
type Term struct {
	*Hold

	// modRevision is the last known modification revision of the leader's key, see tryProclaim.
	modRevision atomic.Int64
}

// Campaign waits until the caller is elected, and publishes value as the leader's value. If ctx or
// the session ends first, Campaign withdraws the candidate, and the error says which of the two
// ended.
func (e *Election) Campaign(ctx context.Context, value string) (*Term, error) {
	h, err := e.session.acquire(ctx, e.prefix, e.prefix, value)
	if err != nil {
		return nil, describe(err, "campaign in %s", e.prefix)
	}
	t := &Term{Hold: h}
	t.modRevision.Store(h.Token())
	go t.endWithKey()
	return t, nil
}

// watchPause is the pause after the members have refused to watch the leader's key.
const watchPause = time.Second

// endWithKey ends the term when its key is deleted, because the next candidate is elected then. It
// returns when the term has ended for any reason.
func (t *Term) endWithKey() {
	for lockqueue.AwaitDeletes(t.ctx, t.ticket.session.client, t.Key(), t.Token()-1, t.Token()) != nil {
		if !deadline.Sleep(t.ctx, watchPause) {
			return
		}
	}
	t.cancel(ErrNotHeld)
}

// Proclaim replaces the leader's value. The error is ErrNotHeld if the term is over. After any
// other error the value may still change, but not after a later Proclaim has succeeded.
func (t *Term) Proclaim(ctx context.Context, value string) error {
	s := t.ticket.session
	err := s.runInSession(ctx, prefixChecked, func(ctx context.Context) error {
		_, err := lockqueue.Retry(ctx, func() (proclaimed bool, err error) {
			for !proclaimed && err == nil {
				proclaimed, err = t.tryProclaim(ctx, value)
			}
			return proclaimed, err
		})
		return err
	})
	return describe(err, "proclaim %s", t.Key())
}

// tryProclaim replaces the leader's value if the term still lasts, and the modification revision of
// the leader's key is still the last known one. If the term is over, it returns ErrNotHeld. If only
// the revision differs, it updates the known revision and returns false, and the caller tries
// again.
//
// The check of the revision protects a later Proclaim from an earlier one whose request got no
// answer: the servers may apply that request late. By then the revision has changed, so the late
// request has no effect.
func (t *Term) tryProclaim(ctx context.Context, value string) (proclaimed bool, err error) {
	s, known := t.ticket.session, t.modRevision.Load()
	resp, err := s.client.Txn(ctx).
		If(t.Guard(), clientv3.Compare(clientv3.ModRevision(t.Key()), "=", known)).
		Then(clientv3.OpPut(t.Key(), value, clientv3.WithLease(s.Lease()))).
		Else(clientv3.OpGet(t.Key(), clientv3.WithKeysOnly())).Commit()
	if err != nil {
		return false, err
	}

	latest := resp.Header.Revision // the key's modification revision if the put was applied
	if !resp.Succeeded {
		// Either the term is over, so that its key is gone, or the known revision was outdated.
		kvs := resp.Responses[0].GetResponseRange().Kvs
		if len(kvs) == 0 || kvs[0].CreateRevision != t.Token() {
			return false, ErrNotHeld
		}
		latest = kvs[0].ModRevision
	}
	t.modRevision.CompareAndSwap(known, latest) // if this fails, a concurrent call has stored a later revision
	return resp.Succeeded, nil
}

// Resign ends the term, as Release does, and the next candidate in the queue is elected. A term
// also ends with its session.
func (t *Term) Resign(ctx context.Context) error { return t.Release(ctx) }

// Leader describes the leader of an election. The zero Leader means that there is no leader.
type Leader struct {
	Key   string
	Value string

	// Token is the leader's fencing token, or 0 if there is no leader.
	Token int64

	// Revision is the revision of the leader's last proclamation.
	Revision int64
}

// Leader returns the current leader. The error is ErrNoLeader if there is none.
func (e *Election) Leader(ctx context.Context) (Leader, error) {
	leader, _, err := e.readLeader(ctx)
	if err == nil && leader.Token == 0 {
		err = ErrNoLeader
	}
	return leader, describe(err, "leader of %s", e.prefix)
}

// readLeader returns the current leader, or the zero Leader if there is none. It also returns the
// store revision at which it was read.
func (e *Election) readLeader(ctx context.Context) (leader Leader, revision int64, err error) {
	err = e.session.runInSession(ctx, e.prefix, func(ctx context.Context) error {
		resp, err := lockqueue.Retry(ctx, func() (*clientv3.GetResponse, error) {
			return e.session.client.Get(ctx, e.prefix, clientv3.WithFirstCreate()...)
		})
		if err != nil {
			return err
		}
		if len(resp.Kvs) > 0 { // the only result is the oldest key, which is the leader's
			leader = leaderOf(resp.Kvs[0])
		}
		revision = resp.Header.Revision
		return nil
	})
	return leader, revision, err
}

// Observe sends the current leader and then each change: another leader, another value, or no
// leader (the zero Leader). Changes are not queued: a slow receiver gets the newest state and
// misses those in between. The channel is closed when ctx or the session ends, or when the store
// can no longer be read. In the last case the caller may call Observe again.
func (e *Election) Observe(ctx context.Context) (<-chan Leader, error) {
	leader, revision, err := e.readLeader(ctx)
	if err != nil {
		return nil, describe(err, "observe %s", e.prefix)
	}

	o := &observation{election: e, out: make(chan Leader), leader: leader, revision: revision, unsent: true}
	ctx, done := e.session.joinContext(ctx)
	go func() {
		defer close(o.out)
		defer done()
		o.run(ctx)
	}()
	return o.out, nil
}

// observation is the state of one call to Observe. One goroutine owns it, and sends the leader to
// out whenever it changes.
type observation struct {
	election *Election
	out      chan Leader
	leader   Leader
	revision int64 // the store revision up to which leader is known to be right
	unsent   bool  // whether leader still has to be sent
}

func leaderOf(kv *mvccpb.KeyValue) Leader {
	return Leader{Key: string(kv.Key), Value: string(kv.Value), Token: kv.CreateRevision, Revision: kv.ModRevision}
}

// run sends each change of the leader until ctx ends or the store can no longer be read. It watches
// the leader's key, and reads the leader again whenever another one may have been elected.
func (o *observation) run(ctx context.Context) {
	watches := lockqueue.NewWatches(o.election.session.client)
	for {
		// watchLeader always ends with an error. ErrReread is the normal one: the leader may have
		// changed. Retry calls watchLeader again after a temporary error.
		_, err := lockqueue.Retry(ctx, func() (struct{}, error) { return struct{}{}, o.watchLeader(ctx, watches) })
		if !errors.Is(err, lockqueue.ErrReread) {
			return // ctx has ended, or the store can no longer be read
		}

		leader, revision, err := o.election.readLeader(ctx)
		if err != nil {
			return
		}
		o.setLeader(leader)
		o.revision = revision
	}
}

func (o *observation) setLeader(leader Leader) {
	o.unsent = o.unsent || leader != o.leader
	o.leader = leader
}

// watchLeader watches the leader's key, or all keys of the election if there is no leader, and
// sends each change. It always returns an error: lockqueue.ErrReread if another leader may have
// been elected. After a temporary error, such as that of a cluster member without a raft leader,
// watchLeader can be called again.
func (o *observation) watchLeader(ctx context.Context, watches *lockqueue.Watches) error {
	key, opts := o.leader.Key, []clientv3.OpOption(nil)
	if key == "" { // there is no leader, so wait for a put of any candidate's key
		key, opts = o.election.prefix, []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithFilterDelete()}
	}
	watch, err := watches.Open(ctx, key, o.revision+1, opts...)
	if err != nil {
		return err
	}
	defer watch.Stop()

	for {
		var out chan<- Leader // nil if there is nothing to send, so that select ignores it
		if o.unsent {
			out = o.out
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case out <- o.leader:
			o.unsent = false
		case resp, ok := <-watch.Responses:
			if err := watch.Check(resp, ok); err != nil {
				return err
			}
			if mayHaveNewLeader := o.handleEvents(resp.Events); mayHaveNewLeader {
				return lockqueue.ErrReread
			}
		}
	}
}

// handleEvents applies events to the observation. It stops and returns true at the first event
// after which another leader may be elected.
func (o *observation) handleEvents(events []*clientv3.Event) bool {
	for _, ev := range events {
		if o.leader.Token == 0 || ev.Type == clientv3.EventTypeDelete {
			return true
		}
		o.setLeader(leaderOf(ev.Kv))
		o.revision = ev.Kv.ModRevision
	}
	return false
}
