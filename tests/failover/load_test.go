package failover

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// putTimeout is longer than two election timeouts, so that a put can outlast an election of etcd.
const putTimeout = 3 * time.Second

// put is the record of one put. Each has a key of its own, so the key's version counts how often it
// was applied.
type put struct {
	key         string
	member      peer.Peer // that got the last attempt
	sent, ended time.Time
	revision    int64
	err         error
}

type putKey struct{}

// recordMember stores in the put of ctx to which member a call is sent.
func recordMember(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if p, isPut := ctx.Value(putKey{}).(*put); isPut {
		opts = append(slices.Clip(opts), grpc.Peer(&p.member))
	}
	return invoke(ctx, method, request, response, conn, opts...)
}

// load is a clientv3 with all endpoints that puts at a fixed rate, without waiting for responses.
type load struct {
	prefix       string
	acknowledged atomic.Int64

	puts    []*put // belongs to the goroutines of running
	running sync.WaitGroup
}

func (l *load) run(ctx context.Context, client *clientv3.Client, interval time.Duration) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}

		p := &put{key: fmt.Sprintf("%s%06d", l.prefix, len(l.puts)), sent: time.Now()}
		l.puts = append(l.puts, p)
		l.running.Go(func() {
			ctx, cancel := context.WithTimeout(context.WithValue(context.WithoutCancel(ctx), putKey{}, p), putTimeout)
			defer cancel()
			response, err := client.Put(ctx, p.key, "value")
			if p.ended, p.err = time.Now(), err; err == nil {
				p.revision = response.Header.Revision
				l.acknowledged.Add(1)
			}
		})
	}
}

// outcome is what the client has seen of one loss of the leader.
type outcome struct {
	pause time.Duration // the longest time between two acknowledgements

	// failed has the errors of the puts that were sent to a surviving member. late counts those of
	// them that were applied after a put that was sent after their failure.
	failed []error
	late   int

	failedAtLeader int
	twice, lost    int // puts that were applied more than once, and acknowledged ones that are missing
}

// loseLeader applies a fault to the leader under load. It ends the fault when another member leads.
// beside, if not nil, runs further clients at a surviving member until its context ends.
func (c *cluster) loseLeader(
	f fault, interval time.Duration, beside func(ctx context.Context, survivor *clientv3.Client),
) outcome {
	leader := c.awaitLeader()
	client := connect(c.tb, c.Endpoints(), grpc.WithChainUnaryInterceptor(recordMember))
	defer client.Close()

	l := &load{prefix: fmt.Sprintf("load/%d/", time.Now().UnixNano())}
	ctx, stop := context.WithCancel(c.tb.Context())
	defer l.running.Wait()
	defer stop()
	l.running.Go(func() { l.run(ctx, client, interval) })
	if beside != nil {
		l.running.Go(func() { beside(ctx, c.clients[(leader+1)%len(c.clients)]) })
	}
	awaitPuts := func(d time.Duration) {
		want := l.acknowledged.Load() + int64(d/interval)
		require.Eventually(c.tb, func() bool { return l.acknowledged.Load() >= want }, patience, interval)
	}

	// The fault strikes at any point between two puts, and between two heartbeats.
	awaitPuts(5 * heartbeat)
	deadline.Sleep(ctx, time.Duration(time.Now().UnixNano())%heartbeat)
	f.begin(c, leader)
	c.awaitWrite(leader)
	awaitPuts(2 * heartbeat)
	f.end(c, leader)
	awaitPuts(2 * heartbeat)
	stop()
	l.running.Wait()

	c.awaitLeader()
	stored, err := c.clients[leader].Get(c.tb.Context(), l.prefix, clientv3.WithPrefix())
	require.NoError(c.tb, err)
	return judge(l.puts, stored, c.Members[leader].Endpoint())
}

// judge compares the puts with the stored keys. leader is the address of the member that was lost.
func judge(puts []*put, stored *clientv3.GetResponse, leader string) (o outcome) {
	revisions := map[string]int64{}
	for _, kv := range stored.Kvs {
		revisions[string(kv.Key)] = kv.ModRevision
		if kv.Version > 1 {
			o.twice++
		}
	}

	var acknowledgements []time.Time
	for _, p := range puts {
		switch {
		case p.err == nil:
			acknowledgements = append(acknowledgements, p.ended)
			if revisions[p.key] == 0 {
				o.lost++
			}
		case p.member.Addr == nil || p.member.Addr.String() == leader:
			o.failedAtLeader++
		default:
			o.failed = append(o.failed, p.err)
			if slices.ContainsFunc(puts, func(next *put) bool {
				return next.err == nil && next.sent.After(p.ended) && next.revision < revisions[p.key]
			}) {
				o.late++
			}
		}
	}

	slices.SortFunc(acknowledgements, time.Time.Compare)
	for i := 1; i < len(acknowledgements); i++ {
		o.pause = max(o.pause, acknowledgements[i].Sub(acknowledgements[i-1]))
	}
	return o
}
