package locks

import (
	"context"
	"errors"
	"path"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/concurrency"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// errUnavailable is the error of a call whose member has stopped or has no leader.
var errUnavailable = errors.New("the member does not answer")

// callService makes a call. Its error says whether the call was given up or the member failed.
func callService[Request, Response any](
	ctx context.Context, call func(context.Context, Request, ...grpc.CallOption) (Response, error), r Request,
) (Response, error) {
	resp, err := call(ctx, r)
	switch {
	case err == nil:
		return resp, nil
	case ctx.Err() != nil:
		return resp, context.DeadlineExceeded
	default:
		return resp, errors.Join(errUnavailable, err)
	}
}

// served is a hold that was acquired through a service.
type served struct {
	token   int64
	release func(ctx context.Context) error
}

func (s served) Token() int64 { return s.token }

// Release retries until it succeeds, because the server does not release anything on its own while
// the lease is alive.
func (s served) Release(context.Context) error {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	for {
		if err := s.release(ctx); err == nil || ctx.Err() != nil {
			return err
		}
	}
}

// TestServicesGivenUp gives up calls of the Lock and Election services. Each worker uses one member
// and one lease. The test is for Dolmen only, because etcd's services leave keys behind. Members
// are not killed, because only the member that created a key removes it.
func TestServicesGivenUp(t *testing.T) {
	t.Parallel()
	c := startCluster(t, harness.Dolmen)
	var sessions []*concurrency.Session
	members := map[*concurrency.Session]*grpc.ClientConn{}
	lock := func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
		client := v3lockpb.NewLockClient(members[s])
		resp, err := callService(ctx, client.Lock, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(s.Lease())})
		return served{resp.GetHeader().GetRevision(), func(ctx context.Context) error {
			_, err := client.Unlock(ctx, &v3lockpb.UnlockRequest{Key: resp.GetKey()})
			return err
		}}, err
	}
	campaign := func(ctx context.Context, s *concurrency.Session, name string) (hold, error) {
		client := v3electionpb.NewElectionClient(members[s])
		resp, err := callService(ctx, client.Campaign,
			&v3electionpb.CampaignRequest{Name: []byte(name), Lease: int64(s.Lease()), Value: []byte("me")})
		return served{resp.GetLeader().GetRev(), func(ctx context.Context) error {
			_, err := client.Resign(ctx, &v3electionpb.ResignRequest{Leader: resp.GetLeader()})
			return err
		}}, err
	}
	kinds := []kind{{"service-lock", false, lock}, {"service-campaign", false, campaign}}
	for i := range len(kinds) * *workers {
		s := c.session()
		sessions = append(sessions, s)
		members[s] = c.Members[i%len(c.Members)].Dial()
	}
	next := 0
	c.runWorkers(mildFaults(), kinds, func(int) *concurrency.Session {
		next++
		return sessions[next-1]
	})
	c.checkOnlyHolders()
	// A worker that gave up while the response was in flight may hold a lock without knowing it. So
	// each worker acquires every lock again and releases it.
	var asking sync.WaitGroup
	for i, s := range sessions {
		k := kinds[i / *workers]
		asking.Go(func() {
			for n := range names {
				ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
				h, err := k.take(ctx, s, name(k, n))
				if assert.NoError(t, err) {
					assert.NoError(t, h.Release(ctx))
				}
				cancel()
			}
		})
	}
	asking.Wait()
	c.checkFree(sessions)
}

// checkOnlyHolders checks that the keys of calls that were given up disappear. One key may remain
// for each name, because it may belong to a holder.
func (c *cluster) checkOnlyHolders() {
	client := c.dial()
	var keys []string
	assert.Eventually(c.t, func() bool {
		ctx, cancel := context.WithTimeout(c.t.Context(), 5*time.Second)
		defer cancel()
		resp, err := client.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithKeysOnly())
		if err != nil {
			return false
		}
		held := map[string]bool{}
		keys = nil
		for _, kv := range resp.Kvs {
			held[path.Dir(string(kv.Key))] = true
			keys = append(keys, kv.String())
		}
		return len(held) == len(keys)
	}, testTimeout, 100*time.Millisecond, "keys remain: %v", &keys)
}
