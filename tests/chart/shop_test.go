//go:build chart && undelete

package chart

import (
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	discovery "k8s.io/api/discovery/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

const (
	addressesPath = "/apis/networking.k8s.io/v1/ipaddresses"

	// leakAge is a little more than the age from which kube-apiserver deletes an IPAddress whose
	// Service it does not know.
	leakAge = 65 * time.Second
)

// shop is the namespace of one scenario.
type shop struct {
	*controlPlane
	*undeleteCluster
	namespace string
	group     string // of its widgets

	pods     int                // how many must run
	expected map[string]essence // by path
}

// essence has the parts of an object that an undo must bring back unchanged.
type essence struct {
	Metadata struct {
		Name, DeletionTimestamp string
		UID                     types.UID
		Labels                  map[string]string
		Finalizers              []string
		OwnerReferences         []meta.OwnerReference
	}
	Spec, Data object
}

func newShop(t *testing.T, c *undeleteCluster, namespace string) *shop {
	server := *c.servers[1]
	server.t = t
	server.createNamespace(namespace)
	return &shop{controlPlane: &server, undeleteCluster: c, namespace: namespace, group: lastingGroup}
}

// path returns the path of a list such as "pods", or of an object such as "pods/a". For "", it is
// the path of the namespace.
func (s *shop) path(what string) string {
	switch resource, _, _ := strings.Cut(what, "/"); resource {
	case "":
		return namespacesPath + "/" + s.namespace
	case "deployments", "replicasets", "statefulsets", "controllerrevisions":
		return groupPath("apps", s.namespace, what)
	case "jobs", "cronjobs":
		return groupPath("batch", s.namespace, what)
	case "rolebindings":
		return groupPath("rbac.authorization.k8s.io", s.namespace, what)
	case "endpointslices":
		return groupPath("discovery.k8s.io", s.namespace, what)
	case "widgets":
		return groupPath(s.group, s.namespace, what)
	}
	return pathOf(s.namespace, what, "")
}

// add creates an object such as "pods/a", and returns a reference for its dependents.
func (s *shop) add(what string, body object, owners ...meta.OwnerReference) meta.OwnerReference {
	resource, name, _ := strings.Cut(what, "/")
	metadata := object{"name": name, "ownerReferences": owners}
	if resource == "widgets" {
		body["apiVersion"], body["kind"], metadata["finalizers"] = s.group+"/v1", "Widget", []string{cleanupFinalizer}
	}
	body["metadata"] = metadata

	var created meta.PartialObjectMetadata
	s.must(http.MethodPost, s.path(resource), body, &created)
	return meta.OwnerReference{APIVersion: created.APIVersion, Kind: created.Kind, Name: name, UID: created.UID}
}

func podSpec() object { return object{"containers": []object{{"name": "a", "image": "a"}}} }

// newWorkload returns the specification of a Deployment or StatefulSet, and expects its pods.
func (s *shop) newWorkload(app string, replicas int) object {
	s.pods += replicas
	labels := object{"app": app}
	return object{
		"replicas": replicas, "selector": object{"matchLabels": labels},
		"template": object{"metadata": object{"labels": labels}, "spec": podSpec()},
	}
}

// addDatabase adds a StatefulSet with a claim of a storage class.
func (s *shop) addDatabase(class string) {
	spec := s.newWorkload("db", 1)
	spec["volumeClaimTemplates"] = []object{{"metadata": object{"name": "data"}, "spec": object{
		"storageClassName": class, "accessModes": []string{"ReadWriteOnce"},
		"resources": object{"requests": object{"storage": "1Gi"}},
	}}}
	s.add("statefulsets/db", object{"spec": spec})
}

// dataClaim is the claim of addDatabase.
const dataClaim = "persistentvolumeclaims/data-db-0"

// addWidgets adds custom resources with chains of owners. Dependents sort before their owners, so
// the order of the keys is the wrong one for an undo.
func (s *shop) addWidgets() {
	top := s.add("widgets/top", object{"spec": object{"size": 1}})
	middle := s.add("widgets/middle", object{"spec": object{"size": 2}}, top)
	s.add("widgets/bottom", object{"spec": object{"size": 3}}, middle)
	s.add("configmaps/owned", object{"data": object{"color": "red"}}, middle)
	s.add("secrets/owned", object{"stringData": object{"token": "abc"}}, top)
	s.add("services/owned", object{"spec": s.newService()}, top)
	s.add("deployments/owned", object{"spec": s.newWorkload("owned", 1)}, top)
}

// addAll adds objects of all sorts, with a claim of a storage class.
func (s *shop) addAll(class string) {
	s.add("deployments/web", object{"spec": s.newWorkload("web", 2)})
	s.add("services/web", object{"spec": s.newService()})
	s.add("services/db", object{"spec": object{"clusterIP": "None", "selector": object{"app": "db"}}})
	s.add("pods/bare", object{"spec": podSpec()})
	s.pods++
	s.addDatabase(class)
	s.addWidgets()

	s.add("secrets/password", object{"stringData": object{"password": "sesame"}})
	require.Regexp(s.t, "^k8s:enc:", string(s.readKey("/registry/secrets/" + s.namespace + "/password").Kvs[0].Value))
}

// itemsOf lists a resource of a shop.
func itemsOf[T any](s *shop, resource string) []T {
	var list struct{ Items []T }
	await(s.t, resource, func() error { return s.call(http.MethodGet, s.path(resource), nil, &list) })
	return list.Items
}

// readObjects returns the namespace, its objects and their addresses by path. It leaves out the
// objects that controllers create anew after an undo.
func (s *shop) readObjects() map[string]essence {
	objects := map[string]essence{}
	outside := []string{s.path(""), definitionsPath + "/widgets." + s.group}
	for _, resource := range []string{
		"deployments", "replicasets", "statefulsets", "controllerrevisions", "pods", "services", "configmaps",
		"secrets", "serviceaccounts", "persistentvolumeclaims", "widgets",
	} {
		for _, o := range itemsOf[essence](s, resource) {
			if resource != "pods" || o.Metadata.OwnerReferences == nil {
				objects[s.path(resource+"/"+o.Metadata.Name)] = o
			}
			if address, _ := o.Spec["clusterIP"].(string); address != "" && address != core.ClusterIPNone {
				outside = append(outside, addressesPath+"/"+address)
			}
		}
	}

	for _, path := range outside {
		var o essence
		s.must(http.MethodGet, path, nil, &o)
		objects[path] = o
	}
	return objects
}

// record waits until the shop works, and expects its present objects from now on.
func (s *shop) record() {
	await(s.t, "the workloads", s.checkReady)
	s.expected = s.readObjects()
}

// checkReady checks pods, workloads, claims and endpoints. The status of a workload alone proves
// nothing, because an undo brings back the old one.
func (s *shop) checkReady() error {
	pods := itemsOf[core.Pod](s, "pods")
	isDown := func(p core.Pod) bool { return p.Status.Phase != core.PodRunning || p.DeletionTimestamp != nil }
	if len(pods) != s.pods || slices.ContainsFunc(pods, isDown) {
		deadline.Sleep(s.t.Context(), time.Second) // many shops wait at once
		return expect(false, "%d of %d pods run", len(slices.DeleteFunc(pods, isDown)), s.pods)
	}

	var faults []error
	type workload struct {
		Spec   struct{ Replicas int }
		Status struct{ ReadyReplicas int }
	}
	for _, w := range append(itemsOf[workload](s, "deployments"), itemsOf[workload](s, "statefulsets")...) {
		faults = append(faults, expect(w.Status.ReadyReplicas == w.Spec.Replicas, "a workload has %+v", w))
	}
	for _, c := range itemsOf[core.PersistentVolumeClaim](s, "persistentvolumeclaims") {
		faults = append(faults, expect(c.Status.Phase == core.ClaimBound, "%s is %s", c.Name, c.Status.Phase))
	}

	selected, listed := map[string]bool{}, map[string]bool{}
	for _, service := range itemsOf[core.Service](s, "services") {
		for _, p := range pods {
			if p.Labels["app"] == service.Spec.Selector["app"] {
				selected[service.Name+" "+p.Status.PodIP] = true
			}
		}
	}
	for _, slice := range itemsOf[discovery.EndpointSlice](s, "endpointslices") {
		for _, endpoint := range slice.Endpoints {
			listed[slice.Labels[discovery.LabelServiceName]+" "+endpoint.Addresses[0]] = true
		}
	}
	return errors.Join(append(faults, expect(maps.Equal(selected, listed), "endpoints %v for %v", listed, selected))...)
}

// remove deletes an object, and waits until it is gone.
func (s *shop) remove(path string) {
	s.must(http.MethodDelete, path, nil, nil)
	s.awaitGone(path)
}

func (s *shop) awaitGone(path string) {
	await(s.t, "the end of "+path, func() error {
		return expect(errors.Is(s.call(http.MethodGet, path, nil, nil), errNotFound), "it exists")
	})
}

// requireWhole checks a shop after an undo. It tries to take its ports and addresses at once,
// before a repair loop can hide a fault, and checks everything a minute later.
func (s *shop) requireWhole() {
	s.requireAllocated()
	deadline.Sleep(s.t.Context(), leakAge)

	objects := s.readObjects()
	require.ElementsMatch(s.t, slices.Collect(maps.Keys(s.expected)), slices.Collect(maps.Keys(objects)))
	for path, o := range objects {
		require.Equal(s.t, s.expected[path], o, path)
	}
	await(s.t, "the workloads", s.checkReady)
	s.requireAllocated()

	// The undo writes again what Kubernetes removes, so the final state would hide a wrong order.
	for key, isRepeated := range s.deletions.Range {
		if strings.Contains(key.(string), "/"+s.namespace+"/") {
			require.Equal(s.t, false, isRepeated, "Kubernetes has deleted %s again", key)
		}
	}
}

// requireAllocated asks each kube-apiserver for the address and the node port of each Service.
func (s *shop) requireAllocated() {
	for _, service := range itemsOf[essence](s, "services") {
		if address := service.Spec["clusterIP"]; address == nil || address == core.ClusterIPNone {
			continue
		}
		for _, server := range s.servers {
			for _, field := range []string{"clusterIP", "ports"} {
				spec := s.newService()
				spec[field] = service.Spec[field]
				err := server.call(http.MethodPost, pathOf("default", "services", ""),
					object{"metadata": object{"generateName": "rival-"}, "spec": spec}, nil)
				require.ErrorContains(s.t, err, "already allocated", "%s of %s", field, service.Metadata.Name)
			}
		}
	}
}

// volume returns the volume of dataClaim.
func (s *shop) volume() (volume core.PersistentVolume) {
	var claim core.PersistentVolumeClaim
	s.must(http.MethodGet, s.path(dataClaim), nil, &claim)
	s.must(http.MethodGet, volumesPath+"/"+claim.Spec.VolumeName, nil, &volume)
	return volume
}

// requireVolume checks that dataClaim has a volume, and that its disk was never destroyed.
func (s *shop) requireVolume(want core.PersistentVolume) {
	got := s.volume()
	require.Equal(s.t, want.UID, got.UID)
	require.Equal(s.t, core.VolumeBound, got.Status.Phase)
	require.Nil(s.t, got.DeletionTimestamp)
	_, isDestroyed := s.destroyed.Load(got.Spec.CSI.VolumeHandle)
	require.False(s.t, isDestroyed, "the disk was reclaimed")
}
