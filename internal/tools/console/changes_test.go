package console_test

import (
	"bufio"
	"bytes"
	"fmt"
	"mime/multipart"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// readAll returns all keys with their values.
func readAll(t *testing.T, c *clientv3.Client) map[string]string {
	res, err := c.Get(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	all := map[string]string{}
	for _, kv := range res.Kvs {
		all[string(kv.Key)] = string(kv.Value)
	}
	return all
}

func remove(t *testing.T, c *clientv3.Client, key string) (revision int64) {
	res, err := c.Delete(t.Context(), key)
	require.NoError(t, err)
	return res.Header.Revision
}

// listPlan returns the rows of a preview, as in "changed /a".
func listPlan(page string) (rows []string) {
	kinds, keys := findAll(page, `<span class="kind [a-z]*">([^<]*)`), findAll(page, `<div><a class="name"[^>]*>([^<]*)`)
	for i := range kinds {
		rows = append(rows, kinds[i]+" "+keys[i])
	}
	return rows
}

// confirm presses the button of a preview, and returns the next page.
func (b *browser) confirm(page string) string {
	b.t.Helper()
	action := findAll(page, `<form class="confirm" action="([^"]*)"`)
	require.Len(b.t, action, 1, page)
	return b.post(http.StatusOK, action[0])
}

// choose switches the option of a preview whose text has a beginning.
func (b *browser) choose(page, beginning string) string {
	b.t.Helper()
	address := findAll(page, `<a href="([^"]*)" role="checkbox"[^>]*>`+regexp.QuoteMeta(beginning))
	require.Len(b.t, address, 1, page)
	return b.get(http.StatusOK, address[0])
}

// TestRestoreBeforeCompactionBySize: the preview warns if the restore's writes compact history.
func TestRestoreBeforeCompactionBySize(t *testing.T) {
	endpoint, c := newCluster(t, "--quota-backend-bytes=1MiB", "--auto-compaction-mode=size")
	put(t, c, "/large/a", strings.Repeat("v", 460<<10))
	put(t, c, "/small/a", "v") // revision 3
	remove(t, c, "/large/a")
	remove(t, c, "/small/a")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	const warning = "may compact its oldest history"
	require.Contains(t, b.get(http.StatusOK, "changed?prefix=/large/&since=3"), warning)
	require.NotContains(t, b.get(http.StatusOK, "changed?prefix=/small/&since=3"), warning)
}

// TestWhatChanged lists the changes of a folder, restores it, and takes that back. A key that
// changes after the preview is left alone.
func TestWhatChanged(t *testing.T) {
	endpoint, c := newCluster(t)
	for _, key := range []string{"/a/<i>", "/a/gone", "/a/late", "/a/same", "/a/secrets/s", "/b"} { // revisions 2 to 7
		put(t, c, key, "old <b>")
	}
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "/a/lock", "", clientv3.WithLease(lease.ID))
	for _, key := range []string{"/a/<i>", "/a/late", "/a/new\xff", "/b"} {
		put(t, c, key, "new")
	}
	put(t, c, "/a/secrets/s", "hunter2")
	remove(t, c, "/a/gone")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.follow(b.get(http.StatusOK, "keys?prefix=/a/"), "What changed?")
	require.Contains(t, page, "The list begins at the oldest state", "the cluster is younger than an hour")
	require.NotContains(t, page, `class="confirm"`)
	page = b.get(http.StatusOK, "changed?prefix=/a/&since=7")
	require.Equal(t, []string{
		"changed /a/<i>", "deleted /a/gone", "changed /a/late", "created /a/lock", `created "/a/new\xff"`,
		"changed /a/secrets/s",
	}, listPlan(page))
	require.NotRegexp(t, `hunter|<i>|old <b>`, page)
	require.Contains(t, page, "left alone: it belongs to the owner of its lease")
	require.Contains(t, b.choose(page, "Include keys with a lease"), "Restore keys: 4, and delete keys: 2")
	require.Equal(t, []string{"deleted /a/gone"}, listPlan(b.choose(page, "Only deleted keys")))
	require.Equal(t, []string{"changed /a/<i>"}, listPlan(b.follow(page, "Restore only this key")))

	put(t, c, "/a/late", "other")
	before := readAll(t, c)
	done := b.confirm(page)
	require.Contains(t, done, "Keys written: 3. Keys deleted: 1.")
	require.Contains(t, done, "Keys left alone: 1.")
	require.Equal(t, map[string]string{
		"/a/<i>": "old <b>", "/a/gone": "old <b>", "/a/late": "other", "/a/lock": "", "/a/same": "old <b>",
		"/a/secrets/s": "old <b>", "/b": "new",
	}, readAll(t, c))
	require.Equal(t, done, b.confirm(page), "the form is sent again")

	b.confirm(b.follow(done, "Undo"))
	require.Equal(t, before, readAll(t, c))

	for address, status := range map[string]int{
		"since=soon": http.StatusBadRequest, "since=2999-01-01+10:00": http.StatusBadRequest,
		"since=latest": http.StatusBadRequest, "since=999": http.StatusNotFound, "since=2&until=x": http.StatusBadRequest,
	} {
		require.Contains(t, b.get(status, "changed?"+address), `name="since"`, "the user can choose another time")
	}
	b.post(http.StatusBadRequest, "changed?since=7&found=7")
	b.post(http.StatusConflict, "changed?since=7&found=6&preview=9")
}

// archiveNow makes a member archive a full snapshot.
func archiveNow(t *testing.T, endpoint string) {
	res, err := http.Post("http://"+strings.TrimPrefix(endpoint, "http://")+"/backup/now", "", nil)
	require.NoError(t, err)
	require.NoError(t, res.Body.Close())
	require.Equal(t, http.StatusOK, res.StatusCode)
}

// TestChangedInArchive: only a console with --backup reads a compacted state, and only for keys
// that the user may read. Others print the command.
func TestChangedInArchive(t *testing.T) {
	slowtest.Skip(t)
	target := "file://" + t.TempDir()
	endpoint, c := newCluster(t, "--backup-to="+target, "--bcrypt-cost=4")
	put(t, c, "/app/lost", "treasure")
	put(t, c, "/hidden", "treasure") // revision 3
	archiveNow(t, endpoint)
	_, err := c.Compact(t.Context(), remove(t, c, "/app/lost"))
	require.NoError(t, err)

	const address = "changed?prefix=/app/&since=3"
	plain, b := startConsole(t, "--endpoints="+endpoint), startConsole(t, "--endpoints="+endpoint, "--backup="+target)
	plain.open("")
	b.open("")
	page := plain.get(http.StatusOK, address)
	require.Contains(t, page, "dolmen undo --dry-run --to=3 --backup="+target+" --prefix ")
	require.NotContains(t, page, "treasure")

	enableUsers(t, c)
	b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
	require.NotContains(t, b.get(http.StatusForbidden, "changed?since=3"), "treasure")
	page = b.get(http.StatusOK, address)
	require.Contains(t, page, "from the archive")
	require.Equal(t, []string{"created /app/a", "deleted /app/lost"}, listPlan(page))
	b.confirm(b.choose(page, "Only deleted keys"))
	require.Contains(t, b.get(http.StatusOK, "key?key=/app/lost"), "treasure")
}

// TestWindowInArchive: like the command, the console reads the end of a window, and the deletions
// after it, from the archive.
func TestWindowInArchive(t *testing.T) {
	slowtest.Skip(t)
	target := "file://" + t.TempDir()
	endpoint, c := newCluster(t, "--backup-to="+target)
	put(t, c, "/app/lost", "treasure")
	put(t, c, "/app/again", "treasure") // revision 3
	archiveNow(t, endpoint)
	remove(t, c, "/app/lost")
	remove(t, c, "/app/again") // revision 5
	put(t, c, "/app/again", "")
	remove(t, c, "/app/again")
	put(t, c, "/later", "")
	_, err := c.Compact(t.Context(), 8)
	require.NoError(t, err)

	b := startConsole(t, "--endpoints="+endpoint, "--backup="+target)
	b.open("")
	const address = "changed?prefix=/app/&since=3&until=5"
	require.Eventually(t, func() bool { // the member archives within seconds
		res, err := b.Get(b.base + address)
		return err == nil && res.Body.Close() == nil && res.StatusCode == http.StatusOK
	}, time.Minute, 200*time.Millisecond)
	page := b.get(http.StatusOK, address)
	require.Contains(t, page, "it has changed again since")
	b.confirm(page)
	require.Equal(t, map[string]string{"/app/lost": "treasure", "/later": ""}, readAll(t, c))
}

// TestDelete deletes a key and a folder after a preview, and brings them back.
func TestDelete(t *testing.T) {
	endpoint, c := newCluster(t)
	for i := range 110 { // more than a preview lists, and than one transaction writes
		put(t, c, fmt.Sprintf("/a/%03d", i), "\x00value")
	}
	put(t, c, "/a0", "")
	before := readAll(t, c)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.NotContains(t, b.get(http.StatusOK, "keys"), ">Delete<")
	b.get(http.StatusBadRequest, "delete")
	b.post(http.StatusBadRequest, "delete?preview=5")

	page := b.follow(b.get(http.StatusOK, "key?key=/a/000"), "Delete")
	require.Equal(t, []string{"to delete /a/000"}, listPlan(page))
	require.Equal(t, before, readAll(t, c))
	done := b.confirm(page)
	require.NotContains(t, readAll(t, c), "/a/000")
	b.confirm(b.follow(done, "Undo"))
	require.Equal(t, before, readAll(t, c))

	page = b.follow(b.get(http.StatusOK, "keys?prefix=/a/"), "Delete")
	require.Contains(t, page, "Delete keys: 110")
	require.Contains(t, page, "and 10 more keys")
	put(t, c, "/a/001", "changed")
	put(t, c, "/a/new", "created")
	before = readAll(t, c)
	done = b.confirm(page)
	require.Equal(t, map[string]string{"/a/001": "changed", "/a/new": "created", "/a0": ""}, readAll(t, c))
	b.confirm(b.follow(done, "Undo"))
	require.Equal(t, before, readAll(t, c))
}

// TestRestoreOverBinaryValue: an earlier text can be restored although the editor refuses the
// current value.
func TestRestoreOverBinaryValue(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a", "text")
	put(t, c, "/a", "\x00\xff")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	b.confirm(b.follow(b.get(http.StatusOK, "versions?key=/a"), "Restore"))
	res, err := c.Get(t.Context(), "/a")
	require.NoError(t, err)
	require.Equal(t, "text", string(res.Kvs[0].Value))
}

// TestDeletedObject: a deleted object of Kubernetes comes back byte for byte, and no text takes its
// place.
func TestDeletedObject(t *testing.T) {
	const key = "/registry/configmaps/web/front"
	endpoint, c := newCluster(t)
	put(t, c, key, newObject("ConfigMap", "red"))
	put(t, c, "/openshift/registry/a", newObject("ConfigMap", "red"))
	put(t, c, "/services/registry/a", "10.0.0.1")
	remove(t, c, key)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	page := b.get(http.StatusOK, "key?key="+key)
	require.NotContains(t, page, "Create it")
	for _, key := range []string{key, "/registry/new", "/openshift/registry/b"} {
		b.get(http.StatusUnprocessableEntity, "edit?key="+key)
		b.post(http.StatusUnprocessableEntity, "edit", "key", key, "value", "kind: Pod", "revision", "0", "write", "yes")
	}
	b.get(http.StatusUnprocessableEntity, "new?prefix=/registry/pods/")
	require.Contains(t, b.get(http.StatusOK, "key?key=/services/registry/b"), "Create it")

	page = b.follow(b.follow(b.follow(page, "See its earlier versions"), searchDeleted), "Restore")
	require.Contains(t, page, "Kubernetes objects are among these keys")
	b.confirm(page)
	require.Equal(t, newObject("ConfigMap", "red"), readAll(t, c)[key])
}

// TestNewKey: the form for a new key does not overwrite one that exists.
func TestNewKey(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a/b", "old")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.Contains(t, b.follow(b.get(http.StatusOK, "keys?prefix=/a/"), "New key"), `name="key" value="/a/"`)
	require.Contains(t, b.post(http.StatusOK, "edit", "key", "/a/b", "value", "new", "revision", "0", "write", "yes"),
		"The key exists already.")
	require.Equal(t, "old", readAll(t, c)["/a/b"])
}

// TestTextIsKept: the text of an edit keeps the revision on which it is based, when the user goes
// back to it and when the session has ended.
func TestTextIsKept(t *testing.T) {
	endpoint, c := newCluster(t, "--bcrypt-cost=4")
	put(t, c, "/app/a", "old") // revision 2
	enableUsers(t, c)          // which writes the key again
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	requireText := func(page string) {
		t.Helper()
		require.Regexp(t, `(?s)action="edit\?key=%2Fapp%2Fa" method="post" autocomplete="off".*`+
			`name="revision" value="2".*\n&lt;mine&gt;</textarea>`, page)
	}
	form := []string{"value", "<mine>", "revision", "2", "write", "yes"}

	requireText(b.post(http.StatusForbidden, "edit?key=/app/a", form...))
	closed := *b
	closed.Client = newClient(t)
	requireText(closed.post(http.StatusForbidden, "edit?key=/app/a", form...))

	b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret")
	page := b.post(http.StatusOK, "edit?key=/app/a", form...)
	require.Contains(t, page, `<button name="again" value="2">`)
	requireText(b.post(http.StatusOK, "edit?key=/app/a", "value", "<mine>", "revision", "3", "again", "2"))
}

// upload sends a file to the form of an import, and returns the next page.
func (b *browser) upload(status int, address, file string) string {
	b.t.Helper()
	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	part, err := form.CreateFormFile("file", "<my> keys.json")
	require.NoError(b.t, err)
	_, err = part.Write([]byte(file))
	require.NoError(b.t, err)
	require.NoError(b.t, form.Close())
	res, err := b.Post(b.base+address, form.FormDataContentType(), &body)
	require.NoError(b.t, err)
	return b.read(status, res)
}

// TestExportAndImport moves a folder to another cluster, whose member serves the console over
// HTTP/2. Leases, secrets and overwriting each need a choice.
func TestExportAndImport(t *testing.T) {
	endpoint, c := newCluster(t)
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "/app/lock", "", clientv3.WithLease(lease.ID))
	want := map[string]string{"/app/a": "<new>", "/app/\xff": "\x00\r\n", "/app/secrets/s": "hunter2"}
	for key, value := range want {
		put(t, c, key, value)
	}
	source := startConsole(t, "--endpoints="+endpoint, "--read-only")
	source.open("")

	page := source.follow(source.get(http.StatusOK, "keys?prefix=/app/"), "Export")
	require.Regexp(t, `(?s)Keys: 2 .*with a lease: 1.*does not encrypt: 1`, page)
	action := findAll(page, `<form action="(export[^"]*)"`)[0]
	require.NotRegexp(t, "secrets|lock", source.post(http.StatusOK, action+"&reveal=yes"))
	require.Contains(t, source.post(http.StatusOK, action, "leased", "on"), "/app/lock")
	file := source.post(http.StatusOK, action, "reveal", "on")

	members, target := startServing(t, []string{"--console=write"})
	enableUsers(t, target)
	b := members[0].browse("alice")
	page = b.follow(b.get(http.StatusOK, "keys"), "Import")
	action = findAll(page, `<form action="(upload[^"]*)"`)[0]
	require.Contains(t, b.upload(http.StatusBadRequest, action, "\n\nnonsense"), "line 3")
	page = b.upload(http.StatusOK, action, "\ufeff"+strings.ReplaceAll(file, "\n", "\r\n")+strings.Repeat(" ", 5<<20))
	require.ElementsMatch(t, []string{"stays /app/a", `to create "/app/\xff"`, "to create /app/secrets/s"}, listPlan(page))
	require.NotRegexp(t, "hunter|<my>|<new>", page)
	members[0].browse("root").get(http.StatusGone, findAll(page, `<a href="([^"]*)" role="checkbox"`)[0])

	b.confirm(page)
	require.Equal(t, "value of alice", readAll(t, target)["/app/a"])
	done := b.confirm(b.choose(page, "Overwrite"))
	want["/other"] = "value of root"
	require.Equal(t, want, readAll(t, target))
	b.confirm(b.follow(done, "Undo"))
	require.Equal(t, "value of alice", readAll(t, target)["/app/a"])
}

// TestReadOnly: with --read-only, no page offers a write, and no form makes one.
func TestReadOnly(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a/b", "\x00")
	put(t, c, "/a/b", "new") // revision 3
	b := startConsole(t, "--endpoints="+endpoint, "--read-only")
	b.open("")
	for _, address := range []string{"keys?prefix=/a/", "key?key=/a/b", "versions?key=/a/b", "changed?since=2"} {
		require.NotRegexp(t, `"(edit|new|delete|import)[?"]|>Restore`, b.get(http.StatusOK, address), address)
	}
	for _, name := range []string{"edit", "delete", "changed", "upload", "import"} {
		require.Contains(t, b.post(http.StatusForbidden, name+"?key=/a/b&preview=3&since=2&found=2",
			"value", "x", "revision", "3", "write", "yes"), "--read-only")
	}
	require.Equal(t, "new", readAll(t, c)["/a/b"])
}

// TestLiveFilter: a filter finds its event in a burst, also if the burst was before the filter and
// is partly compacted. It does not match secret values.
func TestLiveFilter(t *testing.T) {
	endpoint, c := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	burst := func(last string) {
		var ops []clientv3.Op
		for i := range 100 {
			ops = append(ops, clientv3.OpPut(fmt.Sprint("/hay/", i), "hay"))
		}
		_, err := c.Txn(t.Context()).Then(append(ops, clientv3.OpPut("/secrets/a", "needle"),
			clientv3.OpPut(last, "a Needle"))...).Commit()
		require.NoError(t, err)
	}
	requireFound := func(address, key string, meanwhile func()) {
		b.Timeout = time.Minute
		res, err := b.Get(b.base + address)
		require.NoError(t, err)
		defer func() { assert.NoError(t, res.Body.Close()) }()
		meanwhile()
		lines := bufio.NewScanner(res.Body)
		for lines.Scan() && !strings.Contains(lines.Text(), "<li><a") {
			continue
		}
		require.Equal(t, []string{key}, listRows(lines.Text()))
	}

	burst("/compacted")
	requireFound("events?filter=NEEDLE", "/later", func() { burst("/later") })
	_, err := c.Compact(t.Context(), 3)
	require.NoError(t, err)
	requireFound("events?filter=needle&from=1", "/later", func() {})
}

func TestQuestionsNameTheCluster(t *testing.T) {
	endpoint, c := newCluster(t)
	put(t, c, "/a", "old") // revision 2
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	named := `Cluster <span class="name">` + endpoint

	require.Contains(t, b.follow(b.get(http.StatusOK, "key?key=/a"), "Delete"), named)
	require.Contains(t, b.post(http.StatusOK, "edit", "key", "/a", "value", "new", "revision", "2"), named)
}
