//go:build kubeadm

package kubeadm

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

const (
	// These versions of Kubernetes have etcd 3.5 and 3.6. With a fixed one, kubeadm asks no server.
	with35, with36 = "v1.33.0", "v1.34.0"

	dolmenImage  = "registry.example.com/etcd:v3.7.5" // as on the page
	manifestPath = "/etc/kubernetes/manifests/etcd.yaml"
	scratch      = "/run/container" // each container mounts its own

	patience, requestTimeout = 3 * time.Minute, 5 * time.Second
)

const kubeadmConfig = `apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: %s}
nodeRegistration: {name: %s, criSocket: "unix:///run/none.sock"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %s
etcd: {local: {extraArgs: [{name: initial-cluster, value: %q}]}}
`

// imageRoot returns the directory with the files of an image. Its name is the minor version.
func imageRoot(image string) string {
	_, tag, _ := strings.Cut(image, ":")
	return "/run/images/" + strings.TrimPrefix(tag, "v")[:len("3.x")]
}

// inSite runs a test again in a site, where play gets a cluster of a version of Kubernetes.
func inSite(t *testing.T, version string, play func(*cluster)) {
	if site.IsInside() {
		play(startCluster(t, version))
		return
	}

	cmd := site.Reenter(t, "-test.run=^"+t.Name()+"$", "-test.timeout=15m")
	for variable, build := range map[string]func() (string, error){
		"DOLMEN_BINARY": harness.DolmenPath, "ETCD35_BINARY": harness.Etcd35Path, "ETCD36_BINARY": harness.Etcd36Path,
	} {
		path, err := build()
		require.NoError(t, err)
		cmd.Env = append(cmd.Env, variable+"="+path)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}

// cluster is three nodes, and a writer for each.
type cluster struct {
	t       *testing.T
	site    *site.Site
	nodes   []*node
	running sync.WaitGroup

	mu           sync.Mutex
	acknowledged map[string]int64 // keys and their revisions
}

// startCluster forms the cluster as "kubeadm init" and "kubeadm join" do: member by member, so that
// a manifest names only the earlier members.
func startCluster(t *testing.T, version string) *cluster {
	c := &cluster{t: t, site: site.New(t), acknowledged: map[string]int64{}}
	t.Cleanup(c.finish)
	c.site.Must(`mkdir -p /etc/kubernetes /var/lib/etcd /run/images/3.{5,6}/etc ` + scratch + `
		install -D "$ETCD35_BINARY" /run/images/3.5/usr/local/bin/etcd
		install -D "$ETCD36_BINARY" /run/images/3.6/usr/local/bin/etcd
		../../tools/layout.sh etcd "$DOLMEN_BINARY" ` + imageRoot(dolmenImage))

	for i := range 3 {
		n := c.addNode()
		c.configure(n, version)
		if i == 0 {
			n.must("kubeadm init phase certs etcd-ca --config kubeadm.yaml; cp -r /etc/kubernetes/pki .")
		}
		n.must(`cp -r pki /etc/kubernetes
			for name in etcd-server etcd-peer etcd-healthcheck-client apiserver-etcd-client; do
				kubeadm init phase certs $name --config kubeadm.yaml
			done
			kubeadm init phase etcd local --config kubeadm.yaml`)
		if i == 0 {
			c.running.Go(n.runKubelet)
		} else {
			c.join(n)
		}
		n.awaitReady()
	}

	c.age()
	for _, n := range c.nodes {
		c.running.Go(func() { c.write(n) })
	}
	c.requireNothingLost()
	return c
}

func (c *cluster) addNode() *node {
	n := &node{Machine: c.site.NewMachine(), t: c.t}
	n.disk = "/run/disks/" + n.Name
	c.nodes = append(c.nodes, n)

	programs := site.Quote(filepath.Join(harness.ModuleDir(), "../bin/programs/kubernetes/bin"))
	n.must(fmt.Sprintf(`for dir in /etc/kubernetes /var/lib/etcd; do
			install -d -m 700 %[1]s$dir
			mount --bind %[1]s$dir $dir
		done
		ln -s %[2]s/{kubeadm,kubectl} %[3]s/usr/local/bin/dolmen /usr/local/bin`,
		n.disk, programs, imageRoot(dolmenImage)))
	return n
}

// configure writes kubeadm.yaml for a node.
func (c *cluster) configure(n *node, version string) {
	var members []string
	for _, m := range c.nodes {
		members = append(members, m.Name+"="+m.url("2380"))
	}
	config := fmt.Sprintf(kubeadmConfig, n.Address, n.Name, version, strings.Join(members, ","))
	if n != c.nodes[0] {
		config = strings.Replace(config, "}]", "}, {name: initial-cluster-state, value: existing}]", 1)
	}
	n.must("echo " + site.Quote(config) + " >kubeadm.yaml")
}

// join adds the member of a node as a learner, starts it, and promotes it.
func (c *cluster) join(n *node) {
	var added *clientv3.MemberAddResponse
	c.nodes[0].retry(func(ctx context.Context, client *clientv3.Client) (err error) {
		added, err = client.MemberAddAsLearner(ctx, []string{n.url("2380")})
		return err
	})
	c.running.Go(n.runKubelet)
	c.nodes[0].retry(func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.MemberPromote(ctx, added.Member.ID)
		return err
	})
}

// finish waits for the kubelets and the writers. After a failure it prints what has happened.
func (c *cluster) finish() {
	c.running.Wait()
	if !c.t.Failed() {
		return
	}
	c.t.Log(c.site.Script())
	for _, n := range c.nodes {
		log := n.read("/log")
		c.t.Logf("the log of %s ends with\n%s", n.Name, log[max(0, len(log)-20_000):])
	}
}

// must runs commands on the node, which must all succeed, and returns their output.
func (n *node) must(commands string) string {
	n.t.Helper()
	job := n.Run("set -e\n" + commands)
	require.NoError(n.t, job.Wait(), "%s\n%s", commands, job.Output())
	return job.Output()
}

// block returns a block of commands of the page, by its heading and its number below that.
func block(t *testing.T, heading string, number int) string {
	page, err := os.ReadFile("../../docs/migration-kubeadm.md")
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(page), "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1)
	require.GreaterOrEqual(t, len(blocks), number, heading)
	return blocks[number-1][1]
}

// follow runs a block of the page, and returns its output.
func (n *node) follow(heading string, number int) string {
	n.t.Helper()
	return n.must(block(n.t, heading, number))
}

// awaitPod waits until the pod of the current manifest fulfills a condition, and returns its log.
func (n *node) awaitPod(what string, holds func(p *pod, log string) bool) string {
	n.t.Helper()
	require.Eventually(n.t, func() bool {
		p := n.pod.Load()
		return p != nil && p.manifest == n.read(manifestPath) && holds(p, n.read("/log")[p.logStart:])
	}, patience, poll, "%s: waiting for %s", n.Name, what)
	return n.read("/log")[n.pod.Load().logStart:]
}

func (n *node) awaitLog(text string) (log string) {
	n.t.Helper()
	return n.awaitPod(text, func(_ *pod, log string) bool { return strings.Contains(log, text) })
}

// awaitOutcome waits until the pod is ready or has failed.
func (n *node) awaitOutcome() (log string, hasFailed bool) {
	n.t.Helper()
	log = n.awaitPod("readiness or a failure", func(p *pod, _ string) bool {
		return p.isReady.Load() || p.failures.Load() > 0
	})
	return log, n.pod.Load().failures.Load() > 0
}

func (n *node) awaitReady() {
	n.t.Helper()
	_, hasFailed := n.awaitOutcome()
	require.False(n.t, hasFailed, "the pod of %s has failed", n.Name)
}

func (n *node) awaitFailure() (log string) {
	n.t.Helper()
	log, hasFailed := n.awaitOutcome()
	require.True(n.t, hasFailed, "the pod of %s is ready", n.Name)
	return log
}

func (n *node) awaitStop() {
	n.t.Helper()
	n.awaitPod("the end of the pod", func(p *pod, _ string) bool { return p.manifest == "" })
}

func (n *node) url(port string) string { return "https://" + n.Address + ":" + port }

// use calls request with a new client of the node's member, so that no backoff delays the test. The
// client has the certificate of kube-apiserver.
func (n *node) use(request func(context.Context, *clientv3.Client) error) error {
	pki := n.disk + "/etc/kubernetes/pki/"
	secure, err := transport.TLSInfo{
		CertFile: pki + "apiserver-etcd-client.crt", KeyFile: pki + "apiserver-etcd-client.key",
		TrustedCAFile: pki + "etcd/ca.crt",
	}.ClientConfig()
	if err != nil {
		return err
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{n.url("2379")}, TLS: secure, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer client.Close()

	ctx, cancel := context.WithTimeout(n.t.Context(), requestTimeout)
	defer cancel()
	return request(ctx, client)
}

// retry repeats use until it succeeds.
func (n *node) retry(request func(context.Context, *clientv3.Client) error) {
	n.t.Helper()
	require.EventuallyWithT(n.t, func(t *assert.CollectT) { assert.NoError(t, n.use(request)) }, patience, poll, n.Name)
}
