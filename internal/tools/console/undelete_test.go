package console_test

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// putObject writes an object as JSON, with further fields of its metadata. Its data is hunter2.
func putObject(t *testing.T, c *clientv3.Client, kind, name, metadata string) (key string) {
	key = "/registry/" + strings.ToLower(kind) + "s/" + name
	put(t, c, key, fmt.Sprintf(`{"apiVersion":"v1","kind":%q,"metadata":{"name":%q,"uid":%[2]q%s},"data":"hunter2"}`,
		kind, name, metadata))
	return key
}

const terminating = `,"deletionTimestamp":"2026-12-19T14:03:00Z","finalizers":["example.com/<u>"]`

// await reloads a page until it has a text.
func (b *browser) await(address, text string) (page string) {
	b.t.Helper()
	require.Eventually(b.t, func() bool {
		page = b.get(http.StatusOK, address)
		return strings.Contains(page, text)
	}, time.Minute, 100*time.Millisecond)
	return page
}

// TestUndelete brings back a namespace that is still terminating, in the console of a member.
func TestUndelete(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel() // it mostly waits for Kubernetes
	members, c := startServing(t, []string{"--console=write"})
	enableUsers(t, c)
	namespace, secret := putObject(t, c, "Namespace", "shop", ""), putObject(t, c, "Secret", "shop/<i>", "")
	role := putObject(t, c, "ClusterRole", "reader",
		`,"ownerReferences":[{"apiVersion":"v1","kind":"Namespace","name":"shop","uid":"shop"}]`)
	want := readAll(t, c)
	const service = "/registry/services/specs/shop/web"
	put(t, c, service, "k8s:enc:aescbc:v1:key:x")
	other := putObject(t, c, "Secret", "other/a", "")
	putObject(t, c, "Namespace", "shop", terminating)
	for _, key := range []string{secret, role, service, other} {
		remove(t, c, key)
	}

	b, alice := members[0].browse("root"), members[0].browse("alice")
	page := b.get(http.StatusOK, "undelete?namespace=shop")
	require.Equal(t, []string{"Namespace", "Secret", "ClusterRole"}, findAll(page, `<tr><td>([^<]*)`))
	require.Regexp(t, `(?s)held by the finalizers example.com/.*Cannot come back.*Service shop/web.*with them`, page)
	require.Contains(t, page, "dolmen undo --dry-run --namespace=shop --endpoints=")
	require.NotRegexp(t, `hunter|<i>|<u>`, page)
	require.NotContains(t, alice.get(http.StatusForbidden, "undelete?namespace=shop"), "shop/web")

	// A user that may only read gets the preview, but cannot write.
	_, err := c.RoleGrantPermission(t.Context(), "alice", "/registry/", "/registry0",
		clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	translated := alice.get(http.StatusOK, "undelete?namespace=shop&language=zh")
	require.Contains(t, translated, "finalizer 阻塞：example.com/")
	require.NotContains(t, translated, `id="bring-back"`)
	action := findAll(page, `<form class="confirm" action="([^"]*)"`)[0]
	alice.post(http.StatusForbidden, action)

	press := func() (address string) {
		res, err := b.PostForm(b.base+action, nil)
		require.NoError(t, err)
		require.Contains(t, b.read(http.StatusOK, res), `http-equiv="refresh"`)
		return "undeleted?" + res.Request.URL.RawQuery
	}
	result := press()
	require.Equal(t, result, press(), "a second click starts no second undo")
	require.NotContains(t, b.await(result, "held by the finalizers"), `id="brought-back"`)
	require.NotContains(t, readAll(t, c), secret)
	alice.get(http.StatusGone, result)

	remove(t, c, namespace)
	page = b.await(result, `id="brought-back"`)
	require.Regexp(t, `(?s)Objects brought back: 3\..*Cannot come back.*Service shop/web`, page)
	require.NotRegexp(t, `hunter|<i>|refresh|held by`, page)
	require.Equal(t, want, readAll(t, c))
	require.Contains(t, b.follow(page, "Open the preview again"), "To bring back: 0")
}

// TestFindUndelete: the pages of Kubernetes' keys lead to the form, which stays after a mistake.
func TestFindUndelete(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/app/a", "")
	putObject(t, c, "Namespace", "shop", "")
	key := putObject(t, c, "ConfigMap", "shop/a", "") // revision 4
	remove(t, c, key)
	b, readOnly := startConsole(t, "--endpoints="+endpoint), startConsole(t, "--endpoints="+endpoint, "--read-only")
	b.open("")
	readOnly.open("")

	const link = "Bring back deleted objects"
	for _, address := range []string{"keys", "keys?prefix=/", "keys?prefix=/registry/pods/", "changed?since=4"} {
		require.Contains(t, b.follow(b.get(http.StatusOK, address), link), `name="namespace"`, address)
	}
	require.NotContains(t, b.get(http.StatusOK, "keys?prefix=/app/"), link)
	require.Contains(t, b.follow(b.get(http.StatusOK, "keys?prefix=/a/registry/"), link), `value="/a/registry/"`)
	require.Contains(t, b.follow(b.get(http.StatusOK, "key?key="+key), "Bring it back with what it owned"),
		"Bring back objects: 1")
	require.Contains(t, b.get(http.StatusOK, "undelete?kind=cm&since=4"), "Bring back objects: 1")

	// A dead end lists what the history has.
	page := b.get(http.StatusNotFound, "undelete?namespace=shpo")
	require.Regexp(t, `(?s)Similar names:.*Namespace shop.*ConfigMap shop/a.*undo --object=configmap/a`, page)
	require.Contains(t, b.follow(page, "Show"), "Bring back objects: 1")
	require.Contains(t, b.get(http.StatusOK, "undelete?namespace=shop&since=4&exclude=cm/a"), "To bring back: 0")

	for query, status := range map[string]int{
		"object=<i>": http.StatusBadRequest, "namespace=shop&since=soon": http.StatusBadRequest,
		"namespace=shop": http.StatusNotFound, "kind=cm": http.StatusUnprocessableEntity,
		"namespace=<i>&since=4": http.StatusUnprocessableEntity,
	} {
		page := b.get(status, "undelete?"+query)
		require.Contains(t, page, `name="namespace"`, query)
		require.NotContains(t, page, "<i>", query)
	}
	b.post(http.StatusBadRequest, "undelete?object=cm/a")
	b.post(http.StatusConflict, "undelete?object=cm/a&found=3")
	require.NotContains(t, readOnly.get(http.StatusOK, "undelete?object=cm/a"), `id="bring-back"`)
	require.Contains(t, readOnly.post(http.StatusForbidden, "undelete?object=cm/a&found=4"), "--read-only")
	require.NotContains(t, readAll(t, c), key)
}

// TestUndeleteFromArchive: a console with --backup finds a compacted deletion. Others print the
// command.
func TestUndeleteFromArchive(t *testing.T) {
	slowtest.Skip(t)
	target := "file://" + t.TempDir()
	endpoint, c := newCluster(t, "--backup-to="+target)
	namespace := putObject(t, c, "Namespace", "shop", "")
	want := readAll(t, c)[namespace]
	archiveNow(t, endpoint)
	remove(t, c, putObject(t, c, "Namespace", "shop", terminating))
	put(t, c, "/later", "") // revision 5
	archiveNow(t, endpoint)
	_, err := c.Compact(t.Context(), 5)
	require.NoError(t, err)

	plain, b := startConsole(t, "--endpoints="+endpoint), startConsole(t, "--endpoints="+endpoint, "--backup="+target)
	plain.open("")
	b.open("")
	const address = "undelete?namespace=shop"
	command := "dolmen undo --dry-run --namespace=shop --backup=" + target
	page := plain.get(http.StatusOK, address)
	require.Contains(t, page, command)
	require.NotContains(t, page, `id="bring-back"`)

	page = b.get(http.StatusOK, address)
	require.Contains(t, page, command)
	require.Contains(t, page, "from the archive")
	b.confirm(page)
	require.Eventually(t, func() bool { return readAll(t, c)[namespace] == want }, time.Minute, 20*time.Millisecond)
}

// TestRewindOfKubernetes: "What changed?" warns of heartbeats and elections, and keeps a claim
// whose volume could be reclaimed.
func TestRewindOfKubernetes(t *testing.T) {
	const claim = "/registry/persistentvolumeclaims/shop/data"
	endpoint, c := newCluster(t)
	putObject(t, c, "Lease", "kube-node-lease/a", "")
	putObject(t, c, "Lease", "kube-system/kube-scheduler", "")
	put(t, c, claim, "k8s:enc:aescbc:v1:key:x")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.get(http.StatusOK, "changed?prefix=/registry/&since=1")
	require.Regexp(t, `(?s)heartbeats[^<]*keys: 1.*leader elections.*Delete keys: 2.*left alone: [^<]*reclaim`, page)
	b.confirm(page)
	require.Equal(t, []string{claim}, slices.Collect(maps.Keys(readAll(t, c))))
}
