package robustness

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// An operator's changes to a cluster under load cost no acknowledged write, and clients see no
// error after which they may not try again; runFinalChecks looks for both.

// underLoad runs a cluster of three under load, and act when the load has written something.
func underLoad(t *testing.T, act func(w *testCluster)) {
	w := newTestCluster(t, clusterOptions{kind: harness.SubjectKind(), members: 3, seed: *seed})
	defer w.logProgress()()
	w.startLoad()
	w.awaitWrites(100)
	act(w)
	w.awaitWrites(100)
	w.runFinalChecks()
}

// awaitWrites returns when the load has got acknowledgements of so many more writes.
func (t *testCluster) awaitWrites(more int) {
	t.tb.Helper()
	_, before := t.journal.counts()
	t.eventually(fmt.Sprintf("%d more writes", more), func(context.Context) error {
		if _, now := t.journal.counts(); now < before+more {
			return fmt.Errorf("there are %d", now-before)
		}
		return nil
	})
}

// stopErrors are all that clients may be told because members stop, one after the other, and start
// again. After each they may try again. Most runs have none of them: what is under way is finished,
// and clientv3 asks another member or waits.
var stopErrors = []string{
	"Unavailable: etcdserver: server stopped",
	"Unavailable: connection error",
	"Unavailable: etcdserver: leader changed",
	"Unavailable: etcdserver: no leader",
	"Unknown: raft proposal dropped", // to the leader that hands over
	// Where the machine is too busy to elect or to answer in time.
	"Unavailable: etcdserver: request timed out",
	"Unavailable: etcdserver: request timed out, possibly due to previous leader failure",
	"Unavailable: etcdserver: request timed out, possibly due to connection lost",
	"the client's deadline",
	"the client's end",
}

// TestRollingRestart stops and starts one member after the other, with SIGTERM. Watchers with
// several endpoints receive events while one member is down.
func TestRollingRestart(t *testing.T) {
	t.Parallel()
	underLoad(t, func(w *testCluster) {
		for i := range w.cluster.Members {
			w.endMembers([]int{i}, (*harness.Server).Stop)
			w.awaitWrites(50)
			w.awaitEvents()
			w.restartMembers([]int{i})
			w.cluster.AwaitReady(i)
		}
		w.journal.mu.Lock()
		defer w.journal.mu.Unlock()
		for text, times := range w.journal.mu.failed {
			if !slices.Contains(stopErrors, text) {
				t.Errorf("%d times clients were told %q", times, text)
			}
		}
	})
}

// awaitEvents returns when the watcher that may ask all members has been told of what is known now.
func (t *testCluster) awaitEvents() {
	t.tb.Helper()
	newest := t.journal.newest.Load()
	t.eventually("events by another member", func(context.Context) error {
		for _, watcher := range t.watchers {
			if next := watcher.next.Load(); watcher.etcd == t.all && watcher.prefix == "" && next <= newest {
				return fmt.Errorf("%s has heard up to %d of %d", watcher.name, next-1, newest)
			}
		}
		return nil
	})
}

// remove removes a member from the cluster.
func (t *testCluster) remove(id uint64) {
	t.tb.Helper()
	t.eventually("the removal", func(ctx context.Context) error {
		_, err := t.all.MemberRemove(ctx, id)
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			return nil // an earlier try has removed it
		}
		return err
	})
}

// promote gives learner i its vote once it has caught up. Before that it takes no logins. The
// leader is asked, since the others can do no more than ask it, and it need not know of a login at
// another.
func (t *testCluster) promote(i int, id uint64) {
	t.tb.Helper()
	t.eventually("the promotion", func(ctx context.Context) error {
		leader := t.findLeader()
		if leader < 0 {
			return errors.New("nobody leads")
		}
		_, err := t.etcds[leader].MemberPromote(ctx, id)
		if errors.Is(err, rpctypes.ErrMemberNotLearner) {
			return nil
		}
		return err
	})
	t.connectMember(i)
}

// awaitLeader returns the number of the leader.
func (t *testCluster) awaitLeader() (leader int) {
	t.tb.Helper()
	t.eventually("a leader", func(context.Context) error {
		if leader = t.findLeader(); leader < 0 {
			return errors.New("nobody leads")
		}
		return nil
	})
	return leader
}

// join adds a learner and starts it, and returns its number and its id.
func (t *testCluster) join() (i int, id uint64) {
	t.tb.Helper()
	i, peer := t.cluster.PrepareMember()
	t.eventually("the addition", func(ctx context.Context) error {
		added, err := t.all.MemberAddAsLearner(ctx, []string{peer})
		if err == nil {
			id = added.Member.ID
			return nil
		}
		if !errors.Is(err, rpctypes.ErrPeerURLExist) {
			return err
		}
		list, err := t.all.MemberList(ctx) // an earlier try has added it
		if err != nil {
			return err
		}
		for _, m := range list.Members {
			if m.PeerURLs[0] == peer {
				id = m.ID
			}
		}
		return nil
	})
	t.network.nameMember(id, memberName(i))
	t.cluster.StartNoWait(i)
	t.cluster.AwaitReady(i)
	return i, id
}
