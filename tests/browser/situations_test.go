//go:build browser

package browser

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// visit is a request for a route. shows is a regular expression for the text of its result.
type visit struct{ query, shows string }

// visits has a request for each route. The keys /prod/a, /prod/restored and /prod/doomed have the
// revisions 2 to 4, and revision 5 overwrites /prod/restored.
var visits = map[string]visit{
	"GET ":          {"", "Healthy|accepts connections, but does not answer"},
	"GET overview":  {"", "Healthy|accepts connections, but does not answer"},
	"GET cluster":   {"", "Failure tolerance"},
	"GET load":      {"", "Busiest users|only to administrators"},
	"GET backup":    {"", "no continuous backup|only to administrators"},
	"GET users":     {"", "read and write /prod/"},
	"GET leases":    {"", "Leases in all: 0"},
	"GET lease":     {"id=1", "ended, or never granted"},
	"GET keys":      {"", "prod/"},
	"GET search":    {"text=first", "/prod/a"},
	"GET size":      {"prefix=/prod/", "Keys: "},
	"GET key":       {"key=/prod/a", "first"},
	"GET versions":  {"key=/prod/a", "Revision 2"},
	"GET live":      {"", "Waiting for changes"},
	"GET events":    {"", "^data: "},
	"GET changed":   {"prefix=/prod/&since=4", "since revision 4"},
	"GET edit":      {"key=/prod/a", "Show the difference"},
	"GET new":       {"prefix=/prod/", "Show the difference"},
	"GET delete":    {"key=/prod/a", "Delete keys: 1"},
	"GET done":      {"written=7", "Keys written: 7"},
	"GET export":    {"prefix=/prod/", "Download"},
	"GET import":    {"prefix=/prod/", "Show the difference"},
	"GET upload":    {"prefix=/prod/", "Show the difference"},
	"GET undelete":  {"", "Name what was deleted"},
	"GET undeleted": {"id=1", "no longer has this result"},
	"GET sign-in":   {"", "Use a name and password"},
	"GET style.css": {"", "font"},
	"GET script.js": {"", "use strict"},
	"POST key":      {"key=/prod/a&reveal", "first"},
	"POST versions": {"key=/prod/a&reveal", "Revision 2"},
	"POST edit":     {"key=/prod/new&revision=0&value=v&write=yes", "The value was written"},
	"POST changed":  {"key=/prod/restored&since=4&found=4&preview=5", "Keys written: 1"},
	"POST delete":   {"key=/prod/doomed&preview=5", "Keys deleted: 1"},
	"POST export":   {"prefix=/prod/&preview=5", "dolmen_export"},
	"POST upload":   {"prefix=/prod/", "Import keys: 1"},
	"POST import":   {"prefix=/prod/&preview=5&file=1", "no longer has the file"},
	"POST undelete": {"namespace=shop&found=2", "no such deletion"},
	"POST sign-in":  {"name=USER&password=secret", "prod/"},
	"POST sign-out": {"", "Use a name and password"},
}

// TestSituations visits every route while something is wrong. Each works, or names the true cause.
func TestSituations(t *testing.T) {
	require.ElementsMatch(t, console.Routes(), slices.Collect(maps.Keys(visits)))
	const noMajority = "no majority of the members|No majority|check that a majority"
	loseQuorum := func(c *harness.Cluster) { c.Members[1].Kill(); c.Members[2].Kill() }

	for name, s := range map[string]struct {
		user string
		// once is called before the first visit. around runs each visit, so that no page profits
		// from what an earlier one has learned.
		once   func(*harness.Cluster)
		around func(w *walk, c *harness.Cluster, visit func())
		// cause may replace what a page shows, and wrong must not appear.
		cause, wrong string
	}{
		"no-quorum-root":  {user: "root", once: loseQuorum, cause: noMajority, wrong: "Healthy"},
		"no-quorum-alice": {user: "alice", once: loseQuorum, cause: noMajority, wrong: "Healthy"},
		"hanging": {user: "root", wrong: "Possibly stale", around: func(w *walk, c *harness.Cluster, visit func()) {
			w.beginSession()
			c.Pause(0)
			defer c.Resume(0)
			visit()
		}},
		"restarted": {
			user: "root", wrong: "does not answer|members down|Only administrators|only to administrators|--user to",
			around: func(_ *walk, c *harness.Cluster, visit func()) {
				c.Members[0].Stop()
				c.Restart(0)
				visit()
			},
		},
		"limit": {user: "alice", wrong: "Act now|tolerance: 0|Possibly stale|was not read to its end"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w, cluster := startSituation(t, s.user)
			if s.once != nil {
				s.once(cluster)
			}

			// "POST sign-out" ends the session, so it comes last.
			isLast := func(route string) bool { return route == "POST sign-out" }
			for _, route := range append(slices.DeleteFunc(slices.Sorted(maps.Keys(visits)), isLast), "POST sign-out") {
				visit := func() {
					t.Log(route)
					w.visit(route, s.cause, s.wrong+"|not answer in time|too many requests|ermission denied")
				}
				if s.around == nil {
					visit()
				} else {
					s.around(w, cluster, visit)
				}
			}
		})
	}
}

// startSituation starts three members, and a console that has only the first as its endpoint. The
// user alice may send 5 requests a second.
func startSituation(t *testing.T, user string) (*walk, *harness.Cluster) {
	cluster := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{
		Options: harness.Options{
			NoFsync: true, Args: []string{"--bcrypt-cost=4", "--max-client-requests=2000,alice=5"},
		},
		Heartbeat: 100 * time.Millisecond, Election: time.Second,
	})
	w := &walk{user: user, client: addUsers(t, cluster.Endpoints()[1])}
	w.browser = startBrowser(t, harness.StartConsole(t, cluster.Endpoints()[0]))
	for _, keys := range []string{"/prod/", "/registry/"} {
		_, err := w.client.RoleGrantPermission(t.Context(), "alice", keys, clientv3.GetPrefixRangeEnd(keys),
			clientv3.PermissionType(clientv3.PermReadWrite))
		require.NoError(t, err)
	}
	for i, key := range []string{"a", "restored", "doomed", "restored"} {
		w.put("/prod/"+key, fmt.Sprint("first", i))
	}

	w.await(`document.querySelector('main')`)
	w.beginSession()
	w.open("overview")
	w.see("#overview h1", "Healthy")
	return w, cluster
}

// beginSession signs in. The new session has read no keys.
func (w *walk) beginSession() {
	w.fetch("POST", "sign-in", "to=done&password=secret&name="+w.user)
	w.await(`window.answer?.includes('Keys written')`)
}

// fetch sends a request from a page without scripts, and puts the text of the response into
// window.answer. Of a stream, that is the first message.
func (w *walk) fetch(method, name, query string) {
	w.open("style.css")
	w.await(`(async (method, name, query) => {
		const file = new FormData(), isForm = method === 'POST' && name !== 'upload';
		file.set('file', new File(['{"key": "/prod/imported", "value": "v"}'], 'keys.json'));
		const body = isForm ? new URLSearchParams(query) : method === 'POST' ? file : undefined;
		const response = await fetch(isForm ? name : name + '?' + query, { method, body });
		window.answer = name !== 'events' ? await response.text()
			: new TextDecoder().decode((await response.body.getReader().read()).value);
	})(%q, %q, %q)`, method, name, query)
}

// visit requests a route, and checks its text with regular expressions. cause may be empty.
func (w *walk) visit(route, cause, wrong string) {
	method, name, _ := strings.Cut(route, " ")
	query := strings.ReplaceAll(visits[route].query, "USER", w.user)
	text := "document.body.innerText"
	if method == "GET" && name != "events" {
		w.open(name + "?" + query)
	} else {
		w.fetch(method, name, query)
		text = "(window.answer ?? '')"
	}

	// On a busy machine, a survey may miss a member. Only the overview then renews itself.
	w.await(`new RegExp(%q).test(%s) || %t && location.reload()`,
		strings.TrimSuffix(visits[route].shows+"|"+cause, "|"), text, name == "cluster")
	w.await(`!new RegExp(%q).test(%s)`, wrong, text)
	if route == "GET users" {
		w.shoot(name)
	}
}

// TestLiveViewLeavesSilentMember: an open live view misses no change when its member hangs.
func TestLiveViewLeavesSilentMember(t *testing.T) {
	w, cluster := startSituation(t, "root")
	w.open("live")
	w.see("#state", "Waiting for changes")

	cluster.Pause(0)
	defer cluster.Resume(0)
	require.Eventually(t, func() bool { // the member may have been the leader
		_, err := w.client.Put(t.Context(), "/meanwhile", "")
		return err == nil
	}, *patience, 100*time.Millisecond)
	w.see("#live", "/meanwhile")
}

// TestBackupWasOff: the page has the oldest state and the gap that "dolmen backup list" shows.
// The gap is within a timeline, or after a crash between two.
func TestBackupWasOff(t *testing.T) {
	t.Run("stopped", func(t *testing.T) { testBackupWasOff(t, (*harness.Server).Stop) })
	t.Run("killed", func(t *testing.T) { testBackupWasOff(t, (*harness.Server).Kill) })
}

func testBackupWasOff(t *testing.T, stop func(*harness.Server)) {
	archive, settings := "file://"+t.TempDir(), filepath.Join(t.TempDir(), "flags")
	var cluster *harness.Cluster
	var w *walk
	restartWith := func(setting string) {
		require.NoError(t, os.WriteFile(settings, []byte(setting), 0o600))
		if cluster != nil {
			stop(cluster.Members[0])
			cluster.Restart(0)
		}
	}
	backUp := func() {
		w.runInShell("unset ETCDCTL_PASSWORD; dolmen backup now --endpoints=" + cluster.Endpoints()[0])
	}

	restartWith("--backup-to=" + archive)
	cluster = harness.StartCluster(t, harness.Dolmen, 1, harness.ClusterOptions{
		Launcher: func(int) []string { return []string{"sh", "-c", `exec "$@" $(cat "$0")`, settings} },
	})
	client, err := clientv3.New(clientv3.Config{Endpoints: cluster.Endpoints()})
	require.NoError(t, err)
	defer client.Close()
	w = &walk{client: client, browser: startBrowser(t, harness.StartConsole(t, cluster.Endpoints()[0]))}
	backUp()
	w.put("/a", "")
	backUp()
	restartWith("--no-backup")
	w.put("/b", "")
	w.put("/c", "")
	stop = (*harness.Server).Stop // after a crash, the member would apply and archive these writes again
	restartWith("--backup-to=" + archive)
	backUp()

	t.Log(w.runInShell("dolmen backup list " + archive))
	w.open("backup")
	w.see("tr", "Can be restored from\trevision 1,")
	w.await(`/Gaps\s+revision [12], .* – revision 4, /.test(document.body.innerText)`)
	w.shoot("gap")
}
