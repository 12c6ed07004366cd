package integration

import (
	"bytes"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// resumeInLua prints the request that watches the key "a" from a revision, which is a JSON number.
const resumeInLua = `print(require("cjson").encode({create_request = {key = "YQ==", start_revision = %d}}))`

// After a restore, a client in Lua resumes its watch at the revision that it means.
func TestLuaWatchAfterRestore(t *testing.T) {
	t.Parallel()
	target, file := t.TempDir(), filepath.Join(t.TempDir(), "saved.db")
	old := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Args: []string{"--backup-to=" + target}})
	mustRunDolmen(t, "backup", "now", "--endpoints="+old.Endpoint())
	mustRunDolmen(t, "ctl", "snapshot", "save", file, "--endpoints="+old.Endpoint())
	old.Stop()

	for _, from := range []string{target, file} {
		data := t.TempDir()
		mustRunDolmen(t, "snapshot", "restore", from, "--at=latest", "--data-dir="+data)
		s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Engine: "pebble", DataDir: data})
		client := clientOf(t, s.Endpoint())
		for range 10 {
			put, err := client.Put(testContext(t), "a", "v")
			require.NoError(t, err)
			script := fmt.Sprintf(resumeInLua, put.Header.Revision)
			request, err := exec.CommandContext(t.Context(), "luajit", "-e", script).CombinedOutput()
			require.NoError(t, err, "%s; .ci/deps lua installs LuaJIT and lua-cjson", request)
			require.Equal(t, put.Header.Revision, readFirstEvent(t, s, request), "%s", request)
		}
	}
}

// readFirstEvent returns the revision of the first event of a watch over JSON.
func readFirstEvent(t *testing.T, s *harness.Server, body []byte) int64 {
	t.Helper()
	request, err := http.NewRequestWithContext(testContext(t), http.MethodPost, s.URL()+"/v3/watch",
		bytes.NewReader(body))
	require.NoError(t, err)
	response, err := s.HTTPClient().Do(request)
	require.NoError(t, err)
	defer response.Body.Close()

	for messages := json.NewDecoder(response.Body); ; {
		var m struct {
			Result struct {
				Canceled bool
				Events   []struct{ KV map[string]string }
			}
		}
		require.NoError(t, messages.Decode(&m), "%s", body)
		require.False(t, m.Result.Canceled, "the watch was canceled: %s", body)
		if len(m.Result.Events) > 0 {
			revision, err := strconv.ParseInt(m.Result.Events[0].KV["mod_revision"], 10, 64)
			require.NoError(t, err)
			return revision
		}
	}
}

// etcdctl has the snapshot commands of etcd 3.5, which ignore the flags for the connection.
func TestEtcdctlRestores(t *testing.T) {
	t.Parallel()
	dir, released := unpackRelease(t, releaseWithExports)
	file, data := filepath.Join(dir, "restored.db"), t.TempDir()
	args := []string{
		"etcdctl", "--endpoints=unix:absent.sock", "--cacert=absent", "snapshot", "restore", file, "--data-dir", data,
		"--name=a", "--initial-cluster=a=http://127.0.0.1:1", "--initial-advertise-peer-urls=http://127.0.0.1:1",
		"--initial-cluster-token=new", "--skip-hash-check", "--bump-revision=10", "--mark-compacted",
	}
	mustRunDolmen(t, args...)
	_, status := runTool(t, args...)
	require.Equal(t, 1, status, "the directory is not empty")
	s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, Engine: "pebble", DataDir: data})
	requireAppKeys(t, s, "a b c", released.Revision+11)

	require.Equal(t, mustRunDolmen(t, "etcdutl", "snapshot", "status", file, "-w", "table"),
		mustRunDolmen(t, "etcdctl", "--write-out=table", "snapshot", "status", file))
	_, status = runTool(t, "etcdctl", "snapshot", "restore")
	require.Equal(t, 128, status)
}

// After a member has gone back to a copy of its disk, undo and diff name the timeline that it left.
func TestPastOfLeftTimeline(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	target, copied := t.TempDir(), filepath.Join(t.TempDir(), "data")
	s := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	putAndArchive := func(value string) {
		mustRunDolmen(t, "ctl", "put", "a", value, "--endpoints="+s.Endpoint())
		mustRunDolmen(t, "backup", "now", "--endpoints="+s.Endpoint())
	}
	s.Stop()
	require.NoError(t, exec.CommandContext(t.Context(), "cp", "-a", s.DataDir, copied).Run())

	options := harness.Options{NoFsync: true, DataDir: s.DataDir, Args: []string{"--backup-to=" + target}}
	s = harness.Start(t, harness.Dolmen, options)
	putAndArchive("left")
	at := time.Now().Format(time.RFC3339Nano)
	s.Stop()

	options.DataDir = copied
	s = harness.Start(t, harness.Dolmen, options)
	putAndArchive("new")
	for _, args := range [][]string{{"diff", "--from=" + at}, {"undo", "--yes", "--to=" + at}} {
		args = append(args, "--prefix=a", "--backup="+target, "--endpoints="+s.Endpoint())
		mustRunDolmen(t, "ctl", "put", "a", "newer", "--endpoints="+s.Endpoint())
		got, err := clientOf(t, s.Endpoint()).Get(testContext(t), "a")
		require.NoError(t, err)
		mustRunDolmen(t, "ctl", "compaction", fmt.Sprint(got.Header.Revision), "--endpoints="+s.Endpoint())

		out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
		require.Error(t, err, "%s", out)
		require.NotContains(t, string(out), "before the first state")
		flag := regexp.MustCompile(`--line=\S+`).FindString(string(out))
		require.NotEmpty(t, flag, "%s", out)
		mustRunDolmen(t, append(args, flag)...)
	}
	require.Equal(t, "a\nleft\n", mustRunDolmen(t, "ctl", "get", "a", "--endpoints="+s.Endpoint()))
}

// --as-member reaches the bucket with the settings of the configuration file. The endpoint is a
// flag, so that the command cannot fall back on a host of AWS.
func TestRestoreWithS3OfFile(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		assert.Contains(t, r.Header.Get("Authorization"), "/of-the-file/s3/")
		fmt.Fprint(w, "<ListBucketResult><Name>bucket</Name><IsTruncated>false</IsTruncated></ListBucketResult>")
	}))
	defer server.Close()

	dir := t.TempDir()
	ca := servertest.WriteFile(t, dir, "ca.pem",
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	settings := servertest.WriteFile(t, dir, "dolmen.yaml", []byte("backup-to: s3://bucket/prod\n"+
		"backup-s3-endpoint: https://127.0.0.1:1\nbackup-s3-region: of-the-file\nbackup-s3-ca-file: "+ca))

	cmd := exec.CommandContext(t.Context(), program, "snapshot", "restore", "s3://bucket/prod", "--as-member",
		"--at=latest", "--data-dir="+t.TempDir(), "--backup-s3-endpoint="+server.URL)
	cmd.Env = []string{"DOLMEN_CONFIG_FILE=" + settings, "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=key"}
	out, err := cmd.CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "there is no archive in s3://bucket/prod")
}

// The directory of a killed member is restored with the writes that only its raft log has.
func TestRestoreDeadMember(t *testing.T) {
	t.Parallel()
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	restore := func(args ...string) (dir, printed string, err error) {
		dir = filepath.Join(t.TempDir(), "data")
		out, err := exec.CommandContext(t.Context(), program, append(args, "--data-dir="+dir)...).CombinedOutput()
		return dir, string(out), err
	}

	dead := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true})
	c := clientOf(t, dead.Endpoint())
	const keys = 20
	for i := range keys {
		_, err := c.Put(testContext(t), fmt.Sprint("k", i), "v")
		require.NoError(t, err)
	}
	_, printed, err := restore("snapshot", "restore", dead.DataDir, "--skip-hash-check")
	require.Error(t, err, "the member runs: %s", printed)
	dead.Kill()

	_, printed, err = restore("snapshot", "restore", dead.DataDir)
	require.Error(t, err)
	require.Contains(t, printed, "add --skip-hash-check")

	for _, args := range [][]string{
		{"snapshot", "restore", dead.DataDir + "/"},
		{"snapshot", "restore", filepath.Join(dead.DataDir, "member"), "--at=latest"},
		{"etcdutl", "snapshot", "restore", filepath.Join(dead.DataDir, "member", "snap", "db")},
	} {
		dir, printed, err := restore(append(args, "--skip-hash-check")...)
		require.NoError(t, err, printed)
		restored := harness.Start(t, harness.Dolmen, harness.Options{NoFsync: true, DataDir: dir})
		got, err := clientOf(t, restored.Endpoint()).Get(testContext(t), "k", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Len(t, got.Kvs, keys)
		restored.Kill()
	}
}
