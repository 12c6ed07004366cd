//go:build browser

package browser

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// walk is the visit of one user to the console of one cluster.
type walk struct {
	*browser
	client           *clientv3.Client // of root
	user             string
	isRoot, isDolmen bool
}

// TestConsole does what docs/console.md describes, as root and as a user that may read one prefix.
func TestConsole(t *testing.T) {
	for _, c := range []struct {
		name     string
		kind     harness.Kind
		isServed bool // by the member, and not by "dolmen console"
	}{{"dolmen", harness.Dolmen, false}, {"member", harness.Dolmen, true}, {"etcd", harness.Etcd, false}} {
		for _, user := range []string{"root", "alice"} {
			t.Run(c.name+"/"+user, func(t *testing.T) {
				w := &walk{user: user, isRoot: user == "root", isDolmen: c.kind == harness.Dolmen}
				var options harness.ClusterOptions
				options.Args = []string{"--bcrypt-cost=4"} // a login must not time out on a busy machine
				if w.isDolmen {
					options.Args = append(options.Args, "--backup-to=file://"+t.TempDir(), "--console=write")
				}
				// Unlike the member of harness.Start, this one advertises its own address. The page
				// about the cluster asks the advertised addresses.
				endpoint := harness.StartCluster(t, c.kind, 1, options).Members[0].Endpoint()
				w.client = addUsers(t, endpoint)
				address := &url.URL{Scheme: "http", Host: endpoint, Path: "/console/"}
				if !c.isServed {
					address = harness.StartConsole(t, endpoint)
				}
				w.browser = startBrowser(t, address)
				w.visitAll()
			})
		}
	}
}

func (w *walk) visitAll() {
	w.fill()
	w.enter()
	user := w.t
	for _, task := range []struct {
		name string
		do   func()
	}{
		{"tree", w.walkTree}, {"panes", w.browseSideBySide},
		{"search", w.search}, {"values", w.readValues}, {"odd", w.readOddValues},
		{"long", w.readLongKey},
		{"versions", w.readVersions},
		{"live", w.watchChanges}, {"edit", w.edit}, {"cluster", w.readCluster}, {"commands", w.runCommands},
		{"look", w.changeLook},
	} {
		user.Run(task.name, func(t *testing.T) {
			w.t = t
			task.do()
		})
	}
	w.t = user
	w.press("Sign out")
	w.see("h1", "Sign in")
	w.see(".dialog", "Dolmen")
	w.see(".dialog .note", "Cluster ")
	w.shoot("sign-in")
}

// addUsers turns authentication on, and returns a client of root. The user alice may read /prod/.
func addUsers(t *testing.T, endpoint string) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	require.NoError(t, err)
	defer c.Close()
	for _, name := range []string{"root", "alice"} {
		_, err := c.UserAdd(t.Context(), name, "secret")
		require.NoError(t, err)
		_, err = c.RoleAdd(t.Context(), name)
		require.NoError(t, err)
		_, err = c.UserGrantRole(t.Context(), name, name)
		require.NoError(t, err)
	}
	_, err = c.RoleGrantPermission(t.Context(), "alice", "/prod/", "/prod0", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	_, err = c.AuthEnable(t.Context())
	require.NoError(t, err)
	root, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Username: "root", Password: "secret"})
	require.NoError(t, err)
	t.Cleanup(func() { root.Close() })
	return root
}

func field(number protowire.Number, parts ...string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType),
		strings.Join(parts, "")))
}

// newObject returns an object in the namespace shop, as the API server of Kubernetes stores it.
func newObject(apiVersion, kind, name string, fields ...string) string {
	return "k8s\x00" + field(1, field(1, apiVersion), field(2, kind)) +
		field(2, field(1, field(1, name), field(3, "shop"))+strings.Join(fields, ""))
}

func newDeployment(replicas byte, image string) string {
	container := field(2, field(1, "web"), field(2, image),
		field(8, field(1, field(1, "memory"), field(2, field(1, "512Mi")))))
	return newObject("apps/v1", "Deployment", "web", field(2, "\x08"+string(replicas), field(3, field(2, container))))
}

func newSecret(password string) string {
	return newObject("v1", "Secret", "db", field(2, field(1, "password"), field(2, password)))
}

const (
	configKey, config = "/prod/app/config", "\nfirst\n\n<b>\n"
	deploymentKey     = "/prod/registry/deployments/shop/web"
	secretKey         = "/prod/registry/secrets/shop/db"
	secretValue       = "aHVudGVy" // "hunter" in base64
	markup            = `</pre></textarea><script>throw 1</script><img src=x onerror="throw 2">`
)

// oddValues are keys and values that pages must show as text, with the name and the text that they
// show.
var oddValues = []struct{ key, value, name, text string }{
	{"<i>\"&amp;'", markup, "<i>\"&amp;'", markup},
	{"control\x1b\n\u202e", "a\x00\x1b[31m\u202eb", `"control\x1b\n\u202e"`, "a\uFFFD\uFFFD[31m\uFFFDb"},
	{"invalid\xff", "a\xff\xfeb", `"invalid\xff"`, "a\uFFFD\uFFFDb"},
	{"large", strings.Repeat("1 MiB of <text>\n", 1<<16), "large", strings.Repeat("1 MiB of <text>\n", 1<<16)},
}

func (w *walk) put(key, value string, options ...clientv3.OpOption) {
	w.t.Helper()
	_, err := w.client.Put(w.t.Context(), key, value, options...)
	require.NoError(w.t, err)
}

// fill writes keys. They contain "needle" in /prod/many/ and in /test/, which alice may not read.
func (w *walk) fill() {
	for first := 0; first < 300; first += 100 {
		var ops []clientv3.Op
		for i := first; i < first+100; i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("/prod/many/%03d", i),
				[]string{"a needle in hay", "hay"}[i%2]))
		}
		_, err := w.client.Txn(w.t.Context()).Then(ops...).Commit()
		require.NoError(w.t, err)
	}
	for _, odd := range oddValues {
		w.put("/prod/odd/"+odd.key, odd.value)
	}
	lease, err := w.client.Grant(w.t.Context(), 3600)
	require.NoError(w.t, err)
	w.put(configKey, config, clientv3.WithLease(lease.ID))
	for _, kv := range [][2]string{
		{"/test/a", "needle"}, {"/prod/app/limits", `{"rate":100,"hosts":["a","b"]}`}, {"/prod/app/gone", "old value"},
		{deploymentKey, newDeployment(2, "shop/web:1.4")}, {deploymentKey, newDeployment(2, "shop/web:1.5")},
		{deploymentKey, newDeployment(6, "shop/web:1.5")},
		{secretKey, newSecret("hunter1")}, {secretKey, newSecret("hunter2")},
		{"/prod/registry/secrets/shop/tls", "k8s:enc:aescbc:v1:key1:\xff\x00"},
	} {
		w.put(kv[0], kv[1])
	}
	_, err = w.client.Delete(w.t.Context(), "/prod/app/gone")
	require.NoError(w.t, err)
}

// enter signs in at the list of keys. On a busy machine, the overview may get no answer in time,
// and then does not ask for a user.
func (w *walk) enter() {
	w.await(`document.querySelector('main')`)
	w.open("keys")
	w.signIn()
}

func (w *walk) signIn() {
	w.await(`document.activeElement.name === 'name'`)
	w.shoot("sign-in")
	w.keys(w.user + kb.Tab + "secret" + kb.Enter)
	w.see(".user b", w.user)
	w.open("keys")
	w.await(`document.body.innerText.includes('Your roles let you read: /prod/*') === %v`, !w.isRoot)
	w.keys(kb.Tab)
	w.see(":focus", "Go to the content")
	if !w.isRoot {
		w.open("key?key=/test/a")
		w.see(".error", "Permission denied")
		w.shoot("denied")
	}
}

// walkTree opens folders, counts keys, and loads further pages in place.
func (w *walk) walkTree() {
	w.open("keys?prefix=/prod/")
	w.keys(kb.ArrowDown + kb.ArrowRight)
	w.see(".tree ul", "config")
	// the folder many/, its link, and the link that counts
	w.keys(strings.Repeat(kb.ArrowDown, 3) + kb.Tab + kb.Tab + kb.Enter)
	w.see("summary", "Keys: 300 · 6.7 KiB")
	w.focus("summary a", "odd/")
	w.keys(kb.ArrowRight)
	w.see(".tree ul", "large")
	w.see(".tree .tag", "binary")
	// and nothing from the internet
	w.await(`performance.getEntriesByType('resource').every(r => r.name.startsWith(%q))`, w.base)
	w.shoot("tree")
	w.hit("/", "/", 191)
	w.await(`document.activeElement.id === 'search'`)
	w.keys("/prod/many/" + kb.Enter)
	w.count(".tree .key", 100)
	w.press("More")
	w.count(".tree .key", 200)
	w.see(":focus", "100")
	w.await(`document.querySelector('footer input').value.startsWith('dolmen ctl get --prefix')`)
}

// browseSideBySide reads several values while the tree stays, and finds both again after Reload.
func (w *walk) browseSideBySide() {
	w.open("keys")
	// On a busy machine, the page may have no time left to open its only folder.
	w.await(`document.querySelector('.tree details[open]') || location.reload()`)
	w.see(".tree details[open]", map[bool]string{true: "prod/", false: "app/"}[w.isRoot])
	w.shoot("root")
	w.open("keys?prefix=/prod/")
	w.focus("summary a", "app/")
	w.keys(kb.ArrowRight)
	w.see(".key .preview", `{"rate":100`)
	w.see(".key .tag", "lease")
	w.see(".key .size", "30 B")
	w.see(".key .age", map[bool]string{true: " ago", false: "revision "}[w.isDolmen])
	w.shoot("list")

	w.press("limits")
	w.see(".pane pre", `"rate": 100`)
	w.await(`document.querySelector('.tree').getBoundingClientRect().right <=
		document.querySelector('.pane').getBoundingClientRect().left`)
	w.await(`document.querySelector('footer input').value.endsWith(' /prod/app/limits')`)
	w.shoot("panes")
	w.press("YAML")
	w.see(".pane pre", "rate: 100")
	w.reload()
	w.see(".pane pre", "rate: 100")
	w.see(".key [aria-current]", "limits")
	w.press("config")
	w.see(".pane h1", configKey)

	w.open("keys?prefix=/prod/")
	for _, folder := range []string{"app/", "registry/", "deployments/"} {
		w.focus("summary a", folder)
		w.keys(kb.ArrowRight)
	}
	w.press("web")
	w.see(".pane pre", "replicas: 6")
	w.shoot("panes-object")

	w.open("keys?prefix=/prod/registry/secrets/")
	w.press("db")
	w.reveal("Show the secret value", ".pane pre")
	w.reload()
	w.reveal("Show the secret value", ".pane pre")

	// The page of a key has the tree too. A phone has room for only one of them.
	w.open("key?key=" + configKey)
	w.see(".key [aria-current]", "config")
	w.press("limits")
	w.await(`location.search.endsWith('limits')`)
	w.do(chromedp.EmulateViewport(390, 844))
	defer w.do(chromedp.EmulateViewport(1060, 620))
	w.open("keys?prefix=/prod/app/")
	w.await(`document.documentElement.scrollWidth <= innerWidth`)
	w.shoot("list-phone")
	w.follow("limits")
	w.count(".tree", 0)
}

// search stops a search, and continues it to the end.
func (w *walk) search() {
	w.proxy.holdsScans.Store(true)
	w.open("keys")
	w.press("Search here")
	w.await(`document.activeElement.name === 'text'`)
	w.keys("NEEDLE" + kb.Enter)
	w.count("progress", 1)
	require.Eventually(w.t, func() bool { return w.proxy.held.Load() == 1 }, *patience, 10*time.Millisecond)
	w.shoot("search")
	w.press("Stop")
	require.Eventually(w.t, func() bool { return w.proxy.held.Load() == 0 }, *patience, 10*time.Millisecond,
		"the browser cancels its request")
	w.see(":focus", "Continue")
	w.proxy.holdsScans.Store(false)
	w.keys(kb.Enter)
	found := map[bool]int{true: 151, false: 150}[w.isRoot]
	w.see(".progress", fmt.Sprintf("Found: %d.", found))
	w.count(".found li", found)
	w.count(".stop, .next, progress", 0)

	w.open("search?in=names&text=shop/")
	w.count(".found li", 3)
	w.open("search?text=image:+shop")
	w.see(".found mark", "image: shop")
	w.open("search?text=onerror")
	w.see(".found li", `<img src=x onerror="throw 2">`)
	w.open("search?text=password")
	w.reveal("Show the secret value", ".found pre")
	w.shoot("search-secret")
}

// reveal checks that a page has a secret value only after a button was pressed.
func (w *walk) reveal(button, selector string) {
	w.t.Helper()
	w.see("button", button)
	w.await(`!/hunter|%s/.test(document.documentElement.outerHTML)`, secretValue)
	w.press(button)
	w.see(selector, secretValue)
	w.await(`!location.href.includes('reveal') && !/hunter|%s/.test(document.querySelector('footer input').value)`,
		secretValue)
}

// readValues looks at values in each view.
func (w *walk) readValues() {
	w.open("key?key=/prod/app/limits")
	w.see("pre", `"rate": 100`)
	for _, view := range [][2]string{
		{"YAML", "hosts:\n- a\n- b"},
		{"Text", `{"rate":100`},
		{"Hex", "00000000  7b 22"},
	} {
		w.press(view[0])
		w.see("pre", view[1])
	}
	w.open("key?key=" + deploymentKey)
	w.see("pre", "memory: \"512Mi\"")
	w.count(".views a[href^=edit]", 0)
	w.shoot("object")
	w.open("key?key=" + secretKey)
	w.shoot("secret")
	w.reveal("Show the secret value", "pre")
	w.open("key?reveal=yes&key=" + secretKey)
	w.see("button", "Show the secret value")
	w.open("key?key=/prod/registry/secrets/shop/tls")
	w.see(".tag", "encrypted by Kubernetes: aescbc:v1:key1")
	w.open("key?key=" + configKey)
	w.see("dd", "left of 1h0m0s")
	w.await(`document.querySelector('dd a').focus() === undefined`)
	w.keys(kb.Enter)
	w.see(".tree", configKey)
}

// readOddValues follows the links to keys with odd names. No value becomes an element.
func (w *walk) readOddValues() {
	for i, odd := range oddValues {
		w.open("keys?prefix=/prod/odd/")
		w.press(odd.name)
		w.see("h1", strings.Trim(odd.name, `"`))
		w.open("key?as=text&key=" + url.QueryEscape("/prod/odd/"+odd.key))
		w.await(`document.querySelector('pre').textContent === %q`, odd.text)
		w.await(`document.querySelector('main :is(i, img, script, text)') === null`)
		w.shoot(fmt.Sprint("odd-", i))
		w.press("Versions")
		w.count(".version", 1)
		w.await(`document.querySelector('main :is(i, img, script, text)') === null`)
	}
}

// readLongKey opens a key of 1 MiB, which fits into no address.
func (w *walk) readLongKey() {
	key := "/prod/long/" + strings.Repeat("1 MiB of <text> ", 1<<16)
	w.put(key, "value of a long key")
	w.open("keys?prefix=/prod/long/")
	w.press(key[len("/prod/long/"):][:200] + "… (1.0 MiB)")
	w.see("h1", "1 MiB of <text>")
	w.see("pre", "value of a long key")
	w.await(`document.querySelector('main text') === null`)
	w.shoot("long-key")
	_, err := w.client.Delete(w.t.Context(), key)
	require.NoError(w.t, err)
}

// readVersions looks at differences, and finds a deleted key by its name.
func (w *walk) readVersions() {
	w.open("versions?key=" + deploymentKey)
	w.see("del", "replicas: 2")
	w.see("ins", `image: "shop/web:1.5"`)
	w.see(".place", "containers[web]")
	w.count(".facts strong", map[bool]int{true: 3}[w.isRoot && w.isDolmen])
	if !w.isDolmen {
		w.see(".origins", "etcd members do not")
	}
	w.shoot("versions")
	w.open("versions?key=" + secretKey)
	w.reveal("Show the secret changes", "ins")
	w.open("keys?prefix=/prod/app/gone")
	w.press("Look for a deleted key with this name")
	w.see(".version b", "deleted")
	w.see("ins", "old value")
	w.shoot("deleted")
}

// watchChanges pauses and filters the live view of all keys that the user may read.
func (w *walk) watchChanges() {
	w.open("keys")
	w.press("Watch changes")
	w.see("#state", "Waiting for changes")
	w.put("/test/b", "")
	for _, odd := range oddValues {
		w.put("/prod/odd/"+odd.key, odd.value)
	}
	rows := len(oddValues) + map[bool]int{true: 1}[w.isRoot]
	w.count("#live li", rows)
	w.see("#live", markup)
	w.press("Pause")
	w.put(deploymentKey, newDeployment(7, "shop/web:1.5"))
	w.put(secretKey, newSecret("hunter3"))
	w.see("#state", "Paused. New changes: 2")
	w.count("#live li", rows)
	w.press("Continue")
	w.count("#live li", rows+2)
	w.shoot("live")
	w.reveal("Show the secret value", "#live pre")
	w.focus("#filter", "")
	w.keys("deployment shop/")
	w.count("#live li", 1)
	w.press("Show the value")
	w.see("#live pre", "replicas: 7")
}

// edit adds a line to a value while another client writes it, and undoes the change. A user that
// may only read gets no form.
func (w *walk) edit() {
	check := func(want string) {
		w.t.Helper()
		res, err := w.client.Get(w.t.Context(), configKey)
		require.NoError(w.t, err)
		require.Equal(w.t, want, string(res.Kvs[0].Value))
		require.NotZero(w.t, res.Kvs[0].Lease)
	}
	w.open("key?key=" + configKey)
	if !w.isRoot {
		w.see(".views", "Versions")
		w.count("a[href^=edit]", 0)
		w.open("edit?key=" + configKey)
		w.see(".error", "Permission denied")
		return
	}
	w.press("Edit")
	w.await(`(e => e.value === %q && (e.setSelectionRange(99, 99), true))(document.activeElement)`, config)
	w.keys("last")
	w.shoot("edit")
	w.keys(kb.Tab + kb.Enter)
	w.await(`document.querySelector('pre')?.textContent === '+last'`)
	w.put(configKey, config+"other", clientv3.WithIgnoreLease())
	w.press("Write this value")
	w.see(".error", "The key has changed meanwhile")
	w.see("del", "other")
	w.shoot("conflict")
	check(config + "other")
	w.press("Write this value")
	w.see(".written", "The value was written")
	w.shoot("written")
	check(config + "last")
	w.press("Undo")
	w.see(".written", "was undone")
	w.count(".version", 4)
	check(config + "other")
}

// readCluster reads the pages about members, load, backup, leases and users.
func (w *walk) readCluster() {
	w.press("Cluster")
	w.see("table", "leader")
	w.await(`!document.body.innerText.includes('does not answer')`)
	w.shoot("cluster")
	for range 1000 { // the member counts one request in 64
		_, err := w.client.Get(w.t.Context(), configKey)
		require.NoError(w.t, err)
	}
	if w.isDolmen && w.isRoot {
		w.runInShell("dolmen backup now --user=root --endpoints=" + w.client.Endpoints()[0])
	}
	for _, page := range []struct{ name, selector, text string }{
		{"Load", ".columns", "/prod/app/"},
		{"Backup", "table", "Can be restored up to\trevision"},
	} {
		if w.isDolmen && !w.isRoot {
			w.count(".views a", 1)
			continue
		}
		if w.press(page.name); !w.isDolmen {
			page.selector, page.text = ".untold", "etcd members cannot tell this"
		}
		w.see(".views [aria-current]", page.name)
		w.see(page.selector, page.text)
		w.shoot(strings.ToLower(page.name))
		w.seeOnPhone(strings.ToLower(page.name))
	}
	w.press("Leases")
	w.see("td", "left of 1h0m0s")
	w.see("td", configKey)
	w.shoot("leases")
	w.press("Users")
	w.see("tr", "read /prod/*")
	w.await(`document.querySelector('main').innerText.includes('read and write all keys') === %v`, w.isRoot)
	w.shoot("users")
}

// runInShell runs a command line with the password of the users, and returns what it prints.
func (w *walk) runInShell(line string) string {
	w.t.Helper()
	dolmen, err := harness.DolmenPath()
	require.NoError(w.t, err)
	cmd := exec.CommandContext(w.t.Context(), "bash", "-c", `dolmen() { "$0" "$@"; }; `+line, dolmen)
	cmd.Dir, cmd.Env = w.t.TempDir(), append(os.Environ(), "ETCDCTL_PASSWORD=secret")
	out, err := cmd.CombinedOutput()
	require.NoError(w.t, err, "%s\n%s", line, out)
	return string(out)
}

// runCommands runs the commands of some pages. They print what the page shows, and no hidden
// secret.
func (w *walk) runCommands() {
	pages := [][2]string{
		{"keys?prefix=/prod/app/", configKey}, {"size?prefix=/prod/many/", `"Count" : 300`},
		{"search?prefix=/prod/app/&text=RATE", "/prod/app/limits"},
		{"key?key=" + url.QueryEscape("/prod/odd/"+oddValues[0].key), markup},
		{"key?key=/prod/odd/invalid%FF", oddValues[2].value},
		{"versions?key=/prod/app/gone", "+old value"}, {"key?key=" + secretKey, secretKey},
		{"versions?key=" + secretKey, "Secret shop/db"},
		{"export?prefix=/prod/app/", "/prod/app/limits"}, {"leases", "found 1 leases"}, {"users", "alice"},
	}
	if w.isRoot {
		pages = append(pages, [2]string{"edit?key=/prod/app/limits", "OK"})
	}
	if w.isRoot && w.isDolmen {
		pages = append(pages, [2]string{"load", "REQUESTS/S"}, [2]string{"backup", "REVISIONS"})
	}
	for _, page := range pages {
		w.open(page[0])
		lines, err := chromedp.Run(w.ctx,
			chromedp.Evaluate[[]string](`[...document.querySelectorAll('.command input')].map(e => e.value)`))
		require.NoError(w.t, err)
		out := w.runInShell(strings.Join(lines, " && "))
		require.Contains(w.t, out, page[1])
		require.NotContains(w.t, out, "hunter")
	}
}

// changeLook looks at pages in the dark scheme and in Chinese.
func (w *walk) changeLook() {
	w.open("key?key=" + deploymentKey)
	for _, scheme := range [][2]string{{"light", "rgb(255, 255, 255)"}, {"dark", "rgb(20, 24, 29)"}} {
		w.chooseScheme(scheme[0])
		w.await(`getComputedStyle(document.body).backgroundColor === %q`, scheme[1])
	}
	w.shoot("dark")
	w.press("Chinese 中文")
	w.press("历史版本")
	w.see("h2", "修订版本")
	w.shoot("chinese")
	w.press("English")
	w.see("h2", "Revision")
}
