//go:build browser

package browser

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// startOpenWalk opens the console of the first member of a new cluster without users.
func startOpenWalk(t *testing.T, size int, memberFlags []string, consoleFlags ...string) (*walk, *harness.Cluster) {
	cluster := harness.StartCluster(t, harness.Dolmen, size,
		harness.ClusterOptions{Options: harness.Options{NoFsync: true, Args: memberFlags}})
	client, err := clientv3.New(clientv3.Config{Endpoints: cluster.Endpoints()[:1]})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	w := &walk{client: client}
	w.browser = startBrowser(t, harness.StartConsole(t, cluster.Members[0].Endpoint(), consoleFlags...))
	w.see("#overview h1", "")
	return w, cluster
}

// putHundreds writes keys with a prefix, in transactions of 100.
func (w *walk) putHundreds(prefix string, hundreds int) {
	for first := 0; first < 100*hundreds; first += 100 {
		var ops []clientv3.Op
		for i := first; i < first+100; i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("%s%03d", prefix, i), "v"))
		}
		_, err := w.client.Txn(w.t.Context()).Then(ops...).Commit()
		require.NoError(w.t, err)
	}
}

// deletePrefix deletes keys, and returns the revision of that.
func (w *walk) deletePrefix(prefix string) int64 {
	res, err := w.client.Delete(w.t.Context(), prefix, clientv3.WithPrefix())
	require.NoError(w.t, err)
	return res.Header.Revision
}

// TestWhatHappened: after each mishap, the page says what the cluster has done.
func TestWhatHappened(t *testing.T) {
	w, _ := startOpenWalk(t, 1, nil)
	for _, task := range []struct {
		name string
		do   func()
	}{
		{"empty-state", w.restoreEmptyState}, {"twice", w.submitTwice}, {"interim", w.findInterimKeys},
		{"filter", w.clearFilter}, {"cut", w.loseStream}, {"leases", w.pageLeases},
		{"spaces", w.tellSpacesApart}, {"binary", w.stayInBinaryFolder},
		{"last-values", w.restoreLastValues}, {"typed-prefix", w.changePrefixOfImport}, {"counts", w.countChanges},
		{"continue", w.continueWithFilter}, {"later-value", w.seeLaterValue},
	} {
		t.Run(task.name, func(t *testing.T) {
			w.t = t
			task.do()
		})
	}
}

func (w *walk) restoreEmptyState() {
	w.put("/new/a", "1")
	w.put("/new/b", "1")
	w.open("changed")
	w.follow("Choose this state")
	w.see(".caution", "would delete all keys")
	w.count(".confirm", 0)
	w.shoot("all")
	w.await(`(r => (r.open('POST', 'changed?since=1&found=1&preview=3', false),
		r.send(), r.status === 400))(new XMLHttpRequest())`)
	require.Equal(w.t, "1", w.get("/new/a"))

	w.open("changed?prefix=/new/&since=1")
	w.see("button.deletes", "Delete keys: 2")
	w.put("/new/a", "2")
	w.open("changed?prefix=/new/&since=2")
	w.see("button.deletes", "Restore keys: 1, and delete keys: 1")
	w.shoot("mixed")
}

// submitTwice sends each form a second time, after the first request has arrived.
func (w *walk) submitTwice() {
	twice := func(want string) {
		w.t.Helper()
		w.await(`document.querySelector('.confirm')`)
		w.leave(`(form => fetch(form.action, {method: 'POST'}).then(() => form.submit()))(
			document.querySelector('.confirm'))`)
		w.await(`document.querySelector('.written span')`)
		text, err := chromedp.Run(w.ctx, chromedp.Evaluate[string](`document.querySelector('.written').textContent`))
		require.NoError(w.t, err)
		require.Equal(w.t, want+"Undo", text)
	}
	w.putHundreds("/twice/", 5)
	w.open("delete?prefix=/twice/")
	twice("Keys written: 0. Keys deleted: 500.")
	w.follow("Undo")
	twice("Keys written: 500. Keys deleted: 0.")

	file := filepath.Join(w.t.TempDir(), "keys.json")
	require.NoError(w.t, os.WriteFile(file, []byte(`{"kvs":[{"key":"L2ltcG9ydGVk","value":"YQ=="}]}`), 0o600))
	w.open("import")
	w.chooseFile(file)
	w.follow("Show the difference")
	twice("Keys written: 1. Keys deleted: 0.")

	w.open("delete?prefix=/twice/")
	w.focus("button", "Delete keys: 500")
	w.leave(`(button => (button.click(), setTimeout(() => button.click(), 30)))(document.activeElement)`)
	w.see(".written", "Keys deleted: 500.")
}

func (w *walk) findInterimKeys() {
	before := w.deletePrefix("/interim/")
	w.putHundreds("/interim/", 5)
	w.deletePrefix("/interim/")
	w.open(fmt.Sprint("changed?prefix=/interim/&since=", before))
	w.see(".summary", "Deleted in between: 500")
	w.see(".interim", "/interim/000")
	w.shoot("interim")
	w.follow("Restore their last values")
	w.follow("Restore keys: 500")
	require.Equal(w.t, "v", w.get("/interim/499"))
}

// restoreLastValues brings back keys that were created and deleted one after the other.
func (w *walk) restoreLastValues() {
	w.put("/jobs/old", "kept")
	w.put("/jobs/equal", "v")
	before := w.deletePrefix("/jobs/none")
	w.deletePrefix("/jobs/old")
	for _, write := range [][2]string{{"a", "first"}, {"b", "b"}, {"a", "last"}, {"c", "c"}, {"equal", "v"}} {
		w.put("/jobs/"+write[0], write[1])
		w.deletePrefix("/jobs/" + write[0])
	}
	w.put("/jobs/equal", "v")

	w.open(fmt.Sprint("changed?prefix=/jobs/&since=", before))
	w.see(".summary", "Deleted in between: 3")
	w.follow("Restore their last values")
	w.count(".plan > li", 3)
	w.shoot("preview")
	w.follow("Restore keys: 3")
	w.see(".written", "Keys written: 3.")
	for key, want := range map[string]string{"a": "last", "b": "b", "c": "c"} {
		require.Equal(w.t, want, w.get("/jobs/"+key))
	}
}

func (w *walk) changePrefixOfImport() {
	file := filepath.Join(w.t.TempDir(), "keys.json")
	require.NoError(w.t, os.WriteFile(file, []byte(`{"key":"typed","value":"v"}`), 0o600))
	w.open("import")
	w.chooseFile(file)
	w.follow("Show the difference")

	w.focus("main input[name=prefix]", "")
	w.keys("/moved/")
	w.await(`document.querySelector('.confirm button').disabled`)
	w.see(".confirm", "Update the preview first")
	w.shoot("outdated")
	w.follow("Update the preview")
	w.follow("Import keys: 1")
	require.Equal(w.t, "v", w.get("/moved/typed"))
}

// countChanges adds up the rows and the notes of a live view.
func (w *walk) countChanges() {
	shows := func(changes int) {
		w.t.Helper()
		w.await(`[...document.querySelectorAll('#live li:not([hidden])')].reduce((sum, row) =>
			sum + (row.children.length ? 1 : Number(row.textContent.match(/\d+/))), 0) === %d`, changes)
	}
	w.open("live?prefix=/counted/")
	w.see("#state", "Waiting for changes")
	w.putHundreds("/counted/a/", 1)
	w.see("#live li:first-child", "/counted/a/099")
	w.see("#live li:last-child", "and 50 more changes")

	// A filter brings the missing rows, which must not count twice afterwards.
	w.focus("#filter", "")
	w.keys("a")
	w.count("#live li > a", 100)
	w.keys(kb.Backspace)
	w.count("#live li > a", 50)
	shows(100)

	w.press("Pause")
	w.putHundreds("/counted/b/", 3)
	w.see("#state", "New changes: 300")
	shows(100)
	w.press("Continue")
	shows(400)

	// With a filter, more rows arrive than the page keeps.
	w.focus("#filter", "")
	w.keys("many")
	w.putHundreds("/counted/many/", 9)
	w.count("#live li > a", 900)
	w.putHundreds("/counted/many/more", 6)
	shows(1500)
	w.see("#live", "more changes")
}

// continueWithFilter ends a pause after which the page has more rows than it keeps.
func (w *walk) continueWithFilter() {
	w.open("live?prefix=/paused/")
	w.see("#state", "Waiting for changes")
	// A new stream replays up to 1,000 rows.
	replay := func(prefix string, hundreds int) {
		w.proxy.streams.Lock()
		defer w.proxy.streams.Unlock()
		w.proxy.server.CloseClientConnections()
		w.see("#state", "Connecting again")
		w.putHundreds(prefix, hundreds)
	}
	replay("/paused/wanted/", 6)
	w.count("#live li > a", 600)
	w.press("Pause")
	replay("/paused/other/", 5)
	w.see("#state", "New changes: 500")

	w.focus("#filter", "")
	w.keys("wanted")
	w.await(`performance.getEntriesByType('resource').filter(r => r.name.includes('events?')).length >= 3`)
	w.see("#state", "New changes: 0")
	w.put("/paused/wanted/last", "")
	w.see("#state", "New changes: 1")
	w.press("Continue")
	w.count("#live li > a", 601)
}

// seeLaterValue goes from a version that was just saved to a restore of its folder.
func (w *walk) seeLaterValue() {
	w.put("/later/a", "old")
	w.put("/later/b", "saved")
	w.open("versions?key=/later/b")
	w.shoot("versions")
	w.put("/later/a", "new")
	w.deletePrefix("/later/a")
	w.follow("Changes since here")
	w.count(".plan > li", 1)
	w.see(".later", "/later/a")
	w.shoot("preview")

	w.put("/later/a", "newer")
	w.deletePrefix("/later/a")
	w.follow("Restore keys: 1")
	w.see(".caution", "/later/a: it has changed since the preview")
	w.shoot("result")
}

func (w *walk) clearFilter() {
	w.open("live?prefix=/filtered/")
	w.see("#state", "Waiting for changes")
	w.putHundreds("/filtered/burst/", 1)
	w.see("#live", "and 50 more changes")
	w.focus("#filter", "")
	w.keys("x")
	w.put("/filtered/burst/x", "")
	w.count("#live li", 1)
	// The browser lists the first stream once it has ended.
	w.await(`performance.getEntriesByType('resource').some(r => r.name.includes('events?'))`)
	w.putHundreds("/filtered/hidden/", 1)
	w.put("/filtered/last/x", "")
	w.count("#live li", 2)

	w.keys(kb.Backspace)
	w.count("#live li > a", 50+1+100+1)
	w.see("#live", "and 50 more changes")
	w.see("#live li:first-child", "/filtered/last/x")
}

func (w *walk) loseStream() {
	// during changes keys while the browser has no stream. The proxy holds its next request.
	during := func(change func()) {
		w.proxy.streams.Lock()
		defer w.proxy.streams.Unlock()
		w.proxy.server.CloseClientConnections()
		w.see("#state", "Connecting again")
		change()
	}
	w.open("live?prefix=/cut/")
	w.see("#state", "Waiting for changes")
	w.put("/cut/before", "")
	w.count("#live li", 1)
	during(func() { w.putHundreds("/cut/", 1) })
	w.count("#live li", 101)

	during(func() {
		w.put("/cut/lost", "")
		w.put("/elsewhere", "")
		_, err := w.client.Compact(w.t.Context(), w.deletePrefix("/elsewhere"))
		require.NoError(w.t, err)
	})
	w.put("/cut/after", "")
	w.see("#live li:first-child", "/cut/after")
	w.see("#live li:nth-child(2)", "Some changes are missing here")
	w.shoot("gap")
}

func (w *walk) pageLeases() {
	var ids []clientv3.LeaseID
	for range 60 {
		lease, err := w.client.Grant(w.t.Context(), 3600)
		require.NoError(w.t, err)
		ids = append(ids, lease.ID)
	}
	w.open("leases")
	w.count(".leases td.name", 50)

	// Renewals change the order in which the member lists leases, and a revocation their number.
	for _, id := range ids[:50] {
		_, err := w.client.KeepAliveOnce(w.t.Context(), id)
		require.NoError(w.t, err)
	}
	_, err := w.client.Revoke(w.t.Context(), ids[0])
	require.NoError(w.t, err)
	w.follow("More")
	w.count(".leases td.name", 10)
	for _, id := range ids[50:] {
		w.see(".leases", fmt.Sprintf("%016x", id))
	}
}

func (w *walk) tellSpacesApart() {
	for _, name := range []string{"a b", "a  b", "a   b", "a b "} {
		w.put("/spaces/"+name, "")
	}
	w.open("keys?prefix=/spaces/")
	w.await(`[...document.querySelectorAll('.key > a')].map(a => a.innerText).join() === %q`,
		`"a   b","a  b",a b,"a b "`)
	w.shoot("spaces")
}

func (w *walk) stayInBinaryFolder() {
	const folder = "/bin\xff\n\x00/"
	w.put(folder+"inside", "needle")
	open := func(page string) { w.open(page + "prefix=" + url.QueryEscape(folder)) }

	open("keys?")
	w.follow("Go")
	w.see(".tree", "inside")
	open("search?text=needle&")
	w.await(`(document.querySelector('main .controls button').focus(), true)`)
	w.leave("document.activeElement.click()")
	w.see(".found", "inside")
	open("changed?")
	w.follow("Show")
	w.see("h1", `"/bin\xff\n\x00/"`)

	open("new?")
	w.await(`document.activeElement.name === 'key'`)
	w.keys("new" + kb.Tab + "value")
	w.shoot("binary")
	w.follow("Show the difference")
	w.follow("Write this value")
	require.Equal(w.t, "value", w.get(folder+"new"))
}

// TestLostMembers: the console has one endpoint, and members die.
func TestLostMembers(t *testing.T) {
	t.Run("endpoint", func(t *testing.T) {
		w, cluster := startOpenWalk(t, 3, nil)
		cluster.Members[0].Kill()
		w.see("#overview h1", "1 of 3 members down")
		w.shoot("endpoint")

		w.open("new?prefix=/after")
		w.await(`document.activeElement.name === 'key'`)
		w.keys(kb.Tab + "value")
		w.follow("Show the difference")
		w.follow("Write this value")
		for page, text := range map[string]string{
			"key?key=/after": "value", "leases": "Leases in all", "load": "Busiest", "backup": "no continuous backup",
			"changed?since=1": "/after", "live": "Waiting for changes",
		} {
			w.open(page)
			w.see("main", text)
			w.count(".stale", 0)
		}
	})
	t.Run("quorum", func(t *testing.T) {
		w, cluster := startOpenWalk(t, 3, nil)
		lease, err := w.client.Grant(t.Context(), 3600)
		require.NoError(t, err)
		w.put("/leased", "", clientv3.WithLease(lease.ID))
		cluster.Members[1].Kill()
		cluster.Members[2].Kill()
		w.see("#overview h1", "No majority")
		w.open("leases")
		w.see(".leases td:last-child", "unknown")
		w.shoot("leases")
		for _, page := range []string{"leases", "load", "backup"} {
			w.open(page)
			w.see(".stale", "Possibly stale")
		}
	})
	t.Run("all", func(t *testing.T) {
		w, cluster := startOpenWalk(t, 1, nil)
		_, err := w.client.Grant(t.Context(), 3600)
		require.NoError(t, err)
		w.open("live")
		w.see("#state", "Waiting for changes")
		cluster.Members[0].Kill()
		w.see("#state", "Cut off")
		w.shoot("live")

		cluster.Restart(0)
		w.put("/back", "")
		w.see("#live", "/back")
		w.see("#state", "Waiting for changes")
		w.open("load")
		w.see(".unheld", "unknown clients: 1.")
	})
}

// TestDisplayedTimes: a time from a page selects the state beside it.
func TestDisplayedTimes(t *testing.T) {
	archive := "file://" + t.TempDir()
	w, cluster := startOpenWalk(t, 1, []string{"--backup-to=" + archive})
	readTime := func(selector string) string {
		w.see(selector, ":")
		text, err := chromedp.Run(w.ctx,
			chromedp.Evaluate[string](fmt.Sprintf(`document.querySelector(%q).textContent`, selector)))
		require.NoError(t, err)
		return text
	}
	w.put("/timed", "")
	revision := w.deletePrefix("/none")
	w.runInShell("unset ETCDCTL_PASSWORD; dolmen backup now --endpoints=" + cluster.Endpoints()[0])

	w.open("versions?key=/timed")
	w.await(`document.querySelector('.version time').textContent !== 'just now' || location.reload()`)
	w.open("changed?since=" + url.QueryEscape(readTime(".version time")))
	w.open("changed?since=" + url.QueryEscape(readTime(".summary time")))
	w.see(".summary", fmt.Sprint("since revision ", revision))

	w.open("backup")
	fetched := w.runInShell(fmt.Sprintf("dolmen backup fetch %s --at %q -o %s -w json", archive,
		readTime("tr:nth-last-child(5) time, tr:nth-last-child(6) time"), filepath.Join(t.TempDir(), "state.db")))
	require.Regexp(t, fmt.Sprintf(`"revision": ?%d\b`, revision), fetched)
}

// TestSignOutEndsLiveView: another tab signs out. The flags of the console may have a user too.
func TestSignOutEndsLiveView(t *testing.T) {
	watchAndSignOut := func(w *walk) {
		w.open("live?prefix=/prod/")
		w.see("#state", "Waiting for changes")
		w.put("/prod/private", "of the session")
		w.see("#live", "of the session")
		w.await(`(r => (r.open('POST', 'sign-out', false), r.send(), true))(new XMLHttpRequest())`)
		w.await(`!document.body.textContent.includes('of the session')`)
	}
	for name, isServed := range map[string]bool{"dolmen": false, "member": true} {
		t.Run(name, func(t *testing.T) {
			w := startWalk(t, isServed)
			watchAndSignOut(w)
			w.see("h1", "Sign in")
		})
	}

	t.Run("flags", func(t *testing.T) {
		member := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: []string{"--bcrypt-cost=4"}})
		w := &walk{client: addUsers(t, member.Endpoint())}
		w.browser = startBrowser(t, harness.StartConsole(t, member.Endpoint(), "--user=alice:secret"))
		w.see(".user b", "alice")
		w.open("sign-in")
		w.await(`document.activeElement.name === 'name'`)
		w.keys("root" + kb.Tab + "secret" + kb.Enter)
		w.see(".user b", "root")
		watchAndSignOut(w)
		w.see(".user b", "alice")
	})
}

// TestYoungArchive: neither the cluster nor its archive is an hour old.
func TestYoungArchive(t *testing.T) {
	archive := "file://" + t.TempDir()
	w, cluster := startOpenWalk(t, 1, []string{"--backup-to=" + archive}, "--backup="+archive)
	backUp := func() {
		w.runInShell("unset ETCDCTL_PASSWORD; dolmen backup now --endpoints=" + cluster.Endpoints()[0])
	}
	w.put("/kept", "")
	backUp()
	w.open("changed")
	w.see(".caution", "Neither the cluster nor the archive")

	w.put("/later", "")
	w.put("/gone", "")
	_, err := w.client.Compact(t.Context(), w.deletePrefix("/gone"))
	require.NoError(t, err)
	backUp()
	w.open("changed")
	w.see(".summary", "from the archive")
	w.see(".plan", "/later")
	w.shoot("oldest")
	w.follow("Choose this state")
	w.see(".plan", "/later")
}

// TestSignInWithClusterKey: the certificate of such a console names no user.
func TestSignInWithClusterKey(t *testing.T) {
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	key, addresses := harness.NewClusterKey(t), harness.Addresses(t, 2)
	client, peer := "https://"+addresses[0], "https://"+addresses[1]
	m := harness.NewMember(t, "a")
	m.Launch(exec.Command(dolmen, "--name=a", "--data-dir="+t.TempDir(), "--log-format=json", "--bcrypt-cost=4",
		key.Flag(), "--listen-client-urls="+client, "--advertise-client-urls="+client,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer))
	require.NoError(t, m.Await())
	for _, words := range []string{"user add root:secret", "auth enable"} {
		args := append([]string{"ctl", key.Flag(), "--endpoints=" + client}, strings.Fields(words)...)
		out, err := exec.CommandContext(t.Context(), dolmen, args...).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}

	w := &walk{user: "root", isRoot: true, browser: startBrowser(t, harness.StartConsole(t, client, key.Flag()))}
	w.await(`document.querySelector('main')`)
	for _, page := range []string{"search?text=a", "key?key=a", "live", "changed", "users", "keys"} {
		w.open(page)
		w.see("h1", "Sign in")
	}
	w.signIn()
}

// TestNewPasswordEndsLiveView: the page asks for the new password, and shows no further change.
func TestNewPasswordEndsLiveView(t *testing.T) {
	for name, isServed := range map[string]bool{"dolmen": false, "member": true} {
		t.Run(name, func(t *testing.T) {
			w := startWalk(t, isServed)
			w.follow("Sign out")
			w.user, w.isRoot = "alice", false
			w.signIn()
			w.open("live?prefix=/prod/")
			w.see("#state", "Waiting for changes")
			_, err := w.client.UserChangePassword(t.Context(), "alice", "other")
			require.NoError(t, err)
			w.see("h1", "Sign in")

			w.await(`document.activeElement.name === 'name'`)
			w.keys("alice" + kb.Tab + "other" + kb.Enter)
			w.see("#state", "Waiting for changes")
		})
	}
}
