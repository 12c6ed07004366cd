package learners

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	// voters is the number of initial members. They are the first in Cluster.Members.
	voters = 3

	// electionTimeout is long, because the test demands that a busy machine causes no election.
	electionTimeout = 5 * time.Second

	// testTimeout bounds everything that must happen, and requestTimeout one attempt.
	testTimeout, requestTimeout = 2 * time.Minute, 15 * time.Second
)

// cluster has a connection to each member. Its slices have the order of Cluster.Members.
type cluster struct {
	*harness.Cluster
	t     *testing.T
	conns []*grpc.ClientConn
	ids   []uint64

	// clientFlags are the TLS flags of a tool.
	clientFlags []string
}

// startVoters starts a cluster that demands certificates from clients and from members.
func startVoters(t *testing.T) *cluster {
	// One certificate serves all purposes. It lasts long enough for "dolmen status" not to warn.
	lastsAYear := func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(1, 0, 0) }
	authority, dir := servertest.NewAuthority(t, "test authority", lastsAYear), t.TempDir()
	pair := authority.Issue("member", []string{"127.0.0.1"}, lastsAYear)
	cert, key := pair.WriteFiles(dir, "member")
	ca := servertest.WriteFile(t, dir, "ca.crt", authority.PEM())

	options := harness.ClusterOptions{PeerTLS: true, Heartbeat: *heartbeat, Election: electionTimeout}
	options.Options = harness.Options{
		TLS:     authority.ClientConfig(pair),
		Timeout: testTimeout,
		NoFsync: true, // all members share one disk, and a kill does not lose the page cache
		Args: []string{
			"--cert-file=" + cert, "--key-file=" + key, "--trusted-ca-file=" + ca, "--client-cert-auth",
			"--peer-cert-file=" + cert, "--peer-key-file=" + key, "--peer-trusted-ca-file=" + ca,
			"--peer-client-cert-auth", "--memory-budget=64MiB", fmt.Sprint("--max-learners=", *replicas+1),
		},
	}
	options.Launcher = func(i int) []string {
		// Real voters have machines of their own. Here, each would get a hundredth of the processors.
		if isReplica := i >= voters && i < voters+*replicas; isReplica {
			return []string{"nice"}
		}
		return nil
	}
	c := &cluster{
		Cluster: harness.StartCluster(t, harness.Dolmen, voters, options), t: t,
		clientFlags: []string{"--cacert=" + ca, "--cert=" + cert, "--key=" + key},
	}
	for i := range voters {
		c.connect(i)
	}
	return c
}

// connect connects to the next member, which must run, and reads its ID.
func (c *cluster) connect(i int) {
	c.conns = append(c.conns, c.Members[i].Dial())
	c.ids = append(c.ids, c.status(i).GetHeader().GetMemberId())
}

// retry repeats an attempt until it succeeds, and fails the test after testTimeout.
func (c *cluster) retry(goal string, attempt func(context.Context) error) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), testTimeout)
	defer cancel()
	for {
		attemptCtx, cancelAttempt := context.WithTimeout(c.t.Context(), requestTimeout)
		err := attempt(attemptCtx)
		cancelAttempt()
		if err == nil {
			return
		}
		if !deadline.Sleep(ctx, *heartbeat) {
			c.t.Fatalf("%s: %v", goal, err)
		}
	}
}

// status returns the status of a member that runs.
func (c *cluster) status(i int) (status *pb.StatusResponse) {
	c.t.Helper()
	c.retry(fmt.Sprint("read the status of ", c.Members[i]), func(ctx context.Context) (err error) {
		status, err = pb.NewMaintenanceClient(c.conns[i]).Status(ctx, &pb.StatusRequest{})
		return err
	})
	return status
}

// leader waits until the first voter that runs knows a leader that runs, and returns that leader.
func (c *cluster) leader() (leader int) {
	c.t.Helper()
	asked := slices.IndexFunc(c.Members, (*harness.Server).IsRunning)
	c.retry("find the leader", func(context.Context) error {
		leader = slices.Index(c.ids, c.status(asked).GetLeader())
		if leader < 0 || !c.Members[leader].IsRunning() {
			return errors.New("no running member leads")
		}
		return nil
	})
	return leader
}

// addReplicas starts read replicas at the same time, and waits until all are ready.
func (c *cluster) addReplicas(n int) {
	first := len(c.Members)
	for range n {
		c.StartNoWait(c.PrepareReplica())
	}
	for i := first; i < first+n; i++ {
		c.AwaitReady(i)
		c.connect(i)
	}
}

// addLearner adds a learner, starts it, and waits until it is ready.
func (c *cluster) addLearner() (i int) {
	i, peerURL := c.PrepareMember()

	// The request is refused until the voters have been connected for five seconds.
	c.retry("add "+peerURL, func(ctx context.Context) error {
		request := &pb.MemberAddRequest{PeerURLs: []string{peerURL}, IsLearner: true}
		_, err := pb.NewClusterClient(c.conns[0]).MemberAdd(ctx, request)
		return ignore(err, rpctypes.ErrGRPCPeerURLExist) // an earlier attempt has succeeded
	})
	c.Restart(i)
	c.connect(i)
	return i
}

// ignore returns nil for an expected error.
func ignore(err, expected error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}

// promote gives a learner a vote as soon as it has caught up.
func (c *cluster) promote(i int) {
	c.retry(fmt.Sprint("promote ", c.Members[i]), func(ctx context.Context) error {
		_, err := pb.NewClusterClient(c.conns[c.leader()]).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: c.ids[i]})
		return ignore(err, rpctypes.ErrGRPCMemberNotLearner) // an earlier attempt has succeeded
	})
}

// elect makes a voter the leader.
func (c *cluster) elect(i int) {
	c.retry(fmt.Sprint("elect ", c.Members[i]), func(ctx context.Context) error {
		request := &pb.MoveLeaderRequest{TargetID: c.ids[i]}
		_, err := pb.NewMaintenanceClient(c.conns[c.leader()]).MoveLeader(ctx, request)
		return err
	})
}

// restart starts a member that was killed.
func (c *cluster) restart(i int) {
	c.Restart(i)
	c.conns[i].ResetConnectBackoff()
}

// awaitRevision waits until a member has applied a revision, and returns its status.
func (c *cluster) awaitRevision(i int, revision int64) (status *pb.StatusResponse) {
	c.t.Helper()
	c.retry(fmt.Sprintf("wait for revision %d at %s", revision, c.Members[i]), func(context.Context) error {
		if status = c.status(i); status.GetHeader().GetRevision() < revision {
			return fmt.Errorf("its status is %v", status)
		}
		return nil
	})
	return status
}

// hashKV returns a member's checksum of the keys at a revision.
func (c *cluster) hashKV(i int, revision int64) (hash uint32) {
	c.t.Helper()
	c.retry(fmt.Sprint("read the checksum of ", c.Members[i]), func(ctx context.Context) error {
		response, err := pb.NewMaintenanceClient(c.conns[i]).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
		hash = response.GetHash()
		return err
	})
	return hash
}
