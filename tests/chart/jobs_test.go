//go:build chart && jobs

package chart

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	jobRounds = flag.Int("rounds", 1, "how often each store does the jobs")
	rowsFile  = flag.String("rows", "", "the file that gets the values of all rounds, for bench/page/suite")
)

// The group and the names of the rows, which bench/page also has.
const (
	jobsGroup = "kube-apiserver"

	createAndListJob = "create and list"
	applyJob         = "kubectl apply"
	getJob           = "kubectl get"
	startJob         = "start"
	rebuiltCaches    = "rebuilt caches"
	slowestCall      = "slowest call"
	readWait         = "wait of a read, "
)

// The goals for Dolmen.
const (
	maxReadWait      = 10 // milliseconds
	maxRebuiltCaches = 2
	// maxApplyShare is relative to etcd. It holds since Kubernetes 1.38, whose GETs also wait.
	maxApplyShare, applyGoalSince = 0.5, 38
)

// TestJobs is a benchmark. It does jobs through a real kube-apiserver, on etcd and on Dolmen in
// turns, and fails if Dolmen misses a goal.
func TestJobs(t *testing.T) {
	version, err := exec.Command(apiServerPath(t), "--version").Output()
	require.NoError(t, err)
	var minor int
	_, err = fmt.Sscanf(string(version), "Kubernetes v1.%d", &minor)
	require.NoError(t, err)

	rows := &harness.Rows{}
	for range *jobRounds {
		for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
			require.True(t, t.Run(kind.String(), func(round *testing.T) { doJobs(t, round, kind, rows) }))
		}
	}
	rows.Save(t, *rowsFile)

	table := tabwriter.NewWriter(os.Stdout, 0, 0, 3, ' ', 0)
	fmt.Fprintf(table, "%s\tetcd\tdolmen\tat most\n", strings.TrimSpace(string(version)))
	for _, row := range *rows {
		etcd, ours := median(row.Values[harness.Etcd.String()]), median(row.Values[harness.Dolmen.String()])
		goal := "-"
		if most, found := findGoal(row.Name, etcd, minor); found {
			if goal = fmt.Sprintf("%.4g", most); ours > most {
				goal += " MISSED"
				t.Errorf("%s: %.4g instead of at most %.4g", row.Name, ours, most)
			}
		}
		fmt.Fprintf(table, "%s\t%.4g %s\t%.4g %[3]s\t%[5]s\n", row.Name, etcd, row.Unit, ours, goal)
	}
	require.NoError(t, table.Flush())
}

// findGoal returns the highest value that Dolmen may have in a row, with Kubernetes 1.minor.
func findGoal(name string, etcd float64, minor int) (most float64, found bool) {
	switch name {
	case applyJob:
		return maxApplyShare * etcd, minor >= applyGoalSince
	case rebuiltCaches:
		return maxRebuiltCaches, true
	}
	return maxReadWait, strings.HasPrefix(name, readWait)
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// jobCluster is a kube-apiserver on three members with default flags.
type jobCluster struct {
	*controlPlane
	members *harness.Cluster
	rows    *harness.Rows
	// benchmark gets the errors after which the jobs can go on.
	benchmark *testing.T
}

// doJobs adds one round of a kind of store to rows.
func doJobs(benchmark, t *testing.T, kind harness.Kind, rows *harness.Rows) {
	c := &jobCluster{rows: rows, benchmark: benchmark}
	c.members = harness.StartCluster(t, kind, 3, harness.ClusterOptions{
		Options:   harness.Options{Env: []string{"ETCD_VERIFY="}}, // its checks would slow down etcd
		Heartbeat: 100 * time.Millisecond, Election: time.Second,
	})
	authority := servertest.NewAuthority(t, "kubernetes")
	start := func(members ...*harness.Server) {
		var urls []string
		for _, m := range members {
			urls = append(urls, m.URL())
		}
		c.controlPlane = startOnLoopback(t, authority, "--etcd-servers="+strings.Join(urls, ","))
	}

	// The only endpoint is a follower, as for two of three kube-apiservers that kubeadm sets up.
	follower := c.members.Members[(findLeader(t, c.members)+1)%3]
	c.time(startJob, func() { start(follower) })
	for i := range busyLeases {
		c.must(http.MethodPost, leasesPath, object{"metadata": object{"name": fmt.Sprint("busy-", i)}}, nil)
	}
	c.measureReadWait("one endpoint", c.createAndList)
	c.besideWrites(200, func() { c.measureReadWait("one endpoint, 200 writes/s", c.createAndList) })
	c.apiServer.Kill()

	start(c.members.Members...)
	c.measureReadWait("three endpoints", func() { c.time(createAndListJob, c.createAndList) })
	c.besideWrites(200, func() { c.measureReadWait("three endpoints, 200 writes/s", c.createAndList) })
	c.runKubectl()
	c.killLeader()
	c.compactAndKill()
}

func (c *jobCluster) add(name, unit string, value float64) {
	c.benchmark.Logf("%s: %s: %.4g %s", c.members.Kind, name, value, unit)
	c.rows.Add(c.members.Kind.String(), jobsGroup, name, unit, value)
}

func (c *jobCluster) time(name string, job func()) {
	began := time.Now()
	job()
	c.add(name, "s", time.Since(began).Seconds())
}

// createAndList creates a ConfigMap and lists the pods, 50 times. Each list must wait until the
// cache of pods has the revision of the ConfigMap.
func (c *jobCluster) createAndList() {
	for range 50 {
		c.must(http.MethodPost, pathOf("default", "configmaps", ""), object{
			"metadata": object{"generateName": "a-"}, "data": object{"text": strings.Repeat("x", 2000)},
		}, nil)
		c.must(http.MethodGet, pathOf("default", "pods", ""), nil, &object{})
	}
}

// measureReadWait adds the mean time for which the lists of pods in a job wait for their cache. The
// count of the histogram would not do: since Kubernetes 1.38, it lacks the lists that did not wait.
func (c *jobCluster) measureReadWait(condition string, job func()) {
	read := func(name string) float64 {
		return c.sumMetric(`apiserver_watch_cache_` + name + `\{[^}]*resource="pods"[^}]*\}`)
	}
	sum, count := read("read_wait_seconds_sum"), read("consistent_read_total")
	job()
	sum, count = read("read_wait_seconds_sum")-sum, read("consistent_read_total")-count
	require.GreaterOrEqual(c.t, count, 50.0, "the lists did not use the cache")
	c.add(readWait+condition, "ms", 1000*sum/count)
}

// sumMetric adds up the series of kube-apiserver that match a pattern.
func (c *jobCluster) sumMetric(pattern string) (sum float64) {
	body, err := c.send(c.t.Context(), http.MethodGet, "/metrics", nil)
	require.NoError(c.t, err)
	defer body.Close()
	text, err := io.ReadAll(body)
	require.NoError(c.t, err)

	for _, found := range regexp.MustCompile(`\n`+pattern+` (\S+)`).FindAllSubmatch(text, -1) {
		value, err := strconv.ParseFloat(string(found[1]), 64)
		require.NoError(c.t, err)
		sum += value
	}
	return sum
}

const (
	leasesPath = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
	// busyLeases each have a writer, so that a slow call does not hold up the others.
	busyLeases = 10
)

// besideWrites is renewLeases for a job that must not hold up the writes.
func (c *jobCluster) besideWrites(rate int, job func()) {
	began := time.Now()
	writes := len(c.renewLeases(rate, job))
	if due := float64(rate) * time.Since(began).Seconds(); float64(writes+busyLeases) < 0.9*due {
		c.benchmark.Errorf("%s: the machine is too busy: it has done %d of %.0f writes", c.members.Kind, writes, due)
	}
}

// renewLeases renews Leases at a rate per second while a job runs. It returns the time of each
// renewal, whether that has succeeded or not.
func (c *jobCluster) renewLeases(rate int, job func()) []time.Duration {
	ctx, stop := context.WithCancel(c.t.Context())
	defer stop()

	var writing sync.WaitGroup
	times := make([][]time.Duration, busyLeases)
	interval, began := time.Second/time.Duration(rate), time.Now()
	for i := range busyLeases {
		writing.Go(func() {
			for n := i; deadline.Sleep(ctx, time.Until(began.Add(time.Duration(n)*interval))); n += busyLeases {
				sent := time.Now()
				renewal := object{"spec": object{"renewTime": sent.UTC().Format("2006-01-02T15:04:05.000000Z")}}
				if c.call(http.MethodPatch, fmt.Sprint(leasesPath, "/busy-", i), renewal, nil) != nil {
					fmt.Println("a renewal has failed after", time.Since(sent))
				}
				times[i] = append(times[i], time.Since(sent))
			}
		})
	}

	job()
	stop()
	writing.Wait()
	return slices.Concat(times...)
}

// runKubectl applies 60 new objects, and prints all 261 ConfigMaps.
func (c *jobCluster) runKubectl() {
	dir := c.t.TempDir()
	environment := []string{"HOME=" + dir, "KUBECONFIG=" + c.writeConfig(dir, "default")}
	run := func(input string, args ...string) {
		cmd := exec.CommandContext(c.t.Context(), program(c.t, kubectl), args...)
		cmd.Stdin, cmd.Env = strings.NewReader(input), environment
		out, err := cmd.CombinedOutput()
		require.NoError(c.t, err, "%s", out)
	}
	manifest := func(name string, objects int) (text string) {
		for i := range objects {
			text += fmt.Sprintf("---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: %s-%d}\n", name, i)
		}
		return text
	}

	run(manifest("first", 1), "apply", "--filename=-") // it fills kubectl's cache of kinds
	c.besideWrites(50, func() {
		c.time(applyJob, func() { run(manifest("applied", 60), "apply", "--filename=-") })
	})
	c.time(getJob, func() { run("", "get", "configmaps", "--output=yaml") })
}

// findLeader returns the number of the leader.
func findLeader(t *testing.T, members *harness.Cluster) (leader int) {
	await(t, "a leader", func() error {
		leader = slices.IndexFunc(members.Members, func(m *harness.Server) bool {
			status, err := pb.NewMaintenanceClient(m.Dial()).Status(t.Context(), &pb.StatusRequest{})
			return err == nil && status.Leader == status.Header.MemberId
		})
		return expect(leader >= 0, "there is none")
	})
	return leader
}

// killLeader adds the time of the slowest call around the death of the leader.
func (c *jobCluster) killLeader() {
	leader := findLeader(c.t, c.members)
	times := c.renewLeases(50, func() {
		deadline.Sleep(c.t.Context(), 500*time.Millisecond)
		c.members.Members[leader].Kill()
		deadline.Sleep(c.t.Context(), 2*time.Second)
	})
	c.add(slowestCall, "s", slices.Max(times).Seconds())
	c.members.Restart(leader)
}

// compactAndKill compacts the history, kills and restarts each member, and adds the number of
// caches that kube-apiserver has rebuilt.
func (c *jobCluster) compactAndKill() {
	// settle is the time in which kube-apiserver connects again, and begins to rebuild a cache.
	const settle = 3 * time.Second
	const metric = `apiserver_watch_cache_initializations_total\{.*\}`
	deadline.Sleep(c.t.Context(), settle)
	before := c.sumMetric(metric)
	require.Positive(c.t, before)

	// A compaction ends at a revision that the watches of quiet kinds have not seen.
	kv, revision := pb.NewKVClient(c.members.Members[0].Dial()), int64(0)
	for range 10 {
		put, err := kv.Put(c.t.Context(), &pb.PutRequest{Key: []byte("other")}, grpc.WaitForReady(true))
		require.NoError(c.t, err)
		revision = put.Header.Revision
	}
	_, err := kv.Compact(c.t.Context(), &pb.CompactionRequest{Revision: revision - 1, Physical: true})
	require.NoError(c.t, err)

	for i, m := range c.members.Members {
		deadline.Sleep(c.t.Context(), settle)
		m.Kill()
		c.members.Restart(i)
	}
	rebuilt := -1.0
	for previous := -2.0; rebuilt != previous; {
		deadline.Sleep(c.t.Context(), settle)
		previous, rebuilt = rebuilt, c.sumMetric(metric)-before
	}
	c.add(rebuiltCaches, "", rebuilt)
}
