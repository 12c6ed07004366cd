package integration

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// problem is a problem in the JSON of dolmen status.
type problem struct {
	Problem, Severity, Member, Advice, Command string
	FirstCommand                               string `json:"first_command"`
	Settings                                   []struct{ Flag, Value string }
}

// must runs a command that has to succeed, and returns its output.
func (o *operator) must(command string) string {
	o.Helper()
	out, err := o.run(command)
	require.NoError(o, err, "%s: %s", command, out)
	return out
}

// awaitProblems waits until dolmen status reports exactly these problems besides notes, each as
// "member: key", and returns them. It also checks the exit status.
func (o *operator) awaitProblems(flags string, want ...string) (found []problem) {
	o.Helper()
	require.EventuallyWithT(o, func(t *assert.CollectT) {
		out, err := o.run("dolmen status --json " + flags + " 2>/dev/null")
		var page struct{ Problems []problem }
		require.NoError(t, json.Unmarshal([]byte(out), &page), out)
		found = slices.DeleteFunc(page.Problems, func(p problem) bool { return p.Severity == "note" })

		var got []string
		for _, p := range found {
			got = append(got, p.Member+": "+p.Problem)
		}
		require.Equal(t, want, got, out)
		require.Equal(t, len(want) > 0, err != nil, "the exit status")
	}, memberPatience, 100*time.Millisecond)
	return found
}

// TestStatusTriesReads: a member hears the leader, but its messages are lost.
func TestStatusTriesReads(t *testing.T) {
	t.Parallel()
	var muted atomic.Pointer[string] // the ID of the member
	var proxies []*httptest.Server
	c := harness.StartCluster(t, harness.Dolmen, 3,
		harness.ClusterOptions{Advertise: func(_ int, listens string) string {
			proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: listens})
			proxy.FlushInterval, proxy.ErrorLog = -1, log.New(io.Discard, "", 0)
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				// A link carries both directions, so this proxy could not mute one of them.
				if r.Header.Get("Upgrade") != "" {
					http.NotFound(w, r)
					return
				}

				// Without links, a member sends over the streams that others request from it, and
				// otherwise by POST.
				if id := muted.Load(); id != nil &&
					(r.Header.Get("X-Raft-To") == *id ||
						r.Method == http.MethodPost && r.Header.Get("X-Server-From") == *id) {
					panic(http.ErrAbortHandler)
				}
				proxy.ServeHTTP(w, r)
			}))
			proxies = append(proxies, server)
			t.Cleanup(server.CloseClientConnections)
			return server.Listener.Addr().String()
		}})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	o.awaitProblems(o.flags)

	follower, id := findFollower(t, c)
	muted.Store(&id)
	proxies[follower].CloseClientConnections()
	found := o.awaitProblems(o.flags, fmt.Sprintf("m%d: no-reads", follower))
	require.Contains(t, found[0].Advice, proxies[follower].URL)
	require.NotContains(t, found[0].Command, "replace")

	muted.Store(nil)
	o.awaitProblems(o.flags)
}

// TestStatusSeesRestartedSurvivor: a member that restarts without a majority serves no clients, but
// status needs its answer. Clients that connect meanwhile are served later.
func TestStatusSeesRestartedSurvivor(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	for _, m := range c.Members {
		m.Kill()
	}
	c.StartNoWait(0)

	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	found := o.awaitProblems(o.flags, ": quorum-lost", "m1: member-down", "m2: member-down")
	require.Contains(t, found[0].Advice, "stop member m0")

	early, err := net.Dial("tcp", c.Endpoints()[0])
	require.NoError(t, err)
	defer early.Close()
	_, err = io.WriteString(early, "GET /health HTTP/1.0\r\n\r\n")
	require.NoError(t, err)

	c.StartNoWait(1)
	response, err := io.ReadAll(early)
	require.NoError(t, err)
	require.Contains(t, string(response), `"health":"true"`)
}

// findFollower returns the number and the ID of a member that does not lead.
func findFollower(t *testing.T, c *harness.Cluster) (i int, id string) {
	for i, m := range c.Members {
		st, err := pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{})
		require.NoError(t, err)
		if own := st.GetHeader().GetMemberId(); own != st.GetLeader() {
			return i, fmt.Sprintf("%x", own)
		}
	}
	require.Fail(t, "all members lead")
	return 0, ""
}

// TestStatusWithUsers: status writes nothing, and sees lost members with and without a user.
func TestStatusWithUsers(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	one, all := "--endpoints="+c.Endpoints()[0], "--endpoints="+strings.Join(c.Endpoints(), ",")
	const root = " --user=root:secret"
	o := newOperator(t, one)
	o.must("dolmen ctl " + one + " user add root:secret && dolmen ctl " + one + " auth enable")

	logins := func() string {
		res, err := c.Members[0].HTTPClient().Get(c.Members[0].URL() + "/metrics")
		require.NoError(t, err)
		defer res.Body.Close()
		text, err := io.ReadAll(res.Body)
		require.NoError(t, err)
		lines := strings.Split(string(text), "\n")
		return strings.Join(slices.DeleteFunc(lines, func(l string) bool {
			return !strings.HasPrefix(l, `grpc_server_started_total{grpc_method="Authenticate"`)
		}), "\n")
	}
	o.awaitProblems(one + root)
	require.Regexp(t, `} 0$`, logins())

	out, err := o.run("dolmen status " + one + " --user=root:wrong")
	require.Error(t, err)
	require.Contains(t, out, "invalid user ID or password")
	require.NotContains(t, o.eventually("dolmen status "+all, ""), c.Members[1].PeerURL())
	o.awaitProblems(one, "m1: unchecked", "m2: unchecked")

	c.Members[2].Kill()
	down := o.awaitProblems(one, "m2: member-down", "m1: unchecked")[0]
	require.Regexp(t, "^dolmen status ", down.FirstCommand, "no unit has run the member")
	require.Regexp(t, `^dolmen cluster replace m2 .* --user=root$`, down.Command)

	c.Members[1].Kill()
	for _, flags := range []string{one, one + root} {
		found := o.awaitProblems(flags, ": quorum-lost", "m1: member-down", "m2: member-down")
		require.Contains(t, found[0].Advice, "members m1, m2")
		for _, p := range found {
			require.LessOrEqual(t, strings.Count(p.Command, "--user"), 1)
			require.NotContains(t, p.Command+p.FirstCommand, "replace")
		}
	}
}

// TestStatusKeepsClustersApart: members that were started alone have the same IDs.
func TestStatusKeepsClustersApart(t *testing.T) {
	t.Parallel()
	peer := "http://" + servertest.Address(t)
	same := harness.Options{Args: []string{"--initial-cluster=m0=" + peer, "--initial-advertise-peer-urls=" + peer}}
	a, o := startAlone(t, harness.ClusterOptions{Options: same})
	b, _ := startAlone(t, harness.ClusterOptions{Options: same})
	o.awaitProblems("--endpoints="+a.Endpoints()[0]+","+b.Endpoints()[0], ": several-clusters", "m0: other-cluster")
}

// TestStatusBesideSecondCluster: a machine has founded a cluster of its own at the address of a
// member.
func TestStatusBesideSecondCluster(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	c.Members[0].Kill()
	require.NoError(t, os.RemoveAll(c.Members[0].DataDir))
	peer := "http://" + servertest.Address(t)
	c.Members[0].SetArgs("--initial-cluster=m0="+peer, "--initial-advertise-peer-urls="+peer,
		"--listen-peer-urls="+peer)
	c.Restart(0)

	o := newOperator(t, "--endpoints="+strings.Join(c.Endpoints(), ","))
	found := o.awaitProblems(o.flags, ": several-clusters", "m0: other-cluster", "m0: member-down")
	require.Contains(t, found[2].Command, "dolmen cluster replace m0 ")
	require.NotContains(t, found[2].Command, c.Endpoints()[0])
	require.NotContains(t, o.advice("The cluster has no continuous backup"), c.Endpoints()[0])
}

// TestNoSpaceAfterCompaction: the printed command lifts the alarm if the history is compacted
// already.
func TestNoSpaceAfterCompaction(t *testing.T) {
	t.Parallel()
	c, o := startAlone(t, harness.ClusterOptions{
		Options: harness.Options{Args: []string{"--quota-backend-bytes=1500000"}},
	})
	kv := pb.NewKVClient(c.Members[0].Dial())
	for err := error(nil); err == nil; {
		_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 400_000)})
	}
	earlier := o.advice("The quota is used up")
	now, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("none")})
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: now.GetHeader().GetRevision(), Physical: true})
	require.NoError(t, err)

	require.NotContains(t, o.advice("The quota is used up"), "compact")
	o.must(earlier)
	o.awaitProblems(o.flags)
}

// TestSnapshotOfMemberBehind: a member with a full disk refuses a snapshot while the others go on.
// Without a majority, a member sends its snapshot, and the command warns.
func TestSnapshotOfMemberBehind(t *testing.T) {
	t.Parallel()
	launcher, dir := smallDisk(t)
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{Launcher: func(i int) []string {
		if i < 2 {
			return nil
		}
		return slices.Concat(launcher, []string{"sh", "-c", `exec "$@" --data-dir="$0"`, filepath.Join(dir, "data")})
	}})
	o := newOperator(t, "--endpoints="+c.Endpoints()[0])
	save := func(i int) string { return " --endpoints=" + c.Endpoints()[i] + " snapshot save file.db" }
	require.NotContains(t, o.must("dolmen ctl"+save(2)), "Warning")

	require.NoError(t, os.WriteFile(filepath.Join(dir, "full"), nil, 0o600))
	defer os.Remove(filepath.Join(dir, "full")) // this ends the launcher, for which the end of the member waits
	o.awaitProblems(o.flags, "m2: disk-full")
	require.Eventually(t, func() bool { _, err := o.run("dolmen ctl put k v " + o.flags); return err == nil },
		memberPatience, time.Second)

	etcdctl, err := harness.EtcdctlPath()
	require.NoError(t, err)
	for _, program := range []string{"dolmen ctl", etcdctl} {
		out, err := o.run(program + save(2))
		require.Error(t, err, out)
		require.Regexp(t, `member m2 is behind because its disk is full, .* from member m[01] with --endpoints=http`,
			out)
	}

	c.Members[0].Kill()
	c.Members[1].Kill()
	kept := filepath.Join(t.TempDir(), "kept.db")
	out, err := o.run("dolmen ctl snapshot save " + kept + " --endpoints=" + c.Members[2].Endpoint())
	require.Error(t, err, out)
	require.Contains(t, out, "cannot confirm that it has the last writes")
	o.must("dolmen snapshot verify " + kept)
	o.must(etcdctl + save(2))
}

// TestStatusWithHTTPURLs: a member that serves gRPC and HTTP at separate URLs is healthy at each.
func TestStatusWithHTTPURLs(t *testing.T) {
	t.Parallel()
	free := harness.Addresses(t, 1)
	pages := "http://" + free[0]
	s := harness.Start(t, harness.Dolmen, harness.Options{Args: []string{"--listen-client-http-urls=" + pages}})
	one, both := "--endpoints="+s.URL(), "--endpoints="+s.URL()+","+pages
	o := newOperator(t, one)
	out := o.eventually("dolmen status "+one, "")
	require.Contains(t, strings.Join(strings.Fields(out), " "), "(it serves no HTTP pages)")
	o.awaitProblems(both)

	o.must("dolmen ctl " + one + " user add root:secret && dolmen ctl " + one + " auth enable")
	for _, flags := range []string{one, both, both + " --user=root:secret"} {
		o.awaitProblems(flags)
	}
	o.eventually("dolmen status "+both, "dolmen ctl "+one+" ")
}

// TestInvalidConfigFileForbidsStop: the member would not start again.
func TestInvalidConfigFileForbidsStop(t *testing.T) {
	t.Parallel()
	client, peer := "http://"+servertest.Address(t), "http://"+servertest.Address(t)
	o := newOperator(t, "--endpoints="+client)
	valid := fmt.Sprintf("name: a\nlisten-client-urls: %[1]s\nadvertise-client-urls: %[1]s\n"+
		"listen-peer-urls: %[2]s\ninitial-advertise-peer-urls: %[2]s\ninitial-cluster: a=%[2]s\n", client, peer)
	write := func(text string) { servertest.WriteFile(t, o.dir, "a.yaml", []byte(text)) }
	write(valid)
	o.startMember("dolmen --config-file=a.yaml")
	o.awaitProblems(o.flags)

	write(valid + "log-level: loud\n")
	o.awaitProblems(o.flags, "a: config-file")
	o.eventually("dolmen cluster may-stop "+o.flags+"; test $? = 1", "configuration file")

	write(valid)
	o.awaitProblems(o.flags)
}
