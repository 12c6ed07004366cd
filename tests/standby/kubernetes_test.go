//go:build outages

package standby

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	apiURL          = "https://127.0.0.1:6443"
	configMapPrefix = "/registry/configmaps/default/"
	// progressTime covers two of the page's intervals, after which each idle watch was notified.
	progressTime = 12 * time.Second
)

// kube-apiserver and an informer follow a switch, a switch back and a disaster without a restart.
func TestKubernetes(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.secure()
	w.foundForBalancers(3)
	proxy := startBalancer(w, w.outside)
	k := startAPIServer(w)
	k.startInformer()
	k.writeDuring(func() {})
	k.requireEqual(w.a)

	// The watch cache has many idle watches, which must resume in spite of compactions.
	w.a.compactAfterProgress()
	lists, cacheLists := k.lists.Load(), k.readCacheLists()
	for _, to := range []*cluster{w.b, w.a} {
		k.writeDuring(func() { to.dolmen("cluster", "take-over") })
		k.requireEqual(to)
		to.compactAfterProgress()
		require.Equal(t, lists, k.lists.Load(), "lists of the informer")
		require.Equal(t, cacheLists, k.readCacheLists(), "lists of the watch cache")
	}

	// The informer sees creations and a deletion that the standby never gets.
	w.b.awaitFollowing()
	w.link.Cut()
	copied := maps.Clone(k.acknowledged)
	deleted := slices.Min(slices.Collect(maps.Keys(copied)))
	require.NoError(t, k.configMaps.Delete(t.Context(), deleted, meta.DeleteOptions{}))
	delete(k.acknowledged, deleted)
	k.writeDuring(func() {})
	k.requireEqual(w.a)

	// No write helps the API server to notice the take-over.
	w.a.kill()
	proxy.disableSiteA()
	w.b.typeFromPage("--accept-data-loss")
	beforeLoss := k.acknowledged
	k.acknowledged = maps.Clone(copied)
	k.requireEqual(w.b)
	require.Greater(t, k.lists.Load(), lists, "lists of the informer")
	require.NotEqual(t, cacheLists, k.readCacheLists(), "lists of the watch cache")

	// The old site accepts writes again, and HAProxy could reach it. All clients connect anew.
	w.a.start()
	revision := w.a.put("unfenced", "")
	k.writeDuring(proxy.restart)
	k.requireEqual(w.b)
	stray, err := w.a.connect().Get(t.Context(), "/registry/", clientv3.WithPrefix(), clientv3.WithMinModRev(revision))
	require.NoError(t, err)
	require.Empty(t, stray.Kvs, "writes at the old site")

	w.link.Heal()
	lost := w.a.rejoinByPage()
	for name := range beforeLoss {
		require.Equal(t, copied[name] == "", strings.Contains(lost, configMapPrefix+name), "%s in:\n%s", name, lost)
	}
	k.writeDuring(proxy.enableSiteA)
	w.a.awaitFollowing()
	k.requireEqual(w.a)
}

// The fenced etcd deletes objects until HAProxy notices the fence. kube-apiserver misses no event.
func TestKubernetesLeavesEtcd(t *testing.T) {
	t.Parallel()
	w := newWorldApart(t, 2*time.Millisecond) // over a slow link, the switch itself outlasts the checks
	w.a.found(program(t, harness.EtcdPath), 1, "--listen-metrics-urls=http://"+w.a.address(1)+":2381")
	w.b.foundStandby(1, "--listen-metrics-urls=http://"+w.b.address(1)+":2381")
	startBalancer(w, w.outside).useChecksForEtcd()
	k := startAPIServer(w)
	k.startInformer()
	k.writeDuring(func() {})
	for range 200 {
		require.NoError(t, k.create())
	}
	doomed := k.acknowledged
	k.acknowledged = map[string]string{}

	var deleting sync.WaitGroup
	defer deleting.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	k.writeDuring(func() {
		deleting.Go(func() {
			for name := range doomed {
				if deadline.Sleep(ctx, 50*time.Millisecond) {
					_ = k.configMaps.Delete(ctx, name, meta.DeleteOptions{}) // it fails while no site serves
				}
			}
		})
		w.b.dolmen("cluster", "take-over")
	})
	stop()
	k.requireEqual(w.b)
}

// apiServer is kube-apiserver in the outside network, with a writer and an informer of ConfigMaps.
type apiServer struct {
	w          *world
	http       *http.Client
	configMaps dynamic.ResourceInterface

	informer cache.SharedInformer
	lists    atomic.Int64 // how often the informer has asked for all objects

	attempts     int
	acknowledged map[string]string // the resource versions of the created objects, by name
}

// startAPIServer starts kube-apiserver with the flag of the page, and waits until it is ready.
func startAPIServer(w *world) *apiServer {
	t, dir := w.t, w.t.TempDir()
	authority := servertest.NewAuthority(t, "kubernetes")
	cert, key := authority.Issue("apiserver", []string{"127.0.0.1"}).WriteFiles(dir, "apiserver")
	tokens := servertest.WriteFile(t, dir, "tokens", []byte("secret,admin,1,system:masters\n"))

	words := strings.Fields("../../bin/programs/kubernetes/bin/" + readPageBlock(t, "kube-apiserver"))
	words = append(words, "--advertise-address="+outsideAddress, "--service-cluster-ip-range=10.96.0.0/16",
		"--tls-cert-file="+cert, "--tls-private-key-file="+key, "--token-auth-file="+tokens,
		"--service-account-issuer="+apiURL, "--service-account-key-file="+cert,
		"--service-account-signing-key-file="+key)
	if w.tls == nil {
		words[1] = strings.Replace(words[1], "https:", "http:", 1)
	}
	names := map[string]string{"--cacert": "--etcd-cafile", "--cert": "--etcd-certfile", "--key": "--etcd-keyfile"}
	for _, flag := range w.accessFlags {
		if name, file, _ := strings.Cut(flag, "="); names[name] != "" {
			words = append(words, names[name]+"="+file)
		}
	}
	cmd := w.outside.Command(t.Context(), words...)
	cmd.Env = []string{"GOGC=300"}
	harness.StartProcess(t, cmd)

	config := &rest.Config{Host: apiURL, BearerToken: "secret", Dial: w.outside.Dial, QPS: -1}
	config.CAData = authority.PEM()
	httpClient, err := rest.HTTPClientFor(config)
	require.NoError(t, err)
	client, err := dynamic.NewForConfigAndClient(config, httpClient)
	require.NoError(t, err)

	k := &apiServer{w: w, http: httpClient, acknowledged: map[string]string{}}
	resource := schema.GroupVersionResource{Version: "v1", Resource: "configmaps"}
	k.configMaps = client.Resource(resource).Namespace("default")
	k.get("/readyz")
	return k
}

// get waits until a path answers with the status 200, and returns the body.
func (k *apiServer) get(path string) string {
	var body []byte
	k.w.await("kube-apiserver serves "+path, func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, apiURL+path, nil)
		if err != nil {
			return err
		}
		response, err := k.http.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if body, err = io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", response.Status, body)
		}
		return err
	})
	return string(body)
}

// readCacheLists returns the metrics that count the lists of the watch cache, one for each resource.
func (k *apiServer) readCacheLists() []string {
	lines := slices.DeleteFunc(strings.Split(k.get("/metrics"), "\n"), func(line string) bool {
		return !strings.HasPrefix(line, "apiserver_watch_cache_initializations_total")
	})
	require.NotEmpty(k.w.t, lines)
	return lines
}

func (k *apiServer) startInformer() {
	k.informer = cache.NewSharedInformer(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, options meta.ListOptions) (runtime.Object, error) {
			k.lists.Add(1)
			return k.configMaps.List(ctx, options)
		},
		WatchFuncWithContext: func(ctx context.Context, options meta.ListOptions) (watch.Interface, error) {
			if options.SendInitialEvents != nil && *options.SendInitialEvents { // a list as a stream
				k.lists.Add(1)
			}
			return k.configMaps.Watch(ctx, options)
		},
	}, &unstructured.Unstructured{}, 0)

	var running sync.WaitGroup
	running.Go(func() { k.informer.RunWithContext(k.w.t.Context()) })
	k.w.t.Cleanup(running.Wait)
}

// writeDuring creates objects before, during and after an action.
func (k *apiServer) writeDuring(action func()) {
	var created atomic.Int64
	var writing sync.WaitGroup
	defer writing.Wait()
	ctx, stop := context.WithCancel(k.w.t.Context())
	defer stop()
	writing.Go(func() {
		last := time.Now()
		for deadline.Sleep(ctx, 50*time.Millisecond) {
			if k.create() != nil {
				continue
			}
			if pause := time.Since(last); pause > time.Second {
				k.w.t.Logf("no write succeeded for %.1f s", pause.Seconds())
			}
			last = time.Now()
			created.Add(1)
		}
	})

	awaitWrites := func() {
		want := created.Load() + 10
		k.w.await("kube-apiserver accepts writes", func(context.Context) error {
			if missing := want - created.Load(); missing > 0 {
				return fmt.Errorf("%d are missing", missing)
			}
			return nil
		})
	}
	awaitWrites()
	action()
	awaitWrites()
}

func (k *apiServer) create() error {
	ctx, cancel := context.WithTimeout(k.w.t.Context(), attemptTimeout)
	defer cancel()

	k.attempts++
	object := &unstructured.Unstructured{Object: map[string]any{"apiVersion": "v1", "kind": "ConfigMap"}}
	object.SetName(fmt.Sprintf("object-%06d", k.attempts))
	object, err := k.configMaps.Create(ctx, object, meta.CreateOptions{})
	if err == nil {
		k.acknowledged[object.GetName()] = object.GetResourceVersion()
	}
	return err
}

// requireEqual waits until the informer equals the store of a site, which must have all acknowledged
// writes.
func (k *apiServer) requireEqual(c *cluster) {
	k.w.t.Helper()
	k.w.await("the informer equals site "+c.name, func(ctx context.Context) error {
		r, err := c.members[0].client().Get(ctx, configMapPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err != nil {
			return err
		}
		stored, informed := map[string]string{}, map[string]string{}
		for _, kv := range r.Kvs {
			stored[strings.TrimPrefix(string(kv.Key), configMapPrefix)] = fmt.Sprint(kv.ModRevision)
		}
		require.Subset(k.w.t, stored, k.acknowledged)

		for _, item := range k.informer.GetStore().List() {
			object := item.(meta.Object)
			informed[object.GetName()] = object.GetResourceVersion()
		}
		if !maps.Equal(stored, informed) {
			return fmt.Errorf("the store has %v, and the informer %v", stored, informed)
		}
		return nil
	})
}

// compactAfterProgress compacts a revision of some time ago, as kube-apiserver does every 5 minutes.
func (c *cluster) compactAfterProgress() {
	revision := c.put("compacted", "")
	deadline.Sleep(c.w.t.Context(), progressTime)
	c.compact(revision)
	c.other().awaitFollowing()
}
