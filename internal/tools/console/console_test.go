package console_test

import (
	"bufio"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/online"
)

// browser is a browser without scripts that looks at a console.
type browser struct {
	*http.Client
	t       *testing.T
	base    string        // the console's address, with a slash at the end
	printed <-chan string // the addresses that the console prints
}

// startConsole runs "dolmen console" until the test ends.
func startConsole(t *testing.T, flags ...string) *browser {
	c := commandtest.New(t, "dolmen", append([]string{"console", "--listen=127.0.0.1:0"}, flags...)...)
	out, in := io.Pipe()
	signals, ended, printed := make(chan os.Signal, 1), make(chan command.Outcome, 1), make(chan string, 100)
	c.Stdout, c.StopSignals = in, func() <-chan os.Signal { return signals }
	go func() { ended <- c.Run(online.ConsoleCommand(&c.Process)) }()
	t.Cleanup(func() {
		signals <- syscall.SIGTERM
		require.Equal(t, command.Outcome{}, <-ended, "%s", &c.Errs)
		require.NoError(t, in.Close())
	})
	go func() {
		for lines := bufio.NewScanner(out); lines.Scan(); {
			if address := strings.TrimSpace(lines.Text()); strings.HasPrefix(address, "http://") {
				printed <- address
			}
		}
	}()
	return &browser{Client: newClient(t), t: t, printed: printed}
}

func newClient(t *testing.T) *http.Client {
	jar, err := cookiejar.New(nil)
	require.NoError(t, err)
	return &http.Client{Jar: jar}
}

// open opens the address that the console has printed, with a path in front as behind a proxy.
func (b *browser) open(path string) {
	u, err := url.Parse(<-b.printed)
	require.NoError(b.t, err)
	u.Path = path + u.Path
	b.base = strings.TrimSuffix(u.String(), "?"+u.RawQuery)
	require.Contains(b.t, b.get(http.StatusOK, "?"+u.RawQuery), `content="0; url=overview"`)
}

// get returns the text of a page, without the escape sequences of HTML.
func (b *browser) get(status int, address string) string {
	b.t.Helper()
	res, err := b.Get(b.base + address)
	require.NoError(b.t, err)
	return b.read(status, res)
}

func (b *browser) post(status int, address string, pairs ...string) string {
	b.t.Helper()
	form := url.Values{}
	for i := 0; i < len(pairs); i += 2 {
		form.Set(pairs[i], pairs[i+1])
	}
	res, err := b.PostForm(b.base+address, form)
	require.NoError(b.t, err)
	return b.read(status, res)
}

func (b *browser) read(status int, res *http.Response) string {
	b.t.Helper()
	text, err := io.ReadAll(res.Body)
	require.NoError(b.t, err)
	require.NoError(b.t, res.Body.Close())
	require.Equal(b.t, status, res.StatusCode, "%s", text)
	require.Contains(b.t, res.Header.Get("Content-Security-Policy"), "default-src 'none'")
	require.Equal(b.t, status == http.StatusTooManyRequests, res.Header.Get("Retry-After") != "")
	return string(text)
}

// follow opens the link with a text, and returns the page.
func (b *browser) follow(page, text string) string {
	b.t.Helper()
	link := regexp.MustCompile(`<a (?:class="[a-z]*" )?href="([^"]*)"[^>]*>` +
		regexp.QuoteMeta(html.EscapeString(text)) + `</a>`).FindStringSubmatch(page)
	require.NotNil(b.t, link, "no link %q in %s", text, page)
	return b.get(http.StatusOK, html.UnescapeString(link[1]))
}

// finishScan follows the pages of a search or a count, and returns them all.
func (b *browser) finishScan(page string) string {
	b.t.Helper()
	all := page
	for strings.Contains(page, ">Continue</a>") {
		page = b.follow(page, "Continue")
		all += page
	}
	return all
}

// entries returns the names in a tree.
func entries(page string) (names []string) {
	_, tree, _ := strings.Cut(page, `<ul class="tree">`)
	for _, found := range regexp.MustCompile(`(?:<summary>|<li class="key">)<a href="[^"]*">([^<]*)</a>`).
		FindAllStringSubmatch(tree, -1) {
		names = append(names, html.UnescapeString(found[1]))
	}
	return names
}

// addRootAndAlice adds these two users. Each has the password "secret" and a role of the same name.
func addRootAndAlice(t *testing.T, c *clientv3.Client) {
	for _, name := range []string{"root", "alice"} {
		_, err := c.UserAdd(t.Context(), name, "secret")
		require.NoError(t, err)
		_, err = c.RoleAdd(t.Context(), name)
		require.NoError(t, err)
		_, err = c.UserGrantRole(t.Context(), name, name)
		require.NoError(t, err)
	}
}

func newCluster(t *testing.T, flags ...string) (endpoint string, c *clientv3.Client) {
	m := embedtest.Start(t, flags...)
	c, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return m.Endpoints()[0], c
}

func put(t *testing.T, c *clientv3.Client, key, value string, options ...clientv3.OpOption) {
	t.Helper()
	_, err := c.Put(t.Context(), key, value, options...)
	require.NoError(t, err)
}

// TestTree goes through folders, some of which have more keys than a page. A page may have fewer
// entries if the machine is busy.
func TestTree(t *testing.T) {
	endpoint, c := newCluster(t)
	for i := range 250 {
		put(t, c, fmt.Sprintf("/a/big/%03d", i), "")
	}
	for i := range 120 {
		put(t, c, fmt.Sprintf("/a/dirs/%03d/x", i), "")
	}
	put(t, c, "/a/key", "")
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("/some/path") // as behind a proxy

	page := b.get(http.StatusOK, "keys")
	require.Contains(t, page, "dolmen ctl get --prefix --keys-only --limit=100 --endpoints=")
	require.Contains(t, b.finishScan(b.follow(page, "Count keys and bytes")), "Keys: 371 · 4.0 KiB")
	for folder, n := range map[string]int{"": 3, "big/": 250, "dirs/": 120} {
		page := b.get(http.StatusOK, "keys?prefix=/a/"+folder)
		names := entries(page)
		for strings.Contains(page, ">More</a>") {
			page = b.follow(page, "More")
			names = append(names, entries(page)...)
		}
		require.Len(t, names, n)
		require.IsIncreasing(t, names)
	}
	require.Len(t, entries(b.get(http.StatusOK, "keys?prefix=/a/big/01")), 10, "a prefix may end within a name")
	require.Equal(t, []string{"/a/big/000"}, entries(b.get(http.StatusOK, "keys?separator=&prefix=/a/"))[:1],
		"without a separator, there are no folders")
	require.Regexp(t, `dolmen ctl get --keys-only --limit=100 .* /a/big/100 /a/big0"`,
		b.follow(b.get(http.StatusOK, "keys?prefix=/a/big/"), "More"))
	require.Regexp(t, `dolmen ctl get --from-key --keys-only --limit=100 .* /a/k"`,
		b.get(http.StatusOK, "keys?from=/a/k%00"))
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=none"), "No key begins with none.")
	require.Contains(t, b.get(http.StatusOK, "keys?prefix=/a/&from=/a/z"), "There are no further keys.")
}

// TestKey: a page has a value with its lease, its versions and their differences. Names and values
// are text, whatever they contain.
func TestKey(t *testing.T) {
	endpoint, c := newCluster(t)
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "/app/config", "color: red\nsize: 1")                                // revision 2
	put(t, c, "/app/config", "color: blue\nsize: 1", clientv3.WithLease(lease.ID)) // 3
	put(t, c, "/app/<img src=x>\x1b", "<script>alert(2)</script>\x00")             // 4
	put(t, c, "/app/object", `{"a":[1,"<b>"]}`)                                    // 5
	put(t, c, "/app/secrets/a", "hunter2")                                         // 6
	_, err = c.Delete(t.Context(), "/app/object")                                  // 7
	require.NoError(t, err)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	folder := b.get(http.StatusOK, "keys?prefix=/app/")
	page := b.follow(folder, "config")
	require.Contains(t, page, "color: blue\nsize: 1</pre>")
	require.Regexp(t, fmt.Sprintf(`%016x</a>, 16m\d+s left of 16m40s`, lease.ID), page)
	versions := b.follow(page, "Versions")
	require.Regexp(t,
		`(?s)Revision 3<.*<del>-color: <mark>red</mark></del><ins>&#43;color: <mark>blue</mark></ins></pre>.*Revision 2<.*<ins>&#43;color: red</ins>`, versions)
	require.Contains(t, versions, "dolmen history --diff --endpoints=")
	require.Contains(t, b.follow(versions, "Revision 2"), "color: red\nsize: 1</pre>")

	page = b.follow(folder, `"<img src=x>\x1b"`)
	require.NotContains(t, page, "<img")
	require.Contains(t, page, "00000010  ", "a binary value is shown as hex")
	require.Contains(t, page, html.EscapeString(` $'/app/<img src=x>\x1b'`))
	require.Contains(t, b.follow(page, "Text"), "&lt;script&gt;alert(2)&lt;/script&gt;\uFFFD</pre>")
	require.Regexp(t, `value="dolmen ctl get .* -- -a"`, b.get(http.StatusOK, "key?key=-a"))
	for _, address := range []string{"key?key=a%00b", "live?prefix=-a"} {
		require.NotContains(t, b.get(http.StatusOK, address), "In a terminal", "no command line can name the key")
	}

	page = b.get(http.StatusOK, "key?key=/app/object")
	require.Contains(t, page, "There is no such key.")
	require.Contains(t, b.follow(b.follow(page, "See its earlier versions"), searchDeleted), "<b>deleted</b>")
	require.Contains(t, b.get(http.StatusOK, "key?key=/app/object&revision=5"), "{\n  &#34;a&#34;: [\n    1,")
	require.NotContains(t, b.get(http.StatusOK, "key?key=/app/secrets/a"), "hunter2")
	require.Contains(t, b.follow(b.get(http.StatusOK, "versions?key=none"), searchDeleted),
		"The history has no version of this key.")

	_, err = c.Compact(t.Context(), 3)
	require.NoError(t, err)
	require.Contains(t, b.get(http.StatusOK, "versions?key=/app/config"), "The earlier history has been compacted.")
}

// TestUsers: users see the keys that their roles allow, and nothing else.
func TestUsers(t *testing.T) {
	endpoint, c := newCluster(t)
	for _, key := range []string{"/app/a", "/app/b", "/db/one", "/db/two", "/other/a"} {
		put(t, c, key, "value of "+key)
	}
	addRootAndAlice(t, c)
	for _, r := range [][2]string{{"/app/", "/app0"}, {"/db/two", ""}} {
		_, err := c.RoleGrantPermission(t.Context(), "alice", r[0], r[1], clientv3.PermissionType(clientv3.PermRead))
		require.NoError(t, err)
	}
	_, err := c.AuthEnable(t.Context())
	require.NoError(t, err)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")

	require.Contains(t, b.get(http.StatusForbidden, "key?key=/app/a"), `name="to" value="key?key=/app/a"`)
	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "alice", "password", "wrong"),
		"the name or the password is wrong")
	require.Contains(t, b.post(http.StatusForbidden, "sign-in", "name", "alice"), "name and password are needed")
	require.Contains(t, b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret", "to", "key?key=/app/a"),
		"value of /app/a")
	page := b.post(http.StatusOK, "sign-in", "name", "alice", "password", "secret", "to", "//example.com/")
	require.Contains(t, page, "<b>alice</b>")
	require.Contains(t, page, "Your roles let you read: ")
	require.Equal(t, []string{"a", "b"}, entries(b.follow(page, "/app/*")))
	require.Equal(t, []string{"two"}, entries(b.get(http.StatusOK, "keys?prefix=/db/")))
	require.Contains(t, b.finishScan(b.get(http.StatusOK, "size?prefix=/")), "Keys: 3 ")
	require.Equal(t, []string{"/app/a", "/app/b", "/db/two"},
		listRows(b.finishScan(b.get(http.StatusOK, "search?text=value"))))
	for _, name := range []string{"keys", "live", "size", "search"} {
		require.Contains(t, b.get(http.StatusOK, name+"?prefix=/a&text=x"), " --user=alice /app/",
			"the command asks for no more than the user may read")
	}
	require.Contains(t, b.get(http.StatusOK, "live"), "Your roles let you read: ")
	for _, address := range []string{
		"live?prefix=/other/", "events?prefix=/other/", "versions?key=/other/a&deleted=yes",
	} {
		require.Contains(t, b.get(http.StatusForbidden, address), "permission denied")
	}
	for _, address := range []string{"load", "backup"} {
		require.Contains(t, b.get(http.StatusOK, address), "members tell this only to administrators")
	}
	require.Contains(t, b.get(http.StatusOK, "versions?key=/app/a"),
		"Only administrators see the users of these versions.")
	users := b.get(http.StatusOK, "users")
	require.Contains(t, users, "Only administrators see other users.")
	require.NotContains(t, users, "<td>root</td>")
	require.Equal(t, []string{"a", "b"}, entries(b.follow(users, "/app/*")))
	require.Contains(t, b.get(http.StatusForbidden, "versions?key=/other/a"), "permission denied")

	b.post(http.StatusForbidden, "sign-out") // leads to a page for which the cluster wants to know the user
	page = b.post(http.StatusOK, "sign-in", "name", "root", "password", "secret")
	require.NotContains(t, page, "Your roles")
	users = b.get(http.StatusOK, "users")
	require.Regexp(t,
		`(?s)<td>alice</td><td>alice</td><td><div>read .*<td>root</td><td>root</td><td><div>read and write .*<div>read <a href="key\?key=%2Fdb%2Ftwo">/db/two</a></div>`, users)
	require.Contains(t, b.get(http.StatusOK, "versions?key=/other/a"), "users of these versions are unknown",
		"it was written while authentication was off")
}

// TestEdit: a value is written only if the key is still at the revision of the difference that the
// user saw. The key keeps its lease.
func TestEdit(t *testing.T) {
	endpoint, c := newCluster(t)
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "/a", "\none\n<two>", clientv3.WithLease(lease.ID)) // revision 2
	put(t, c, "/binary", "\x00")
	put(t, c, "/mixed", "a\r\nb\n")
	put(t, c, "/object", `{"apiVersion":"v1","kind":"Pod"}`)
	get := func(key string) (value string, revision, lease int64) {
		res, err := c.Get(t.Context(), key)
		require.NoError(t, err)
		require.Len(t, res.Kvs, 1)
		return string(res.Kvs[0].Value), res.Kvs[0].ModRevision, res.Kvs[0].Lease
	}
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	for _, key := range []string{"/binary", "/mixed", "/object"} {
		require.NotContains(t, b.get(http.StatusOK, "key?key="+key), ">Edit</a>")
		_, revision, _ := get(key)
		b.get(http.StatusUnprocessableEntity, "edit?key="+key)
		b.post(http.StatusUnprocessableEntity, "edit", "key", key, "value", "x", "revision", fmt.Sprint(revision),
			"write", "yes")
		_, after, _ := get(key)
		require.Equal(t, revision, after)
	}

	form := b.follow(b.get(http.StatusOK, "key?key=/a"), "Edit")
	require.Contains(t, form, "aria-label=\"Value\">\n\none\n&lt;two&gt;</textarea>")
	require.Contains(t, form, `name="revision" value="2"`)
	page := b.post(http.StatusOK, "edit", "key", "/a", "value", "\r\none\r\n2", "revision", "2")
	require.Contains(t, page, "<pre><del>-<mark>&lt;two&gt;</mark></del><ins>&#43;<mark>2</mark></ins></pre>")
	value, revision, _ := get("/a")
	require.Equal(t, "\none\n<two>", value, "the difference writes nothing")
	require.EqualValues(t, 2, revision)

	put(t, c, "/a", "other", clientv3.WithLease(lease.ID)) // revision 6, by another client
	page = b.post(http.StatusOK, "edit", "key", "/a", "value", "\r\none\r\n2", "revision", "2", "write", "yes")
	require.Contains(t, page, "The key has changed meanwhile. Nothing was written.")
	require.Contains(t, page, `name="revision" value="6"`)
	value, _, _ = get("/a")
	require.Equal(t, "other", value)

	page = b.post(http.StatusOK, "edit", "key", "/a", "value", "\r\none\r\n2", "revision", "6", "write", "yes")
	require.Contains(t, page, "Revision 7<", "it leads to the versions")
	value, _, kept := get("/a")
	require.Equal(t, "\none\n2", value)
	require.Equal(t, int64(lease.ID), kept)
	require.Contains(t, b.follow(page, "Restore"), ">\nother</textarea>")
	// again, because the response was lost
	page = b.post(http.StatusOK, "edit", "key", "/a", "value", "\r\none\r\n2", "revision", "6", "write", "yes")
	require.Contains(t, page, "The key has this value already.")
	require.NotContains(t, page, "Nothing was written")

	b.post(http.StatusOK, "edit", "key", "/new", "value", "x", "revision", "0", "write", "yes")
	value, created, _ := get("/new")
	require.Equal(t, "x", value)
	b.post(http.StatusBadRequest, "edit", "key", "/new", "value", "y")
	b.post(http.StatusBadRequest, "edit", "key", "/new", "revision", fmt.Sprint(created), "write", "yes")

	page = b.post(http.StatusOK, "edit", "key", "/empty", "value", "", "revision", "0")
	require.Contains(t, page, "The value is empty.")
	put(t, c, "/tab", "a b")
	_, revision, _ = get("/tab")
	page = b.post(http.StatusOK, "edit", "key", "/tab", "value", "a\tb", "revision", fmt.Sprint(revision))
	require.Contains(t, page, `a<mark> </mark>b</del><ins>&#43;a<mark>\t</mark>b`)

	const odd = "/a\n\xff" // in a field of a form, a browser would change this name
	put(t, c, odd, "1")
	_, revision, _ = get(odd)
	page = b.get(http.StatusOK, "edit?separator=:&key="+url.QueryEscape(odd))
	for _, step := range []string{"compare", "write"} {
		action := regexp.MustCompile(`<form class="edit" action="([^"]*)"`).FindStringSubmatch(page)
		require.NotNil(t, action, page)
		page = b.post(http.StatusOK, html.UnescapeString(action[1]), "value", "2", "revision",
			fmt.Sprint(revision), step, "yes")
	}
	value, _, _ = get(odd)
	require.Equal(t, "2", value)
}

// TestLive: a page gets the changes of the keys with a prefix.
func TestLive(t *testing.T) {
	endpoint, c := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	require.Contains(t, b.follow(b.get(http.StatusOK, "keys?prefix=/a/"), "Watch changes"),
		`data-events="events?prefix=%2Fa%2F"`)
	res, err := b.Get(b.base + "events?prefix=/a/")
	require.NoError(t, err)
	defer func() { require.NoError(t, res.Body.Close()) }()
	require.Equal(t, "text/event-stream", res.Header.Get("Content-Type"))
	require.Equal(t, "no", res.Header.Get("X-Accel-Buffering"))
	lines := bufio.NewReader(res.Body)
	put(t, c, "/b", "")
	put(t, c, "/a/<i>", "one\r\nevent: two")
	for {
		line, err := lines.ReadString('\n')
		require.NoError(t, err)
		require.NotContains(t, line, "/b")
		require.True(t, line == "\n" || strings.HasPrefix(line, "data: ") || strings.HasPrefix(line, "id: "), line)
		if strings.Contains(line, `/a/&lt;i&gt;</a>`) {
			require.Contains(t, line, "<div>one  event: two</div>")
			break
		}
	}
}

// TestCluster reads the pages about members, leases and users.
func TestCluster(t *testing.T) {
	endpoint, c := newCluster(t)
	for range 60 {
		lease, err := c.Grant(t.Context(), 1000)
		require.NoError(t, err)
		put(t, c, "/a", "", clientv3.WithLease(lease.ID))
	}
	b := startConsole(t, "--endpoints="+endpoint)
	b.open("")
	page := b.get(http.StatusOK, "cluster")
	require.Contains(t, page, `<th scope="col">ROLE</th>`)
	require.Contains(t, page, `<td>leader</td>`)

	page = b.get(http.StatusOK, "leases")
	require.Contains(t, page, "Leases in all: 60")
	require.Equal(t, 50, strings.Count(page, " left of 16m40s"))
	require.Equal(t, 10, strings.Count(b.follow(page, "More"), " left of 16m40s"))
	res, err := c.Get(t.Context(), "/a")
	require.NoError(t, err)
	page = b.follow(b.get(http.StatusOK, "key?key=/a"), fmt.Sprintf("%016x", res.Kvs[0].Lease))
	require.Contains(t, page, `<a href="key?key=%2Fa">/a</a>`)
	require.Contains(t, b.get(http.StatusOK, "lease?id=1"), "ended")
	require.Contains(t, b.get(http.StatusOK, "users"), "Authentication is off")
	require.Contains(t, b.get(http.StatusOK, "backup"), "The member has no continuous backup.")
	require.Regexp(t, `(?s)Busiest prefixes.*Slowest requests.*<td>(Put|LeaseGrant|Range)</td><td>127\.0\.0\.1`,
		b.get(http.StatusOK, "load"))
}

// TestAccess: only browsers that were opened with a one-time key see the cluster, and no other site
// can use them.
func TestAccess(t *testing.T) {
	endpoint, _ := newCluster(t)
	b := startConsole(t, "--endpoints="+endpoint)
	first := <-b.printed
	b.base, _, _ = strings.Cut(first, "?")
	require.Contains(t, b.get(http.StatusForbidden, "keys?prefix=a:b"), `<a href="./keys?prefix=a:b">`)
	b.get(http.StatusForbidden, "?key=wrong")
	b.get(http.StatusOK, "style.css")
	b.get(http.StatusOK, strings.TrimPrefix(first, b.base))
	b.get(http.StatusOK, "")
	b.get(http.StatusOK, strings.TrimPrefix(first, b.base)) // the same browser, for example when it restores its tabs
	b.get(http.StatusNotFound, "none")
	b.post(http.StatusNotFound, "none")

	other := *b
	other.Client = newClient(t)
	require.Contains(t, other.get(http.StatusForbidden, strings.TrimPrefix(first, b.base)),
		"This key was used or is wrong")
	other.open("") // with the key that was printed after the first one was used
	require.Regexp(t, `^http://(127\.0\.0\.1|\[::1\]):`,
		<-startConsole(t, "--endpoints="+endpoint, "--listen=localhost:0").printed)

	for _, c := range []struct {
		method, host, site string
		status             int
		text               string
	}{
		{http.MethodGet, "rebound.example.com", "", http.StatusMisdirectedRequest, "does not know the host name"},
		// the browser has the cookie for 127.0.0.1
		{http.MethodGet, "LOCALHOST:1", "cross-site", http.StatusForbidden, "continue to this page"},
		{http.MethodPut, "[::1]:1", "same-origin", http.StatusMethodNotAllowed, "only GET"},
		{http.MethodPost, "[::1]:1", "cross-site", http.StatusForbidden, "cross-origin request"},
	} {
		req, err := http.NewRequest(c.method, b.base+"keys", nil)
		require.NoError(t, err)
		req.Host = c.host
		req.Header.Set("Sec-Fetch-Site", c.site)
		res, err := b.Do(req)
		require.NoError(t, err)
		require.Contains(t, b.read(c.status, res), c.text)
	}
}
