//go:build chart && undelete

package chart

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// TestUndeleteMishaps has the accidents next to a plainly deleted namespace. The scenarios do what
// the command advises. Custom resources are stored in CBOR.
func TestUndeleteMishaps(t *testing.T) {
	c := startUndeleteCluster(t, undeleteOptions{flags: []string{"--feature-gates=CBORServingAndStorage=true"}})
	c.startScenarios(t, map[string]func(*shop){
		"claim-in-use": undoClaimInUse, "claim-replaced": undoReplacedClaim, "two-lives": undoTwoLives,
		"jobs": undoJobs, "uninstall": undoUninstall, "directory": undoDirectory, "changed": undoChange,
		"too-late": undoWithoutDeletion, "pod-range": undoNode,
	})()

	// Each of these would disturb the others.
	c.runScenario(t, "api-service", undoAPIService)
	c.runScenario(t, "days-later", undoFromBackup)
	c.runScenario(t, "old-version", undoOldVersion)
	c.runScenario(t, "old-key", undoOldKey)
	c.runScenario(t, "only-secret", undoOnlySecret)
}

// TestUndeleteReusedKeyName gives the name of the encryption key a new secret, in several ways.
// Each scenario begins with the key that the previous one has left.
func TestUndeleteReusedKeyName(t *testing.T) {
	c := startUndeleteCluster(t, undeleteOptions{})
	c.runScenario(t, "rotated-back", undoAfterRotationBack)
	c.runScenario(t, "in-place", undoAfterNewSecret)
	c.runScenario(t, "mid-rotation", undoInRotation)
}

// TestUndeleteReloadedKey: kube-apiserver loads a new secret under the old name without a restart.
func TestUndeleteReloadedKey(t *testing.T) {
	c := startUndeleteCluster(t, undeleteOptions{flags: []string{"--encryption-provider-config-automatic-reload"}})
	c.runScenario(t, "reloaded", undoAfterReload)
}

// TestUndeleteEncrypted encrypts all kinds, and keeps ConfigMaps in another store.
func TestUndeleteEncrypted(t *testing.T) {
	c := startUndeleteCluster(t, undeleteOptions{encrypted: "*.*", otherStore: "configmaps"})
	c.startScenarios(t, map[string]func(*shop){
		"gone":        func(s *shop) { undoEncrypted(s, true) },
		"terminating": func(s *shop) { undoEncrypted(s, false) },
		"other-store": undoInOtherStore,
	})()
}

// shopChart has a database, and with the value global also objects without a namespace.
const shopChart = `
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {color: {{ .Values.color }} } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: a, image: a}]}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: {{ .Values.class }}, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
{{ if .Values.global }}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: {{ .Release.Namespace }} } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ .Release.Namespace }} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }} }
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: {{ .Release.Namespace }} }
spec: {controller: a.io/a}
{{ end }}`

// install installs or upgrades shopChart as the release app, and waits for its pod.
func (s *shop) install(values string) {
	dir := s.t.TempDir()
	require.NoError(s.t, os.Mkdir(filepath.Join(dir, "templates"), 0o700))
	servertest.WriteFile(s.t, dir, "Chart.yaml", []byte("{apiVersion: v2, name: shop, version: 1.0.0}"))
	servertest.WriteFile(s.t, dir, "templates/all.yaml", []byte(shopChart))
	s.shell("helm upgrade --install app " + dir + " --set " + values)
	s.pods = 1
	s.record()
}

// requireObjects checks that the recorded objects are back, and that the workloads run.
func (s *shop) requireObjects() {
	await(s.t, "the workloads", s.checkReady)
	require.Equal(s.t, s.expected, s.readObjects())
}

func (s *shop) awaitVolume(want core.PersistentVolume) {
	await(s.t, "the old volume", func() error {
		var claim core.PersistentVolumeClaim
		err := s.call(http.MethodGet, s.path(dataClaim), nil, &claim)
		return expect(err == nil && claim.Spec.VolumeName == want.Name,
			"the claim has %q: %v", claim.Spec.VolumeName, err)
	})
	await(s.t, "the workloads", s.checkReady)
	s.requireVolume(want)
}

// undoClaimInUse: the deletion of a claim that only waits for its pod is cancelled, also while a
// second pod waits for the scheduler because of it.
func undoClaimInUse(s *shop) {
	s.addDatabase("delete")
	s.record()
	volume := s.volume()
	s.shell("kubectl delete pvc/data-db-0 pv/" + volume.Name + " --wait=false")

	spec := podSpec()
	spec["volumes"] = []object{{"name": "a", "persistentVolumeClaim": object{"claimName": "data-db-0"}}}
	s.add("pods/reader", object{"spec": spec})
	s.pods++

	require.Contains(s.t, s.dolmen("undo", "--object", "pvc/data-db-0", "-n", s.namespace), "Restored 2 objects")
	await(s.t, "the second pod", s.checkReady)
	s.shell("kubectl delete pod reader db-0 --wait=false") // kubectl could wait for the next db-0
	s.pods--
	s.requireObjects()
	s.requireVolume(volume)
	s.dolmen("undo", "--object", "pvc/data-db-0", "-n", s.namespace) // nothing is left to do
}

// undoReplacedClaim: the pod has restarted, and the StatefulSet has made a new claim.
func undoReplacedClaim(s *shop) {
	s.addDatabase("retain")
	s.record()
	volume := s.volume()
	s.shell("kubectl delete pvc data-db-0 --wait=false && kubectl delete pod db-0 --wait=false")
	s.record()
	require.NotEqual(s.t, volume.UID, s.volume().UID)

	out := s.fail("undo", "--object", "pvc/data-db-0", "-n", s.namespace)
	require.NotContains(s.t, out, "Restored")
	s.follow(out, "attach its old volume "+volume.Name)
	s.awaitVolume(volume)
}

// undoTwoLives: GitOps has created the namespace again, and installed the chart with other values.
func undoTwoLives(s *shop) {
	s.install("color=green,class=retain")
	s.install("color=red,class=retain")
	volume, expected := s.volume(), s.expected
	s.remove(s.path(""))
	s.createNamespace(s.namespace)
	s.install("color=blue,class=delete")
	newVolume := s.volume()

	out := s.fail(s.undoNamespace()...)
	require.Equal(s.t, s.expected, s.readObjects(), "the undo has written into the new namespace")
	require.Regexp(s.t, "PersistentVolumeClaim two-lives/data-db-0.*StatefulSet two-lives/db: new, and destroyed", out)
	s.follow(out, "destroys the data in its volume "+newVolume.Name)
	s.follow(out, "pause GitOps")

	s.expected = expected
	s.requireObjects()
	s.requireVolume(volume)
	require.Contains(s.t, s.shell("helm get values app"), "color: red")
	require.Equal(s.t, 1, strings.Count(s.shell("helm history app"), "deployed"))
	_, isDestroyed := s.destroyed.Load(newVolume.Spec.CSI.VolumeHandle)
	require.False(s.t, isDestroyed)
}

// undoJobs goes back to a time at which Jobs still ran, and a RoleBinding was not yet revoked.
func undoJobs(s *shop) {
	newJob := func() object {
		spec := podSpec()
		spec["restartPolicy"] = "Never"
		return object{"backoffLimit": 0, "template": object{"spec": spec}}
	}
	expiring := newJob()
	expiring["ttlSecondsAfterFinished"] = 0
	for name, spec := range map[string]object{"migration": newJob(), "long": newJob(), "expiring": expiring} {
		s.add("jobs/"+name, object{"spec": spec})
	}
	s.add("cronjobs/report", object{"spec": object{"schedule": "0 0 29 2 *", "jobTemplate": object{"spec": newJob()}}})
	s.shell("kubectl create rolebinding intern --clusterrole=admin --user=intern")
	s.pods = 3
	s.record()
	before := s.revision()

	for _, p := range itemsOf[core.Pod](s, "pods") {
		if !strings.HasPrefix(p.Name, "long") {
			s.must(http.MethodPatch, s.path("pods/"+p.Name+"/status"),
				object{"status": object{"phase": "Succeeded"}}, nil)
		}
	}
	s.shell("kubectl wait --for=condition=Complete job/migration --timeout=3m")
	s.awaitGone(s.path("jobs/expiring"))
	s.remove(s.path("rolebindings/intern"))
	s.remove(s.path(""))

	out := s.dolmen("undo", "-n", s.namespace, "--to", before, "--dry-run")
	require.Regexp(s.t, "another time than the rest:\n  RoleBinding jobs/intern: deleted at", out)
	require.Regexp(s.t, "Job jobs/long: .*starts anew", out)
	require.Regexp(s.t, "CronJob jobs/report: .*missed", out)
	require.Regexp(s.t, "Job jobs/expiring: .*time to live", out)
	s.follow(out, "leaves out what was deleted at another time")

	s.pods = 1
	await(s.t, "the pod of the long Job", s.checkReady)
	require.Contains(s.t, itemsOf[core.Pod](s, "pods")[0].Name, "long")
	s.shell("kubectl wait --for=condition=Complete job/migration --timeout=0")
	require.Empty(s.t, itemsOf[essence](s, "rolebindings"))
}

// undoUninstall: the undo of a namespace's part of a release names the rest.
func undoUninstall(s *shop) {
	s.install("color=red,class=retain,global=true")
	before := s.revision()
	s.shell("helm uninstall app")
	s.awaitGone(s.path("pods/db-0"))

	out := s.dolmen("undo", "-n", s.namespace, "--to", before)
	for _, kind := range []string{"ClusterRole", "ClusterRoleBinding", "IngressClass"} {
		s.follow(out, kind+" uninstall: deleted in the same seconds")
		s.shell("kubectl get " + kind + " uninstall")
	}
	s.requireObjects()
}

// undoDirectory: kubectl deletes the files that sort before namespace.yaml first.
func undoDirectory(s *shop) {
	dir := s.t.TempDir()
	for file, text := range map[string]string{
		"config.yaml":    "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}",
		"namespace.yaml": "{apiVersion: v1, kind: Namespace, metadata: {name: directory}}",
		"secret.yaml":    "{apiVersion: v1, kind: Secret, metadata: {name: password}}",
	} {
		servertest.WriteFile(s.t, dir, file, []byte(text))
	}
	s.shell("kubectl apply -f " + dir)
	s.record()
	s.shell("kubectl delete -f " + dir)

	s.follow(s.dolmen(s.undoNamespace()...), "ConfigMap directory/settings: deleted earlier")
	s.requireObjects()
}

// undoChange: after a bad apply, the undo overwrites nothing, and leads to the command that does.
func undoChange(s *shop) {
	s.add("configmaps/settings", object{"data": object{"color": "red"}})
	s.record()
	before := s.revision()
	s.must(http.MethodPatch, s.path("configmaps/settings"), object{"data": object{"color": "blue"}}, nil)

	undo := []string{"undo", "--object", "cm/settings", "-n", s.namespace}
	out := s.fail(append(undo, "--to", before)...)
	require.Contains(s.t, out, "differs")
	require.Contains(s.t, s.shell("kubectl get cm settings -o yaml"), "blue")
	s.findCommands(s.fail(undo...), "has been changed")

	s.follow(out, "rewinds it")
	s.requireObjects()
	s.dolmen(append(undo, "--to", before)...)
}

// undoWithoutDeletion: after "helm uninstall", each first guess of the user leads to the command.
func undoWithoutDeletion(s *shop) {
	s.install("color=green,class=retain")
	s.install("color=red,class=retain")
	s.shell("helm uninstall app")
	s.awaitGone(s.path("pods/db-0"))

	const deleted = "StatefulSet too-late/db.*: deleted at 20"
	out := s.fail(s.undoNamespace()...)
	require.Regexp(s.t, `reaches back to revision \d+ \(20`, out)
	require.Contains(s.t, out, "--backup="+s.backup)
	require.Contains(s.t, s.fail("undo", "-n", "too-ltae"), "Did you mean Namespace too-late?")
	s.findCommands(s.fail("undo", "-n", s.namespace, "--to", "1h"), deleted)

	s.follow(out, deleted)
	s.requireObjects()
	require.Contains(s.t, s.shell("helm status app"), "STATUS: deployed")
}

// undoNode: another node has the pod CIDR by now.
func undoNode(s *shop) {
	add := func(name string) {
		s.must(http.MethodPost, "/api/v1/nodes",
			object{"metadata": object{"name": name}, "spec": object{"podCIDR": "10.245.0.0/24"}}, nil)
	}
	add("old")
	s.remove("/api/v1/nodes/old")
	add("heir")

	require.Contains(s.t, s.dolmen("undo", "--object", "node/old"), "10.245.0.0/24 (Node heir)")
	var node core.Node
	s.must(http.MethodGet, "/api/v1/nodes/old", nil, &node)
	require.Empty(s.t, node.Spec.PodCIDRs)
}

// undoAPIService: the namespace has the Service of an aggregated API, without which Kubernetes
// cannot finish its deletion.
func undoAPIService(s *shop) {
	const name, version = "v1.metrics.example.com", "metrics.example.com/v1"
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/apis/"+version {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(object{
			"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version,
			"resources": []object{{"name": "loads", "kind": "Load", "verbs": []string{"get"}}},
		})
	}))
	s.t.Cleanup(server.Close)
	address := server.Listener.Addr().(*net.TCPAddr)

	s.add("services/adapter", object{"spec": object{"type": "ExternalName", "externalName": address.IP.String()}})
	s.add("deployments/adapter", object{"spec": s.newWorkload("adapter", 1)})
	const servicesPath = "/apis/apiregistration.k8s.io/v1/apiservices"
	s.must(http.MethodPost, servicesPath, object{"metadata": object{"name": name}, "spec": object{
		"group": "metrics.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 100,
		"insecureSkipTLSVerify": true,
		"service":               object{"namespace": s.namespace, "name": "adapter", "port": address.Port},
	}}, nil)
	defer s.remove(servicesPath + "/" + name)
	const awaitAPI = "kubectl wait --for=condition=Available --timeout=3m apiservice/" + name
	s.shell(awaitAPI)
	s.record()

	// The Service goes at once, so that the controller cannot finish before it notices that.
	s.must(http.MethodDelete, s.path(""), nil, nil)
	s.must(http.MethodDelete, s.path("services/adapter"), nil, nil)
	s.shell("kubectl wait --for=condition=NamespaceDeletionDiscoveryFailure --timeout=3m namespace/" + s.namespace)

	require.Contains(s.t, s.dolmen(s.undoNamespace()...), "APIService")
	s.shell(awaitAPI)
	s.requireWhole()
}

// undoFromBackup: with the set-up of the page, deletions outlast compactions and a restart.
func undoFromBackup(s *shop) {
	s.install("color=red,class=retain")
	volume := s.volume()
	other := newShop(s.t, s.undeleteCluster, "days-later-release")
	other.install("color=red,class=retain")
	other.shell("helm uninstall app")
	s.remove(s.path(""))
	s.compact(s.t)
	s.restartMember()
	s.compact(s.t)
	deadline.Sleep(s.t.Context(), 5*time.Second) // the member archives within seconds

	s.follow(s.fail(s.undoNamespace()...), "backup may have it")
	s.requireObjects()
	s.requireVolume(volume)

	out := other.fail(other.documented(namespaceSection, 1)...)
	other.follow(out, "StatefulSet days-later-release/db.*: deleted at")
	other.requireObjects()
	require.Contains(s.t, other.shell("helm status app"), "STATUS: deployed")
}

// undoOldVersion: the definition has lost the version of a deleted instance.
func undoOldVersion(s *shop) {
	const definition = definitionsPath + "/widgets.versions.io"
	setVersions := func(names ...string) {
		var versions []object
		for i, name := range names {
			versions = append(versions, object{"name": name, "served": true, "storage": i == 0, "schema": object{
				"openAPIV3Schema": object{"type": "object", "x-kubernetes-preserve-unknown-fields": true},
			}})
		}
		s.must(http.MethodPatch, definition, object{"spec": object{"versions": versions}}, nil)
	}
	s.group = "versions.io"
	s.defineWidgets(s.group)
	s.must(http.MethodPost, s.path("widgets"),
		object{"apiVersion": s.group + "/v1", "kind": "Widget", "metadata": object{"name": "a"}, "size": 1.5}, nil)
	stored := s.readKey("/registry/versions.io/widgets/old-version/a").Kvs[0].Value
	require.Equal(s.t, "\xd9\xd9\xf7", string(stored[:3]), "it is not CBOR")
	s.remove(s.path(""))
	setVersions("v2", "v1")
	s.must(http.MethodPatch, definition+"/status", object{"status": object{"storedVersions": []string{"v2"}}}, nil)
	setVersions("v2")

	out := s.fail(s.undoNamespace()...)
	require.Regexp(s.t, "old-version/a: .*no longer has the version v1", out)
	require.NotContains(s.t, out, "encrypted")
	s.checkRestart(s.t)

	setVersions("v2", "v1")
	s.follow(out, "add the version v1")
	require.Contains(s.t, s.shell("kubectl get widgets.versions.io a -o yaml"), "size: 1.5")
}

// undoOldKey: the key was rotated after the deletion.
func undoOldKey(s *shop) {
	s.add("secrets/password", object{"stringData": object{"password": "sesame"}})
	s.record()
	s.remove(s.path(""))
	s.rotateKey(s.controlPlane, "second", "third")
	s.restartAPIServer()
	listSecrets := func() error { return s.call(http.MethodGet, "/api/v1/secrets", nil, nil) }

	out := s.fail(s.undoNamespace()...)
	require.Regexp(s.t, "Secret old-key/password: .*key aesgcm:v1:second", out)
	require.NoError(s.t, listSecrets())

	// The user overrules the check too early, and takes that back.
	overruled := s.follow(out, "EncryptionConfiguration")
	require.ErrorContains(s.t, s.call(http.MethodGet, s.path("secrets/password"), nil, nil), "no matching")
	s.follow(overruled, "this takes it back")
	await(s.t, "the list of Secrets", listSecrets)

	s.setKeys(s.t, "third", "second")
	s.restartAPIServer()
	s.follow(out, "EncryptionConfiguration")
	s.requireObjects()
}

// undoOnlySecret: no other Secret shows the rotation, but the restart of kube-apiserver does.
func undoOnlySecret(s *shop) {
	s.shell("kubectl delete secrets --all --all-namespaces")
	s.add("secrets/password", object{})
	s.remove(s.path(""))
	s.setKeys(s.t, "fourth")
	s.restartWithLease()

	require.Regexp(s.t, "Secret only-secret/password: .*nothing proves", s.fail(s.undoNamespace()...))
}

// restartWithLease restarts kube-apiserver, and waits until the store shows that.
func (s *shop) restartWithLease() {
	s.restartAPIServer()
	await(s.t, "the lease of kube-apiserver", func() error {
		return expect(s.readKey("/registry/masterleases/"+hostAddress).Count > 0, "it is missing")
	})
}

// undoAfterRotationBack: two rotations after the deletion, the old name has a new secret.
func undoAfterRotationBack(s *shop) {
	s.add("secrets/password", object{"stringData": object{"password": "sesame"}})
	s.record()
	s.remove(s.path(""))
	s.rotateKey(s.controlPlane, "second", "third")
	s.rotateKey(s.controlPlane, "third", "second/2")

	out := s.fail(s.undoNamespace()...)
	require.Regexp(s.t, "Secret rotated-back/password: .*key aesgcm:v1:second.*new secret", out)
	require.NoError(s.t, s.call(http.MethodGet, "/api/v1/secrets", nil, nil))

	s.rotateKey(s.controlPlane, "second/2", "third")
	s.setKeys(s.t, "third", "second")
	s.restartAPIServer()
	s.dolmen(append(s.undoNamespace(), "--encryption-provider-config", s.keyFile)...)
	s.requireObjects()
}

// undoAfterNewSecret: the operator replaces the secret in place, and makes the other Secrets anew.
func undoAfterNewSecret(s *shop) {
	s.add("secrets/password", object{})
	undo := []string{"undo", "--object", "secret/password", "-n", s.namespace}
	replaceSecret := func(id string) {
		s.shell("kubectl delete secrets --all --all-namespaces")
		s.setKeys(s.t, id)
		s.restartWithLease()
		s.shell("kubectl create secret generic a -n default")
	}
	s.remove(s.path("secrets/password"))
	replaceSecret("third/2")
	out := s.fail(undo...)
	require.Regexp(s.t, "Secret in-place/password: .*new secret", out)
	require.Contains(s.t, s.fail(append(undo, "--encryption-provider-config", s.keyFile)...), "no provider")

	// The copy of an overruled undo is no younger than its original.
	overruled := s.follow(out, "with the secret of that time")
	s.follow(overruled, "this takes it back")
	require.Regexp(s.t, "Secret in-place/password: .*new secret", s.fail(undo...))
	await(s.t, "the list of Secrets", func() error { return s.call(http.MethodGet, "/api/v1/secrets", nil, nil) })
}

// undoAfterReload: the store has no sign of the rotation, and no other Secret proves the key.
func undoAfterReload(s *shop) {
	s.setKeys(s.t, "second")
	s.restartWithLease()
	s.shell("kubectl delete secrets --all --all-namespaces")
	s.add("secrets/password", object{})
	undo := []string{"undo", "--object", "secret/password", "-n", s.namespace}
	s.remove(s.path("secrets/password"))
	s.follow(s.dolmen(undo...), "unproven")
	s.add("secrets/other", object{})
	s.remove(s.path("secrets/password"))
	s.remove(s.path("secrets/other"))

	readReloads := func() string {
		return s.shell("kubectl get --raw /metrics | { /bin/grep 'automatic_reloads_total.*success' || :; }")
	}
	before := readReloads()
	s.setKeys(s.t, "second/2")
	await(s.t, "the reload", func() error { return expect(readReloads() != before, "it has not happened") })

	undo = []string{"undo", "--object", "secret/other", "-n", s.namespace}
	require.Contains(s.t, s.fail(append(undo, "--encryption-provider-config", s.keyFile)...), "no provider")

	// Without the configuration, the printed check fails, and the way back works.
	_, checks, _ := strings.Cut(s.dolmen(undo...), "Check this now")
	s.shell("! " + s.findCommands(checks, "unproven")[0])
	s.follow(checks, "this takes it back")
	await(s.t, "the list of Secrets", func() error { return s.call(http.MethodGet, "/api/v1/secrets", nil, nil) })
	require.Regexp(s.t, "Secret reloaded/other: nothing proves", s.fail(undo...))
}

// undoInRotation: a Secret is deleted when the others already have the name's new secret.
func undoInRotation(s *shop) {
	s.add("secrets/password", object{})
	s.setKeys(s.t, "third/4", "third/2")
	s.restartWithLease()
	s.shell("kubectl annotate secret a -n default rewritten=yes")
	s.remove(s.path("secrets/password"))
	s.setKeys(s.t, "third/4")
	s.restartWithLease()

	out := s.fail("undo", "--object", "secret/password", "-n", s.namespace)
	require.Regexp(s.t, "Secret mid-rotation/password: .*new secret", out)
}

// undoEncrypted: the namespace controller writes the encrypted namespace while it waits for a pod,
// long before it deletes the other objects. The undo begins after the deletion, or during that
// wait.
func undoEncrypted(s *shop, isLate bool) {
	s.add("deployments/web", object{"spec": s.newWorkload("web", 1)})
	s.must(http.MethodPatch, s.path(""), object{"metadata": object{"labels": object{"team": "a"}}}, nil)
	s.record()
	delete(s.expected, s.path("configmaps/kube-root-ca.crt")) // it is in the other store
	pod := s.path("pods/" + itemsOf[core.Pod](s, "pods")[0].Name)
	setFinalizers := func(names ...string) {
		s.must(http.MethodPatch, pod, object{"metadata": object{"finalizers": names}}, nil)
	}
	setFinalizers("example.com/slow")

	s.must(http.MethodDelete, s.path(""), nil, nil)
	s.shell("kubectl wait --for=condition=NamespaceContentRemaining=false --timeout=3m namespace/" + s.namespace)
	if isLate {
		during := s.revision()
		setFinalizers()
		s.awaitGone(s.path(""))
		s.dolmen(s.undoNamespace()...)
		defer func() {
			require.Contains(s.t, s.fail("undo", "-n", s.namespace, "--to", during), "already terminating")
		}()
	} else {
		undo := s.startDolmen(s.undoNamespace()...)
		_, err := undo.AwaitText(patience, "Waiting")
		require.NoError(s.t, err)
		setFinalizers()
		s.finish(undo, 0)
	}

	deadline.Sleep(s.t.Context(), 30*time.Second)
	objects := s.readObjects()
	delete(objects, s.path("configmaps/kube-root-ca.crt"))
	require.Equal(s.t, s.expected, objects)
	await(s.t, "the workloads", s.checkReady)
}

// undoInOtherStore: the undo names the kind that its store lacks.
func undoInOtherStore(s *shop) {
	s.add("configmaps/settings", object{"data": object{"color": "red"}})
	deadline.Sleep(s.t.Context(), 5*time.Second) // stores agree on times only to within seconds
	s.remove(s.path(""))

	line := s.findCommands(s.dolmen(s.undoNamespace()...), "ConfigMap.*: this store has no object")[0]
	s.shell(fmt.Sprint(strings.Replace(line, "OTHER-STORE", s.otherURL, 1), " ", strings.Join(s.tlsFlags, " ")))
	require.Contains(s.t, s.shell("kubectl get cm settings -o yaml"), "red")
}
