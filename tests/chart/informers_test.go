//go:build chart && undelete

package chart

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	apiwatch "k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// startBareShop starts a member and a kube-apiserver without controllers, and returns the namespace
// "default".
func startBareShop(t *testing.T, flags ...string) *shop {
	member := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{}).Members[0]
	server := startOnLoopback(t, servertest.NewAuthority(t, "kubernetes"),
		append(flags, "--etcd-servers="+member.URL())...)
	c := &undeleteCluster{store: member.Dial(), storeURL: member.URL()}
	return &shop{controlPlane: server, undeleteCluster: c, namespace: "default"}
}

// startInformer returns the ConfigMaps of a shop as an informer knows them, until the test ends.
func (s *shop) startInformer() cache.Store {
	client, err := dynamic.NewForConfig(&rest.Config{
		Host: s.url, BearerToken: adminToken, TLSClientConfig: rest.TLSClientConfig{CAData: s.authority.PEM()},
	})
	require.NoError(s.t, err)
	configMaps := client.Resource(schema.GroupVersionResource{Version: "v1", Resource: "configmaps"}).
		Namespace(s.namespace)
	informer := cache.NewSharedInformer(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, o meta.ListOptions) (runtime.Object, error) {
			return configMaps.List(ctx, o)
		},
		WatchFuncWithContext: func(ctx context.Context, o meta.ListOptions) (apiwatch.Interface, error) {
			return configMaps.Watch(ctx, o)
		},
	}, &unstructured.Unstructured{}, 0)

	var running sync.WaitGroup
	running.Go(func() { informer.RunWithContext(s.t.Context()) })
	s.t.Cleanup(running.Wait)
	return informer.GetStore()
}

// TestUndeleteInformers: each of four informers has all of 1,500 objects after their undo or
// import.
func TestUndeleteInformers(t *testing.T) {
	const objects, writers = 1500, 10
	const folder = "/registry/configmaps/default/"
	s := startBareShop(t)

	var adding sync.WaitGroup
	for first := range writers {
		adding.Go(func() {
			for i := first; i < objects; i += writers {
				metadata := object{"name": fmt.Sprint("object-", i)}
				body := object{"metadata": metadata, "data": object{"text": fmt.Sprintf("%4000d", i)}}
				assert.NoError(t, s.call(http.MethodPost, s.path("configmaps"), body, nil))
			}
		})
	}
	adding.Wait()
	complete, file := s.revision(), filepath.Join(t.TempDir(), "objects.json")
	s.dolmen("export", "--prefix", folder, "-o", file)

	for name, args := range map[string][]string{
		"by prefix": {"undo", "--prefix", folder, "--to", complete},
		"by kind":   {"undo", "--kind", "configmaps", "-n", s.namespace, "--to", complete},
		"import":    {"import", file},
	} {
		t.Run(name, func(t *testing.T) {
			server := *s.controlPlane
			server.t = t
			s := &shop{controlPlane: &server, undeleteCluster: s.undeleteCluster, namespace: s.namespace}
			s.must(http.MethodDelete, s.path("configmaps"), nil, nil)

			// An informer is watching once it has seen an object come and go.
			informers := []cache.Store{s.startInformer(), s.startInformer(), s.startInformer(), s.startInformer()}
			awaitCount := func(want int) {
				await(t, "the informers", func() error {
					counts, isComplete := []int{}, true
					for _, informer := range informers {
						counts = append(counts, len(informer.ListKeys()))
						isComplete = isComplete && counts[len(counts)-1] == want
					}
					return expect(isComplete, "they have %v objects instead of %d", counts, want)
				})
			}
			s.add("configmaps/probe", object{})
			awaitCount(1)
			s.remove(s.path("configmaps/probe"))
			awaitCount(0)

			p := s.startDolmen(args...)
			require.NoError(t, p.Wait(), p.Output.Tail(10))
			awaitCount(objects)
		})
	}
}

// TestUndeleteTenant follows the section of undoPage.
func TestUndeleteTenant(t *testing.T) {
	s := startBareShop(t, "--etcd-prefix=/acme")
	startManager := func() (stop func()) {
		return s.startControllers("kube-controller-manager",
			"--controllers=deployment,replicaset,garbagecollector,serviceaccount,root-ca-cert-publisher",
			"--leader-elect=false").Kill
	}
	awaitPods := func(app string, want int) {
		await(t, "the pods of "+app, func() error {
			n := len(itemsOf[essence](s, "pods?labelSelector=app="+app))
			return expect(n == want, "there are %d", n)
		})
	}
	stopManager := startManager()
	s.add("deployments/web", object{"spec": s.newWorkload("web", 2)})
	s.add("services/web", object{"spec": s.newService()})
	s.add("configmaps/settings", object{"data": object{"color": "red"}})
	awaitPods("web", 2)
	readAll := func() (all [][]essence) {
		for _, resource := range []string{"deployments", "replicasets", "pods", "services", "configmaps"} {
			all = append(all, itemsOf[essence](s, resource))
		}
		return all
	}
	expected, before := readAll(), s.revision()

	s.remove(s.path("deployments/web"))
	s.remove(s.path("services/web"))
	s.must(http.MethodPatch, s.path("configmaps/settings"), object{"data": object{"color": "blue"}}, nil)
	s.add("deployments/new", object{"spec": s.newWorkload("new", 1)})
	awaitPods("web", 0)
	awaitPods("new", 1)

	stopManager()
	args := s.documented("Return a tenant to an earlier time", 0)
	require.Equal(t, "--to", args[len(args)-2])
	args[len(args)-1] = before
	p := s.startDolmen(args...)
	if p.Wait() != nil { // kube-apiserver has renewed its own Lease meanwhile
		require.Regexp(t, `! /acme/leases/.* changed since the preview`, p.Output.String())
	}
	startManager()

	// The controllers have done their first work when they have made the pod of a new Deployment.
	s.add("deployments/later", object{"spec": s.newWorkload("later", 1)})
	awaitPods("later", 1)
	s.remove(s.path("deployments/later"))
	awaitPods("later", 0)
	require.Equal(t, expected, readAll())

	rival := object{"metadata": object{"name": "rival"}, "spec": s.newService()}
	rival["spec"].(object)["ports"] = itemsOf[essence](s, "services?fieldSelector=metadata.name=web")[0].Spec["ports"]
	require.ErrorContains(t, s.call(http.MethodPost, s.path("services"), rival, nil), "already allocated")
}
