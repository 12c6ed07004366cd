//go:build chart && runaway

package chart

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	// runawayLimit replaces the limit in the rules of docs/prefixes.md, and runawayQuota the quota.
	runawayLimit, runawayQuota = 2 << 20, 16 << 20
	runawayObjectBytes         = 100 << 10
)

// runawayCluster is a kube-apiserver on a member with a configuration file.
type runawayCluster struct {
	*controlPlane
	store      *grpc.ClientConn
	heartbeats int

	// dir has all files. settings is the configuration of the member without rules, and config the
	// path of kubectl's.
	dir, settings, config, dolmen, storeURL string
}

// TestRunawayResources: with the rules of docs/prefixes.md, custom resources that run away do not
// stop a real kube-apiserver, and kubectl can remove them afterwards.
func TestRunawayResources(t *testing.T) {
	t.Parallel()
	c := startRunawayCluster(t)
	c.defineResource("objects.io")
	c.defineResource("updates.io")
	c.kubectl(`{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "node", "namespace": "kube-node-lease"}}`,
		"create", "--filename=-")

	// One resource runs away by new objects. It has three times the limit before the rules are set.
	const before = 3 * runawayLimit / runawayObjectBytes
	for i := range before + 1 {
		require.NoError(t, c.create("objects.io", fmt.Sprint("before-", i)))
	}
	c.setRules(strings.ReplaceAll(documentedRules(t), "1GiB", fmt.Sprint(runawayLimit, "B")))
	out, err := c.tryKubectl(widget("objects.io", "refused"), "create", "--filename=-")
	require.Error(t, err)
	require.Contains(t, out, "prefix /registry/objects.io/ has no room for new keys within its limit of 2MiB: it has 6.")
	t.Log(out)
	c.flood(func(i int) error { return c.create("objects.io", fmt.Sprint("after-", i)) }, "no room for new keys")

	// The other one runs away by updates of one object.
	require.NoError(t, c.create("updates.io", "only"))
	c.flood(func(i int) error {
		return c.call(http.MethodPatch, widgetsPath("updates.io")+"/only", object{"count": i}, nil)
	}, "prefix /registry/updates.io/ has more old revisions than its limit of 2MiB")

	t.Log(c.top())

	// kubectl deletes an object with a finalizer by an update, which needs a compaction now.
	out, err = c.tryKubectl("", "delete", "widgets.updates.io", "only", "--wait=false")
	require.Error(t, err)
	require.Contains(t, out, "prefix /registry/updates.io/ has more old revisions")
	t.Log(out)

	// The deletions make old revisions themselves, so the owner needs several compactions. They
	// come from a second kube-apiserver, because an earlier one would have disturbed the floods.
	c.startAPIServer(servertest.Address(t), time.Second)
	for _, group := range []string{"updates.io", "objects.io"} {
		resource := "widgets." + group
		await(t, "the removal of "+resource, func() error {
			if out, err := c.tryKubectl("", "delete", resource, "--all", "--wait=false"); err != nil {
				require.Contains(t, out, "old revisions")
			}
			return c.finalize(group)
		})
		require.Empty(t, c.kubectl("", "get", resource, "--output=name"))
	}
	await(t, "room for a new object", func() error { return c.create("objects.io", "again") })
	c.checkOthers()
}

// documentedRules returns the rules for Kubernetes in docs/prefixes.md.
func documentedRules(t *testing.T) string {
	found := regexp.MustCompile(`--prefix-limits='(/registry/[^']*)'`).FindStringSubmatch(readText(t, root+"docs/prefixes.md"))
	require.NotNil(t, found)
	return strings.Join(strings.Fields(found[1]), " ")
}

func startRunawayCluster(t *testing.T) *runawayCluster {
	c, apiAddress := &runawayCluster{dir: t.TempDir()}, servertest.Address(t)
	c.controlPlane = newControlPlane(t, servertest.NewAuthority(t, "kubernetes"), "https://"+apiAddress)

	var err error
	c.dolmen, err = harness.DolmenPath()
	require.NoError(t, err)
	address, peer := servertest.Address(t), "http://"+servertest.Address(t)
	c.storeURL = "http://" + address
	c.settings = fmt.Sprintf("data-dir: %s/data\nlisten-client-urls: %s\nadvertise-client-urls: %[2]s\n"+
		"listen-peer-urls: %s\nquota-backend-bytes: %d\n", c.dir, c.storeURL, peer, runawayQuota)
	c.start(c.dolmen, "--config-file="+servertest.WriteFile(t, c.dir, "dolmen.yaml", []byte(c.settings)))
	c.store, err = grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { c.store.Close() })

	c.startAPIServer(apiAddress, 0)
	await(t, "kube-apiserver", func() error { return c.call(http.MethodGet, "/readyz", nil, nil) })
	await(t, "namespaces", func() error {
		return c.call(http.MethodGet, "/api/v1/namespaces/kube-node-lease", nil, nil)
	})
	c.config = c.writeConfig(c.dir, "default")
	return c
}

// startAPIServer starts a kube-apiserver that compacts at an interval, or never if that is 0.
func (c *runawayCluster) startAPIServer(address string, compaction time.Duration) {
	host, port, err := net.SplitHostPort(address)
	require.NoError(c.t, err)
	dir := c.t.TempDir()
	cert, key := c.authority.Issue("server", []string{host}).WriteFiles(dir, "server")
	tokens := servertest.WriteFile(c.t, dir, "tokens", []byte(adminToken+",admin,1,system:masters\n"))

	c.start(program(c.t, "kubernetes/bin/kube-apiserver"), "--etcd-servers="+c.storeURL,
		"--etcd-compaction-interval="+compaction.String(), "--bind-address="+host, "--secure-port="+port,
		"--advertise-address="+hostAddress, "--tls-cert-file="+cert, "--tls-private-key-file="+key,
		"--token-auth-file="+tokens, "--service-account-issuer="+c.url, "--service-account-key-file="+cert,
		"--service-account-signing-key-file="+key, "--service-cluster-ip-range=10.96.0.0/16",
		"--disable-admission-plugins=ServiceAccount", "--enable-priority-and-fairness=false")
}

// setRules changes the configuration file, and waits until the member has counted by the rules.
func (c *runawayCluster) setRules(rules string) {
	require.NoError(c.t, os.WriteFile(c.dir+"/dolmen.yaml", []byte(c.settings+"prefix-limits: "+rules+"\n"), 0o600))
	await(c.t, "the rules", func() error {
		if out := c.top(); !strings.Contains(out, "unlimited") {
			return fmt.Errorf("dolmen top prints:\n%s", out)
		}
		return nil
	})
}

// top returns the output of "dolmen top --prefixes".
func (c *runawayCluster) top() string {
	top := exec.CommandContext(c.t.Context(), c.dolmen, "top", "--prefixes", "--endpoints="+c.storeURL)
	out, err := top.CombinedOutput()
	require.NoError(c.t, err, "%s", out)
	return string(out)
}

func (c *runawayCluster) tryKubectl(input string, args ...string) (string, error) {
	cmd := exec.CommandContext(c.t.Context(), program(c.t, kubectl), args...)
	cmd.Stdin, cmd.Env = strings.NewReader(input), []string{"HOME=" + c.dir, "KUBECONFIG=" + c.config}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (c *runawayCluster) kubectl(input string, args ...string) string {
	out, err := c.tryKubectl(input, args...)
	require.NoError(c.t, err, out)
	return out
}

// defineResource defines the kind Widget in an API group.
func (c *runawayCluster) defineResource(group string) {
	c.kubectl(fmt.Sprintf(`
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.%s}
spec:
  group: %[1]s
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
`, group), "create", "--filename=-")
	await(c.t, group, func() error { return c.call(http.MethodGet, widgetsPath(group), nil, nil) })
}

func widgetsPath(group string) string { return "/apis/" + group + "/v1/namespaces/default/widgets" }

// widget returns a large object with a finalizer, as JSON.
func widget(group, name string) string {
	return fmt.Sprintf(`{"apiVersion": "%s/v1", "kind": "Widget", "metadata": {"name": %q, "finalizers": ["%[1]s/cleanup"]}, "data": %[3]q}`,
		group, name, strings.Repeat("x", runawayObjectBytes))
}

func (c *runawayCluster) create(group, name string) error {
	return c.call(http.MethodPost, widgetsPath(group), json.RawMessage(widget(group, name)), nil)
}

// finalize does the work of a controller: it removes the finalizers of deleted objects. It returns
// an error if objects remain.
func (c *runawayCluster) finalize(group string) (remaining error) {
	var list struct {
		Items []struct {
			Metadata struct{ Name, DeletionTimestamp string }
		}
	}
	require.NoError(c.t, c.call(http.MethodGet, widgetsPath(group), nil, &list))
	for _, item := range list.Items {
		if item.Metadata.DeletionTimestamp == "" {
			remaining = fmt.Errorf("%s is not deleted", item.Metadata.Name)
		} else if err := c.call(http.MethodPatch, widgetsPath(group)+"/"+item.Metadata.Name,
			object{"metadata": object{"finalizers": nil}}, nil); err != nil {
			return err
		}
	}
	return remaining
}

// flood tries to write more than the quota. Most writes must be refused with a text, and other
// resources must not notice.
func (c *runawayCluster) flood(write func(i int) error, refusal string) {
	const attempts = runawayQuota/runawayObjectBytes + 10
	refused := 0
	for i := range attempts {
		if err := write(i); err != nil {
			require.ErrorContains(c.t, err, refusal)
			refused++
		}
		if i%50 == 0 {
			c.checkOthers()
		}
	}
	require.GreaterOrEqual(c.t, refused, attempts-runawayLimit/runawayObjectBytes-2)
	c.checkOthers()
}

// checkOthers renews the lease of a node, creates a pod and a config map, and looks for alarms.
func (c *runawayCluster) checkOthers() {
	c.heartbeats++
	name := object{"name": fmt.Sprint("other-", c.heartbeats)}
	require.NoError(c.t, c.call(http.MethodPatch, "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node",
		object{"spec": object{"renewTime": time.Now().UTC().Format("2006-01-02T15:04:05.000000Z")}}, nil))
	require.NoError(c.t, c.call(http.MethodPost, pathOf("default", "pods", ""),
		object{"metadata": name, "spec": object{"containers": []object{{"name": "a", "image": "a"}}}}, nil))
	require.NoError(c.t, c.call(http.MethodPost, pathOf("default", "configmaps", ""), object{"metadata": name}, nil))

	alarms, err := pb.NewMaintenanceClient(c.store).Alarm(c.t.Context(), &pb.AlarmRequest{})
	require.NoError(c.t, err)
	require.Empty(c.t, alarms.GetAlarms())
}
