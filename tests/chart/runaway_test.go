//go:build chart && runaway

package chart

import (
	"encoding/json"
	"fmt"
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
	// runawayLimit replaces the limits in the rules of storePage, and runawayQuota the quota.
	runawayLimit, runawayQuota = 2 << 20, 16 << 20
	runawayObjectBytes         = 100 << 10

	limitsSection, tenantsSection = "Limit each namespace", "Several control planes"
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

// TestRunawayResources: with the documented rules, custom resources that run away do not
// stop a real kube-apiserver, and kubectl can remove them afterwards.
func TestRunawayResources(t *testing.T) {
	t.Parallel()
	c := startRunawayCluster(t)
	c.defineWidgets("objects.io")
	c.defineWidgets("updates.io")
	c.kubectl(`{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "node", "namespace": "kube-node-lease"}}`,
		"create", "--filename=-")

	// One resource runs away by new objects. It has three times the limit before the rules are set.
	const before = 3 * runawayLimit / runawayObjectBytes
	for i := range before + 1 {
		require.NoError(t, c.create("objects.io", fmt.Sprint("before-", i)))
	}
	c.setRules(documentedRules(t))
	out, err := c.tryKubectl(widget("objects.io", "refused"), "create", "--filename=-")
	require.Error(t, err)
	require.Contains(t, out, "prefix /registry/objects.io/widgets/default/ has no room for new keys within its limit of 2MiB: it has 6.")
	t.Log(out)
	c.flood(func(i int) error { return c.create("objects.io", fmt.Sprint("after-", i)) }, "no room for new keys")

	// The other one runs away by updates of one object.
	require.NoError(t, c.create("updates.io", "only"))
	c.flood(func(i int) error {
		return c.call(http.MethodPatch, widgetsPath("updates.io", "default")+"/only", object{"count": i}, nil)
	}, "prefix /registry/updates.io/widgets/default/ has more old revisions than its limit of 2MiB")

	t.Log(c.top())

	// kubectl deletes an object with a finalizer by an update, which needs a compaction now.
	out, err = c.tryKubectl("", "delete", "widgets.updates.io", "only", "--wait=false")
	require.Error(t, err)
	require.Contains(t, out, "prefix /registry/updates.io/widgets/default/ has more old revisions")
	t.Log(out)

	// The deletions make old revisions themselves, so the owner needs several compactions. They
	// come from a second kube-apiserver, because an earlier one would have disturbed the floods.
	startOnLoopback(t, c.authority, "--etcd-servers="+c.storeURL, "--etcd-compaction-interval=1s")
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

// TestRunawayNamespace: with the documented rules, a namespace that has used up its room leaves
// that of a new namespace alone.
func TestRunawayNamespace(t *testing.T) {
	t.Parallel()
	c := startRunawayCluster(t)
	c.startControllers("kube-controller-manager", "--leader-elect=false",
		"--controllers=serviceaccount,root-ca-cert-publisher")
	c.defineWidgets("objects.io")
	c.setRules(documentedRules(t))
	c.createNamespace("greedy")

	kinds := []struct{ api, kind, path, prefix string }{
		{"v1", "ConfigMap", pathOf("%s", "configmaps", ""), "configmaps"},
		{"v1", "Secret", pathOf("%s", "secrets", ""), "secrets"},
		{"v1", "Endpoints", pathOf("%s", "endpoints", ""), "services/endpoints"},
		{"objects.io/v1", "Widget", widgetsPath("objects.io", "%s"), "objects.io/widgets"},
	}
	for _, k := range kinds {
		create := func(namespace string, size int) error {
			return c.call(http.MethodPost, fmt.Sprintf(k.path, namespace), object{
				"apiVersion": k.api, "kind": k.kind,
				"metadata": object{"generateName": "a-", "annotations": object{"a": strings.Repeat("x", size)}},
			}, nil)
		}

		// Smaller and smaller objects leave no room in which a certificate would fit.
		for _, size := range []int{runawayObjectBytes, runawayObjectBytes / 20, 0} {
			var err error
			for i := 0; i < 50 && err == nil; i++ {
				err = create("greedy", size)
			}
			require.ErrorContains(t, err, "prefix /registry/"+k.prefix+"/greedy/ has no room for new keys")
		}

		namespace := "after-" + strings.ToLower(k.kind)
		c.createNamespace(namespace)
		require.NoError(t, create(namespace, runawayObjectBytes))
	}
	t.Log(c.top())

	// The rule for a whole API group takes precedence, and counts all namespaces together.
	wide := regexp.MustCompile("`(/registry/)kyverno.io(/=\\w+)`").FindStringSubmatch(readText(t, root+storePage))
	require.NotNil(t, wide)
	c.setRules(documentedRules(t) + ", " + wide[1] + "objects.io" + wide[2])
	require.ErrorContains(t, c.create("objects.io", "refused"), "prefix /registry/objects.io/ has no room")
}

// TestRunawayLeases: with the documented rules for namespaces and for tenants, large Leases do not
// fill the store.
func TestRunawayLeases(t *testing.T) {
	t.Parallel()
	c := startRunawayCluster(t)
	_, forTenants, found := strings.Cut(strings.Join(readCommand(t, tenantsSection, 0), " "), "--prefix-limits=")
	require.True(t, found)

	for _, rules := range []string{documentedRules(t), strings.Trim(forTenants, "' ")} {
		c.setRules(rules)
		var err error
		for i := 0; i < runawayQuota/runawayObjectBytes && err == nil; i++ {
			err = c.call(http.MethodPost, groupPath("coordination.k8s.io", "default", "leases"), object{
				"metadata": object{"generateName": "a-"},
				"spec":     object{"holderIdentity": strings.Repeat("x", runawayObjectBytes)},
			}, nil)
		}
		require.Regexp(t, "prefix /registry/leases/(default/)? has no room for new keys", err)
		c.must(http.MethodPost, pathOf("default", "configmaps", ""),
			object{"metadata": object{"generateName": "a-"}}, nil)
	}
}

// TestRunawayRate: the documented rate slows a flood of one kind, and spares the others.
func TestRunawayRate(t *testing.T) {
	t.Parallel()
	c := startRunawayCluster(t)
	c.defineWidgets("objects.io")
	c.must(http.MethodPost, groupPath("coordination.k8s.io", "kube-node-lease", "leases"),
		object{"metadata": object{"name": "node"}}, nil)
	rule := regexp.MustCompile("`(/registry/)kyverno.io(/=\\w+):\\d+/s`").
		FindStringSubmatch(readText(t, root+storePage))
	require.NotNil(t, rule)
	c.setRules(documentedRules(t) + ", " + rule[1] + "objects.io" + rule[2] + ":1/s") // a busy machine exceeds this too

	refused := 0
	for range 30 {
		err := c.call(http.MethodPost, widgetsPath("objects.io", "default"),
			object{"apiVersion": "objects.io/v1", "kind": "Widget", "metadata": object{"generateName": "a-"}}, nil)
		if err != nil {
			require.ErrorContains(t, err, `"code":500`)
			refused++
			c.checkOthers()
		}
	}
	require.Positive(t, refused)
}

// TestRunawayRulesPassStatus: "dolmen status" has no remark on the documented rules and quota.
func TestRunawayRulesPassStatus(t *testing.T) {
	t.Parallel()
	flags := []string{readCommand(t, limitsSection, 0)[1], "--prefix-limits=" + documentedRules(t)}
	options := harness.ClusterOptions{Options: harness.Options{Args: flags}}
	member := harness.StartCluster(t, harness.Dolmen, 1, options).Members[0]
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)

	status := harness.StartProcess(t, exec.Command(dolmen, "status", "--endpoints="+member.URL()))
	require.NoError(t, status.Wait())
	require.NotContains(t, status.Output.String(), "prefix")
}

// documentedRules returns the rules in storePage.
func documentedRules(t *testing.T) string {
	_, rules, found := strings.Cut(strings.Join(readCommand(t, limitsSection, 0), " "), "--prefix-limits=")
	require.True(t, found)
	return strings.Trim(rules, "' ")
}

func startRunawayCluster(t *testing.T) *runawayCluster {
	c := &runawayCluster{dir: t.TempDir()}
	var err error
	c.dolmen, err = harness.DolmenPath()
	require.NoError(t, err)
	address, peer := servertest.Address(t), "http://"+servertest.Address(t)
	c.storeURL = "http://" + address
	c.settings = fmt.Sprintf("data-dir: %s/data\nlisten-client-urls: %s\nadvertise-client-urls: %[2]s\n"+
		"listen-peer-urls: %s\nquota-backend-bytes: %d\n", c.dir, c.storeURL, peer, runawayQuota)
	file := servertest.WriteFile(t, c.dir, "dolmen.yaml", []byte(c.settings))
	harness.NewMember(t, "store").Launch(exec.Command(c.dolmen, "--config-file="+file))
	c.store, err = grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { c.store.Close() })

	c.controlPlane = startOnLoopback(t, servertest.NewAuthority(t, "kubernetes"),
		"--etcd-servers="+c.storeURL, "--disable-admission-plugins=ServiceAccount")
	c.config = c.writeConfig(c.dir, "default")
	return c
}

// setRules changes the configuration file, and waits until the member has counted by the rules.
// Their sizes become runawayLimit.
func (c *runawayCluster) setRules(rules string) {
	rules = regexp.MustCompile(`\d+[MG]iB`).ReplaceAllString(rules, fmt.Sprint(runawayLimit, "B"))
	require.NoError(c.t, os.WriteFile(c.dir+"/dolmen.yaml", []byte(c.settings+"prefix-limits: "+rules+"\n"), 0o600))
	await(c.t, "the rules", func() error {
		if out := c.top(); !strings.Contains(out, fmt.Sprint("rules: ", strings.Count(rules, "="))) {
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

// widget returns a large object with a finalizer, as JSON.
func widget(group, name string) string {
	return fmt.Sprintf(`{"apiVersion": "%s/v1", "kind": "Widget", "metadata": {"name": %q, "finalizers": ["%[1]s/cleanup"]}, "data": %[3]q}`,
		group, name, strings.Repeat("x", runawayObjectBytes))
}

func (c *runawayCluster) create(group, name string) error {
	return c.call(http.MethodPost, widgetsPath(group, "default"), json.RawMessage(widget(group, name)), nil)
}

// finalize does the work of a controller: it removes the finalizers of deleted objects. It returns
// an error if objects remain.
func (c *runawayCluster) finalize(group string) (remaining error) {
	var list struct {
		Items []struct {
			Metadata struct{ Name, DeletionTimestamp string }
		}
	}
	require.NoError(c.t, c.call(http.MethodGet, widgetsPath(group, "default"), nil, &list))
	for _, item := range list.Items {
		if item.Metadata.DeletionTimestamp == "" {
			remaining = fmt.Errorf("%s is not deleted", item.Metadata.Name)
		} else if err := c.call(http.MethodPatch, widgetsPath(group, "default")+"/"+item.Metadata.Name,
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
