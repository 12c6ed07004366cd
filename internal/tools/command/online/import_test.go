package online

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// TestExportAndImport copies a prefix to another cluster, and takes that back with the printed
// command.
func TestExportAndImport(t *testing.T) {
	const prefix = "/it's\tstorage-secret-name/"
	a, from := startMember(t)
	b, to := startMember(t)
	source, target := a.Endpoints()[0], b.Endpoints()[0]
	put := func(c *clientv3.Client, key, value string, options ...clientv3.OpOption) {
		_, err := c.Put(t.Context(), prefix+key, value, options...)
		require.NoError(t, err)
	}
	lease, err := from.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(from, "a", `{"limit":1}`)
	put(from, "b", "\xff")
	put(from, "lock", "", clientv3.WithLease(lease.ID))
	put(to, "a", `{"limit":2}`)
	file := filepath.Join(t.TempDir(), "keys.json")

	_, errs := run(t, source, command.StatusFailed, "export", prefix)
	require.Contains(t, errs, "perhaps you meant --prefix")
	_, errs = run(t, source, command.StatusFailed, "export", "--prefix", prefix, "--rev=99")
	require.Contains(t, errs, "the cluster is only at revision 4")
	_, errs = run(t, source, command.StatusOK, "export", "--prefix=other")
	require.Contains(t, errs, "There is no such key")
	out, _ := run(t, source, command.StatusOK, "export", prefix, "--prefix", "-o", file, "--dry-run")
	require.Regexp(t, `^Would export 2 keys .*\nLeft out because they have a lease: 1`, out)
	require.NoFileExists(t, file)
	out, errs = run(t, source, command.StatusOK, "export", "--prefix", prefix, "--rev=2")
	require.Equal(t, 3, strings.Count(out, "\n"))
	require.Contains(t, errs, "Exported 1 key with")
	run(t, source, command.StatusOK, "export", "--prefix", prefix, "-o", file, "--include-leased")
	_, errs = run(t, source, command.StatusFailed, "export", "--prefix", prefix, "-o", file)
	require.Contains(t, errs, "keys.json exists")

	out, _ = run(t, target, command.StatusOK, "import", file, "--dry-run", "--values")
	require.Regexp(t, `(?s)-limit: 2\n +\+limit: 1\n.*1 created, 0 changed, 0 unchanged, 2 skipped\n.*--overwrite.*--without-lease`, out)
	_, errs = run(t, target, command.StatusFailed, "import", file)
	require.Contains(t, errs, "nothing was changed")
	run(t, target, command.StatusUsage, "import", "-")
	out, _ = run(t, target, command.StatusOK, "import", file, "--yes", "--overwrite", "--without-lease")
	require.Contains(t, out, "Wrote 3 keys, the last at revision 3.")
	again, _ := run(t, target, command.StatusOK, "import", file, "--json")
	require.JSONEq(t, `{"written":0,"unchanged":3,"skipped":0,"transactions":0}`, again)

	_, line, _ := strings.Cut(out, "type:\n  dolmen ")
	words, err := exec.Command("bash", "-c", `printf '%s\0' `+line).Output()
	require.NoError(t, err)
	undo := strings.Split(strings.TrimSuffix(string(words), "\x00"), "\x00")
	require.Equal(t, "--prefix="+prefix, undo[1])
	out, _ = run(t, "", command.StatusOK, append(undo, "--dry-run", "--yes", "--json")...)
	require.JSONEq(t, `{"restored":1,"deleted":2,"skipped":0,"transactions":0,"dry_run":true}`, out)
	out, _ = run(t, "", command.StatusOK, append(undo, "--yes")...)
	require.Contains(t, out, "Restored 1 and deleted 2 keys")

	// Without the flag, undo would leave a key with a lease alone.
	_, err = from.Delete(t.Context(), prefix+"lock")
	require.NoError(t, err)
	out, _ = run(t, source, command.StatusOK, "import", file, "--yes", "--include-leased")
	require.Regexp(t, `dolmen undo .* --include-leased `, out)

	require.NoError(t, os.WriteFile(file, []byte(`{"key":"new","value":""}`+"\r\n{"), 0o600))
	_, errs = run(t, target, command.StatusFailed, "import", file, "--yes")
	require.Contains(t, errs, "keys.json, line 2: the file ends too early")
	res, err := to.Get(t.Context(), "new")
	require.NoError(t, err)
	require.Empty(t, res.Kvs)
}

func TestImportWarnsOfLowerRevisions(t *testing.T) {
	member, _ := startMember(t)
	file := filepath.Join(t.TempDir(), "keys.json")
	const export = `{"revision": 900, "keys": [{"key":"/t/secrets/n/s","value":"k8s:enc:aesgcm:v1:key1:x"}]}`
	require.NoError(t, os.WriteFile(file, []byte(export), 0o600))

	out, _ := run(t, member.Endpoints()[0], command.StatusOK, "import", file, "--yes")
	require.Regexp(t, `(?s)restart each kube-apiserver.*Wrote 1 key.*restart each kube-apiserver`, out)
}

// TestImportWarnsOfOtherWriters: the command that takes an import back can reach further.
func TestImportWarnsOfOtherWriters(t *testing.T) {
	t.Parallel()
	for revision, warns := range map[int64]bool{12: false, 13: true} {
		var out strings.Builder
		c := importCall{Process: &command.Process{Stdout: &out}, access: &remote.Access{}}
		result := revert.Result{Transactions: 2, Previous: 10, Revision: revision}
		require.NoError(t, c.printResult(transfer.Preview{}, result))
		require.Equal(t, warns, strings.Contains(out.String(), "Other clients have written"))
	}
}

// TestStatusIgnoresTimeoutVariables: a long timeout for etcdctl does not delay a monitor.
func TestStatusIgnoresTimeoutVariables(t *testing.T) {
	t.Parallel()
	p := &command.Process{Environ: []string{"ETCDCTL_COMMAND_TIMEOUT=60s", "ETCDCTL_DIAL_TIMEOUT=5"}}
	a, err := readAccess(StatusCommand(p).Flags(), p.Environ)
	require.NoError(t, err)
	require.Zero(t, a.DialTimeout+a.Timeout)
}

// TestObjectsAreDecoded: all commands that show differences name the field of an object.
func TestObjectsAreDecoded(t *testing.T) {
	m, client := startMember(t)
	for _, namespace := range []string{"blue", "green"} {
		_, err := client.Put(t.Context(), "/pods/a", pod(namespace, "front"))
		require.NoError(t, err)
	}
	for _, line := range []string{
		"history /pods/ --prefix --diff -w table", "diff /pods/ --prefix --from 2 --values",
		"undo /pods/ --prefix --to 2 --values --dry-run",
	} {
		out, _ := run(t, m.Endpoints()[0], command.StatusOK, strings.Fields(line)...)
		require.Regexp(t, `@ .metadata\n +-namespace: "(blue|green)"\n +\+namespace: "(blue|green)"\n`, out, line)
	}
}

// TestDeadEndpoint: commands give the same message if no member answers.
func TestDeadEndpoint(t *testing.T) {
	down := "http://" + servertest.Address(t)
	file := filepath.Join(t.TempDir(), "keys.json")
	require.NoError(t, os.WriteFile(file, []byte(`{"key":"a","value":""}`), 0o600))
	for _, line := range []string{
		"history a", "history a --user=a:b", "diff a --from 1", "undo a --to 1", "export a", "import " + file,
		"top --watch", "top --user=a:b", "backup status", "backup now", "audit head", "cluster remove a",
	} {
		args := append(strings.Fields(line), "--dial-timeout=50ms", "--command-timeout=50ms")
		_, errs := run(t, down, command.StatusFailed, args...)
		// On a busy machine, these timeouts can pass before the connection is refused.
		require.Regexp(t, `^Error: no member answers at `+regexp.QuoteMeta(down)+` \((connection refused|`+
			regexp.QuoteMeta(diagnosis.NoResponse)+`)\); correct --endpoints, or start the member\n$`, errs, line)
	}
	_, errs := run(t, down, command.StatusFailed, "cluster", "remove", "a", "--if-needed")
	require.Contains(t, errs, "no member answers at "+down+" (connection refused)")
	out, _ := run(t, down, command.StatusFailed, "status", "-w", "table", "--dial-timeout=10s")
	require.Contains(t, out, "No member answers at "+down+" (connection refused)")
}

func TestImportPrune(t *testing.T) {
	m, client := startMember(t)
	at, dir := m.Endpoints()[0], t.TempDir()
	write := func(name, text string) string { return servertest.WriteFile(t, dir, name, []byte(text)) }
	const a, b = `{"key":"/app/a","value":"1"}`, `{"key":"/app/b","value":"2"}`
	file := write("app.json", "["+a+","+b+`,{"key":"/copy/extra","value":"outside"}]`)
	for _, key := range []string{"/app/a", "/app/extra", "/app/busy", "/app2/k", "/copy/extra"} {
		change(t, client, key, "old")
	}
	lease, err := client.Grant(t.Context(), 1000)
	require.NoError(t, err)
	_, err = client.Put(t.Context(), "/app/lock", "held", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	prune := func(status int, args ...string) string {
		t.Helper()
		out, errs := run(t, at, status, append([]string{"import", "--prune", "--overwrite"}, args...)...)
		return out + errs
	}

	t.Run("a slip deletes nothing", func(t *testing.T) {
		before := readValues(t, client, "/")
		prune(command.StatusUsage, file, "--yes")
		prune(command.StatusUsage, file, "--yes", "--prefix=/app")
		prune(command.StatusUsage, file, "--yes", "--prefix=/app/", "--to-prefix=")
		prune(command.StatusUsage, file, "--yes", "--prefix=/app/", "--to-prefix=/cop")
		prune(command.StatusUsage, file, "--yes", "--prefix=/app", "--to-prefix=/copy/")
		for _, text := range []string{"", "[]", "[" + a + ",", a + "\n", `[{"key":"/other/a","value":""}]`} {
			prune(command.StatusFailed, write("bad.json", text), "--yes", "--prefix=/app/")
		}
		exported, _ := run(t, at, command.StatusOK, "export", "--prefix=/app/")
		require.Contains(t, prune(command.StatusFailed, write("narrow.json", exported), "--yes", "--prefix=/"),
			transfer.ErrPartialExport.Error())
		prune(command.StatusOK, write("narrow.json", exported), "--yes", "--prefix=/app/")
		require.Contains(t, prune(statusDrifted, file, "--prefix=/app/", "--dry-run"),
			"1 created, 1 changed, 2 deleted, 0 unchanged, 0 skipped\n")
		require.Equal(t, before, readValues(t, client, "/"))
	})

	t.Run("a key that changes after the preview stays", func(t *testing.T) {
		answer := lateAnswer(func() { change(t, client, "/app/busy", "new") })
		status, output := runAnswering(t, ImportCommand, []string{"ETCDCTL_ENDPOINTS=" + at}, answer,
			"import", file, "--prefix=/app/", "--prune", "--overwrite", "--include-leased")

		require.Equal(t, command.StatusFailed, status)
		require.Contains(t, output, "Wrote 2 keys and deleted 1,")
		want := map[string]string{
			"/app/a": "1", "/app/b": "2", "/app/busy": "new", "/app/lock": "held", "/app2/k": "old",
		}
		require.Equal(t, want, readValues(t, client, "/app"))

		require.Contains(t, prune(command.StatusOK, file, "--prefix=/app/", "--yes", "--json"), `"deleted":1`)
		prune(command.StatusOK, file, "--prefix=/app/", "--dry-run")
	})

	t.Run("only the new prefix is pruned", func(t *testing.T) {
		change(t, client, "/app/extra", "old")
		for range 2 {
			prune(command.StatusOK, file, "--prefix=/app/", "--to-prefix=/copy/", "--yes")
			require.Equal(t, map[string]string{"/copy/a": "1", "/copy/b": "2"}, readValues(t, client, "/copy/"))
		}
		require.Contains(t, readValues(t, client, "/app/"), "/app/extra")
	})
}

// TestPruneNeedsWholeExport: an export that has left keys out deletes none of them.
func TestPruneNeedsWholeExport(t *testing.T) {
	m, client := startMember(t)
	at, dir := m.Endpoints()[0], t.TempDir()
	for _, key := range []string{"/app/", "/app/secret"} {
		change(t, client, key, "v")
	}
	exportWithout := func(omitted string) string {
		var text strings.Builder
		_, err := transfer.Export{
			Client: &revert.Client{Client: client, Timeout: time.Minute}, Keys: revert.WithPrefix("/app/"),
			Omit: func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == omitted },
		}.Write(t.Context(), &text)
		require.NoError(t, err)
		return text.String()
	}
	oneKey, _ := run(t, at, command.StatusOK, "export", "/app/")
	all, _ := run(t, at, command.StatusOK, "export", "--prefix=")

	for _, text := range []string{exportWithout("/app/secret"), oneKey} {
		file := servertest.WriteFile(t, dir, "app.json", []byte(text))
		_, errs := run(t, at, command.StatusFailed, "import", file, "--prefix=/app/", "--prune", "--yes")
		require.Contains(t, errs, transfer.ErrIncompleteExport.Error())
		run(t, at, command.StatusOK, "import", file, "--yes")
	}
	for _, text := range []string{exportWithout("none"), all} {
		file := servertest.WriteFile(t, dir, "app.json", []byte(text))
		run(t, at, command.StatusOK, "import", file, "--prefix=/app/", "--prune", "--yes")
	}
	require.Len(t, readValues(t, client, "/app/"), 2)
}
