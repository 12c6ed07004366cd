//go:build chart

package chart

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// namelessChart is the commit of the last released chart that had only the release's name. Its
// objects are stored data.
const namelessChart = "f9246943"

// parentObjects are the templates of the parent chart. As in most charts, its service has the
// release's name.
const parentObjects = `
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name }}}
spec: {ports: [{port: 80}]}
{{- if .Values.etcd.enabled }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ .Release.Name }}-root}
stringData: {password: "open:sesame", endpoint: {{ include "dolmen.endpoint" .Subcharts.etcd | quote }}}
{{- end }}`

// writeParent writes the chart "shop" into dir, as the manual says, and returns its path.
func writeParent(t *testing.T, dir string) string {
	_, section, _ := strings.Cut(readText(t, root+gitOpsPage), "## Inside another chart")
	blocks := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(section, 2)
	require.Len(t, blocks, 2)

	dir = filepath.Join(dir, "shop")
	require.NoError(t, os.CopyFS(dir+"/charts/dolmen", os.DirFS(chartDir)))
	require.NoError(t, os.Mkdir(dir+"/templates", 0o755))
	servertest.WriteFile(t, dir, "Chart.yaml", []byte("apiVersion: v2\nname: shop\nversion: 0.1.0\n"+blocks[0][1]))
	servertest.WriteFile(t, dir, "values.yaml", []byte(blocks[1][1]))
	servertest.WriteFile(t, dir, "templates/shop.yaml", []byte(parentObjects))
	return dir
}

// TestParentNames: inside a parent, no object, secret or address has the release's name alone.
func TestParentNames(t *testing.T) {
	t.Parallel()
	parent := writeParent(t, t.TempDir())
	const all = `monitoring: {enabled: true}, tls: {keySecret: "", issuer: ca}, ` +
		`userSecret: "{{ .Release.Name }}-user", ` +
		`backup: {secret: "{{ .Release.Name }}-keys"}, standby: {caSecret: "{{ .Release.Name }}-ca"}`

	for _, test := range []struct{ release, values, want string }{
		{"blue", "", "blue-etcd"},
		{"blue", "nameOverride: meta_Store, ", "blue-meta-store"},
		{"blue", "nameOverride: store, fullnameOverride: keys, ", "keys"},
		{"blue-etcd-2", "", "blue-etcd-2-etcd"},
	} {
		output, err := renderChart(t, test.release, parent, "etcd: {"+test.values+all+"}")
		require.NoError(t, err, output)
		require.Equal(t, test.want, decodeKind[apps.StatefulSet](t, output, "StatefulSet").Name)
		require.Equal(t, "https://"+test.want+".space.svc:2379",
			decodeKind[core.Secret](t, output, "Secret").StringData["endpoint"])

		others := strings.NewReplacer(test.want, "", test.release+"-root", "", test.release+"-user", "",
			test.release+"-keys", "", test.release+"-ca", "")
		for document := range strings.SplitSeq(output, "\n---\n") {
			var o struct{ Metadata struct{ Name string } }
			require.NoError(t, yaml.Unmarshal([]byte(document), &o))
			if strings.Contains(document, "# Source: shop/charts/") {
				require.True(t, strings.HasPrefix(o.Metadata.Name, test.want), o.Metadata.Name)
				require.NotContains(t, others.Replace(document), test.release)
				require.NotContains(t, document, ".Release")
			}
		}
	}

	output, err := renderChart(t, "blue", parent, "")
	require.NoError(t, err, output)
	require.Contains(t, output, "secretName: blue-key", "the example has TLS")

	output, err = renderChart(t, "blue", parent, "etcd: {enabled: false}")
	require.NoError(t, err, output)
	require.NotContains(t, output, "shop/charts/")

	// These values are all that the chart accepted before, so an existing release may have them.
	servertest.WriteFile(t, parent, "values.yaml", []byte("etcd: {replicas: 1}"))
	output, err = renderChart(t, "blue", parent, "")
	require.NoError(t, err, output)
	require.Equal(t, "blue", decodeKind[apps.StatefulSet](t, output, "StatefulSet").Name)
}

// liveInParent enables the chart in a running parent, whose secret has the password of root. It
// runs without TLS, so that the job and the commands need that password.
func liveInParent(r *release) {
	writeParent(r.t, r.dir)
	r.run("sed -i 's/tls: .*/acceptOpenPeers: true/' shop/values.yaml")
	r.name = "shop-etcd"
	r.startClient(clientv3.Config{Username: "root", Password: "open:sesame"})
	const upgrade = "helm upgrade --install --wait shop ./shop "
	r.run(upgrade + "--set etcd.enabled=false")

	// This stands for the StatefulSet of Bitnami's subchart.
	r.run(`helm template shop ./shop --set etcd.replicas=1 --show-only charts/etcd/templates/cluster.yaml |
		sed -n '/^kind: StatefulSet/,/^---/p' | sed 's/shop-etcd-peers/shop-etcd-headless/; s/replicas: 1/replicas: 0/
		1i apiVersion: apps/v1' | kubectl create --filename -`)
	require.Contains(r.t, r.fail(upgrade+"--reset-values"), "the StatefulSet shop-etcd is from another chart")
	r.run("kubectl delete statefulset/shop-etcd")

	// The job runs before the secret exists.
	r.run(upgrade + "--reset-values")
	r.requireHealthy()
	r.awaitRecord("DOLMEN_INITIAL_CLUSTER_STATE", "existing")
	require.Contains(r.t, r.fail("dolmen ctl put a b --endpoints="+r.client.config.Endpoints[0]), "user name is empty")
	require.Contains(r.t, r.run("kubectl exec shop-etcd-0 -- dolmen ctl auth status --command-timeout=30s"), "true")

	for _, values := range []string{"etcd.enabled=true,etcd.nameOverride=store", "etcd.fullnameOverride=shop-store"} {
		require.Contains(r.t, r.fail(upgrade+"--set "+values), "set fullnameOverride=shop-etcd to keep it")
	}

	// Without a role, only the job can remove members.
	r.history = append(r.history, r.values("replicas=1"))
	r.run(upgrade + "--set etcd.replicas=1,etcd.rbac=false")
	r.requireHealthy()

	r.run("helm uninstall shop")
	r.awaitPods(0)
}

// keepNamesInParent upgrades a parent that has the chart of namelessChart below an alias.
func keepNamesInParent(r *release) {
	parent := writeParent(r.t, r.dir)
	servertest.WriteFile(r.t, parent, "values.yaml", []byte("etcd: {replicas: 1}"))
	r.run("rm shop/templates/shop.yaml; mv shop/charts/dolmen present; git -C '" + filepath.Dir(harness.ModuleDir()) +
		"' archive " + namelessChart + " deploy/helm/dolmen | tar -x --strip-components=2 -C shop/charts")
	const upgrade = "helm upgrade --install dolmen ./shop "
	r.history = append(r.history, r.values("replicas=1"))
	r.run(upgrade)
	r.requireHealthy()
	pod := r.listPods()[0].UID

	r.run("rm -r shop/charts/dolmen; mv present shop/charts/dolmen")
	for _, values := range []string{"etcd.enabled=true", "etcd.fullnameOverride=dolmen-etcd"} {
		require.Contains(r.t, r.fail(upgrade+"--set "+values), "set fullnameOverride=dolmen to keep it")
		r.run(upgrade) // from now on, the StatefulSet records its alias
	}
	r.run(upgrade + "--set etcd.enabled=true,etcd.fullnameOverride=dolmen")
	r.requireHealthy()
	require.Equal(r.t, pod, r.listPods()[0].UID, "nothing has changed, so the pod has not restarted")

	// A second alias is another cluster, and may be added.
	r.run(`echo '  - {name: dolmen, version: 1.x, alias: events}' >>shop/Chart.yaml`)
	require.Contains(r.t, r.run(upgrade+"--dry-run=server --set events.enabled=true"), "dolmen-events-peers")
}
