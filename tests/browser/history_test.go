//go:build browser

package browser

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// startWalk signs in as root to the console of a new member.
func startWalk(t *testing.T, isServed bool, options ...chromedp.ExecAllocatorOption) *walk {
	args := harness.Options{Args: []string{"--console=write", "--bcrypt-cost=4"}}
	endpoint := harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{Options: args}).Members[0].Endpoint()
	w := &walk{user: "root", isRoot: true, isDolmen: true, client: addUsers(t, endpoint)}
	address := &url.URL{Scheme: "http", Host: endpoint, Path: "/console/"}
	if !isServed {
		address = harness.StartConsole(t, endpoint)
	}
	w.browser = startBrowser(t, address, options...)
	w.enter()
	return w
}

// leave runs a statement that leaves the page, and waits for the next page.
func (b *browser) leave(statement string) {
	b.t.Helper()
	b.marks++
	b.await(`(window.mark = %d, setTimeout(() => %s), true)`, b.marks, statement)
	b.await(`window.mark !== %d && document.querySelector('main')?.checkVisibility({visibilityProperty: true})`, b.marks)
}

func (b *browser) back()   { b.t.Helper(); b.leave("history.back()") }
func (b *browser) reload() { b.t.Helper(); b.leave("location.reload()") }

// follow presses a link or a button, and waits for the next page.
func (b *browser) follow(text string) {
	b.t.Helper()
	b.focus("a[href], button", text)
	b.leave("document.activeElement.click()")
}

// typeText adds a text to the value in the form.
func (b *browser) typeText(text string) {
	b.t.Helper()
	b.await(`(e => e && (e.focus(), e.setSelectionRange(1e6, 1e6), true))(document.querySelector('textarea'))`)
	b.keys(text)
}

func (b *browser) seeText(text string) {
	b.t.Helper()
	b.await(`document.querySelector('textarea')?.value === %q`, text)
}

func (w *walk) get(key string) string {
	w.t.Helper()
	res, err := w.client.Get(w.t.Context(), key)
	require.NoError(w.t, err)
	if len(res.Kvs) == 0 {
		return "(none)"
	}
	return string(res.Kvs[0].Value)
}

// TestBackAndReload presses Back and Reload after each step of an edit, while another client writes
// the key. The text stays, and the other change is never overwritten without a warning.
func TestBackAndReload(t *testing.T) {
	for _, cache := range []string{"cache", "no-cache"} {
		t.Run(cache, func(t *testing.T) {
			w := startWalk(t, false, chromedp.Flag("disable-back-forward-cache", cache == "no-cache"))
			for _, step := range []string{"typed", "compared", "corrected", "refused", "written"} {
				for _, button := range []string{"back", "reload"} {
					t.Run(step+"-"+button, func(t *testing.T) {
						w.t = t
						w.editAndReturn(step, button)
					})
				}
			}
			require.Equal(t, cache == "cache", w.restored.Load() > 0, "pages came from the cache")
		})
	}
}

// editAndReturn edits a key up to a step, and presses Back or Reload.
func (w *walk) editAndReturn(step, button string) {
	key := "/" + step + "/" + button
	w.put(key, "old")
	w.open("key?key=" + key)
	w.follow("Edit")
	w.typeText(" mine")
	if step != "typed" {
		w.follow("Show the difference")
	}
	switch step {
	case "corrected":
		w.follow("Change the text")
	case "written":
		w.follow("Write this value")
	}
	w.put(key, "other")
	if step == "refused" {
		w.follow("Write this value")
		w.see(".error", "The key has changed meanwhile")
	}

	switch {
	case step == "written" && button == "reload":
		w.reload()
		w.see(".version", "other")
		w.count(".written", 0) // there is nothing left to undo
		require.Equal(w.t, "other", w.get(key))
		return
	case button == "reload":
		w.reload()
	case step == "typed": // Back leaves the form
		w.back()
		w.leave("history.forward()")
	default:
		w.back()
	}

	w.seeText("old mine")
	w.follow("Show the difference")
	w.see(".error", "The key has changed meanwhile")
	require.Equal(w.t, "other", w.get(key))
	w.follow("Write this value")
	require.Equal(w.t, "old mine", w.get(key))
}

// TestSignOut: after Sign out, Back shows neither a secret nor another value. A text whose session
// has ended can be sent again.
func TestSignOut(t *testing.T) {
	for name, isServed := range map[string]bool{"dolmen": false, "member": true} {
		t.Run(name, func(t *testing.T) {
			w := startWalk(t, isServed)
			w.put(secretKey, newSecret("hunter2"))
			for _, page := range []string{"search?text=password", "key?key=" + secretKey} {
				w.open(page)
				w.reveal("Show the secret value", "pre")
				w.follow("Sign out")
				w.back()
				w.await(`!/hunter|%s/.test(document.documentElement.outerHTML)`, secretValue)
				w.signIn()
			}

			w.put("/a", "old")
			w.open("edit?key=/a")
			w.typeText(" mine")
			post := func(form, body string) { // as another tab would
				w.await(`(r => (r.open('POST', %q, false), r.setRequestHeader('Content-Type', 'application/x-www-form-urlencoded'),
					r.send(%q), true))(new XMLHttpRequest())`, form, body)
			}
			post("sign-out", "")
			w.follow("Show the difference")
			w.see(".error", "The session has ended")
			w.seeText("old mine")
			w.shoot("ended")
			post("sign-in", "name=root&password=secret")
			w.follow("Show the difference")
			w.follow("Write this value")
			require.Equal(t, "old mine", w.get("/a"))
		})
	}
}

// TestEverydayWork creates, copies, deletes, restores, exports and imports keys.
func TestEverydayWork(t *testing.T) {
	w := startWalk(t, true)
	w.fill()
	for _, task := range []struct {
		name string
		do   func()
	}{
		{"tree", w.returnToTree}, {"filter", w.filterBurst}, {"new", w.createAndDelete}, {"import", w.exportAndImport},
		{"invisible", w.compareInvisible}, {"object", w.restoreObject},
	} {
		t.Run(task.name, func(t *testing.T) {
			w.t = t
			task.do()
		})
	}
}

// returnToTree finds the folders, the further pages and the position again after Back.
func (w *walk) returnToTree() {
	w.open("keys?prefix=/prod/")
	w.focus("summary a", "many/")
	w.keys(kb.ArrowRight)
	w.press("More")
	w.press("150")
	w.see("h1", "/prod/many/150")
	w.shoot("scrolled")
	w.follow("Versions")
	w.back()
	w.see("h1", "/prod/many/150")
	w.count(".tree .key", 200)
	w.await(`scrollY > 2000`)
}

// filterBurst finds one change of a burst, whether the filter is typed before or after it.
func (w *walk) filterBurst() {
	burst := func(last string) {
		var ops []clientv3.Op
		for i := range 120 {
			ops = append(ops, clientv3.OpPut(fmt.Sprint("/burst/", i), "hay"))
		}
		_, err := w.client.Txn(w.t.Context()).Then(append(ops, clientv3.OpPut(last, "needle"))...).Commit()
		require.NoError(w.t, err)
	}
	w.open("live?prefix=/burst/")
	w.see("#state", "Waiting for changes")
	burst("/burst/before")
	w.see("#live", "and 71 more changes")
	w.focus("#filter", "")
	w.keys("needle")
	w.see("#live", "/burst/before")
	burst("/burst/after")
	w.see("#live li:first-child", "/burst/after")
	w.count("#live li", 2)
}

// compareInvisible finds a change at the end of a binary value, and of texts with invisible
// characters.
func (w *walk) compareInvisible() {
	for i, start := range []string{"\xff\x00", "\ufeff", "👩\u200d💻", "می\u200cشود"} {
		key := fmt.Sprint("/invisible/", i)
		for _, limit := range []string{"100", "999"} {
			w.put(key, start+strings.Repeat("# comment\n", 20)+"limit: "+limit)
		}
		w.open("versions?key=" + key)
		w.see("ins", "limit: 999")
	}
}

// restoreObject brings back a deleted Deployment. No page offers to write a text in its place.
func (w *walk) restoreObject() {
	const key = "/registry/deployments/shop/gone"
	w.put(key, newDeployment(2, "shop/web:1.4"))
	_, err := w.client.Delete(w.t.Context(), key)
	require.NoError(w.t, err)

	w.open("key?key=" + key)
	w.count("a[href^=edit]", 0)
	w.follow("See its earlier versions")
	w.follow("Restore")
	w.shoot("restore-object")
	w.follow("Restore keys: 1")
	require.Equal(w.t, newDeployment(2, "shop/web:1.4"), w.get(key))
}

// createAndDelete creates a key, copies its value, deletes it, and brings it back.
func (w *walk) createAndDelete() {
	const key, value = "/prod/app/new", `{"a":["<i>",1.5,true]}`
	w.open("keys?prefix=/prod/app/")
	w.follow("New key")
	w.await(`document.activeElement.name === 'key' && document.activeElement.selectionStart > 0`)
	w.keys("new" + kb.Tab + value)
	w.shoot("form")
	w.follow("Show the difference")
	w.back()
	w.seeText(value)
	w.await(`document.querySelector('input[name=key]').value === %q`, key)
	w.follow("Show the difference")
	w.reload()
	w.seeText(value)
	w.follow("Show the difference")
	w.follow("Write this value")
	w.follow("Value")
	w.see(".syntax-field", `"a"`)
	w.see(".syntax-string", `"<i>"`)
	w.count(".syntax-literal", 2)
	w.await(`(addEventListener('copy', e => { window.copied = e.clipboardData.getData('text/plain'); }), true)`)
	w.press("Copy the value")
	w.await(`window.copied === %q`, value)
	w.shoot("value")

	w.follow("Delete")
	w.shoot("delete")
	w.follow("Delete keys: 1")
	w.reload()
	w.shoot("deleted")
	require.Equal(w.t, "(none)", w.get(key))
	w.follow("Undo")
	w.follow("Restore keys: 1")
	require.Equal(w.t, value, w.get(key))

	w.open("changed?prefix=/prod/&since=13")
	w.see(".plan", "replicas: 6")
	w.await(`!/hunter|%s/.test(document.documentElement.outerHTML)`, secretValue)
	w.shoot("changed")
	command, err := chromedp.Run(w.ctx, chromedp.Evaluate[string](`document.querySelector('footer input').value`))
	require.NoError(w.t, err)
	require.Contains(w.t, w.runInShell(command), key)
	require.Equal(w.t, value, w.get(key), "the command writes nothing")
}

// exportAndImport downloads a folder, and uploads the file after the folder has changed.
func (w *walk) exportAndImport() {
	dir := w.t.TempDir()
	w.allowDownloads(dir)
	w.open("keys?prefix=/prod/")
	w.follow("Export")
	w.shoot("export")
	w.press("Download")
	var files []string
	require.Eventually(w.t, func() bool {
		files, _ = filepath.Glob(filepath.Join(dir, "prod-*.json"))
		return len(files) == 1
	}, *patience, 20*time.Millisecond)
	file, err := os.ReadFile(files[0])
	require.NoError(w.t, err)
	require.False(w.t, strings.Contains(string(file), secretKey))

	w.put("/prod/app/limits", `{"rate":5,"hosts":["a","b"]}`)
	_, err = w.client.Delete(w.t.Context(), deploymentKey)
	require.NoError(w.t, err)
	w.open("keys?prefix=/prod/")
	w.follow("Import")
	w.chooseFile(files[0])
	w.follow("Show the difference")
	w.see("button", "Import keys: 1")
	w.follow("Overwrite keys that have another value.")
	w.reload()
	w.shoot("preview")
	w.follow("Import keys: 2")
	require.Contains(w.t, w.get("/prod/app/limits"), "100")
	require.Equal(w.t, newDeployment(6, "shop/web:1.5"), w.get(deploymentKey))
}
