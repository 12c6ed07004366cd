//go:build chart && outages

package chart

import (
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// brokenConnection matches gRPC's errors for a call that was in flight at a member that has ended.
var brokenConnection = regexp.MustCompile(`error reading from server|connection reset by peer|broken pipe`)

// kubectlLoad runs kubectl again and again, and records the results.
type kubectlLoad struct {
	path, dir, config string
	succeeded         atomic.Int64

	mu struct {
		sync.Mutex
		failures []string
	}
}

// run creates, reads and deletes ConfigMaps until ctx ends. Each command makes many requests, so
// that some are in flight at most times.
func (l *kubectlLoad) run(ctx context.Context, t *testing.T, name string) {
	const objects = 30
	for round := 0; ctx.Err() == nil; round++ {
		var manifests strings.Builder
		for i := range objects {
			fmt.Fprintf(&manifests, `{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "%s-%d-%d"}}`,
				name, round, i)
		}

		for _, verb := range [][]string{{"create", "--validate=false"}, {"get"}, {"delete", "--wait=false"}} {
			cmd := exec.CommandContext(t.Context(), l.path, append(verb, "--filename=-", "--output=name")...)
			cmd.Stdin = strings.NewReader(manifests.String())
			cmd.Env = []string{"HOME=" + l.dir, "KUBECONFIG=" + l.config}
			out, err := cmd.CombinedOutput()
			l.record(string(out))
			if err != nil {
				break // the next commands would miss an object
			}
		}
	}
}

// record counts the lines of kubectl, one for each request.
func (l *kubectlLoad) record(output string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(output) {
		if strings.HasPrefix(line, "configmap/") {
			l.succeeded.Add(1)
		} else {
			l.mu.failures = append(l.mu.failures, line)
		}
	}
}

// TestFailover kills the leader of a real kube-apiserver's store ten times. A request of kubectl
// may fail only if its call was in flight at the killed member.
func TestFailover(t *testing.T) {
	store := harness.StartCluster(t, harness.Dolmen, 3,
		harness.ClusterOptions{Heartbeat: 100 * time.Millisecond, Election: time.Second})
	servers := "--etcd-servers=http://" + strings.Join(store.Endpoints(), ",http://")
	plane := startOnLoopback(t, servertest.NewAuthority(t, "kubernetes"), servers)

	l := &kubectlLoad{path: program(t, kubectl), dir: t.TempDir()}
	l.config = plane.writeConfig(l.dir, "default")
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	for _, name := range []string{"a", "b", "c"} {
		running.Go(func() { l.run(ctx, t, name) })
	}
	awaitRequests := func() {
		want := l.succeeded.Load() + 200
		require.Eventually(t, func() bool { return l.succeeded.Load() >= want }, time.Minute, 50*time.Millisecond)
	}

	for range 10 {
		awaitRequests()
		leader := slices.IndexFunc(store.Members, func(m *harness.Server) bool {
			status, err := pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{})
			return err == nil && status.Leader == status.Header.MemberId
		})
		require.GreaterOrEqual(t, leader, 0)
		store.Members[leader].Kill()
		awaitRequests()
		store.Restart(leader)
	}
	stop()
	running.Wait()

	t.Logf("%d requests succeeded, and %d failed: %q", l.succeeded.Load(), len(l.mu.failures), l.mu.failures)
	require.Empty(t, slices.DeleteFunc(l.mu.failures, brokenConnection.MatchString))
}
