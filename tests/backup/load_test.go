package backup

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	// requestTimeout is longer than an election.
	requestTimeout = 5 * time.Second
	keyCount       = 100
	writers        = 4
	// limitedUser may write some of the keys, and which these are changes.
	limitedUser, limitedRole = "limited", "limited"
)

// connect returns a client. The password of a user is the user name.
func connect(user string, endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialTimeout:          requestTimeout,
		Logger:               zap.NewNop(),
		Username:             user,
		Password:             user,
		DialKeepAliveTime:    time.Second,
		DialKeepAliveTimeout: 2 * time.Second,
	})
}

// load changes the data of a cluster in all ways. A seed chooses its requests, and their timing
// depends on the members' responses.
type load struct {
	root, limited *clientv3.Client
	recorder      *recorder

	mu struct {
		sync.Mutex
		acknowledged []acknowledgement
	}
}

// acknowledgement says when a client was told of a revision that it has written.
type acknowledgement struct {
	revision int64
	at       time.Time
}

// run writes until ctx ends.
func (l *load) run(ctx context.Context, seed uint64) {
	var running sync.WaitGroup
	defer running.Wait()
	number := uint64(0)
	repeat := func(longest time.Duration, step func(context.Context, *rand.Rand) error) {
		number++
		rng := rand.New(rand.NewPCG(seed, number))
		running.Go(func() {
			for ctx.Err() == nil {
				call, cancel := context.WithTimeout(ctx, requestTimeout)
				_ = step(call, rng) // members are killed meanwhile
				cancel()
				deadline.Sleep(ctx, rand.N(longest))
			}
		})
	}
	for range writers {
		repeat(20*time.Millisecond, func(ctx context.Context, rng *rand.Rand) error {
			return l.write(ctx, l.root, rng)
		})
	}
	repeat(20*time.Millisecond, func(ctx context.Context, rng *rand.Rand) error { return l.write(ctx, l.limited, rng) })
	repeat(200*time.Millisecond, l.holdLease)
	repeat(200*time.Millisecond, l.changeUsers)
	repeat(2*time.Second, l.compact)
}

func keyOf(n int) string { return fmt.Sprintf("/registry/%02d", n%keyCount) }

func drawValue(rng *rand.Rand) string {
	return fmt.Sprint(rng.Uint64(), " ", strings.Repeat("x", rng.IntN(300)))
}

// write changes some keys.
func (l *load) write(ctx context.Context, client *clientv3.Client, rng *rand.Rand) error {
	n := rng.IntN(keyCount)
	put := func(n int) clientv3.Op { return clientv3.OpPut(keyOf(n), drawValue(rng)) }
	op := put(n)
	switch rng.IntN(20) {
	case 0, 1:
		op = clientv3.OpDelete(keyOf(n))
	case 2:
		op = clientv3.OpDelete(keyOf(n), clientv3.WithRange(keyOf(min(n+5, keyCount-1))))
	case 3:
		op = clientv3.OpPut(keyOf(n), "", clientv3.WithIgnoreValue())
	case 4, 5, 6:
		exists := clientv3.Compare(clientv3.CreateRevision(keyOf(n)), ">", 0)
		op = clientv3.OpTxn([]clientv3.Cmp{exists}, []clientv3.Op{put(n), clientv3.OpDelete(keyOf(n + 1)), put(n + 2)},
			[]clientv3.Op{put(n + 3), clientv3.OpTxn(nil, []clientv3.Op{put(n + 4)}, nil)})
	}
	resp, err := client.Do(ctx, op)
	if err != nil {
		return err
	}
	switch {
	case resp.Put() != nil:
		l.acknowledge(resp.Put().Header.Revision)
	case resp.Del() != nil:
		l.acknowledge(resp.Del().Header.Revision)
	case resp.Txn() != nil:
		l.acknowledge(resp.Txn().Header.Revision)
	}
	return nil
}

func (l *load) acknowledge(revision int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.acknowledged = append(l.mu.acknowledged, acknowledgement{revision, time.Now()})
}

// timeOf returns when a client was told of a revision, or of a later one. It is zero if none was.
func (l *load) timeOf(revision int64) (first time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.mu.acknowledged {
		if a.revision >= revision && (first.IsZero() || a.at.Before(first)) {
			first = a.at
		}
	}
	return first
}

// holdLease grants a lease and attaches keys to it. Some leases are renewed and some are revoked.
// The others expire.
func (l *load) holdLease(ctx context.Context, rng *rand.Rand) error {
	granted, err := l.root.Grant(ctx, 2+rng.Int64N(5))
	if err != nil {
		return err
	}
	for range 1 + rng.IntN(3) {
		if _, err := l.root.Put(ctx, keyOf(rng.IntN(keyCount)), drawValue(rng),
			clientv3.WithLease(granted.ID)); err != nil {
			return err
		}
	}
	switch rng.IntN(4) {
	case 0:
		_, err = l.root.KeepAliveOnce(ctx, granted.ID)
	case 1:
		_, err = l.root.Revoke(ctx, granted.ID)
	}
	return err
}

// changeUsers changes a user or a role. Some of these requests are refused, as that for a user that
// exists.
func (l *load) changeUsers(ctx context.Context, rng *rand.Rand) (err error) {
	user, role, key := fmt.Sprintf("user%d", rng.IntN(4)), fmt.Sprintf("role%d", rng.IntN(3)), keyOf(10*rng.IntN(3))
	switch rng.IntN(10) {
	case 0, 1:
		_, err = l.root.UserAdd(ctx, user, user)
	case 2:
		_, err = l.root.UserDelete(ctx, user)
	case 3:
		_, err = l.root.UserChangePassword(ctx, user, fmt.Sprint(rng.Uint32()))
	case 4:
		_, err = l.root.RoleAdd(ctx, role)
	case 5:
		_, err = l.root.RoleDelete(ctx, role)
	case 6:
		_, err = l.root.UserGrantRole(ctx, user, role)
	case 7:
		_, err = l.root.RoleGrantPermission(ctx, role, key, "", clientv3.PermissionType(clientv3.PermRead))
	case 8:
		_, err = l.root.RoleGrantPermission(ctx, limitedRole, key, keyOf(keyCount-1)+"/",
			clientv3.PermissionType(clientv3.PermReadWrite))
	case 9:
		_, err = l.root.RoleRevokePermission(ctx, limitedRole, key, keyOf(keyCount-1)+"/")
	}
	return err
}

// compact removes old revisions that the recorder has received.
func (l *load) compact(ctx context.Context, rng *rand.Rand) error {
	revision := l.recorder.last.Load() - rng.Int64N(500)
	if revision < 2 {
		return nil
	}
	_, err := l.root.Compact(ctx, revision)
	return err
}
