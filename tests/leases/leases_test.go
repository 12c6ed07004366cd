package leases

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	count    = flag.Int("leases", 10000, "how many leases the clients hold together")
	clients  = flag.Int("clients", 1, "how many clients hold them")
	ttl      = flag.Int64("ttl", 10, "their time to live in seconds")
	duration = flag.Duration("time", time.Second, "how long the clients keep them alive")
	interval = flag.Duration("interval", 10*time.Second, "the time from one change of the leader to the next")
)

// testTimeout is the timeout for everything that must happen.
const testTimeout = time.Minute

// cluster has three members. The clients use the first one, which never leads for long.
type cluster struct {
	*harness.Cluster
	t       *testing.T
	members []*clientv3.Client
	ids     []uint64
}

func startCluster(t *testing.T, kind harness.Kind, options harness.ClusterOptions) *cluster {
	c := &cluster{Cluster: harness.StartCluster(t, kind, 3, options), t: t}
	for _, m := range c.Members {
		client := connect(t, m)
		status, err := client.Status(t.Context(), m.Endpoint())
		require.NoError(t, err)
		c.members, c.ids = append(c.members, client), append(c.ids, status.Header.MemberId)
	}
	return c
}

func connect(t *testing.T, m *harness.Server) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{m.Endpoint()},
		DialTimeout: testTimeout,
		Logger:      zap.NewNop(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() }) // its keep-alives are under way
	return client
}

// leader waits until a member other than the first one and except leads, and returns it.
func (c *cluster) leader(except int) int {
	c.t.Helper()
	for ctx, end := context.WithTimeout(c.t.Context(), testTimeout); ; {
		status, err := c.members[0].Status(ctx, c.Members[0].Endpoint())
		for i, id := range c.ids {
			switch {
			case err != nil || status.Leader != id || i == except:
			case i > 0:
				end()
				return i
			default:
				for to := 1; to < len(c.ids); to++ {
					if to != except { // that one is down
						_, _ = c.members[0].MoveLeader(ctx, c.ids[to]) // it is tried again
					}
				}
			}
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			c.t.Fatalf("no other member leads: %v, %v", status, err)
		}
	}
}

// changes are the ways in which a leader is replaced. Each returns when it has happened to the
// member, and repair undoes it.
func (c *cluster) changes() []change {
	return []change{
		{"falls silent", c.Pause, c.Resume},
		{"hands over", func(i int) {
			ctx, cancel := context.WithTimeout(c.t.Context(), testTimeout)
			defer cancel()
			_, err := c.members[i].MoveLeader(ctx, c.ids[len(c.ids)-i])
			require.NoError(c.t, err)
		}, func(int) {}},
		{"is killed", func(i int) { c.Members[i].Kill() }, c.Restart},
		{"stops", func(i int) { c.Members[i].Stop() }, c.Restart},
	}
}

type change struct {
	what          string
	begin, repair func(member int)
}

// holder holds leases with a client of its own.
type holder struct {
	etcd  *clientv3.Client
	kept  []<-chan *clientv3.LeaseKeepAliveResponse
	ended atomic.Int64 // leases that the client has given up

	// longestGap is the most seconds that a lease has been without a response since the last reset.
	longestGap atomic.Int64
}

// grant grants leases and keeps them alive from then on.
func (h *holder) grant(ctx context.Context, n int) error {
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()

	const parallel = 50
	var mu sync.Mutex
	failures := make(chan error, parallel)
	var granting sync.WaitGroup
	for worker := range parallel {
		granting.Go(func() {
			for range (n + worker) / parallel {
				l, err := h.etcd.Grant(ctx, *ttl)
				var kept <-chan *clientv3.LeaseKeepAliveResponse
				if err == nil {
					kept, err = h.etcd.KeepAlive(context.Background(), l.ID)
				}
				if err != nil {
					failures <- err
					return
				}
				mu.Lock()
				h.kept = append(h.kept, kept)
				mu.Unlock()
			}
		})
	}
	granting.Wait()
	close(failures)
	return <-failures
}

// watch reads the client's channels, which would fill up, and counts those that it has closed.
func (h *holder) watch(ctx context.Context) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	answered := slices.Repeat([]time.Time{time.Now()}, len(h.kept))
	for {
		now := time.Now()
		for i, kept := range h.kept {
			for more := kept != nil; more; {
				select {
				case _, open := <-kept:
					gap := int64(now.Sub(answered[i]).Round(time.Second).Seconds())
					answered[i] = now
					h.longestGap.Store(max(h.longestGap.Load(), gap))
					if !open {
						h.ended.Add(1)
						h.kept[i], more = nil, false
					}
				default:
					more = false
				}
			}
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// TestManyLeases: all leases live on while leaders fall silent, hand over, are killed and stop.
func TestManyLeases(t *testing.T) {
	c := startCluster(t, harness.SubjectKind(), harness.ClusterOptions{})
	at := c.leader(-1)
	ctx, cancel := context.WithCancel(t.Context())
	holders := make([]*holder, *clients)
	var holding sync.WaitGroup
	defer holding.Wait()
	defer cancel()
	begun := time.Now()
	for i := range holders {
		holders[i] = &holder{etcd: connect(t, c.Members[0])}
		require.NoError(t, holders[i].grant(ctx, (*count+i) / *clients))
		holding.Go(func() { holders[i].watch(ctx) })
	}
	t.Logf("granted %d leases in %v", *count, time.Since(begun))
	check := func(when string) {
		t.Helper()
		var ended, gap int64
		for _, h := range holders {
			ended += h.ended.Load()
			gap = max(gap, h.longestGap.Swap(0))
		}
		t.Logf("%s; leases were renewed within %d s", when, gap)
		all, err := c.members[0].Leases(ctx)
		require.NoError(t, err)
		require.Equal(t, fmt.Sprintf("0 ended, %d left", *count),
			fmt.Sprintf("%d ended, %d left", ended, len(all.Leases)), when)
	}
	begun = time.Now()
	for n := 0; time.Since(begun) < *duration; n++ {
		way := c.changes()[n%4]
		way.begin(at)
		changed := time.Now()
		next := c.leader(at)
		time.Sleep(time.Until(changed.Add(*interval)))
		way.repair(at)
		what := fmt.Sprintf("after %v: a leader %s, and another one leads",
			time.Since(begun).Round(time.Second), way.what)
		check(what)
		at = next
	}
}

// TestSilentLeader: a follower asks the next leader when the one that it has asked falls silent.
// Otherwise short leases would end. A follower of etcd waits for as long as a request may take, as
// tests/compat shows.
func TestSilentLeader(t *testing.T) {
	c := startCluster(t, harness.SubjectKind(), harness.ClusterOptions{})
	at := c.leader(-1)
	l, err := c.members[0].Grant(t.Context(), 600)
	require.NoError(t, err)
	c.Pause(at)
	defer c.Resume(at)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second) // a request waits for longer
	defer cancel()
	failures := make(chan error, 2)
	go func() {
		_, err := c.members[0].KeepAliveOnce(ctx, l.ID)
		failures <- err
	}()
	go func() {
		_, err := c.members[0].TimeToLive(ctx, l.ID)
		failures <- err
	}()
	require.NoError(t, <-failures)
	require.NoError(t, <-failures)
}

// TestLeaderOfEtcd renews the leases of a client through our follower of a leader of etcd, which
// takes a request for each lease. All have more time left then than a younger lease that is not
// renewed.
func TestLeaderOfEtcd(t *testing.T) {
	const leases, ttl = 500, 1000
	c := startCluster(t, harness.Etcd,
		harness.ClusterOptions{Kinds: []harness.Kind{harness.Dolmen}, Options: harness.Options{NoFsync: true}})
	leader := c.members[c.leader(-1)]
	ids := make([]clientv3.LeaseID, leases+1) // the last one is not renewed
	for i := range ids {
		l, err := leader.Grant(t.Context(), ttl)
		require.NoError(t, err)
		ids[i] = l.ID
	}
	timeLeft := func(id clientv3.LeaseID) int64 {
		left, err := leader.TimeToLive(t.Context(), id)
		require.NoError(t, err)
		return left.TTL
	}
	stream, err := pb.NewLeaseClient(c.Members[0].Dial()).LeaseKeepAlive(t.Context())
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		for _, id := range ids[:leases] {
			require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
		}
		for range leases {
			renewed, err := stream.Recv()
			require.NoError(t, err)
			require.EqualValues(t, ttl, renewed.GetTTL())
		}
		least := int64(ttl)
		for _, id := range ids[:leases] {
			least = min(least, timeLeft(id))
		}
		return timeLeft(ids[leases]) < least
	}, testTimeout, time.Second)
}
