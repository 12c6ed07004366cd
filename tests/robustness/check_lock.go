package robustness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// lockChecker checks that a lock has one holder at a time, and records the holders' fencing tokens.
// Any goroutine may call its methods.
type lockChecker struct {
	name string

	mu struct {
		sync.Mutex
		tokens []int64
		wrong  problems
	}
}

// holdTime is how long a candidate holds the lock. The other candidates queue meanwhile.
const holdTime = 300 * time.Millisecond

// compete takes and releases the lock at a door until ctx ends.
func (c *lockChecker) compete(ctx context.Context, d Door, j *journal) {
	for ctx.Err() == nil {
		// A lease can expire while its candidate waits, for example during an outage.
		err := rpctypes.Error(c.holdOnce(ctx, d))
		if err != nil && ctx.Err() == nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			j.recordError(err, "the lock at "+d.Name)
		}
		sleepContext(ctx, holdTime)
	}
}

func (c *lockChecker) holdOnce(ctx context.Context, d Door) error {
	ctx, cancel := context.WithTimeout(ctx, holderTimeout)
	defer cancel()
	lease, err := d.Etcd.Grant(ctx, 2*heldSeconds)
	if err != nil {
		return err
	}
	held, err := d.Locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte(c.name), Lease: int64(lease.ID)})
	if err != nil {
		return err
	}

	queue, err := d.Etcd.Get(ctx, c.name+"/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	c.recordHolder(string(held.Key), queue.Kvs)

	sleepContext(ctx, holdTime)
	_, err = d.Etcd.Revoke(ctx, lease.ID)
	return err
}

// recordHolder checks the keys of the lock, as read after the owner of a key has got the lock.
func (c *lockChecker) recordHolder(key string, queue []*mvccpb.KeyValue) {
	i := slices.IndexFunc(queue, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == key })
	if i < 0 {
		return // the lease has expired since
	}
	first := slices.MinFunc(queue, func(a, b *mvccpb.KeyValue) int {
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	})

	c.mu.Lock()
	defer c.mu.Unlock()
	if first != queue[i] {
		c.mu.wrong.addf("locks: %s has got the lock while %s is before it", key, first.Key)
	}
	c.mu.tokens = append(c.mu.tokens, queue[i].CreateRevision)
}

func (c *lockChecker) listProblems() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.mu.wrong)
}

func (c *lockChecker) tokens() (lowest, highest int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.mu.tokens) == 0 {
		return 0, 0
	}
	return slices.Min(c.mu.tokens), slices.Max(c.mu.tokens)
}

// String returns the number of holders, for the report.
func (c *lockChecker) String() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return fmt.Sprintf("%d holders of the lock", len(c.mu.tokens))
}
