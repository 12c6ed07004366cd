package integration

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// consoleUser is a browser without scripts, and etcdctl, of the user alice.
type consoleUser struct {
	t         *testing.T
	member    *harness.Server
	auditPath string
	client    *http.Client
	base      string
}

// send requests a page, or sends a form, and returns the status and the page. Of a stream of events
// it returns the first one.
func (u *consoleUser) send(address, form string) (int, string) {
	method := http.MethodGet
	if form != "" {
		method = http.MethodPost
	}
	req, err := http.NewRequestWithContext(u.t.Context(), method, u.base+address, strings.NewReader(form))
	require.NoError(u.t, err)
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	res, err := u.client.Do(req)
	require.NoError(u.t, err)
	defer res.Body.Close()
	if res.Header.Get("Content-Type") == "text/event-stream" {
		line, err := bufio.NewReader(res.Body).ReadString('\n')
		require.NoError(u.t, err)
		return res.StatusCode, line
	}
	page, err := io.ReadAll(res.Body)
	require.NoError(u.t, err)
	return res.StatusCode, string(page)
}

// act is send. It requires that the audit log gets a line with the method, and that all new lines
// name alice.
func (u *consoleUser) act(address, form, method string) (status int, page string) {
	before, err := os.ReadFile(u.auditPath)
	require.NoError(u.t, err)
	status, page = u.send(address, form)
	after, err := os.ReadFile(u.auditPath)
	require.NoError(u.t, err)
	var methods []string
	for text := range strings.Lines(string(after[len(before):])) {
		var line auditedLine
		require.NoError(u.t, json.Unmarshal([]byte(text), &line))
		// its user is not known before it has succeeded
		isLogin := strings.HasSuffix(line.Method, "/Authenticate") && line.mentions("alice")
		require.True(u.t, line.User == "alice" || isLogin, "%s: %s", address, text)
		require.Contains(u.t, line.Address, "127.0.0.1:")
		methods = append(methods, filepath.Base(line.Method))
	}
	require.Contains(u.t, methods, method, address)
	return status, page
}

// mayRun reports whether the cluster lets etcdctl run a command.
func (u *consoleUser) mayRun(args ...string) bool {
	etcdctl, err := harness.EtcdctlPath()
	require.NoError(u.t, err)
	out, err := exec.CommandContext(u.t.Context(), etcdctl,
		append(args, "--endpoints="+u.member.Endpoint(), "--user=alice:secret")...).CombinedOutput()
	if err != nil {
		require.Contains(u.t, string(out), "permission denied")
	}
	return err == nil
}

// prepareAlice writes a key for each kind of permission, and turns authentication on. The key that
// alice may not use has the lease 7.
func prepareAlice(t *testing.T, member *harness.Server) (root *clientv3.Client) {
	do := func(_ any, err error) { require.NoError(t, err) }
	ctx := t.Context()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{member.Endpoint()}})
	require.NoError(t, err)
	defer c.Close()
	do(c.RoleAdd(ctx, "alice"))
	for key, access := range map[string]string{"/own/": "readwrite", "/read/": "read", "/write/": "write"} {
		kind, err := clientv3.StrToPermissionType(access)
		require.NoError(t, err)
		do(c.RoleGrantPermission(ctx, "alice", key, clientv3.GetPrefixRangeEnd(key), kind))
		do(c.Put(ctx, key+"key", "value of "+key))
	}
	do(clientv3.RetryLeaseClient(c).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 1000}))
	do(c.Put(ctx, "/hidden/key", "value of /hidden/", clientv3.WithLease(7)))
	for _, name := range []string{"alice", "root"} {
		do(c.UserAdd(ctx, name, "secret"))
		do(c.UserGrantRole(ctx, name, name))
	}
	do(c.AuthEnable(ctx))
	root, err = clientv3.New(clientv3.Config{
		Endpoints: []string{member.Endpoint()},
		Username:  "root",
		Password:  "secret",
	})
	require.NoError(t, err)
	t.Cleanup(func() { root.Close() })
	return root
}

// TestConsoleRights: each action of a console is in the audit log under the signed-in user. The
// user sees and changes no more than with etcdctl.
func TestConsoleRights(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"member", "command"} {
		t.Run(way, func(t *testing.T) {
			jar, err := cookiejar.New(nil)
			require.NoError(t, err)
			u := &consoleUser{t: t, client: &http.Client{Jar: jar}, auditPath: filepath.Join(t.TempDir(), "audit")}
			u.member = harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: []string{
				"--console=write", "--bcrypt-cost=4", "--audit-level=all", "--audit-policy=block",
				"--audit-log=" + u.auditPath,
			}})
			root := prepareAlice(t, u.member)
			u.base = u.member.URL() + "/console/"
			if way == "command" {
				address := harness.StartConsole(t, u.member.Endpoint())
				u.base = "http://" + address.Host + "/"
				u.send("?"+address.RawQuery, "")
			}
			status, _ := u.send("key?key=/own/key", "")
			require.Equal(t, http.StatusForbidden, status)
			u.act("sign-in", "name=alice&password=secret", "Authenticate")
			u.checkLists()
			for _, prefix := range []string{"/own/", "/read/", "/write/", "/hidden/"} {
				u.checkKey(root, prefix)
			}
		})
	}
}

// checkLists opens the pages that are not about one key.
func (u *consoleUser) checkLists() {
	for _, c := range []struct{ address, method, shows string }{
		{"keys?prefix=/", "Range", "own/"},
		{"keys?prefix=/&separator=", "Range", "/read/key"},
		{"size?prefix=/", "Range", "Keys: 2 "},
		{"search?text=value", "Range", "/read/key"},
		{"search?text=key&in=names", "Range", "/own/key"},
		{"live?prefix=/", "Txn", "data-events"}, // a transaction that reads nothing checks the permission
		{"events?prefix=/", "Watch", "data: "},
		{"versions?key=/own/none&deleted=yes", "Watch", ""},
		{"cluster", "status", "leader"},
		{"load", "top", "only to administrators"},
		{"backup", "status", "only to administrators"},
		{"leases", "LeaseLeases", "only the keys that you may read"},
		{"lease?id=7", "LeaseTimeToLive", "permission denied"},
		{"users", "UserGet", "alice"},
	} {
		_, page := u.act(c.address, "", c.method)
		require.Contains(u.t, page, c.shows, c.address)
		require.NotRegexp(u.t, "hidden/|write/key|<td>root", page, c.address)
	}
	for _, refused := range [][]string{{"lease", "list"}, {"lease", "timetolive", "--keys", "7"}, {"user", "list"}} {
		require.False(u.t, u.mayRun(refused...))
	}
}

// checkKey reads, writes and restores the key below a prefix. The console shows the difference
// before it writes, so it needs both permissions for that.
func (u *consoleUser) checkKey(root *clientv3.Client, prefix string) {
	key, value := prefix+"key", "value of "+prefix
	read := func() (string, int64) {
		res, err := root.Get(u.t.Context(), key)
		require.NoError(u.t, err)
		return string(res.Kvs[0].Value), res.Kvs[0].ModRevision
	}
	mayRead, mayWrite := u.mayRun("get", key), u.mayRun("put", key, value)
	require.Equal(u.t, slices.Contains([]string{"/own/", "/read/"}, prefix), mayRead)
	for _, name := range []string{"key", "versions", "edit"} {
		_, page := u.act(name+"?key="+key, "", "Range")
		require.Equal(u.t, mayRead && (mayWrite || name != "edit"), strings.Contains(page, value),
			"%s of %s", name, key)
	}
	method := "Range"
	if mayRead {
		method = "Txn"
	}
	_, revision := read()
	u.act("edit?key="+key, fmt.Sprintf("value=new&revision=%d&write=yes", revision), method)
	now, revision := read()
	require.Equal(u.t, mayRead && mayWrite, now == "new", key)
	u.act("edit?key="+key, fmt.Sprint("undo=", revision), method)
	now, last := read()
	require.Equal(u.t, value, now)
	require.Equal(u.t, mayRead && mayWrite, last != revision, key)
}
