//go:build chart && undelete

package chart

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The API groups with widgets. One scenario deletes the definition in doomedGroup.
const lastingGroup, doomedGroup = "shops.io", "example.com"

const encryption = `
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers: [{aesgcm: {keys: [{name: test, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]
`

// undeleteCluster is a whole control plane on a member with TLS and a continuous backup.
type undeleteCluster struct {
	// The controller manager uses the first server. The scheduler and the users use the second.
	servers   [2]*controlPlane
	destroyed *sync.Map // see simulateProvider

	store            *grpc.ClientConn
	storeURL, backup string
	tlsFlags         []string // for commands

	// deletions has each key that was deleted. Its value is true if that happened more than once.
	deletions sync.Map

	// services numbers the addresses and node ports. If kube-apiserver chose them, one scenario
	// could get by chance what another has just released.
	services atomic.Int32

	// compacted is closed after the only compaction.
	compacted     chan struct{}
	markCompacted func()
}

func startUndeleteCluster(t *testing.T) *undeleteCluster {
	c := &undeleteCluster{backup: "file://" + t.TempDir(), compacted: make(chan struct{})}
	c.markCompacted = sync.OnceFunc(func() { close(c.compacted) })

	files := harness.NewTLSFiles(t)
	identity := files.Authority.Issue("apiserver", nil)
	cert, key := identity.WriteFiles(files.Dir, "client")
	member := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: harness.Options{
		TLS: files.Authority.ClientConfig(identity), Args: append(files.ArgsWithClients(), "--backup-to="+c.backup),
	}}).Members[0]
	c.store, c.storeURL = member.Dial(), member.URL()
	c.tlsFlags = []string{"--cacert=" + files.CAFile, "--cert=" + cert, "--key=" + key}
	c.recordDeletions(t)

	keys := servertest.WriteFile(t, files.Dir, "encryption.yaml", []byte(encryption))
	for i := range c.servers {
		c.servers[i] = startOnLoopback(t, files.Authority, "--etcd-servers="+c.storeURL, "--etcd-cafile="+files.CAFile,
			"--etcd-certfile="+cert, "--etcd-keyfile="+key, "--encryption-provider-config="+keys)
	}

	// The definitions come first, so that the garbage collector watches widgets from its start.
	users := c.servers[1]
	for _, group := range []string{lastingGroup, doomedGroup} {
		users.defineWidgets(group)
		users.simulateOperator(group)
	}
	users.simulateNodes()
	c.destroyed = users.simulateProvider()

	// A busy machine must not cost a leader its lease, or a node its pods.
	patient := []string{"--leader-elect-lease-duration=5m", "--leader-elect-renew-deadline=4m"}
	users.startControllers("kube-scheduler", patient...)
	c.servers[0].startControllers("kube-controller-manager",
		append(patient, "--node-monitor-grace-period=5m", "--flex-volume-plugin-dir="+t.TempDir())...)
	return c
}

// watchStore returns a watch that the store has confirmed.
func (c *undeleteCluster) watchStore(ctx context.Context, t *testing.T, r *pb.WatchCreateRequest) pb.Watch_WatchClient {
	stream, err := pb.NewWatchClient(c.store).Watch(ctx)
	require.NoError(t, err)
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}))
	_, err = stream.Recv()
	require.NoError(t, err)
	return stream
}

// recordDeletions fills c.deletions until the test ends.
func (c *undeleteCluster) recordDeletions(t *testing.T) {
	stream := c.watchStore(t.Context(), t, &pb.WatchCreateRequest{
		Key: []byte("/registry/"), RangeEnd: []byte("/registry0"),
		Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT},
	})
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for response, err := stream.Recv(); err == nil; response, err = stream.Recv() {
			assert.False(t, response.Canceled, "the watch for deletions has ended")
			for _, event := range response.Events {
				_, isRepeated := c.deletions.Load(string(event.Kv.Key))
				c.deletions.Store(string(event.Kv.Key), isRepeated)
			}
		}
	})
}

// newService returns the specification of a Service whose address and node port were never used.
func (c *undeleteCluster) newService() object {
	n := c.services.Add(1)
	return object{
		"type": "NodePort", "selector": object{"app": "web"}, "clusterIP": fmt.Sprintf("10.96.%d.%d", 1+n/256, n%256),
		"ports": []object{{"port": 80, "nodePort": 30000 + n}},
	}
}

// startDolmen starts a command of Dolmen for the cluster, and answers its questions with yes.
func (s *shop) startDolmen(args ...string) *proc.Process {
	dolmen, err := harness.DolmenPath()
	require.NoError(s.t, err)
	cmd := exec.Command(dolmen, slices.Concat(args, s.tlsFlags, []string{"--endpoints=" + s.storeURL})...)
	cmd.Stdin, cmd.Env = strings.NewReader("y\n"), proc.PlainEnvironment()
	return harness.StartProcess(s.t, cmd)
}

// finish waits until a command exits with a status, and returns its output.
func (s *shop) finish(p *proc.Process, status int) string {
	s.t.Helper()
	await(s.t, p.String(), func() error { return expect(p.HasEnded(), "it still runs") })
	require.Equal(s.t, status, p.ExitStatus(), p.String())
	s.t.Logf("%s", p.Output.String())
	return p.Output.String()
}

// dolmen runs a command that has to succeed, and returns its output.
func (s *shop) dolmen(args ...string) string {
	s.t.Helper()
	return s.finish(s.startDolmen(args...), 0)
}

// documented returns the arguments of a command in storePage, for this shop.
func (s *shop) documented(section string, n int) []string {
	args := readCommand(s.t, section, n)[1:]
	for i, arg := range args {
		args[i] = strings.NewReplacer("shop", s.namespace, `"$DOLMEN_BACKUP_TO"`, s.backup).Replace(arg)
	}
	return args
}

// readKey reads a key from the store.
func (s *shop) readKey(key string) *pb.RangeResponse {
	response, err := pb.NewKVClient(s.store).Range(s.t.Context(), &pb.RangeRequest{Key: []byte(key)})
	require.NoError(s.t, err)
	return response
}

// revision returns the current revision of the store.
func (s *shop) revision() string { return fmt.Sprint(s.readKey("/").Header.Revision) }
