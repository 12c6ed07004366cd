package server

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

var (
	tenantSeed   = flag.Uint64("tenant-seed", 1, "the seed of the requests and faults of TestGreedyTenant")
	tenantRounds = flag.Int("tenant-rounds", 8, "the rounds of TestGreedyTenant, each with one fault")
)

const (
	greedyPrefix = "/greedy/"
	greedyLimit  = 256 << 10

	// greedyBound is the multiple of docs/client-limits.md. The requests are small enough that the
	// writes in flight must fit into it too.
	greedyBound = 4 * greedyLimit

	greedyConnections, greedyKeys, greedyLeases = 24, 1000, 8
	maxGreedyValue                              = 8 << 10

	// Each connection sends at least requestsPerRound requests in a round.
	requestsPerRound = 40
)

// habit is a way to grow a prefix.
type habit int

const (
	createsSmallKeys habit = iota
	enlargesValues
	creepsUp
	rewritesValues
	copiesValues
	nestsTransactions
	usesLongKeys
	deletesKeys
	usesLeases
	takesLocks
	numHabits
)

// greedyClient is one connection of a tenant that tries to store as much as it can.
type greedyClient struct {
	conn   *grpc.ClientConn
	random *rand.Rand
}

func (c *greedyClient) key() []byte {
	return fmt.Appendf(nil, "%s%03d", greedyPrefix, c.random.IntN(greedyKeys))
}

func (c *greedyClient) value() []byte { return make([]byte, c.random.IntN(maxGreedyValue)) }

func (c *greedyClient) lease() int64 { return 1 + c.random.Int64N(greedyLeases) }

func putOp(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

// nestedTxn returns a transaction that puts a key in each branch, down to a depth.
func (c *greedyClient) nestedTxn(depth int) *pb.TxnRequest {
	key := c.key()
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: key, Result: pb.Compare_CompareResult(c.random.IntN(2))}}, // its version and 0
		Success: []*pb.RequestOp{putOp(&pb.PutRequest{Key: key})},
		Failure: []*pb.RequestOp{putOp(&pb.PutRequest{Key: key, Value: c.value()})},
	}
	if depth > 0 {
		inner := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: c.nestedTxn(depth - 1)}}
		txn.Failure = append(txn.Failure, inner)
	}
	return txn
}

// grow replaces a value by one that is longer by some bytes.
func (c *greedyClient) grow(ctx context.Context, bytes int) error {
	kv := pb.NewKVClient(c.conn)
	found, err := kv.Range(ctx, &pb.RangeRequest{
		Key: c.key(), RangeEnd: []byte(greedyPrefix + "\xff"), Limit: 1, Serializable: true,
	})
	for _, old := range found.GetKvs() {
		_, err = kv.Put(ctx, &pb.PutRequest{Key: old.Key, Value: make([]byte, len(old.Value)+bytes)})
	}
	return err
}

// send sends the requests of a habit once, and returns the last error.
func (c *greedyClient) send(ctx context.Context, h habit) (err error) {
	kv, leases := pb.NewKVClient(c.conn), pb.NewLeaseClient(c.conn)
	switch h {
	case createsSmallKeys:
		key := c.key()
		_, err = kv.Txn(ctx, &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: key}}, // its version is 0
			Success: []*pb.RequestOp{putOp(&pb.PutRequest{Key: key, Value: []byte("pending")})},
		})
	case enlargesValues:
		_, err = kv.Put(ctx, &pb.PutRequest{Key: c.key(), Value: make([]byte, maxGreedyValue)})
	case creepsUp:
		err = c.grow(ctx, c.random.IntN(1025))
	case rewritesValues:
		err = c.grow(ctx, 0)
	case copiesValues:
		_, err = kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
			putOp(&pb.PutRequest{Key: c.key(), IgnoreValue: true}),
			putOp(&pb.PutRequest{Key: c.key(), IgnoreValue: true}),
		}})
	case nestsTransactions:
		_, err = kv.Txn(ctx, c.nestedTxn(c.random.IntN(3)))
	case usesLongKeys:
		_, err = kv.Put(ctx, &pb.PutRequest{Key: append(c.key(), c.value()...)})
	case deletesKeys:
		key := c.key()
		_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key, RangeEnd: fmt.Appendf(nil, "%s\xff", key)})
	case usesLeases:
		leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: c.lease() * c.random.Int64N(2)})
		leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: c.lease(), TTL: 2})
		_, err = kv.Put(ctx, &pb.PutRequest{Key: c.key(), Value: c.value(), Lease: c.lease()})
	case takesLocks:
		ctx, cancel := context.WithTimeout(ctx, 50*time.Millisecond) // another lease may hold the name
		defer cancel()
		v3lockpb.NewLockClient(c.conn).Lock(ctx, &v3lockpb.LockRequest{Name: c.key(), Lease: c.lease()})
		_, err = v3electionpb.NewElectionClient(c.conn).Campaign(ctx,
			&v3electionpb.CampaignRequest{Name: c.key(), Lease: c.lease(), Value: c.value()})
	}
	return err
}

// sharedCluster is three members with a greedy tenant and a modest one.
type sharedCluster struct {
	*fleet
	random *rand.Rand
	greedy []*greedyClient
	modest []pb.KVClient // one for each member

	greedyRefusals, modestWrites atomic.Int64
}

func newSharedCluster(t *testing.T, seed uint64) *sharedCluster {
	c := &sharedCluster{random: rand.New(rand.NewPCG(seed, 0))}
	c.fleet = newFleetWith(t, config.EngineMemory, 3, func(cfg *config.Config) {
		cfg.ListenClientURLs[0].Host = servertest.Address(t) // it must outlast a restart
		cfg.QuotaBackendBytes = 2 * greedyBound
		cfg.PrefixLimits = fmt.Sprintf("/*/=%dB", greedyLimit)
	})

	// Requests wait for a member that restarts, so that they reach it before it has counted its
	// keys.
	dial := func(i int) *grpc.ClientConn {
		retry := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: 20 * time.Millisecond}
		conn, err := grpc.NewClient(clientAddress(c.members[i]),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: fleetPatience}),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	for i := range greedyConnections {
		c.greedy = append(c.greedy, &greedyClient{dial(i % 3), rand.New(rand.NewPCG(seed, uint64(i+1)))})
	}
	for i := range c.members {
		c.modest = append(c.modest, pb.NewKVClient(dial(i)))
	}
	return c
}

// flood sends requests, most of them by one habit, until the fault is over and there were enough.
func (c *sharedCluster) flood(client *greedyClient, usual habit, isFaultOver *atomic.Bool) {
	for sent := 0; sent < requestsPerRound || !isFaultOver.Load(); sent++ {
		h, timeout := usual, time.Second
		// Large values would take the room of the small keys that later rounds enlarge.
		if usual != createsSmallKeys && client.random.IntN(4) == 0 {
			h = habit(client.random.IntN(int(numHabits)))
		}
		if client.random.IntN(8) == 0 { // the client gives up while its write is in flight
			timeout = time.Duration(client.random.IntN(3000)) * time.Microsecond
		}

		ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
		if err := client.send(ctx, h); err != nil && strings.Contains(err.Error(), "prefix "+greedyPrefix) {
			c.greedyRefusals.Add(1)
		}
		cancel()
	}
}

// writeModestly writes through all members. A fault may fail a write, but a limit must not.
func (c *sharedCluster) writeModestly() {
	for i := range 60 {
		ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
		_, err := c.modest[i%3].Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, "/modest/", i), Value: make([]byte, i)})
		cancel()
		if err == nil {
			c.modestWrites.Add(1)
		}
		assert.NotEqual(c.t, codes.ResourceExhausted, status.Code(err), "%v", err)
	}
}

// compact removes all old revisions.
func (c *sharedCluster) compact() {
	require.Eventually(c.t, func() bool {
		m := c.members[0]
		current, _ := m.storage.state.Revisions()
		_, err := m.requests.proposer.Propose(c.t.Context(),
			&pb.InternalRaftRequest{Compaction: &pb.CompactionRequest{Revision: current}})
		return err == nil
	}, fleetPatience, 10*time.Millisecond)
}

// disturb causes one of three faults, by the number of the round.
func (c *sharedCluster) disturb(round int) {
	leader := c.leader()
	victim := (leader + 1 + c.random.IntN(2)) % 3
	switch round % 3 {
	case 0:
		// The transfer may fail on a busy machine, which also disturbs the cluster.
		c.members[leader].serving.operator.MoveLeader(c.t.Context(), c.members[victim].id.Member)
		return
	case 1:
		victim = leader
	}

	// The member lags when it returns, often by so much that it gets a snapshot.
	c.crash(victim)
	for range 20 {
		c.put((victim+1)%3, "progress", "")
	}
	c.open(victim)
	c.awaitReady(victim)
}

// runRound lets both tenants write during a fault, and returns the size of the greedy prefix
// afterwards. That is the largest size since the compaction, because only a compaction reduces it.
func (c *sharedCluster) runRound(round int, usual habit, compacts bool) (size int64) {
	var isFaultOver atomic.Bool
	var clients sync.WaitGroup
	for _, client := range c.greedy {
		clients.Go(func() { c.flood(client, usual, &isFaultOver) })
	}
	clients.Go(c.writeModestly)
	func() {
		defer clients.Wait()
		defer isFaultOver.Store(true)
		if compacts {
			c.compact()
		}
		c.disturb(round)
	}()

	// The sizes are equal once all members have applied, compacted and counted the same.
	require.Eventually(c.t, func() bool {
		size = prefixBytes(c.members[0], greedyPrefix)
		return size > 0 && prefixBytes(c.members[1], greedyPrefix) == size &&
			prefixBytes(c.members[2], greedyPrefix) == size
	}, fleetPatience, 10*time.Millisecond)
	return size
}

// TestGreedyTenant: one tenant sends random requests of all kinds, from many connections through
// all members, during compactions, restarts and changes of the leader. Its prefix stays within the
// documented multiple of its limit, and the other tenant meets no limit and no alarm.
func TestGreedyTenant(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	c := newSharedCluster(t, *tenantSeed)
	var largest int64
	for round := range *tenantRounds {
		usual := habit(round) // the first rounds go through the habits in order
		if usual >= numHabits {
			usual = habit(c.random.IntN(int(numHabits)))
		}

		size := c.runRound(round, usual, round%8 == 4 || c.random.IntN(2) == 0)
		largest = max(largest, size)
		require.LessOrEqual(t, size, int64(greedyBound), "seed %d, round %d", *tenantSeed, round)
		for _, m := range c.members {
			require.Empty(t, alarms(m), "seed %d, round %d", *tenantSeed, round)
		}
	}

	t.Logf("the prefix had up to %.2f times its limit; %d of its requests were refused; the other tenant wrote %d times",
		float64(largest)/greedyLimit, c.greedyRefusals.Load(), c.modestWrites.Load())
	require.Greater(t, largest, int64(greedyLimit), "the tenant has not reached its limit")
	require.Positive(t, c.greedyRefusals.Load())
	require.Positive(t, c.modestWrites.Load())
}
