package swap

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var plannedVersions = map[string]func() (string, error){
	"3.5": harness.Etcd35Path, "3.6": harness.Etcd36Path, "3.7": harness.EtcdPath,
}

// runPlan runs "migrate plan", and returns "ok", or the verdict and the checks that cause it.
func runPlan(t require.TestingT, environ []string, args ...string) (verdict, output string) {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	cmd := exec.Command(program, append([]string{"migrate", "plan", "--json"}, args...)...)
	cmd.Env = environ
	out, _ := cmd.CombinedOutput()

	var report struct {
		Verdict string
		Checks  []struct{ Name, Result string }
	}
	require.NoError(t, json.Unmarshal(out, &report), "%s", out)
	require.Equal(t, map[int]string{0: "ok", 1: "failed", 3: "unchecked"}[cmd.ProcessState.ExitCode()], report.Verdict)
	verdict = report.Verdict
	for _, c := range report.Checks {
		if c.Result != "ok" && c.Result == report.Verdict {
			verdict += " " + c.Name
		}
	}
	return verdict, string(out)
}

// startForPlan starts a cluster with the key "k", and waits until the first member has stored its
// version.
func startForPlan(t *testing.T, version string, members int, opts harness.ClusterOptions) *harness.Cluster {
	opts.EtcdProgram = with(t, plannedVersions[version]).EtcdProgram
	c := harness.StartCluster(t, harness.Etcd, members, opts)
	for _, m := range c.Members {
		awaitLog(t, m, `cluster-version":"`+version)
	}
	conn := c.Members[0].Dial()
	_, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(t, err)
	_, err = pb.NewMaintenanceClient(conn).Hash(t.Context(), &pb.HashRequest{}) // commits the database
	require.NoError(t, err)
	return c
}

// requirePlan checks the verdict for the first member, and that no file changes. The member keeps
// its locks, but is paused so that it does not write itself.
func requirePlan(t *testing.T, c *harness.Cluster, want string, environ []string, args ...string) {
	t.Helper()
	m := c.Members[0]
	c.Pause(0)
	defer c.Resume(0)
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", m.Pid()))
		for _, thread := range threads {
			stat, _ := os.ReadFile(thread)
			require.Contains(t, string(stat), ") T ")
		}
	}, patience, time.Millisecond)

	before := hashFiles(t, m.DataDir)
	got, out := runPlan(t, environ, args...)
	require.Equal(t, want, got, out)
	require.Equal(t, before, hashFiles(t, m.DataDir))
}

// requireSwapAgrees swaps the first member, which must serve if the verdict was "ok", or else end.
func requireSwapAgrees(t *testing.T, c *harness.Cluster, verdict string, texts ...string) {
	t.Helper()
	c.Members[0].Stop()
	if verdict == "ok" {
		serveAs(t, c, harness.Dolmen, 0)
		return
	}
	startAs(c, harness.Dolmen, 0)
	requireEnds(t, c.Members[0], texts...)
}

func TestPlanWithEachKindOfSettings(t *testing.T) {
	for version := range plannedVersions {
		t.Run(version, func(t *testing.T) {
			c := startForPlan(t, version, 1, harness.ClusterOptions{})
			dir := c.Members[0].DataDir
			file := func(text string) string { return servertest.WriteFile(t, t.TempDir(), "file", []byte(text)) }

			requirePlan(t, c, "ok", nil, "--", "etcd", "--data-dir", dir, "--peer-auto-tls")
			requirePlan(t, c, "ok", []string{"ETCD_DATA_DIR=" + dir}, "--env")
			requirePlan(t, c, "ok", nil, "--config-file", file("data-dir: "+dir))
			requirePlan(t, c, "ok", nil, "--env-file", file("ETCD_DATA_DIR=\"/data\"\r\n"), "--volume", dir+":/data")
			requireSwapAgrees(t, c, "ok")

			_, out := runPlan(t, nil, "--", "--data-dir", dir)
			require.Contains(t, out, "already swapped")
		})
	}
}

func TestPlanWithManifestOfKubeadm(t *testing.T) {
	text, err := os.ReadFile("../../internal/tools/migration/inplace/launch/testdata/kubeadm.yaml")
	require.NoError(t, err)
	pki, authority := t.TempDir(), servertest.NewAuthority(t, "etcd-ca")
	opts := harness.ClusterOptions{PeerTLS: true}
	for _, name := range []string{"server", "peer"} {
		cert, key := authority.Issue(name, []string{"127.0.0.1"}).WriteFiles(t.TempDir(), name)
		require.NoError(t, os.Rename(cert, filepath.Join(pki, name+".crt")))
		require.NoError(t, os.Rename(key, filepath.Join(pki, name+".key")))
	}
	opts.Args = []string{
		"--peer-cert-file=" + pki + "/peer.crt", "--peer-key-file=" + pki + "/peer.key", "--peer-client-cert-auth",
		"--peer-trusted-ca-file=" + servertest.WriteFile(t, pki, "ca.crt", authority.PEM()),
	}

	for version, want := range map[string]string{"3.5": "failed version", "3.6": "ok", "3.7": "ok"} {
		t.Run(version, func(t *testing.T) {
			c := startForPlan(t, version, 3, opts)
			manifest := servertest.WriteFile(t, t.TempDir(), "etcd.yaml", []byte(strings.NewReplacer(
				" path: /var/lib/etcd", " path: "+c.Members[0].DataDir,
				" path: /etc/kubernetes/pki/etcd", " path: "+pki,
				"10.0.0.1", "127.0.0.1",
			).Replace(string(text))))

			if want == "ok" {
				c.Members[2].Stop()
				requirePlan(t, c, "unchecked version members", nil, "--manifest", manifest)
				serveAs(t, c, harness.Dolmen, 2)
			}
			requirePlan(t, c, want, nil, "--manifest", manifest)
			requireSwapAgrees(t, c, want, bothWays...)
		})
	}
}

func TestPlanWithV2(t *testing.T) {
	for want, request := range map[string][2]string{
		"ok": {http.MethodGet, "/health"}, "failed v2-data": {http.MethodPut, "/v2/keys/kept?value=1"},
	} {
		t.Run(want, func(t *testing.T) {
			env := []string{"ETCD_ENABLE_V2=true"}
			c := startForPlan(t, "3.5", 1, harness.ClusterOptions{Options: harness.Options{Env: env}})
			require.Less(t, askHTTP(t, c.Members[0], request[0], request[1]), 300)
			requirePlan(t, c, want, env, "--env", "--", "--data-dir", c.Members[0].DataDir)
			requireSwapAgrees(t, c, want, "/kept")
		})
	}
}

func TestPlanWithWrongSettings(t *testing.T) {
	junk := servertest.WriteFile(t, t.TempDir(), "junk", []byte("junk"))
	c := startForPlan(t, "3.6", 1, harness.ClusterOptions{})
	m := c.Members[0]
	for _, wrong := range [][]string{
		{"failed flags", "--no-such-flag"},
		{"failed flags", "--auth-token=jwt,sign-method=RS256,priv-key=" + junk},
		{"failed certificates", "--peer-cert-file=" + junk, "--peer-key-file=" + junk},
		{"failed data", "--wal-dir=" + t.TempDir()},
	} {
		want, args := wrong[0], wrong[1:]
		requirePlan(t, c, want, nil, append([]string{"--", "--data-dir", m.DataDir}, args...)...)
		m.SetArgs(args...)
		requireSwapAgrees(t, c, want)
		m.SetArgs()
		serveAs(t, c, harness.Etcd, 0)
	}
}

func TestPlanForSoleMemberThatNamesOthers(t *testing.T) {
	c := startForPlan(t, "3.6", 1, harness.ClusterOptions{})
	m, silent := c.Members[0], harness.Addresses(t, 2)
	stranger := startForPlan(t, "3.6", 1, harness.ClusterOptions{}).Members[0]
	for _, listed := range []struct{ own, other, want string }{
		{"http://" + silent[0], "http://" + silent[1], "failed flags"},
		{m.PeerURL(), stranger.PeerURL(), "failed flags"},
		{m.PeerURL(), "http://" + silent[1], "ok"},
	} {
		args := []string{
			"--name=a", "--initial-advertise-peer-urls=" + listed.own,
			"--initial-cluster=a=" + listed.own + ",b=" + listed.other,
		}
		verdict, out := runPlan(t, nil, append([]string{"--", "--data-dir", m.DataDir}, args...)...)
		require.Equal(t, listed.want, verdict, out)
		m.SetArgs(args...)
		requireSwapAgrees(t, c, listed.want, "a cluster of only this member")
		if m.SetArgs(); listed.want != "ok" {
			serveAs(t, c, harness.Etcd, 0)
		}
	}
}

func TestPlanForRootWithoutPassword(t *testing.T) {
	m := startForPlan(t, "3.5", 1, harness.ClusterOptions{}).Members[0]
	run(t, harness.EtcdctlPath, "--endpoints", m.URL(), "user", "add", "root", "--no-password")
	m.Stop()

	environ := []string{"ETCD_ROOT_PASSWORD=secret"}
	verdict, out := runPlan(t, environ, "--env", "--volume", m.DataDir+":/bitnami/etcd/data")
	require.Equal(t, "failed flags", verdict, out)
	require.Contains(t, out, "--no-password")
}

func TestPlanAfterFullStopOf35(t *testing.T) {
	c := startForPlan(t, "3.5", 3, harness.ClusterOptions{})
	requireVerdict := func(i int, want string) {
		t.Helper()
		verdict, out := runPlan(t, nil, "--", "--data-dir", c.Members[i].DataDir)
		require.Equal(t, want, verdict, out)
	}

	c.Members[0].Stop()
	c.Members[1].Stop()
	requireVerdict(0, "failed version")
	c.Pause(2)
	requireVerdict(0, "unchecked version members")
	c.Members[2].Kill()

	requireVerdict(0, "ok")
	startAs(c, harness.Dolmen, 0)
	awaitLog(t, c.Members[0], campaigns)
	requireVerdict(1, "ok")
	serveAs(t, c, harness.Dolmen, 1)
}

func TestPlanWhileEtcdWrites(t *testing.T) {
	for version := range plannedVersions {
		t.Run(version, func(t *testing.T) {
			opts := harness.ClusterOptions{Options: harness.Options{Args: []string{"--snapshot-count=100"}}}
			m := startForPlan(t, version, 1, opts).Members[0]
			kv := pb.NewKVClient(m.Dial())
			ctx, cancel := context.WithCancel(t.Context())
			var writer sync.WaitGroup
			defer writer.Wait()
			defer cancel()
			writer.Go(func() {
				for i := 0; i < 20000 && ctx.Err() == nil; i++ {
					put := &pb.PutRequest{Key: []byte(strconv.Itoa(i)), Value: make([]byte, 2000)}
					_, err := kv.Put(t.Context(), put)
					assert.NoError(t, err)
				}
			})

			for range 20 {
				verdict, out := runPlan(t, nil, "--", "--data-dir", m.DataDir)
				require.Equal(t, "ok", verdict, out)
			}
		})
	}
}
