package learners

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	replicas  = flag.Int("replicas", 3, "how many read replicas the cluster has; at least 1")
	heartbeat = flag.Duration("heartbeat", 100*time.Millisecond, "the heartbeat interval; at most 1s")
)

// stepWrites is how many writes must be acknowledged after each step.
const stepWrites = 30

// load has a writer at each initial voter, which pauses for a heartbeat interval, because every
// member applies each write. Each write has a key of its own.
type load struct {
	cancel  context.CancelFunc
	writers sync.WaitGroup

	mu           sync.Mutex
	acknowledged map[string]int64 // the revisions, by key
	failures     []error
}

func startLoad(t *testing.T, conns []*grpc.ClientConn) *load {
	ctx, cancel := context.WithCancel(t.Context())
	l := &load{cancel: cancel, acknowledged: map[string]int64{}}
	t.Cleanup(l.stop)
	for writer, conn := range conns {
		l.writers.Go(func() {
			for i := 0; deadline.Sleep(ctx, *heartbeat); i++ {
				l.put(t.Context(), conn, fmt.Sprintf("/load/%d/%06d", writer, i))
			}
		})
	}
	return l
}

// put writes a key as its own value.
func (l *load) put(ctx context.Context, conn *grpc.ClientConn, key string) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	response, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(key)})

	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.failures = append(l.failures, err)
		return
	}
	l.acknowledged[key] = response.GetHeader().GetRevision()
}

// stop waits for the writes in flight.
func (l *load) stop() {
	l.cancel()
	l.writers.Wait()
}

// progress returns the number of acknowledged writes, and their highest revision.
func (l *load) progress() (writes int, revision int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acknowledged), slices.Max(slices.AppendSeq([]int64{0}, maps.Values(l.acknowledged)))
}

// failed returns the errors of the writes so far.
func (l *load) failed() []error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.failures)
}

// awaitWrites waits until stepWrites more writes are acknowledged, and returns the last revision.
func (c *cluster) awaitWrites(l *load) (revision int64) {
	c.t.Helper()
	before, _ := l.progress()
	c.retry("wait for writes", func(context.Context) error {
		var writes int
		if writes, revision = l.progress(); writes < before+stepWrites {
			return fmt.Errorf("only %d were acknowledged", writes-before)
		}
		return nil
	})
	return revision
}

// TestManyReplicas takes a cluster through its growth, a promotion and a failover, under load.
func TestManyReplicas(t *testing.T) {
	require.Positive(t, *replicas)
	began := time.Now()
	logStep := func(step string) { t.Logf("%.0f s: %s", time.Since(began).Seconds(), step) }

	c := startVoters(t)
	term := c.status(c.leader()).GetRaftTerm()
	l := startLoad(t, c.conns)
	oneByOne := *replicas / 2
	for range oneByOne {
		c.addReplicas(1)
	}
	logStep(fmt.Sprint(oneByOne, " replicas have joined one by one"))

	c.addReplicas(*replicas - oneByOne)
	logStep(fmt.Sprint(*replicas-oneByOne, " replicas have joined at once"))
	c.requireReplicasServe()
	require.Empty(t, l.failed(), "the growth has cost writes")
	require.Equal(t, term, c.status(c.leader()).GetRaftTerm(), "the growth has caused an election")
	logStep("all replicas serve")

	// The learner takes the one place that the replicas leave free.
	absent := len(c.Members) - 1
	promoted := c.addLearner()
	c.awaitRevision(absent, c.awaitWrites(l))

	c.Members[absent].Kill()
	c.promote(promoted)
	c.awaitWrites(l)
	logStep("a learner was promoted while a replica is down")

	c.elect(promoted)
	term = c.status(promoted).GetRaftTerm()
	missed := c.awaitWrites(l)
	logStep("a former learner leads")

	// The absent member takes the leader for a learner until it has got the promotion from it.
	c.restart(absent)
	status := c.awaitRevision(absent, missed)
	require.Equal(t, c.ids[promoted], status.GetLeader())
	require.Equal(t, term, status.GetRaftTerm(), "another leader may have sent the promotion")
	logStep("the replica that missed this has caught up")

	c.Members[promoted].Kill()
	c.leader()
	logStep("the leader was killed, and another one leads")
	c.awaitWrites(l)
	c.restart(promoted)
	c.awaitWrites(l)
	c.requireReplicasServe()
	logStep("all replicas serve again")

	l.stop()
	c.requireEqualData(l.acknowledged)
	logStep(fmt.Sprintf("all members have the %d acknowledged writes; %d failed", len(l.acknowledged), len(l.failures)))

	c.requireShortStatus()
	logStep("dolmen status has answered")
}

// requireReplicasServe checks that each read replica serves a lease, a write, a linearizable read
// and a watch.
func (c *cluster) requireReplicasServe() {
	for i := voters; i < voters+*replicas; i++ {
		c.requireServes(i)
	}
}

func (c *cluster) requireServes(i int) {
	t, m := c.t, c.Members[i]
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	key := []byte(fmt.Sprint("/served/", i))
	kv, leases := pb.NewKVClient(c.conns[i]), pb.NewLeaseClient(c.conns[i])

	watch, err := pb.NewWatchClient(c.conns[i]).Watch(ctx, grpc.WaitForReady(true))
	require.NoError(t, err, m)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: create}), m)
	created, err := watch.Recv()
	require.NoError(t, err, m)
	require.False(t, created.GetCanceled(), m)
	requireEvent := func(kind mvccpb.Event_EventType, write *pb.ResponseHeader) {
		response, err := watch.Recv()
		require.NoError(t, err, m)
		require.Len(t, response.GetEvents(), 1, m)
		require.Equal(t, kind, response.GetEvents()[0].GetType(), m)
		require.Equal(t, write.GetRevision(), response.GetEvents()[0].GetKv().GetModRevision(), m)
	}

	lease, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(testTimeout.Seconds())})
	require.NoError(t, err, m)
	renewals, err := leases.LeaseKeepAlive(ctx)
	require.NoError(t, err, m)
	require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.GetID()}), m)
	renewed, err := renewals.Recv()
	require.NoError(t, err, m)
	require.Equal(t, lease.GetTTL(), renewed.GetTTL(), m)

	put, err := kv.Put(ctx, &pb.PutRequest{Key: key, Lease: lease.GetID()})
	require.NoError(t, err, m)
	requireEvent(mvccpb.Event_PUT, put.GetHeader())

	// A linearizable read must see the write of a voter at once.
	put, err = pb.NewKVClient(c.conns[0]).Put(ctx, &pb.PutRequest{Key: key, Value: key, IgnoreLease: true})
	require.NoError(t, err, m)
	got, err := kv.Range(ctx, &pb.RangeRequest{Key: key})
	require.NoError(t, err, m)
	require.Len(t, got.GetKvs(), 1, m)
	require.Equal(t, key, got.GetKvs()[0].GetValue(), m)
	requireEvent(mvccpb.Event_PUT, put.GetHeader())

	revoked, err := leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.GetID()})
	require.NoError(t, err, m)
	requireEvent(mvccpb.Event_DELETE, revoked.GetHeader())
}

// requireEqualData checks that all members have the acknowledged writes and equal checksums.
func (c *cluster) requireEqualData(acknowledged map[string]int64) {
	// A write that has failed may still be applied, so all members are read at one revision.
	revision := c.status(c.leader()).GetHeader().GetRevision()
	revision = slices.Max(slices.AppendSeq([]int64{revision}, maps.Values(acknowledged)))
	request := &pb.RangeRequest{
		Key: []byte("/load/"), RangeEnd: []byte("/load0"), Revision: revision, Serializable: true,
	}

	var hashes []uint32
	for i, m := range c.Members {
		c.awaitRevision(i, revision)
		var response *pb.RangeResponse
		c.retry(fmt.Sprint("read the keys of ", m), func(ctx context.Context) (err error) {
			response, err = pb.NewKVClient(c.conns[i]).Range(ctx, request)
			return err
		})

		missing := maps.Clone(acknowledged)
		for _, kv := range response.GetKvs() {
			if key := string(kv.GetKey()); key == string(kv.GetValue()) && missing[key] == kv.GetModRevision() {
				delete(missing, key)
			}
		}
		require.Empty(c.t, missing, "%s lacks acknowledged writes", m)

		hashes = append(hashes, c.hashKV(i, revision))
		require.Equal(c.t, hashes[0], hashes[i], "%s has another checksum than %s", m, c.Members[0])
	}
}

// requireShortStatus checks that "dolmen status" finds all members healthy, and says so briefly.
func (c *cluster) requireShortStatus() {
	const maxLines = 80
	dolmen, err := harness.DolmenPath()
	require.NoError(c.t, err)

	// The command shares the processors with all the members that it asks.
	args := append([]string{"status", "--endpoints=" + c.Members[0].URL(), "--command-timeout=30s"}, c.clientFlags...)
	var output []byte
	c.retry("run dolmen status", func(context.Context) error {
		if output, err = exec.CommandContext(c.t.Context(), dolmen, args...).CombinedOutput(); err != nil {
			return fmt.Errorf("%w:\n%s", err, output)
		}
		return nil
	})
	c.t.Logf("dolmen status:\n%s", output)
	require.Less(c.t, strings.Count(string(output), "\n"), maxLines)
}
