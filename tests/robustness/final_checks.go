package robustness

import (
	"context"
	"errors"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// runFinalChecks heals all faults, ends the load, and compares the data of the members with the
// responses and events of the run. It returns the number of acknowledged writes.
func (t *testCluster) runFinalChecks() (acknowledged int) {
	t.tb.Helper()
	t.healAll()
	t.stopWriters()
	t.awaitLeaseEnd("the end of all leases", 2*heldSeconds, func(ctx context.Context) error {
		resp, err := t.all.Get(ctx, leasePrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err == nil && resp.Count > 0 {
			err = fmt.Errorf("there are still %v", resp.Kvs)
		}
		return err
	})
	end := t.writeLast()
	t.eventually("every watcher hears of the end", func(context.Context) error {
		for _, watcher := range t.watchers {
			if next := watcher.next.Load(); next <= end && (watcher.active == nil || watcher.active()) {
				return fmt.Errorf("%s has heard up to %d of %d", watcher.name, next-1, end)
			}
		}
		return nil
	})
	t.stop()

	p, wrong, givenUp := t.checkFinished(end)
	t.compareMembers(end, p)
	for _, text := range wrong {
		t.tb.Error(text)
	}
	all, acknowledged := t.journal.counts()
	t.tb.Logf(
		"%d operations, %d acknowledged writes, %d revisions, %v; %d keys could not be searched in time; errors: %s",
		all, acknowledged,
		end, t.leaseChecker, givenUp, t.journal.errorCounts())
	return acknowledged
}

// ownValue is the value that the test itself puts. Clients do not use it.
const ownValue = "of the run"

// writeLast writes the last revision of the run. It puts a key below each watched prefix, so that
// every watcher receives the revision.
func (t *testCluster) writeLast() (revision int64) {
	t.tb.Helper()
	t.eventually("the last write", func(ctx context.Context) error {
		// The revision is that of the last try. An earlier try may have been applied without a
		// response, at a lower revision.
		resp, err := t.all.Txn(ctx).Then(clientv3.OpPut("data/end", ownValue),
			clientv3.OpPut(leasePrefix+"end", ownValue)).Commit()
		if err == nil {
			revision = resp.Header.Revision
		}
		return err
	})
	return revision
}

// healAll heals the network and the disks and starts the members that do not run. It returns when
// every member is ready.
func (t *testCluster) healAll() {
	t.tb.Helper()
	t.network.heal()
	t.freeDisks(t.otherMembers(nil))
	for i := range t.cluster.Members {
		if t.removed[i] {
			continue
		}
		t.disks.setDelay(i, 0)
		if t.stopped[i] {
			t.cluster.StartNoWait(i)
		} else {
			t.cluster.Resume(i)
		}
	}
	for i := range t.cluster.Members {
		if !t.removed[i] {
			t.cluster.AwaitReady(i)
			t.stopped[i] = false
		}
	}
}

// compareMembers checks that every member has the same HashKV at a revision, and the same keys as
// the store's history.
func (t *testCluster) compareMembers(revision int64, p *storeHistory) {
	t.tb.Helper()
	want := p.ListPrefix("", revision)
	var first *clientv3.HashKVResponse
	for i, m := range t.cluster.Members {
		if t.removed[i] {
			continue
		}
		var hash *clientv3.HashKVResponse
		t.eventually("the hash of "+memberName(i), func(ctx context.Context) (err error) {
			hash, err = t.etcds[i].HashKV(ctx, m.Endpoint(), revision)
			if err == nil && first != nil &&
				(hash.Hash != first.Hash || hash.CompactRevision != first.CompactRevision) {
				err = fmt.Errorf("it is %d of revisions %d to %d, that of the first member %d of %d to %d", hash.Hash,
					hash.CompactRevision,
					hash.HashRevision, first.Hash, first.CompactRevision, first.HashRevision)
			}
			return err
		})
		if first == nil {
			first = hash
		}
		t.eventually("all keys of "+memberName(i), func(ctx context.Context) error {
			resp, err := t.etcds[i].Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithSerializable(),
				clientv3.WithRev(revision))
			if err != nil {
				return err
			}
			var got []clientcheck.Pair
			for _, kv := range resp.Kvs {
				got = append(got, clientcheck.Pair{Key: string(kv.Key), Value: string(kv.Value), Mod: kv.ModRevision})
			}
			if !slices.Equal(got, want) {
				return errors.New(difference(got, want))
			}
			return nil
		})
	}
}

// difference describes the first difference between two lists of keys.
func difference(got, want []clientcheck.Pair) string {
	for i := range min(len(got), len(want)) {
		if got[i] != want[i] {
			return fmt.Sprintf("key %d is %v, want %v", i, got[i], want[i])
		}
	}
	return fmt.Sprintf("there are %d keys, want %d", len(got), len(want))
}
