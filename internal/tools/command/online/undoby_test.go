package online

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

const asRoot = "--user=root:root"

// addUsers enables authentication, and returns a client of each user. Root's password is root, and
// the others may use the keys below /app/.
func addUsers(t *testing.T, m *embed.Member, names ...string) map[string]*clientv3.Client {
	ctx := t.Context()
	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	c, err := m.Client()
	require.NoError(t, err)
	defer c.Close()
	must(c.RoleAdd(ctx, "app"))
	must(c.RoleGrantPermission(ctx, "app", "/app/", "/app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(c.UserAdd(ctx, "root", "root"))
	must(c.UserGrantRole(ctx, "root", "root"))
	for _, name := range names {
		must(c.UserAdd(ctx, name, name))
		must(c.UserGrantRole(ctx, name, "app"))
	}
	must(c.AuthEnable(ctx))

	clients := map[string]*clientv3.Client{}
	for _, name := range append(names, "root") {
		clients[name] = connectAs(t, m, name)
	}
	return clients
}

func connectAs(t *testing.T, m *embed.Member, name string) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints(), Username: name, Password: name})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// change puts a value, or deletes the key for an empty one. It returns the revision afterwards.
func change(t *testing.T, c *clientv3.Client, key, value string) int64 {
	op := clientv3.OpPut(key, value)
	if value == "" {
		op = clientv3.OpDelete(key)
	}
	res, err := c.Txn(t.Context()).Then(op).Commit()
	require.NoError(t, err)
	return res.Header.Revision
}

func readValues(t *testing.T, c *clientv3.Client, prefix string) map[string]string {
	res, err := c.Get(t.Context(), prefix, clientv3.WithPrefix())
	require.NoError(t, err)
	values := map[string]string{}
	for _, kv := range res.Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values
}

// TestUndoByRepairsAMix: one user makes 185 bad changes among 985 good ones. The undo leaves
// exactly the result of the good ones, while their writer goes on.
func TestUndoByRepairsAMix(t *testing.T) {
	slowtest.Skip(t)
	for _, isCompacted := range []bool{false, true} {
		t.Run(fmt.Sprint("compacted=", isCompacted), func(t *testing.T) {
			archive := t.TempDir()
			m := embedtest.Start(t, "--bcrypt-cost=4", "--backup-to="+archive, "--backup-verify-every=0")
			users, endpoint := addUsers(t, m, "good", "bad"), m.Endpoints()[0]
			archiveNow := func() {
				require.Eventually(t, func() bool {
					status, _, _ := call(t, endpoint, "backup", "now", asRoot)
					return status == command.StatusOK
				}, time.Minute, 50*time.Millisecond)
			}

			// The values to restore exceed what the undo keeps in memory.
			padding, want := strings.Repeat("x", 40_000), map[string]string{}
			var begin, end int64
			for i := range 400 {
				key := fmt.Sprint("/app/mix/", i)
				want[key] = "old" + padding
				begin = change(t, users["good"], key, want[key])
			}
			if isCompacted {
				archiveNow()
			}

			random := rand.New(rand.NewPCG(1, 2))
			for _, n := range random.Perm(185 + 985) {
				key, value := fmt.Sprint("/app/mix/", random.IntN(500)), strconv.Itoa(n)
				if n%8 == 0 {
					value = ""
				}
				user, before := "good", end
				if n < 185 {
					user = "bad"
				}
				end = change(t, users[user], key, value)
				if user == "good" && value != "" {
					want[key] = value
				} else if user == "good" && end != before { // the key existed
					delete(want, key)
				}
			}

			args := []string{"undo", "--prefix=/app/", "--by=bad", fmt.Sprint("--to=", begin), "--yes", asRoot}
			if isCompacted {
				archiveNow()
				require.Eventually(t, func() bool {
					out, _ := run(t, endpoint, command.StatusOK, "backup", "status", asRoot)
					_, archived, _ := strings.Cut(out, "archived up to")
					return strings.HasPrefix(strings.TrimSpace(archived), fmt.Sprintf("revision %d ", end))
				}, time.Minute, 50*time.Millisecond)
				_, err := users["root"].Compact(t.Context(), end-100)
				require.NoError(t, err)
				_, errs := run(t, endpoint, command.StatusFailed, args...)
				require.Contains(t, errs, "--backup")
				args = append(args, "--backup="+archive)
			}

			// These changes are not archived yet.
			want["/app/mix/late"] = "good"
			change(t, users["good"], "/app/mix/late", "good")
			change(t, users["bad"], "/app/mix/late", "bad")

			ctx, stop := context.WithCancel(t.Context())
			var writer sync.WaitGroup
			writer.Go(func() {
				for n := 0; ctx.Err() == nil && n < 20_000; n++ {
					_, err := users["good"].Put(t.Context(), fmt.Sprint("/app/running/", n%10), "good")
					assert.NoError(t, err)
				}
			})
			status, out, errs := call(t, endpoint, args...)
			stop()
			writer.Wait()
			require.Equal(t, command.StatusOK, status, errs)
			require.NotContains(t, out, "/app/running/")
			require.Contains(t, out, "skipped: it has changed again since")
			got := readValues(t, users["root"], "/app/mix/")
			require.Len(t, got, len(want))
			for key, value := range want {
				require.True(t, value == got[key], "%s is %.10s instead of %.10s", key, got[key], value)
			}

			out, _ = run(t, endpoint, command.StatusOK, args...)
			require.Contains(t, out, "There is nothing to write.")
		})
	}
}

func TestUndoBy(t *testing.T) {
	m := embedtest.Start(t, "--bcrypt-cost=4")
	users, endpoint := addUsers(t, m, "good", "bad"), m.Endpoints()[0]
	for _, step := range []string{
		"bad own 1", "good deleted 1", // revisions 2 and 3
		"bad own 2", "bad own 3", "bad deleted ", "bad created 1", "bad twice 1", "good twice 2", "bad twice 3",
		"bad taken 1", "good taken 2", "bad later 1", "good other 1", // up to revision 14
		"bad later 2", "bad after 1",
	} {
		words := strings.Split(step, " ")
		change(t, users[words[0]], "/app/"+words[1], words[2])
	}

	for flags, want := range map[string]string{
		"--by= " + asRoot:         "--by is empty",
		"--by=bad --user=bad:bad": "name an administrator with --user",
		"--by=bad --line=20240506t143000z-00000001 --backup=none": "leave out --cluster and --line",
	} {
		status, _, errs := call(t, endpoint, strings.Fields("undo --prefix=/app/ --to=3 --yes "+flags)...)
		require.NotEqual(t, command.StatusOK, status, flags)
		require.Contains(t, errs, want)
	}
	out, _ := run(t, endpoint, command.StatusOK, "undo", "--prefix=/app/", "--to=3", "--by=typo", asRoot)
	require.Contains(t, out, "No user typo has changed these keys in this period.")

	out, _ = run(t, endpoint, command.StatusOK,
		"undo", "--prefix=/app/", "--changed-between=3,14", "--by=bad", "--yes", asRoot)
	require.Regexp(t, `\n- /app/created .*\n\+ /app/deleted .*\n! /app/later .*\n~ /app/own .*\n! /app/taken .*\n~ /app/twice `, out)
	require.Contains(t, out, "--changed-between 16,17 instead of --changed-between 3,14 and --by.")
	require.Equal(t, map[string]string{
		"/app/own": "1", "/app/deleted": "1", "/app/twice": "2",
		"/app/taken": "2", "/app/later": "2", "/app/other": "1", "/app/after": "1",
	}, readValues(t, users["root"], "/app/"))
}

// TestUndoByFollowsEffects: neither the end of the user's lease nor an undo that began too late
// counts as another writer's change.
func TestUndoByFollowsEffects(t *testing.T) {
	m := embedtest.Start(t, "--bcrypt-cost=4")
	users, endpoint := addUsers(t, m, "good", "bad"), m.Endpoints()[0]
	undo := func(to int64) {
		run(t, endpoint, command.StatusOK,
			"undo", "--prefix=/app/", "--by=bad", fmt.Sprint("--to=", to), "--yes", asRoot)
	}
	change(t, users["good"], "/app/leased", "good")
	change(t, users["good"], "/app/mended", "good")
	begin := change(t, users["good"], "/app/twice", "good")

	lease, err := users["bad"].Grant(t.Context(), 60)
	require.NoError(t, err)
	_, err = users["bad"].Put(t.Context(), "/app/leased", "bad", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	_, err = users["root"].Revoke(t.Context(), lease.ID) // the leader ends a lease as root
	require.NoError(t, err)
	change(t, users["bad"], "/app/mended", "bad")
	change(t, users["root"], "/app/mended", "by hand")
	tooLate := change(t, users["bad"], "/app/twice", "bad 1")
	change(t, users["bad"], "/app/twice", "bad 2")

	undo(tooLate)
	undo(begin)
	require.Equal(t, map[string]string{"/app/leased": "good", "/app/mended": "by hand", "/app/twice": "good"},
		readValues(t, users["root"], "/app/"))
}

// TestUndoByWithoutRoom: the values outlive the compaction that makes room for them.
func TestUndoByWithoutRoom(t *testing.T) {
	m := embedtest.Start(t, "--bcrypt-cost=4", "--prefix-limits=/app/=100KiB")
	users, endpoint := addUsers(t, m, "good", "bad"), m.Endpoints()[0]
	good := strings.Repeat("g", 20_000)
	begin := change(t, users["good"], "/app/price", good)
	var last int64
	require.Eventually(t, func() bool {
		res, err := users["bad"].Put(t.Context(), "/app/price", strings.Repeat("b", 10_000))
		if err == nil {
			last = res.Header.Revision
		}
		return err != nil
	}, time.Minute, time.Millisecond)

	t.Chdir(t.TempDir())
	_, errs := run(t, endpoint, command.StatusFailed,
		"undo", "--prefix=/app/", "--by=bad", fmt.Sprint("--to=", begin), "--yes", asRoot)
	_, advice, _ := strings.Cut(errs, "dolmen import ")
	_, err := users["root"].Compact(t.Context(), last, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	require.Contains(t, advice, " --endpoints="+endpoint)
	run(t, endpoint, command.StatusOK, strings.Fields("import "+advice+" --yes "+asRoot)...)
	require.Equal(t, map[string]string{"/app/price": good}, readValues(t, users["root"], "/app/"))
}

// TestUndoByUnknownWriter: the member has forgotten the writer of one revision. The undo does not
// guess, and repairs the keys that do not depend on it.
func TestUndoByUnknownWriter(t *testing.T) {
	slowtest.Skip(t)
	cfg := embed.NewConfig()
	cfg.DataDir, cfg.Flags = t.TempDir(), []string{"--bcrypt-cost=4"}
	m, err := embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	users := addUsers(t, m, "bad")
	change(t, users["bad"], "/app/doubt", "1")
	require.NoError(t, m.Close(t.Context()))
	files, err := filepath.Glob(filepath.Join(cfg.DataDir, "*", "*", datadir.WritersFile))
	require.NoError(t, err)
	more, err := filepath.Glob(filepath.Join(cfg.DataDir, "*", datadir.WritersFile))
	require.NoError(t, err)
	files = append(files, more...)
	require.Len(t, files, 1)
	require.NoError(t, os.Remove(files[0]))

	m, err = embed.Start(t.Context(), cfg)
	require.NoError(t, err)
	defer func() { require.NoError(t, m.Close(t.Context())) }()
	bad := connectAs(t, m, "bad")
	change(t, bad, "/app/doubt", "2")
	change(t, bad, "/app/sure", "1")

	out, errs := run(t, m.Endpoints()[0], command.StatusFailed,
		"undo", "--prefix=/app/", "--to=1", "--by=bad", "--yes", asRoot)
	require.Regexp(t, `! /app/doubt .*skipped: the writer of one of its changes is unknown\n- /app/sure`, out)
	require.Contains(t, errs, "left 1 key alone whose writers are unknown")
	require.Equal(t, map[string]string{"/app/doubt": "2"}, readValues(t, bad, "/app/"))
}

// actingReader calls act before it gives its answer.
type actingReader struct {
	io.Reader
	act func()
}

func (r actingReader) Read(b []byte) (int, error) {
	r.act()
	return r.Reader.Read(b)
}

// TestUndoLeavesDeletionDuringQuestion: another user creates and deletes a key while the question
// is open. The key is then absent, as in the preview.
func TestUndoLeavesDeletionDuringQuestion(t *testing.T) {
	for _, flags := range [][]string{{"--to=3", "--by=bad"}, {"--changed-between=3,5"}} {
		t.Run(flags[0], func(t *testing.T) {
			m := embedtest.Start(t, "--bcrypt-cost=4")
			users := addUsers(t, m, "good", "bad")
			change(t, users["good"], "/app/a", "old")
			change(t, users["good"], "/app/b", "old")
			change(t, users["bad"], "/app/a", "")
			change(t, users["bad"], "/app/b", "")

			c := commandtest.New(t, "dolmen", append([]string{"undo", "--prefix=/app/", asRoot}, flags...)...)
			c.Environ = []string{"ETCDCTL_ENDPOINTS=" + m.Endpoints()[0]}
			undo := UndoCommand(&c.Process)
			undo.SetIn(actingReader{strings.NewReader("y\n"), sync.OnceFunc(func() {
				change(t, users["good"], "/app/b", "new")
				change(t, users["good"], "/app/b", "")
			})})

			require.Equal(t, command.StatusFailed, c.Run(undo).Status)
			require.Contains(t, c.Errs.String(), "1 keys were left alone because they have changed since the preview")
			require.Equal(t, map[string]string{"/app/a": "old"}, readValues(t, users["root"], "/app/"))
		})
	}
}
