package robustness

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// putsOfEachSize sends bursts of puts to the leader, a follower and a proxy. All of them survive,
// and serve a quiet client meanwhile.
func putsOfEachSize(t *testing.T) {
	launchers := [][]string{limitMemory(t, memoryLimit), limitMemory(t, memoryLimit), limitMemory(t, memoryLimit)}
	cluster := harness.StartCluster(t, harness.Dolmen, len(launchers), harness.ClusterOptions{
		Options:   harness.Options{NoFsync: true},
		Heartbeat: 100 * time.Millisecond, Election: 3 * time.Second,
		Launcher: func(i int) []string { return launchers[i] },
	})
	targets := map[string]string{}
	for _, m := range cluster.Members {
		status, err := pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{})
		require.NoError(t, err)
		role := "follower"
		if status.Leader == status.Header.MemberId {
			role = "leader"
		}
		targets[role] = m.Endpoint()
		defer requireSurvival(t, m)
	}

	program, err := harness.DolmenPath()
	require.NoError(t, err)
	targets["proxy"] = servertest.Address(t)
	command := append(limitMemory(t, memoryLimit), program, "grpc-proxy", "start",
		"--listen-addr="+targets["proxy"], "--endpoints="+targets["follower"])
	proxy := harness.StartProcess(t, exec.Command(command[0], command[1:]...))
	defer proxy.Kill()
	_, err = proxy.AwaitText(time.Minute, "started gRPC proxy")
	require.NoError(t, err)

	for _, kb := range []int{1, 15, 33, 60, 70, 1000} {
		for name, address := range targets {
			t.Run(fmt.Sprintf("%d KB/%s", kb, name), func(t *testing.T) {
				sendBurst(t, address, kb*1000, min(memoryLimit/(kb*1000), 50_000))
			})
		}
	}
	require.False(t, proxy.HasEnded(), "the proxy has died")
	t.Logf("proxy: peak %d MiB", peakMiB(t, proxy.Pid()))
}

// sendBurst sends puts at once over 50 connections, beside a quiet client whose puts must succeed.
func sendBurst(t *testing.T, address string, size, count int) {
	conns := make([]*grpc.ClientConn, 1+50)
	for i := range conns {
		conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
		require.NoError(t, err)
		defer conn.Close()
		conns[i] = conn
	}
	quiet, busy := conns[0], conns[1:]

	// The lease does not exist, so a put goes all the way through the log, and fills no quota.
	encode := func(size int) []byte {
		message, err := proto.Marshal(&pb.PutRequest{Key: []byte("k"), Value: randomBytes(size), Lease: 1})
		require.NoError(t, err)
		return message
	}
	put := func(conn *grpc.ClientConn, message []byte) error {
		err := conn.Invoke(t.Context(), pb.KV_Put_FullMethodName, message, nil, harness.SendEncoded())
		if errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) {
			return nil
		}
		return err
	}

	var senders sync.WaitGroup
	var failed atomic.Int64
	message := encode(size)
	for i := range count {
		senders.Go(func() {
			if put(busy[i%len(busy)], message) != nil {
				failed.Add(1)
			}
		})
	}
	sending, endSending := context.WithCancel(t.Context())
	go func() {
		senders.Wait()
		endSending()
	}()

	var slowest time.Duration
	for ok := true; ok; ok = deadline.Sleep(sending, 50*time.Millisecond) {
		for _, size := range []int{100, 100_000} {
			begun := time.Now()
			require.NoError(t, put(quiet, encode(size)), "the quiet client's put of %d bytes", size)
			slowest = max(slowest, time.Since(begun))
		}
	}
	t.Logf("%d of %d puts failed; the quiet client waited at most %v", failed.Load(), count, slowest)
}
