//go:build chart && undelete

package chart

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The sections of undoPage whose commands the scenarios run.
const (
	namespaceSection = "Bring back a deleted namespace"
	objectSection    = "A kind, or one object"
)

// TestUndelete deletes objects in a real control plane, and brings them back with "dolmen undo".
// Each scenario has a namespace with its name.
func TestUndelete(t *testing.T) {
	c := startUndeleteCluster(t, undeleteOptions{hasTwoServers: true})
	checkNeighbor := startNeighbor(newShop(t, c, "shop-next-door"))

	scenarios := map[string]func(*shop){
		"shop": undoWhenGone, "terminating": undoWhileTerminating, "killed": undoAfterKill, "console": undoInConsole,
		"kind": undoKind, "object": undoObject, "owner": undoOwner, "port-taken": undoWithTakenPort,
		"disk-lost": undoAfterReclaim, "disk-released": undoBeforeReclaim, "disk-kept": undoWithDeletedVolume,
		"prefix": undoByPrefix,
	}
	for i := range 10 {
		scenarios[fmt.Sprint("race-", i)] = raceForAddresses
	}

	wait := c.startScenarios(t, scenarios)
	c.runScenario(t, "archive", undoFromArchive)
	c.markCompacted() // that scenario may have failed, or not be selected
	wait()
	checkNeighbor()
}

// startNeighbor keeps creating and deleting objects. The result stops that, and checks that the
// namespace is as its owner left it.
func startNeighbor(s *shop) (check func()) {
	s.addAll("delete")
	s.record()
	volume := s.volume()

	var released []object
	rounds := 0
	stop := s.repeat(3*time.Second, func() {
		spec := s.newService()
		released = append(released, spec)
		rounds++
		for resource, body := range map[string]object{"services": {"spec": spec}, "secrets": {}, "configmaps": {}} {
			body["metadata"] = object{"name": fmt.Sprint("round-", rounds)}
			assert.NoError(s.t, s.call(http.MethodPost, s.path(resource), body, nil))
			if previous := fmt.Sprint(resource, "/round-", rounds-1); rounds > 1 {
				assert.NoError(s.t, s.call(http.MethodDelete, s.path(previous), nil, nil))
			}
		}
	})

	return func() {
		stop()
		s.requireAllocated()
		for _, resource := range []string{"services", "secrets", "configmaps"} {
			s.remove(s.path(fmt.Sprint(resource, "/round-", rounds)))
		}
		require.Equal(s.t, s.expected, s.readObjects())
		require.Equal(s.t, volume, s.volume())

		// No undo has allocated what the neighbor released.
		for i, spec := range released {
			delete(spec, "selector")
			s.add(fmt.Sprint("services/again-", i), object{"spec": spec})
		}
	}
}

// settle records the shop, and waits for the compaction. As in a real cluster, the history then no
// longer has the creation of most objects.
func (s *shop) settle() {
	s.record()
	<-s.compacted
}

// undoNamespace returns the arguments that bring the namespace back.
func (s *shop) undoNamespace() []string { return s.documented(namespaceSection, 0) }

func undoWhenGone(s *shop) {
	s.addAll("retain")
	s.settle()
	volume := s.volume()
	s.add("events/old", object{"involvedObject": object{"namespace": s.namespace}})
	s.add("configmaps/unwanted", object{})
	s.remove(s.path("configmaps/unwanted"))
	s.remove(s.path(""))

	for _, command := range []string{"diff", "history"} {
		out := s.dolmen(command, "--namespace", s.namespace)
		require.Contains(s.t, out, "shop/password")
		require.Contains(s.t, out, "shop/middle")
		require.NotContains(s.t, out, "shop-next-door")
	}
	preview := s.dolmen(append(s.undoNamespace(), "--dry-run")...)
	require.Regexp(s.t, `2 +Deployment`, preview)
	require.Empty(s.t, itemsOf[essence](s, "deployments"))

	s.dolmen(s.undoNamespace()...)
	s.requireWhole()
	s.requireVolume(volume)
	require.ErrorIs(s.t, s.call(http.MethodGet, s.path("events/old"), nil, nil), errNotFound)
}

// undoWhileTerminating: the undo waits for a finalizer, and saves a volume with the policy Delete
// before its claim goes.
func undoWhileTerminating(s *shop) {
	const hold = "example.com/hold"
	s.addAll("delete")
	await(s.t, "the workloads", s.checkReady)
	s.must(http.MethodPatch, s.path(dataClaim),
		object{"metadata": object{"finalizers": []string{"kubernetes.io/pvc-protection", hold}}}, nil)
	s.settle()
	volume := s.volume()

	s.must(http.MethodDelete, s.path(""), nil, nil)
	undo := s.startDolmen(s.undoNamespace()...)
	for _, text := range []string{"Waiting", hold} {
		_, err := undo.AwaitText(patience, text)
		require.NoError(s.t, err, text)
	}
	s.awaitGone(s.path("deployments/web"))
	require.False(s.t, undo.HasEnded())

	await(s.t, "the removal of the finalizer", func() error {
		var claim meta.PartialObjectMetadata
		s.must(http.MethodGet, s.path(dataClaim), nil, &claim)
		return s.removeFinalizer(s.path(dataClaim), claim.ObjectMeta, hold)
	})
	s.finish(undo, 0)
	s.requireWhole()
	s.requireVolume(volume)
}

func undoFromArchive(s *shop) {
	s.addAll("retain")
	s.record()
	volume := s.volume()
	s.remove(s.path(""))

	s.dolmen("backup", "now")
	s.dolmen("ctl", "compact", "--physical", s.revision())
	s.markCompacted()
	require.Contains(s.t, s.finish(s.startDolmen(s.undoNamespace()...), 1), "--backup")

	require.Contains(s.t, s.dolmen("diff", "--namespace", s.namespace, "--backup", s.backup), "archive/password")
	s.dolmen(s.documented(namespaceSection, 1)...)
	s.requireWhole()
	s.requireVolume(volume)
}

// undoAfterKill kills an undo when the first owner is back, and runs it again.
func undoAfterKill(s *shop) {
	s.addAll("retain")
	s.settle()
	volume := s.volume()
	s.remove(s.path(""))

	key := "/registry/" + s.group + "/widgets/" + s.namespace + "/top"
	request := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: s.readKey(key).Header.Revision + 1}
	undo := s.startDolmen(s.undoNamespace()...)
	_, err := s.watchStore(undo.WhileRunning(s.t.Context()), s.t, request).Recv()
	require.NoError(s.t, err)
	undo.Kill()
	s.finish(undo, proc.Killed)
	require.ErrorIs(s.t, s.call(http.MethodGet, s.path(""), nil, nil), errNotFound, "the kill came too late")

	deadline.Sleep(s.t.Context(), 10*time.Second) // the controllers work on half a namespace
	s.dolmen(s.undoNamespace()...)
	s.requireWhole()
	s.requireVolume(volume)
}

func undoInConsole(s *shop) {
	s.addAll("retain")
	s.settle()
	volume := s.volume()
	s.remove(s.path(""))

	login := harness.StartConsole(s.t, s.storeURL, s.tlsFlags...)
	page := login.JoinPath("undelete")
	page.RawQuery = ""

	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.WSURLReadTimeout(patience),
		chromedp.Flag("no-sandbox", os.Geteuid() == 0), chromedp.Flag("disable-component-update", true),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	ctx, cancel := context.WithTimeout(s.t.Context(), patience)
	defer cancel()
	ctx, quit := chromedp.NewExecAllocator(ctx, options...)
	defer quit()
	ctx, closeTab := chromedp.NewContext(ctx)
	defer closeTab()
	require.NoError(s.t, chromedp.Do(ctx,
		chromedp.Navigate(login.String()),
		chromedp.WaitVisible(chromedp.CSS("#content")), // the first page leads on by itself
		chromedp.Navigate(page.String()),
		chromedp.SendKeys(chromedp.CSS("input[name=namespace]"), s.namespace+"\r"),
		chromedp.Click(chromedp.CSS("#bring-back")),
		chromedp.WaitVisible(chromedp.CSS("#brought-back"))))

	s.requireWhole()
	s.requireVolume(volume)
}

// awaitCollected waits until the garbage collector has deleted what the widgets owned.
func (s *shop) awaitCollected() {
	for _, resource := range []string{"configmaps", "secrets", "services", "deployments"} {
		s.awaitGone(s.path(resource + "/owned"))
	}
	await(s.t, "the end of the pods", func() error { return expect(len(itemsOf[essence](s, "pods")) == 0, "some run") })
}

// followNotes handles the two objects of addWidgets that the undo of an owner only names. The owner
// of the Secret is encrypted with it, and the controller of the Deployment may be the first to
// create the ReplicaSet.
func (s *shop) followNotes(out string) {
	require.Regexp(s.t, "Secret "+s.namespace+"/owned: .*name it", out)
	s.dolmen("undo", "--object", "secret/owned", "-n", s.namespace)

	for _, set := range itemsOf[essence](s, "replicasets") {
		if strings.Contains(out, set.Metadata.Name+": it has been created anew") {
			path := s.path("replicasets/" + set.Metadata.Name)
			old := s.expected[path]
			old.Metadata.UID = set.Metadata.UID
			s.expected[path] = old
		}
	}
}

// undoKind: a definition comes back with its instances, and with what they own.
func undoKind(s *shop) {
	s.group = doomedGroup
	s.addWidgets()
	s.settle()
	s.add("configmaps/unwanted", object{})
	s.remove(definitionsPath + "/widgets." + s.group)
	s.awaitCollected()
	s.remove(s.path("configmaps/unwanted"))
	deadline.Sleep(s.t.Context(), 35*time.Second) // the garbage collector stops watching the kind within 30 s

	for _, command := range []string{"diff", "history"} {
		out := s.dolmen(command, "--kind", "widgets."+s.group)
		require.Contains(s.t, out, "kind/middle")
		require.NotContains(s.t, out, lastingGroup)
	}
	s.followNotes(s.dolmen(s.documented(objectSection, 0)...))
	s.requireWhole()
}

// undoObject: of two deleted Deployments, only the selected one comes back.
func undoObject(s *shop) {
	s.add("deployments/web", object{"spec": s.newWorkload("web", 2)})
	s.settle()
	s.add("deployments/web-old", object{"spec": s.newWorkload("old", 0)})
	s.remove(s.path("deployments/web"))
	s.remove(s.path("deployments/web-old"))

	s.dolmen(s.documented(objectSection, 1)...)
	out := s.dolmen("history", "--object", "deployment/web", "-n", s.namespace)
	require.Contains(s.t, out, "deleted")
	require.NotContains(s.t, out, "web-old")
	s.requireWhole()
}

// undoOwner: chains of three come back in a living namespace, where controllers act at once, and
// the garbage collector remembers that the owners were deleted.
func undoOwner(s *shop) {
	s.addWidgets()
	s.settle()
	s.remove(s.path("widgets/top"))

	s.followNotes(s.dolmen("undo", "--object", "widgets."+s.group+"/top", "-n", s.namespace))
	s.requireWhole()
}

// raceForAddresses: the addresses are so old that kube-apiserver would delete them as leaked, if
// it saw them before their Services.
func raceForAddresses(s *shop) {
	for i := range 3 {
		s.add(fmt.Sprint("services/web-", i), object{"spec": s.newService()})
	}
	deadline.Sleep(s.t.Context(), leakAge)
	s.settle()
	s.remove(s.path(""))

	s.dolmen(s.undoNamespace()...)
	s.requireWhole()
	for _, service := range itemsOf[core.Service](s, "services") {
		isRepeated, _ := s.deletions.Load("/registry/ipaddresses/" + service.Spec.ClusterIP)
		require.Equal(s.t, false, isRepeated, "Kubernetes has deleted the address of %s again", service.Name)
	}
}

// undoWithTakenPort: Services whose port or address was given away stay away until these are free.
func undoWithTakenPort(s *shop) {
	port, address := s.newService(), s.newService()
	s.add("services/lost-port", object{"spec": port})
	s.add("services/lost-address", object{"spec": address})
	s.add("services/web", object{"spec": s.newService()})
	s.settle()
	s.remove(s.path(""))

	heir := newShop(s.t, s.undeleteCluster, "heir")
	port["clusterIP"] = address["clusterIP"]
	heir.add("services/heir", object{"spec": port})
	heir.record()

	out := s.finish(s.startDolmen(s.undoNamespace()...), 1)
	require.Regexp(s.t, fmt.Sprint("lost-port.*", port["ports"].([]object)[0]["nodePort"]), out)
	require.Regexp(s.t, fmt.Sprint("lost-address.*", address["clusterIP"]), out)
	require.Equal(s.t, []essence{s.expected[s.path("services/web")]}, itemsOf[essence](s, "services"))
	require.Equal(s.t, heir.expected, heir.readObjects())
	heir.requireAllocated()

	heir.remove(heir.path("services/heir"))
	s.dolmen(s.undoNamespace()...)
	s.requireWhole()
}

// undoAfterReclaim: the undo names the lost volume, and the claim gets a new one.
func undoAfterReclaim(s *shop) {
	s.addDatabase("delete")
	s.settle()
	lost := s.volume()
	s.remove(s.path(""))
	s.awaitGone(volumesPath + "/" + lost.Name)

	require.Regexp(s.t, lost.Name+".*reclaimed", s.fail(s.undoNamespace()...))
	s.requireWhole()
	require.NotEqual(s.t, lost.UID, s.volume().UID)
	s.requireVolume(s.volume())
}

// undoBeforeReclaim: the volume is released, but its provider gets to it only after the undo.
func undoBeforeReclaim(s *shop) {
	s.addDatabase("delete")
	s.settle()
	volume := s.volume()
	path := volumesPath + "/" + volume.Name
	s.must(http.MethodPatch, path, object{"metadata": object{"annotations": object{busyAnnotation: "yes"}}}, nil)
	s.remove(s.path(""))
	await(s.t, "the release", func() error {
		s.must(http.MethodGet, path, nil, &volume)
		return expect(volume.Status.Phase == core.VolumeReleased, "the volume is %s", volume.Status.Phase)
	})

	require.Contains(s.t, s.dolmen(s.undoNamespace()...), "Retain")
	s.must(http.MethodPatch, path, object{"metadata": object{"annotations": object{busyAnnotation: nil}}}, nil)
	s.requireWhole()
	s.requireVolume(volume)
}

// undoWithDeletedVolume: with the policy Retain, the disk outlives the object of its volume.
func undoWithDeletedVolume(s *shop) {
	s.addDatabase("retain")
	s.settle()
	volume := s.volume()
	s.remove(s.path(""))
	s.remove(volumesPath + "/" + volume.Name)

	s.dolmen(s.undoNamespace()...)
	s.requireWhole()
	s.requireVolume(volume)
}

// undoByPrefix: an undo by prefix warns of what it would rewind, and deletes no claim whose
// volume would then be reclaimed.
func undoByPrefix(s *shop) {
	s.settle()
	before := s.revision()
	s.add("services/web", object{"spec": s.newService()})
	s.addDatabase("delete")
	s.record()
	volume := s.volume()
	for _, key := range []string{"kube-node-lease/a", "kube-system/kube-scheduler"} {
		version := func() int64 { return s.readKey("/registry/leases/" + key).Kvs[0].Version }
		old := version()
		await(s.t, key, func() error { return expect(version() > old, "it was not renewed") })
	}

	out := s.dolmen("undo", "--prefix", "/registry/", "--to", before, "--dry-run")
	for _, subject := range []string{"heartbeat", "leader election", "allocation"} {
		require.Regexp(s.t, "(?s)Warning:.*"+subject, out)
	}

	claims := "/registry/persistentvolumeclaims/" + s.namespace + "/"
	require.Contains(s.t, s.fail("undo", "--prefix", claims, "--to", before), "reclaim")
	s.requireWhole()
	s.requireVolume(volume)
}
