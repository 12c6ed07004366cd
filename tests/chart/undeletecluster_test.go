//go:build chart && undelete

package chart

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The API groups with widgets. One scenario deletes the definition in doomedGroup.
const lastingGroup, doomedGroup = "shops.io", "example.com"

// backupSection is the section of storePage that sets up the backup.
const backupSection = "Keep days of history"

// undeleteOptions say how a cluster differs from the usual one.
type undeleteOptions struct {
	hasTwoServers bool
	encrypted     string   // the resources; empty means secrets
	otherStore    string   // a resource that a second store keeps
	flags         []string // of kube-apiserver
}

// undeleteCluster is a whole control plane on a member with TLS, a continuous backup and a standby.
// It has a past: its key was rotated, its history compacted, and the member and kube-apiserver
// restarted.
type undeleteCluster struct {
	undeleteOptions
	// The controller manager uses the first server. The scheduler and the users use the second,
	// which may be the same.
	servers     [2]*controlPlane
	serverFlags []string
	keyFile     string    // the EncryptionConfiguration
	destroyed   *sync.Map // see simulateProvider

	members                    *harness.Cluster
	store                      *grpc.ClientConn
	storeURL, otherURL, backup string
	tlsFlags                   []string // for commands

	// restarting guards restarted, the time at which the last successful checkRestart began.
	restarting sync.Mutex
	restarted  time.Time

	// deletions has each key that was deleted. Its value is true if that happened more than once.
	deletions sync.Map

	// services numbers the addresses and node ports. If kube-apiserver chose them, one scenario
	// could get by chance what another has just released.
	services atomic.Int32

	// compacted is closed after the compaction of TestUndelete.
	compacted     chan struct{}
	markCompacted func()
}

func startUndeleteCluster(t *testing.T, o undeleteOptions) *undeleteCluster {
	c := &undeleteCluster{undeleteOptions: o, compacted: make(chan struct{})}
	c.markCompacted = sync.OnceFunc(func() { close(c.compacted) })

	// The member has the flag of the page, in a directory of the test.
	backups := t.TempDir()
	backupFlag := strings.Replace(readCommand(t, backupSection, 0)[1], "/mnt/backups/dolmen", backups, 1)
	c.backup = strings.TrimPrefix(backupFlag, "--backup-to=")
	require.Contains(t, c.backup, backups)

	files := harness.NewTLSFiles(t)
	identity := files.Authority.Issue("apiserver", nil)
	cert, key := identity.WriteFiles(files.Dir, "client")
	startStore := func(flags ...string) *harness.Cluster {
		return harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: harness.Options{
			TLS: files.Authority.ClientConfig(identity), Args: append(files.ArgsWithClients(), flags...),
		}})
	}
	c.members = startStore(backupFlag)
	c.store, c.storeURL = c.members.Members[0].Dial(), c.members.Members[0].URL()
	c.tlsFlags = []string{"--cacert=" + files.CAFile, "--cert=" + cert, "--key=" + key}

	c.keyFile = filepath.Join(files.Dir, "encryption.yaml")
	c.serverFlags = append([]string{
		"--etcd-servers=" + c.storeURL, "--etcd-cafile=" + files.CAFile, "--etcd-certfile=" + cert,
		"--etcd-keyfile=" + key, "--encryption-provider-config=" + c.keyFile,
	}, o.flags...)
	if o.otherStore != "" {
		c.otherURL = startStore().Members[0].URL()
		c.serverFlags = append(c.serverFlags, "--etcd-servers-overrides=/"+o.otherStore+"#"+c.otherURL)
	}

	c.setKeys(t, "first")
	c.servers[0] = startOnLoopback(t, files.Authority, c.serverFlags...)
	c.servers[0].must(http.MethodPost, pathOf("default", "secrets", ""), object{"metadata": object{"name": "a"}}, nil)
	c.restartMember()
	c.rotateKey(c.servers[0], "first", "second")
	c.compact(t)
	c.recordDeletions(t)
	startStore("--standby-of="+c.storeURL, "--standby-cacert="+files.CAFile, "--standby-cert="+cert,
		"--standby-key="+key)

	c.servers[1] = c.servers[0]
	if o.hasTwoServers {
		c.servers[1] = startOnLoopback(t, files.Authority, c.serverFlags...)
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

// setKeys writes the keys that a kube-apiserver has after its next start. It writes with the first.
// The keys "a" and "a/2" have the same name and different secrets.
func (c *undeleteCluster) setKeys(t *testing.T, ids ...string) {
	var keys []object
	for _, id := range ids {
		name, _, _ := strings.Cut(id, "/")
		keys = append(keys, object{"name": name, "secret": fmt.Appendf(nil, "%16s", id)})
	}
	text, err := json.Marshal(object{
		"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
		"resources": []object{{
			"resources": []string{cmp.Or(c.encrypted, "secrets")},
			"providers": []object{{"aesgcm": object{"keys": keys}}},
		}},
	})
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(c.keyFile, text, 0o600))
}

// rotateKey rotates the key as Kubernetes' manual says. The old key is gone after the next restart,
// unless other kinds than Secrets have it.
func (c *undeleteCluster) rotateKey(server *controlPlane, from, to string) {
	c.setKeys(server.t, to, from)
	server.restartAPIServer()

	var list struct{ Items []core.Secret }
	server.must(http.MethodGet, "/api/v1/secrets", nil, &list)
	for _, secret := range list.Items {
		server.must(http.MethodPut, pathOf(secret.Namespace, "secrets", secret.Name), secret, nil)
	}
	if c.encrypted == "" {
		c.setKeys(server.t, to)
	}
}

func (c *controlPlane) restartAPIServer() {
	c.apiServer.Kill()
	c.apiServer.Process = c.apiServer.start()
	c.awaitAPIServer()
}

func (c *undeleteCluster) restartMember() {
	c.members.Members[0].Stop()
	c.members.Restart(0)
}

// compact compacts the whole history.
func (c *undeleteCluster) compact(t *testing.T) {
	kv := pb.NewKVClient(c.store)
	put, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("compaction")}, grpc.WaitForReady(true))
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: put.Header.Revision, Physical: true})
	require.NoError(t, err)
}

// runScenario runs a scenario in a namespace with its name, and then checkRestart.
func (c *undeleteCluster) runScenario(t *testing.T, name string, scenario func(*shop)) {
	t.Run(name, func(t *testing.T) {
		scenario(newShop(t, c, name))
		c.checkRestart(t)
	})
}

// startScenarios runs scenarios at once, whatever -parallel says, because they mostly wait.
func (c *undeleteCluster) startScenarios(t *testing.T, scenarios map[string]func(*shop)) (wait func()) {
	var running sync.WaitGroup
	for name, scenario := range scenarios {
		running.Go(func() { c.runScenario(t, name, scenario) })
	}
	return running.Wait
}

// checkRestart checks that a kube-apiserver that starts now becomes ready, and lists every kind.
// Callers that wait together share one start.
//
// It starts a further server, so that other scenarios can go on. That equals a restart: the server
// gets the same serverFlags, and reads the same keyFile as it is now. Only its address and its keys
// for TLS and tokens differ. It is a new process, and kube-apiserver keeps no cache on disk, so it
// reads and decrypts every object from the store.
func (c *undeleteCluster) checkRestart(t *testing.T) {
	asked := time.Now()
	c.restarting.Lock()
	defer c.restarting.Unlock()
	if c.restarted.After(asked) {
		return
	}

	began := time.Now()
	server := startOnLoopback(t, c.servers[0].authority, c.serverFlags...)
	defer server.apiServer.Kill()
	await(t, "the lists of all kinds", server.listEveryKind)
	c.restarted = began
}

func (c *controlPlane) listEveryKind() error {
	var groups meta.APIGroupList
	if err := c.call(http.MethodGet, "/apis", nil, &groups); err != nil {
		return err
	}
	paths := []string{"/api/v1"}
	for _, group := range groups.Groups {
		paths = append(paths, "/apis/"+group.PreferredVersion.GroupVersion)
	}

	for _, path := range paths {
		var list meta.APIResourceList
		if err := c.call(http.MethodGet, path, nil, &list); err != nil {
			return err
		}
		for _, resource := range list.APIResources {
			if !slices.Contains(resource.Verbs, "watch") { // it is not stored
				continue
			}
			if err := c.call(http.MethodGet, path+"/"+resource.Name, nil, nil); err != nil {
				return err
			}
		}
	}
	return nil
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

// dolmenPath returns the program for the commands. UNDO_BINARY may name that of another release.
func (s *shop) dolmenPath() string {
	dolmen, err := harness.DolmenPath()
	require.NoError(s.t, err)
	return cmp.Or(os.Getenv("UNDO_BINARY"), dolmen)
}

// startDolmen starts a command of Dolmen for the cluster, and answers its questions with yes.
func (s *shop) startDolmen(args ...string) *proc.Process {
	cmd := exec.Command(s.dolmenPath(), slices.Concat(args, s.tlsFlags, []string{"--endpoints=" + s.storeURL})...)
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

// fail runs a command of Dolmen that has to exit with 1, and returns its output.
func (s *shop) fail(args ...string) string {
	s.t.Helper()
	return s.finish(s.startDolmen(args...), 1)
}

// shell runs a line with kubectl, helm and dolmen, which has to succeed. It returns the output.
func (s *shop) shell(line string) string {
	s.t.Helper()
	dir := s.t.TempDir()
	require.NoError(s.t, os.Symlink(s.dolmenPath(), filepath.Join(dir, "dolmen")))
	cmd := exec.Command("/bin/sh", "-c", line)
	cmd.WaitDelay = time.Minute // a command of a killed shell keeps the output open
	cmd.Stdin, cmd.Env = strings.NewReader("y\n"), []string{
		"HOME=" + dir, "KUBECONFIG=" + s.writeConfig(dir, s.namespace),
		"PATH=" + dir + ":" + filepath.Dir(program(s.t, kubectl)),
	}
	return s.finish(harness.StartProcess(s.t, cmd), 0)
}

// findCommands returns the commands that an output has below the first line that matches a pattern.
func (s *shop) findCommands(out, pattern string) []string {
	s.t.Helper()
	found := regexp.MustCompile(`(?:` + pattern + `).*\n((?: +(?:dolmen|kubectl|helm) .*\n)+)`).FindStringSubmatch(out)
	require.NotNil(s.t, found, "no commands follow %q", pattern)
	return strings.Split(strings.TrimSpace(found[1]), "\n")
}

// follow runs the commands that findCommands finds, and returns the output of the last.
func (s *shop) follow(out, pattern string) (last string) {
	s.t.Helper()
	for _, line := range s.findCommands(out, pattern) {
		last = s.shell(line)
	}
	return last
}

// documented returns the arguments of a command in undoPage, for this shop.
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
