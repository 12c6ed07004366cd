package online

import (
	"context"
	"encoding/json"
	"math"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
)

// startMember runs a member with an engine in memory until the test ends. The client sends requests
// of any size.
func startMember(t *testing.T, flags ...string) (*embed.Member, *clientv3.Client) {
	m := embedtest.Start(t, flags...)
	client, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints(), MaxCallSendMsgSize: math.MaxInt32})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	return m, client
}

// run runs a command with the address of a member in the environment, and checks its exit status.
func run(t *testing.T, endpoint string, status int, args ...string) (out, errs string) {
	t.Helper()
	got, out, errs := call(t, endpoint, args...)
	require.Equal(t, status, got, "%v: %s", args, errs)
	return out, errs
}

func call(t *testing.T, endpoint string, args ...string) (status int, out, errs string) {
	c := commandtest.New(t, "dolmen", args...)
	c.Environ = []string{"ETCDCTL_ENDPOINTS=" + endpoint}
	p := &c.Process
	status = c.Run(HistoryCommand(p), DiffCommand(p), UndoCommand(p), MigrateCommand(p, nil), MirrorCommand(p),
		ExportCommand(p), ImportCommand(p), StatusCommand(p), AuditCommand(p), ClusterCommand(p),
		LsCommand(p), TopCommand(p), AuthCommand(p), RevokeCommand(p), UnrevokeCommand(p),
		backup.NewCommand(p, BackupCommands(p)...)).Status
	return status, c.Out.String(), c.Errs.String()
}

// pod is a Pod as kube-apiserver stores it.
func pod(namespace, name string) string {
	field := func(number protowire.Number, content ...[]byte) []byte {
		var all []byte
		for _, c := range content {
			all = append(all, c...)
		}
		return protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), all)
	}
	metadata := field(1, field(1, []byte(name)), field(3, []byte(namespace)))
	version := protowire.AppendVarint(protowire.AppendTag(nil, 9, protowire.VarintType), 7)
	return "k8s\x00" +
		string(append(field(1, field(1, []byte("v1")), field(2, []byte("Pod"))), field(2, version, metadata)...))
}

// TestUndoOfNewKeys: if there is nothing to undo because the keys are new, no hint denies them.
func TestUndoOfNewKeys(t *testing.T) {
	m, client := startMember(t)
	_, err := client.Put(t.Context(), "app/new", "1")
	require.NoError(t, err)
	out, _ := run(t, m.Endpoints()[0], command.StatusOK, "undo", "--prefix", "app/", "--to", "1", "--deleted-only")
	require.True(t, strings.HasSuffix(out, "There is nothing to write.\n"), out)
}

// TestPast follows a key through history, diff and undo.
func TestPast(t *testing.T) {
	m, client := startMember(t)
	for _, kv := range [][2]string{ // revisions 2 to 6
		{"app/config", "color: red\nsize: 1\n"}, {"app/config", "color: blue\nsize: 1\n"},
		{"app/pod", pod("web", "front")}, {"app/\x1b[2J", "\x1b[2J"},
		{"app/crd", `{"apiVersion":"x/v1","kind":"Crontab","metadata":{"name":"daily"}}`},
	} {
		_, err := client.Put(t.Context(), kv[0], kv[1])
		require.NoError(t, err)
	}
	_, err := client.Delete(t.Context(), "app/", clientv3.WithPrefix())
	require.NoError(t, err)

	run := func(stdin string, status int, args ...string) (out, errs string) {
		t.Helper()
		c := commandtest.New(t, "dolmen", args...)
		c.Environ = []string{"ETCDCTL_ENDPOINTS=" + m.Endpoints()[0]}
		undo := UndoCommand(&c.Process)
		undo.SetIn(strings.NewReader(stdin))
		require.Equal(t, status, c.Run(HistoryCommand(&c.Process), DiffCommand(&c.Process), undo).Status, "%v: %s",
			args, c.Errs.String())
		return c.Out.String(), c.Errs.String()
	}

	out, _ := run("", command.StatusOK, "history", "app/config", "--diff", "--values")
	lines := strings.Split(out, "\n")
	require.Equal(t, "REVISION    TIME                 SIZE      LEASE", lines[0])
	require.Regexp(t, `^2 .* 19 B      -`, lines[1])
	require.Equal(t, []string{"    color: red", "    size: 1", "    +color: red", "    +size: 1"}, lines[2:6])
	require.Regexp(t, `^3 .* 20 B      -`, lines[6])
	require.Equal(t, []string{"    color: blue", "    size: 1", "    -color: red", "    +color: blue"}, lines[7:11])
	require.Regexp(t, `^7 .* deleted   -`, lines[11])
	out, _ = run("", command.StatusOK, "history", "--prefix", "app/", "--json", "--values")
	lines = strings.Split(strings.TrimSpace(out), "\n")
	require.Len(t, lines, 9)
	var third versionRecord
	require.NoError(t, json.Unmarshal([]byte(lines[2]), &third))
	require.Equal(t, &kubernetes.Object{APIVersion: "v1", Kind: "Pod", Namespace: "web", Name: "front"}, third.Object)
	require.Equal(t, pod("web", "front"), string(third.Value))
	_, errs := run("", command.StatusFailed, "history", "app")
	require.Equal(t,
		"Error: the history has no version of such a key\nThere is no key app, but keys begin with it: perhaps you meant --prefix app\n", errs)
	_, errs = run("", command.StatusFailed, "history", "none")
	require.Equal(t, "Error: the history has no version of such a key\n", errs)
	for _, args := range []string{"diff app/ --from 6", "undo app/ --to 6"} {
		out, _ = run("", command.StatusOK, strings.Fields(args)...)
		require.True(t, strings.HasSuffix(out,
			"\nThere is no key app/, but keys begin with it: perhaps you meant --prefix app/\n"), out)
	}

	for args, want := range map[string]string{
		"undo --prefix /app/ --to 6":   "There is nothing to write.\nNeither state has a key that begins with /app/. Check the prefix; if the keys were deleted before, give an earlier time.\n",
		"undo --prefix app/ --to 7":    "There is nothing to write.\nNeither state has a key that begins with app/. ",
		"undo /app/ --to 6":            "There is nothing to write.\nNeither state has a key /app/. For all keys that begin with it, give --prefix /app/\n",
		"undo --prefix= --to 7":        "Neither state has any keys.\n",
		"diff --prefix /app/ --from 6": "0 deleted\nNeither state has a key that begins with /app/. ",
	} {
		out, _ = run("", command.StatusOK, strings.Fields(args)...)
		require.Contains(t, out, want, args)
	}

	out, _ = run("", command.StatusOK, "diff", "--prefix", "app/", "--from", "6", "--values")
	require.Regexp(t, `^From revision 6 to revision 7 \(.*\):\n`, out)
	require.Contains(t, out,
		"- \"app/\\x1b[2J\"  4 B\n    -\\x1b[2J\n- app/config  20 B\n    -color: blue\n    -size: 1\n- app/crd  66 B  Crontab daily\n")
	require.Contains(t, out, "- app/pod  33 B  Pod web/front\n    -\"#9\": [7]\n    -apiVersion: \"v1\"\n")
	require.True(t, strings.HasSuffix(out, "\n0 created, 0 changed, 4 deleted\n"), out)
	out, _ = run("", command.StatusOK, "diff", "app/config", "--from", "2", "--to", "3", "-w", "json")
	require.JSONEq(t,
		`{"key":"YXBwL2NvbmZpZw==","before":{"key":"YXBwL2NvbmZpZw==","revision":2,"create_revision":2,"version":1,"size":19},
		"after":{"key":"YXBwL2NvbmZpZw==","revision":3,"create_revision":2,"version":2,"size":20}}`, out)

	out, errs = run("", command.StatusFailed, "undo", "--prefix", "app/", "--to", "6")
	require.Equal(t, "Error: nothing was changed; answer y, or add --yes\n", errs)
	require.Contains(t, out, "Back to revision 6:\n+ \"app/\\x1b[2J\"  4 B\n")
	require.Contains(t, out, "4 created, 0 changed, 0 deleted\n\nApply these changes to the cluster at ")
	out, _ = run("y\n", command.StatusOK, "undo", "--prefix", "app/", "--to", "6")
	require.Contains(t, out,
		"Restored 4 and deleted 0 keys in 3 transactions, the last at revision 10.\nTo take that back, repeat the command with --changed-between 7,10 instead of --to.\n")
	out, errs = run("", command.StatusOK, "undo", "--prefix", "app/", "--to", "6", "--yes", "--json")
	require.JSONEq(t, `{"restored":0,"deleted":0,"skipped":0,"transactions":0}`, out)
	require.True(t, strings.HasSuffix(errs, "There is nothing to write.\n"), "the keys exist: %s", errs)

	_, err = client.Compact(t.Context(), 5)
	require.NoError(t, err)
	for args, want := range map[string]string{
		"diff app/config --from 4": "Error: revision 4 has been compacted; the cluster has its history from revision 5 on\nIf the cluster has a continuous backup, add its target",
		"undo app/config --to 99":  "Error: --to: revision 99 does not exist yet; the current one is 10",
	} {
		_, errs := run("", command.StatusFailed, strings.Fields(args)...)
		require.Contains(t, errs, want, args)
	}
	_, errs = run("", command.StatusOK, "history", "app/config")
	require.Equal(t,
		"The history before revision 5 has been compacted.\nIf the cluster has a continuous backup, add its target, as in --backup s3://bucket/prefix\n", errs)

	for _, op := range []clientv3.Op{
		clientv3.OpPut("app/new", ""), clientv3.OpPut("app/config", "changed"), clientv3.OpDelete("app/crd"),
	} {
		_, err := client.Do(t.Context(), op)
		require.NoError(t, err)
	}
	out, _ = run("", command.StatusOK, "undo", "--prefix", "app/", "--to", "10", "--deleted-only", "--yes")
	require.Equal(t, "Back to revision 10:\n+ app/crd  66 B  Crontab daily\n1 created, 0 changed, 0 deleted\n"+
		"Restored 1 and deleted 0 keys at revision 14.\nTo take that back, repeat the command with --changed-between 13,14 instead of --to and --deleted-only.\n", out)
}

// lateAnswer is a confirmation that is called before it is read.
type lateAnswer func()

// Read implements io.Reader.
func (a lateAnswer) Read(b []byte) (int, error) { a(); return copy(b, "y\n"), nil }

// TestUndoOfChangedKey: a key that changes before the answer is left alone, which is a failure. Its
// value may be larger than a client sends by default.
func TestUndoOfChangedKey(t *testing.T) {
	m, client := startMember(t, "--max-request-bytes=8388608")
	put := func(value string) {
		_, err := client.Put(t.Context(), "a", value)
		require.NoError(t, err)
	}
	large := strings.Repeat("x", 3<<20)
	put(large) // revision 2
	put("new")
	for _, c := range []struct {
		meanwhile    func()
		status       int
		errors, left string
	}{
		{func() { put("newer") }, command.StatusFailed,
			"Error: 1 keys were left alone because they have changed since the preview", "newer"},
		{func() {}, command.StatusOK, "", large},
	} {
		v := commandtest.New(t, "dolmen", "undo", "a", "--to", "2")
		v.Environ = []string{"ETCDCTL_ENDPOINTS=" + m.Endpoints()[0]}
		undo := UndoCommand(&v.Process)
		undo.SetIn(lateAnswer(c.meanwhile))
		require.Equal(t, c.status, v.Run(undo).Status, v.Errs.String())
		require.Contains(t, v.Errs.String(), c.errors)
		res, err := client.Get(t.Context(), "a")
		require.NoError(t, err)
		require.Equal(t, len(c.left), len(res.Kvs[0].Value))
	}
}

// TestPastRefuses: a wrong call ends before a cluster is asked.
func TestPastRefuses(t *testing.T) {
	for args, want := range map[string]string{
		"history":              "the key is missing; type:\n  dolmen history KEY\n  dolmen history --prefix KEYS/",
		"history a b":          "dolmen history takes one key or --prefix",
		"history a --prefix b": "dolmen history takes one key or --prefix",
		"undo --prefix a --to 2026-12-20 20:55:04":               `a date with a time needs quotes, as in "2026-12-19 14:03"`,
		"history a --diff --json":                                "--diff cannot be used with JSON",
		"history a --diff -w json":                               "--diff cannot be used with JSON",
		"diff a":                                                 "--from is missing: give a time or a revision, as in --from 10m",
		"undo a":                                                 "--to is missing: give a time or a revision, as in --to 10m",
		"undo a --to 5 --json=maybe":                             "invalid argument",
		"undo a --to 5 --changed-between 5,6":                    "leave out --to",
		"undo a --changed-between 14:00":                         "--changed-between takes two times or revisions with a comma between them",
		"undo a --changed-between 6,5":                           "--changed-between: 6 is not before 5",
		"undo a --changed-between 5m,10m":                        " is not before ",
		"undo a --changed-between 14:00,noon":                    `--changed-between: "noon" is neither a time nor a revision`,
		"undo a --to yesterday":                                  `--to: "yesterday" has no time of day`,
		"diff a --from noon":                                     `--from: "noon" is neither a time nor a revision`,
		"diff a --from 5 --to 1x":                                `--to: "1x" is neither a time nor a revision`,
		"undo a --to 20261220t143000z-9f3a1c02.1.0":              "is a point in an archive, not in the live history; name the archive with --backup",
		"undo a --to 20261220t143000z-9f3a1c02.1 --backup /none": "is not a point ID",
		"history a --since 2d":                                   "--since needs --backup",
		"history a --since 2x --backup /none":                    `--since: "2x" is neither a time nor a revision`,
	} {
		_, errs := run(t, "", command.StatusUsage, strings.Fields(args)...)
		require.Contains(t, errs, want, args)
	}
}

// TestParseStates: a second time of day is the next one after the first, and not after the present.
func TestParseStates(t *testing.T) {
	now := time.Now()
	for text, want := range map[string]time.Duration{
		"2026-12-19 14:00, 14:05":           5 * time.Minute,
		"2026-12-19 23:50,00:10":            20 * time.Minute,
		"2026-12-19T14:00:00Z,14:00:01":     time.Second,
		"2026-12-19 14:00,2026-12-20 14:05": 24*time.Hour + 5*time.Minute, "2h,30m": 90 * time.Minute,
	} {
		a := &pastArchive{}
		states, err := a.parseStates("changed-between", text)
		require.NoError(t, err, text)
		require.Equal(t, want, states[1].When.Time.Sub(states[0].When.Time), text)
		args := a.writeExactTimes([]string{"undo", "--changed-between=" + text})
		require.Equal(t, "--changed-between="+states[0].When.String()+","+states[1].When.String(), args[1])
	}
	states, err := (&pastArchive{}).parseStates("changed-between",
		now.Add(-time.Hour).Format("15:04:05")+","+now.Add(time.Hour).Format("15:04:05"))
	require.NoError(t, err)
	require.True(t, states[1].IsCurrent, "the end is still to come")
	require.Equal(t, 2*time.Hour, states[1].When.Time.Sub(states[0].When.Time))
}

// TestPastWithoutMember: the error names the addresses that were asked, also if a user has to log
// in first.
func TestPastWithoutMember(t *testing.T) {
	silent := httptest.NewServer(http.NotFoundHandler()) // serves no gRPC, as a peer port
	defer silent.Close()
	for _, user := range []string{"", "root:secret"} {
		c := commandtest.New(t, "dolmen", "undo", "a", "--to", "2", "--dial-timeout=100ms", "--command-timeout=100ms")
		c.Environ = []string{"ETCDCTL_ENDPOINTS=" + silent.URL, "ETCDCTL_USER=" + user}
		require.Equal(t, command.StatusFailed, c.Run(UndoCommand(&c.Process)).Status)
		require.Contains(t, c.Errs.String(), "Error: no member answers at "+silent.URL+" (")
	}
}

// FuzzDecodeObject: any value can be shown.
func FuzzDecodeObject(f *testing.F) {
	f.Add([]byte(pod("web", "front")))
	f.Add([]byte(`{"apiVersion":"v1","kind":"x\u001b"}`))
	f.Add([]byte("k8s\x00\x0a\xff\xff\xff\xff\x0f"))
	f.Fuzz(func(t *testing.T, value []byte) {
		for _, line := range append(valueLines(value), kubernetes.Identify(value).String(), quoteKey(value)) {
			require.NotContains(t, line, "\x1b")
			require.NotContains(t, line, "\n")
		}
	})
}

// TestHistoryUsers: administrators see which user wrote a version, also after a restart of the
// member. Other users see the versions alone.
func TestHistoryUsers(t *testing.T) {
	slowtest.Skip(t)
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.StorageEngine = t.TempDir(), embed.EngineMemory
	m, err := embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Close(context.Background())) }()
	login := func(name string) *clientv3.Client {
		c, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints(), Username: name, Password: name})
		require.NoError(t, err)
		return c
	}
	anonymous := login("")
	_, err = anonymous.Put(t.Context(), "a", "0")
	require.NoError(t, err)
	_, err = anonymous.RoleAdd(t.Context(), "all")
	require.NoError(t, err)
	_, err = anonymous.RoleGrantPermission(t.Context(), "all", "\x00", "\x00",
		clientv3.PermissionType(clientv3.PermReadWrite))
	require.NoError(t, err)
	for name, role := range map[string]string{"root": "root", "ali\x1bce": "all", "bob": "all"} {
		_, err = anonymous.UserAdd(t.Context(), name, name)
		require.NoError(t, err)
		_, err = anonymous.UserGrantRole(t.Context(), name, role)
		require.NoError(t, err)
	}
	_, err = anonymous.AuthEnable(t.Context())
	require.NoError(t, err)
	require.NoError(t, anonymous.Close())

	alice, bob := login("ali\x1bce"), login("bob")
	_, err = alice.Put(t.Context(), "a", "1")
	require.NoError(t, err)
	lease, err := bob.Grant(t.Context(), 600)
	require.NoError(t, err)
	_, err = bob.Put(t.Context(), "a", "2", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	root := login("root")
	_, err = root.Revoke(t.Context(), lease.ID)
	require.NoError(t, err)
	for _, c := range []*clientv3.Client{alice, bob, root} {
		require.NoError(t, c.Close())
	}

	run := func(user string, args ...string) []string {
		c := commandtest.New(t, "dolmen", append([]string{"history", "a"}, args...)...)
		c.Environ = []string{"ETCDCTL_ENDPOINTS=" + m.Endpoints()[0], "ETCDCTL_USER=" + user + ":" + user}
		require.Equal(t, command.StatusOK, c.Run(HistoryCommand(&c.Process)).Status, c.Errs.String())
		return strings.Split(regexp.MustCompile(` +`).ReplaceAllString(strings.TrimSpace(c.Out.String()), " "), "\n")
	}
	check := func() {
		lines := run("root")
		require.Equal(t, "REVISION TIME SIZE LEASE USER", lines[0])
		for i, want := range []string{
			` 1 B - -$`, ` 1 B - "ali\\x1bce"$`, ` 1 B [0-9a-f]{16} bob$`, ` deleted - \(lease ended\)$`,
		} {
			require.Regexp(t, want, lines[i+1])
		}
		var second versionRecord
		require.NoError(t, json.Unmarshal([]byte(run("root", "--json")[1]), &second))
		require.Equal(t, "ali\x1bce", second.User)
	}
	check()
	require.Equal(t, "REVISION TIME SIZE LEASE", run("bob")[0])

	require.NoError(t, m.Close(t.Context()))
	m, err = embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	check()
}
