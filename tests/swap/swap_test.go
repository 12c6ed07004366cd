// Package swap puts Dolmen in the place of a real etcd 3.5 or 3.6, as an installer does. A swap must
// work, or leave a directory on which that etcd starts again.
package swap

import (
	"context"
	"crypto/sha256"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const patience = time.Minute

func with(t *testing.T, etcd func() (string, error), args ...string) harness.ClusterOptions {
	path, err := etcd()
	require.NoError(t, err)
	return harness.ClusterOptions{Options: harness.Options{EtcdProgram: path, Args: args}}
}

// run runs a program that must succeed, and returns its output.
func run(t *testing.T, program func() (string, error), args ...string) string {
	t.Helper()
	path, err := program()
	require.NoError(t, err)
	out, err := exec.Command(path, args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}

// startEtcd starts a cluster of etcd that has decided its version and has the key "k".
func startEtcd(t *testing.T, members int, opts harness.ClusterOptions) *harness.Cluster {
	c := harness.StartCluster(t, harness.Etcd, members, opts)
	for _, m := range c.Members {
		require.Eventually(t, func() bool {
			return strings.Contains(m.Log(), `cluster-version":"3.5`) || strings.Contains(m.Log(), `cluster-version":"3.6`)
		}, patience, 20*time.Millisecond)
	}
	_, err := pb.NewKVClient(c.Members[0].Dial()).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
	return c
}

// requireServes checks that the member has the write of startEtcd, and no other.
func requireServes(t *testing.T, m *harness.Server) {
	t.Helper()
	require.Equal(t, int64(2), awaitKey(t, m))
}

// awaitKey waits until the member serves the write of startEtcd, and returns the member's revision.
func awaitKey(t *testing.T, m *harness.Server) (revision int64) {
	t.Helper()
	kv := pb.NewKVClient(m.Dial())
	var got *pb.RangeResponse
	require.Eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		got, _ = kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return got != nil
	}, patience, 20*time.Millisecond)
	require.Len(t, got.Kvs, 1)
	require.Equal(t, int64(2), got.Kvs[0].ModRevision)
	return got.Header.Revision
}

func startAs(c *harness.Cluster, kind harness.Kind, members ...int) {
	for _, i := range members {
		c.Members[i].Kind = kind
		c.StartNoWait(i)
	}
}

func serveAs(t *testing.T, c *harness.Cluster, kind harness.Kind, members ...int) {
	t.Helper()
	startAs(c, kind, members...)
	for _, i := range members {
		c.AwaitReady(i)
		requireServes(t, c.Members[i])
	}
}

func killAll(c *harness.Cluster) {
	for _, m := range c.Members {
		m.Kill()
	}
}

func awaitLog(t *testing.T, m *harness.Server, text string) {
	t.Helper()
	require.Eventually(t, func() bool { return strings.Contains(m.Log(), text) }, patience, 5*time.Millisecond, text)
}

func requireEnds(t *testing.T, m *harness.Server, texts ...string) {
	t.Helper()
	require.Error(t, m.Await())
	for _, text := range texts {
		require.True(t, strings.Contains(m.Log(), text), "the log lacks %q", text)
	}
}

func hashFiles(t *testing.T, dir string) map[string][sha256.Size]byte {
	all := map[string][sha256.Size]byte{}
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		all[path] = sha256.Sum256(b)
		return err
	}))
	return all
}

var bothWays = []string{"upgrade all members to etcd 3.6", "stop all members"}

func TestForcedStartBeside35IsRefused(t *testing.T) {
	c := startEtcd(t, 3, with(t, harness.Etcd35Path))
	m := c.Members[0]
	m.Stop()
	before := hashFiles(t, m.DataDir)

	m.SetArgs("--force-new-cluster")
	startAs(c, harness.Dolmen, 0)
	requireEnds(t, m, bothWays...)
	require.Equal(t, before, hashFiles(t, m.DataDir))
}

func TestRefusedForceLeavesTheDirectoryToEtcd(t *testing.T) {
	c := startEtcd(t, 3, with(t, harness.Etcd36Path, "--snapshot-count=3"))
	m := c.Members[0]
	force := func() {
		m.SetArgs("--force-new-cluster")
		startAs(c, harness.Dolmen, 0)
		m.SetArgs()
	}

	m.Stop()
	force()
	requireEnds(t, m, "the member was not changed")
	require.NoFileExists(t, filepath.Join(m.DataDir, "member", "FORMAT"))
	serveAs(t, c, harness.Etcd, 0)

	// The refusal holds although the other members are now down, until the operator lifts it.
	killAll(c)
	force()
	awaitLog(t, m, "--force-new-cluster is ignored")
	m.Kill()
	require.NoError(t, os.Remove(datadir.ForceRecordPath(datadir.MemberDir(m.DataDir))))
	force()
	c.AwaitReady(0)
	require.Greater(t, awaitKey(t, m), int64(1_000_000_000), "a forced start raises the revision")
	require.FileExists(t, filepath.Join(m.DataDir, "member", "FORMAT"))
}

func TestOneMemberOf35IsRefused(t *testing.T) {
	files := harness.NewTLSFiles(t)
	cert, key := files.Authority.Issue("peer", []string{"127.0.0.1"}).WriteFiles(files.Dir, "peer")
	for name, args := range map[string][]string{
		"plain":    nil,
		"auto TLS": {"--peer-auto-tls"},
		"mutual TLS": {
			"--peer-cert-file=" + cert, "--peer-key-file=" + key, "--peer-trusted-ca-file=" + files.CAFile,
			"--peer-client-cert-auth",
		},
	} {
		t.Run(name, func(t *testing.T) {
			opts := with(t, harness.Etcd35Path, args...)
			opts.PeerTLS = args != nil
			c := startEtcd(t, 3, opts)
			m := c.Members[0]
			m.Stop()
			before := hashFiles(t, m.DataDir)

			startAs(c, harness.Dolmen, 0)
			requireEnds(t, m, bothWays...)
			require.Equal(t, before, hashFiles(t, m.DataDir))
			serveAs(t, c, harness.Etcd, 0)

			killAll(c)
			serveAs(t, c, harness.Dolmen, 0, 1)
			serveAs(t, c, harness.Dolmen, 2)
		})
	}
}

func TestUnfinishedUpgradeIsRefused(t *testing.T) {
	c := startEtcd(t, 3, with(t, harness.Etcd35Path))
	upgrade := func(i int) {
		c.Members[i].Stop()
		c.Members[i].SetEtcdProgram(with(t, harness.Etcd36Path).EtcdProgram)
		serveAs(t, c, harness.Etcd, i)
	}
	upgrade(1)
	upgrade(2)
	c.Members[0].Stop()
	startAs(c, harness.Dolmen, 0)
	requireEnds(t, c.Members[0], bothWays...)

	upgrade(0)
	for _, m := range c.Members {
		awaitLog(t, m, `"to":"3.6"`)
	}
	for i, m := range c.Members {
		m.Stop()
		serveAs(t, c, harness.Dolmen, i)
	}
}

// campaigns is logged by a member that has opened its data and looks for the others.
const campaigns = "is starting a new election"

func TestSilentPeersReturnAs35(t *testing.T) {
	c := startEtcd(t, 3, with(t, harness.Etcd35Path))
	c.Members[0].Stop()
	c.Pause(1)
	c.Pause(2)
	startAs(c, harness.Dolmen, 0)
	awaitLog(t, c.Members[0], campaigns)

	c.Resume(1)
	c.Resume(2)
	requireEnds(t, c.Members[0], bothWays...)
	serveAs(t, c, harness.Etcd, 0)
}

// TestEndBeforeTheClusterIsReached turns pre-vote off, so that the member writes votes to the log.
func TestEndBeforeTheClusterIsReached(t *testing.T) {
	for name, etcd := range map[string]func() (string, error){
		"3.5": harness.Etcd35Path, "3.6": harness.Etcd36Path,
	} {
		t.Run(name, func(t *testing.T) {
			c := startEtcd(t, 2, with(t, etcd, "--snapshot-count=3", "--pre-vote=false"))
			m := c.Members[0]
			for _, line := range []string{"converting the directory", "converted the directory", campaigns} {
				for _, end := range []func(){m.Stop, m.Kill} {
					killAll(c)
					startAs(c, harness.Dolmen, 0)
					awaitLog(t, m, line)
					end()
					serveAs(t, c, harness.Etcd, 0, 1)
				}
			}
			killAll(c)
			serveAs(t, c, harness.Dolmen, 0, 1)
		})
	}
}

func TestWrongSettings(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	junk := filepath.Join(t.TempDir(), "junk")
	require.NoError(t, os.WriteFile(junk, []byte("junk"), 0o600))

	for name, args := range map[string][]string{
		"client port":  {"--listen-client-urls=http://" + taken.Addr().String()},
		"metrics port": {"--listen-metrics-urls=http://" + taken.Addr().String()},
		"certificate":  {"--peer-cert-file=" + junk, "--peer-key-file=" + junk},
		"token key":    {"--auth-token=jwt,sign-method=RS256,priv-key=" + junk},
		"audit file":   {"--audit-rules=/=all", "--audit-log=" + junk + "/audit.log"},
		"backup":       {"--backup-to=nonsense://x"},
	} {
		t.Run(name, func(t *testing.T) {
			c := startEtcd(t, 1, with(t, harness.Etcd35Path, "--snapshot-count=1"))
			m := c.Members[0]
			failStart := func() {
				m.Stop()
				m.SetArgs(args...)
				startAs(c, harness.Dolmen, 0)
				requireEnds(t, m, "Running: ")
				m.SetArgs()
			}

			failStart()
			require.NotContains(t, m.Log(), "migrate back")
			serveAs(t, c, harness.Etcd, 0)

			m.Stop()
			serveAs(t, c, harness.Dolmen, 0)
			failStart()
			require.Contains(t, m.Log(), "dolmen migrate back --data-dir "+m.DataDir)
		})
	}
}

func askHTTP(t *testing.T, m *harness.Server, method, path string) (status int) {
	req, err := http.NewRequestWithContext(t.Context(), method, m.URL()+path, nil)
	require.NoError(t, err)
	res, err := m.HTTPClient().Do(req)
	require.NoError(t, err)
	res.Body.Close()
	return res.StatusCode
}

func TestTracesOfV2(t *testing.T) {
	for _, snapshotCount := range []int{1, 10000} {
		t.Run(strconv.Itoa(snapshotCount), func(t *testing.T) {
			opts := with(t, harness.Etcd35Path, "--snapshot-count="+strconv.Itoa(snapshotCount))
			opts.Env = []string{"ETCD_ENABLE_V2=true"}
			c := startEtcd(t, 1, opts)
			m := c.Members[0]
			ask := func(method, path string) { require.Less(t, askHTTP(t, m, method, path), 300, path) }

			ask(http.MethodPut, "/v2/keys/app/kept?value=1")
			m.Stop()
			startAs(c, harness.Dolmen, 0)
			requireEnds(t, m, "API v2", "/app/kept")
			serveAs(t, c, harness.Etcd, 0)

			ask(http.MethodDelete, "/v2/keys/app/kept")
			ask(http.MethodPut, "/v2/keys/app/routes?dir=true")
			ask(http.MethodPost, "/v2/keys/queue?value=1")
			ask(http.MethodDelete, "/v2/keys/queue?recursive=true")
			ask(http.MethodPut, "/v2/keys/brief?value=1&ttl=1")
			require.Eventually(t, func() bool {
				return askHTTP(t, m, http.MethodGet, "/v2/keys/brief?quorum=true") == http.StatusNotFound
			}, patience, 100*time.Millisecond)
			ask(http.MethodGet, "/health")
			m.Kill() // so that Dolmen has to apply these entries
			serveAs(t, c, harness.Dolmen, 0)
		})
	}
}

// TestVariablesThatEtcdIgnores starts etcd 3.7 and Dolmen with the same outdated variables.
func TestVariablesThatEtcdIgnores(t *testing.T) {
	opts := with(t, harness.EtcdPath, "--feature-gates=InitialCorruptCheck=true", "--corrupt-check-time=1h")
	opts.Env = []string{
		"ETCD_ENABLE_V2=true", "ETCD_EXPERIMENTAL_ENABLE_V2V3=/v2", "ETCD_PROXY=on",
		"ETCD_DISCOVERY=http://" + harness.Addresses(t, 1)[0], "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true",
		"ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME=2h", "ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT=many",
	}
	c := harness.StartCluster(t, harness.Etcd, 1, opts)
	c.Members[0].Stop()
	startAs(c, harness.Dolmen, 0)
	c.AwaitReady(0)
}
