package main

import (
	"context"
	"errors"
	"flag"
	"maps"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/pprof/profile"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
)

// shortOptions returns options for a run of everything within seconds.
func shortOptions(t *testing.T) options {
	o := defaultOptions()
	o.rounds, o.warm, o.time, o.openTime = 1, 10*time.Millisecond, 40*time.Millisecond, 40*time.Millisecond
	o.connections, o.streams, o.keys = 2, 4, 1000
	o.unusedKeys, o.unusedFor, o.memoryPuts, o.newKeys = 500, time.Millisecond, 1000, 2000
	o.pods, o.trafficTime, o.stepTime = 600, 200*time.Millisecond, 20*time.Millisecond
	o.ordinaryTime, o.restTime, o.tmpfs = o.trafficTime, time.Millisecond, t.TempDir()
	o.highLoadWarm, o.settleTime = o.warm, 3*o.trafficTime
	o.dir, o.json = t.TempDir(), filepath.Join(t.TempDir(), "report.json")
	return o
}

func TestMain(m *testing.M) {
	slowdisk.ExecLaunched()
	runIfObserver()
	runIfNullServer()
	os.Exit(m.Run())
}

// A short run of everything writes a complete report and removes its files.
func TestRun(t *testing.T) {
	o := shortOptions(t)
	o.scenarios, o.steadyTime = append(o.scenarios, "kubernetes-steady", "kubernetes-idle"), o.trafficTime
	if runtime.GOOS == "linux" {
		o.scenarios = append(o.scenarios, "put-sync-1ms")
	}
	require.NoError(t, run(t.Context(), o))
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	require.Len(t, r.ColumnRowNames(), len(o.scenarios)-4-len(kubernetesScenarios()))
	for _, subject := range o.subjects {
		require.Len(t, r.FindRow(goals.Resident, "after 1000 puts").Values[subject], 1)
		require.Len(t, r.FindRow(goals.Resident, "after 1000 puts, 3 members").Values[subject], 1)
		require.Len(t, r.FindRow(goals.Resident, "after 1000 puts, 3 members, 5000 a second").Values[subject], 1)
		require.Len(t, r.FindRow(goals.Resident, "after 2000 puts to new keys"+goals.WithoutFiles).Values[subject], 1)
		for _, name := range []string{"p99 of Put", "p99 of Range"} {
			require.Len(t, r.FindRow("15,000 puts and 80,000 gets a second", name).Values[subject], 1)
		}
	}
	for _, s := range kubernetesScenarios() {
		names := []string{updateCPU, updateP99, eventP99, peakMemory, generatorCPU, goals.NullP99, goals.Stolen}
		switch {
		case s.name == "kubernetes-burst":
			names = []string{burstWrites, eventP50, eventP99, canceledWatches, peakMemory, getP99, renewalP99}
		case s.name == "kubernetes-ordinary", s.name == "kubernetes-idle":
			names = []string{goals.ClusterCPU, goals.WakeUps, finalMemory, goals.Anonymous, goals.FilePages}
		case s.name == "kubernetes-latency":
			names = []string{updateP50, updateP99, getP50, goals.NullP99, goals.Lateness, goals.Stolen}
		case strings.HasPrefix(s.name, "waiting"):
			names = []string{"puts, 1 in flight", "puts, 16 in flight"}
		case s.traffic.rate == 0:
			names = []string{highestRate, "p99 at 1000 updates a second"}
		case s.traffic.reads:
			names = append(names, progressP99, listMedian)
		}
		for _, name := range names {
			for _, subject := range o.subjects {
				require.Len(t, r.FindRow(s.title, name).Values[subject], 1, "%s of %s by %s", name, s.title, subject)
			}
		}
	}
	for _, s := range requestScenarios() {
		if !slices.Contains(o.scenarios, s.name) || s.servers.alone {
			continue
		}
		for _, column := range reportColumns {
			row := r.FindRow(column.Group, s.title)
			require.NotNil(t, row, "%s of %s", column.Group, s.title)
			for _, subject := range o.subjects {
				require.Len(t, row.Values[subject], 1, "%s of %s by %s", column.Group, s.title, subject)
				if column.Group != cpuGroup { // CPU time may be 0, because the kernel counts it in steps of 10 ms
					require.Positive(t, row.Values[subject][0], "%s of %s by %s", column.Group, s.title, subject)
				}
			}
		}
	}
	left, err := os.ReadDir(o.dir)
	require.NoError(t, err)
	require.Empty(t, left)
}

// A goal gets only the subjects and the rounds that it needs.
func TestGoals(t *testing.T) {
	var p server.Programs
	require.NoError(t, p.Build(t.Context(), ""))
	o := shortOptions(t)
	o.goals, o.rounds = measure.List{"put-15k-tmpfs", "get-80k", "kubernetes-idle", "memory", "collection-large"}, 2
	o.before = p.Dolmen
	o.subjects = measure.List{measure.Reference, ours, archived, goals.Null, goals.Uncollected}
	require.NoError(t, run(t.Context(), o))
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)

	for row, want := range map[[2]string]map[string]int{
		{goals.PutsOnTmpfs, goals.P99}:             {ours: 2, goals.Uncollected: 2},
		{goals.LargeHeap, goals.CollectionCPU}:     {ours: 2, measure.Before: 2},
		{goals.LargeHeap, goals.MemoryUnderPuts}:   {ours: 2, measure.Before: 2},
		{goals.PutsOnTmpfs, goals.AnonymousAtRest}: {ours: 1},
		{goals.Gets, goals.Lateness}:               {ours: 2, goals.Null: 2},
		{goals.Idle, goals.ClusterCPU}:             {ours: 1, measure.Reference: 1},
		{goals.Idle, goals.ClusterTotalCPU}:        {ours: 1, measure.Reference: 1},
		{goals.Resident, "after 1000 puts"}:        {ours: 2, measure.Reference: 2},
	} {
		rounds := map[string]int{}
		for subject, values := range r.FindRow(row[0], row[1]).Values {
			rounds[subject] = len(values)
		}
		require.Equal(t, want, rounds, row)
	}
	left, err := os.ReadDir(o.tmpfs)
	require.NoError(t, err)
	require.Empty(t, left)
}

// The earlier build runs only for the latencies, and does not wait for the peak memory.
func TestKubernetesGoals(t *testing.T) {
	var p server.Programs
	require.NoError(t, p.Build(t.Context(), ""))
	o := shortOptions(t)
	o.goals, o.before = measure.List{"kubernetes-500", "kubernetes-uncompacted"}, p.Dolmen
	require.NoError(t, run(t.Context(), o))
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)

	for row, want := range map[[2]string][]string{
		{goals.Kubernetes500, goals.UpdateTotalCPU}: withBefore,
		{goals.Kubernetes500, goals.EventP50}:       withBefore,
		{goals.Kubernetes500, o.settledPeakName()}:  againstEtcd,
		{goals.Uncompacted, goals.UpdateP50}:        againstEtcd,
		{goals.Uncompacted, o.settledPeakName()}:    againstEtcd,
	} {
		require.ElementsMatch(t, want, slices.Collect(maps.Keys(r.FindRow(row[0], row[1]).Values)), row)
	}
	defaults := defaultOptions()
	require.Equal(t, goals.SettledPeak, defaults.settledPeakName(), "the table of the goals would lack the rows")
}

// A single server can be measured, at a fixed rate and with profiles.
func TestOneServer(t *testing.T) {
	o := shortOptions(t)
	o.subjects, o.scenarios, o.rate, o.profile = measure.List{ours}, measure.List{"get", "put"}, 1000,
		filepath.Join(t.TempDir(), "profiles")
	o.serverArgs = "--max-txn-ops=256"
	require.NoError(t, run(t.Context(), o))
	for _, name := range []string{"put-dolmen-1.cpu", "get-dolmen-1.cpu", "put-dolmen-1.allocs"} {
		require.FileExists(t, filepath.Join(o.profile, name))
	}
	o.serverArgs = "--no-such-flag"
	require.ErrorContains(t, run(t.Context(), o), "no-such-flag")
}

// The subjects of the engines run on them. The program of this test has no RocksDB, and says so.
func TestEngines(t *testing.T) {
	var p server.Programs
	require.NoError(t, p.Build(t.Context(), ""))
	o := shortOptions(t)
	o.subjects, o.scenarios = measure.List{goals.OnMemory, goals.OnRocksDB}, measure.List{"put"}
	require.ErrorContains(t, o.validate(), "needs -rocksdb")
	o.rocksdb = p.Dolmen
	require.ErrorContains(t, run(t.Context(), o), "--storage-engine")

	o.subjects = o.subjects[:1]
	b := newBench(o)
	require.NoError(t, b.run(t.Context()))
	require.Len(t, b.report.FindRow(rateGroup, "put").Values[goals.OnMemory], 1)
	_, args := b.serverCommand(&target{subject: goals.OnMemory}, serverKind{})
	require.Contains(t, args, "--storage-engine=memory")
}

// An earlier build is measured beside the present one, and determines the rate for latencies if
// etcd is not measured.
func TestBefore(t *testing.T) {
	var p server.Programs
	require.NoError(t, p.Build(t.Context(), ""))
	o := shortOptions(t)
	o.subjects, o.scenarios, o.before, o.rounds = measure.List{ours}, measure.List{"put-8x1"}, p.Dolmen, 2
	require.NoError(t, o.validate())
	b := newBench(o)
	require.NoError(t, b.run(t.Context()))
	require.Equal(t, []string{ours, measure.Before}, b.report.Subjects)
	for _, group := range []string{rateGroup, p99Group} {
		require.Len(t, b.report.FindRow(group, "put, 8 in flight").Values[measure.Before], 2)
	}
	var text strings.Builder
	require.NoError(t, b.report.Print(&text))
	require.Contains(t, text.String(), "dolmen against before")
	o.before += ".not"
	require.ErrorIs(t, o.validate(), os.ErrNotExist)
}

// Every subject has every place equally often.
func TestSubjectOrder(t *testing.T) {
	for subjects, want := range map[string]string{
		"a": "a a a a", "a b": "ab ba ba ab", "a b c": "abc cba bca acb cab bac",
	} {
		var orders []string
		for round := range len(strings.Fields(want)) {
			orders = append(orders, strings.Join(subjectOrder(strings.Fields(subjects), round), ""))
		}
		require.Equal(t, want, strings.Join(orders, " "))
	}
}

// The time of a request is divided in proportion to the profiles of all rounds. The compiler gets
// these profiles without paths.
func TestDivide(t *testing.T) {
	o := defaultOptions()
	o.rounds, o.profile, o.parts = 2, t.TempDir(), filepath.Join(t.TempDir(), "parts.json")
	b := newBench(o)
	put := &requestScenarios()[0]
	for round, name := range []string{"syscall.write", "runtime.gcBgMarkWorker"} {
		b.report.Add(cpuGroup, ours, measure.Figure{Name: put.title, Value: 20})
		f := &profile.Function{ID: 1, Name: name, Filename: "/home/user/file.go"}
		l := &profile.Location{ID: 1, Line: []profile.Line{{Function: f}}}
		p := &profile.Profile{
			SampleType: []*profile.ValueType{{Type: "samples", Unit: "count"}},
			Function:   []*profile.Function{f},
			Location:   []*profile.Location{l},
			PeriodType: &profile.ValueType{Type: "cpu"},
			Mapping:    []*profile.Mapping{{ID: 1, File: "/home/user/dolmen"}},
			Sample:     []*profile.Sample{{Value: []int64{int64(1 + 2*round)}, Location: []*profile.Location{l}}},
		}
		out, err := os.Create(b.profilePath(put, ours, round))
		require.NoError(t, err)
		require.NoError(t, errors.Join(p.Write(out), out.Close()))
	}
	require.NoError(t, b.writeDivision())
	table, err := os.ReadFile(o.parts)
	require.NoError(t, err)
	require.Contains(t, string(table), "| garbage collection | 15.0 (75%) |")

	b.pgo = filepath.Join(t.TempDir(), "cpu.pgo")
	require.NoError(t, b.writeCompilerProfile())
	text, err := os.ReadFile(b.pgo)
	require.NoError(t, err)
	merged, err := profile.ParseData(text)
	require.NoError(t, err)
	require.Len(t, merged.Sample, 2)
	require.NotContains(t, merged.String(), "/home")
}

// liar is a server with a thousand keys whose responses can be made wrong.
type liar struct {
	pb.UnimplementedKVServer
	revision atomic.Int64
	stuck    bool // its revision does not increase
	count    int64
	size     int
}

func (l *liar) next() *pb.ResponseHeader {
	if l.stuck {
		return header(7)
	}
	return header(l.revision.Add(1))
}

func (l *liar) Put(context.Context, *pb.PutRequest) (*pb.PutResponse, error) {
	return &pb.PutResponse{Header: l.next()}, nil
}

func (l *liar) Txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
	return &pb.TxnResponse{Header: header(l.revision.Add(1)), Succeeded: true}, nil
}

func (l *liar) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{
		Header: l.next(),
		Count:  l.count,
		Kvs:    []*mvccpb.KeyValue{{Key: r.Key, Value: make([]byte, l.size)}},
	}, nil
}

// A server that is already running is measured without a start, and a wrong response ends the run.
func TestAddress(t *testing.T) {
	for _, test := range []struct {
		scenario, want string
		server         *liar
	}{
		{"get", "", &liar{count: 1, size: 256}},
		{"put", "", &liar{}},
		{"get", "get: dolmen: connection ", &liar{count: 2, size: 256}},
		{"get", "count 2, want 1", &liar{count: 2, size: 256}},
		{"get", "a value of 255 bytes", &liar{count: 1, size: 255}},
		{"put", "revision 7, want at least 8", &liar{stuck: true}},
		{"grant", "unknown service etcdserverpb.Lease", &liar{}},
		{"count", "1 keys, want 0", &liar{count: 1000, size: 256}},
	} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		server := grpc.NewServer()
		pb.RegisterKVServer(server, test.server)
		ended := make(chan error, 1)
		go func() { ended <- server.Serve(l) }()
		o := shortOptions(t)
		o.subjects, o.scenarios, o.address = measure.List{ours}, measure.List{test.scenario}, l.Addr().String()
		if err := run(t.Context(), o); test.want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, test.want)
		}
		server.Stop()
		require.NoError(t, <-ended)
	}
}

// A scenario that fails does not lose the figures of the others.
func TestFailedScenario(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := grpc.NewServer()
	pb.RegisterKVServer(server, &liar{count: 2, size: 256})
	go server.Serve(l)
	defer server.Stop()

	o := shortOptions(t)
	o.subjects, o.address, o.rounds = measure.List{measure.Reference}, l.Addr().String(), 2
	o.scenarios = measure.List{"get", "put-8x1"}
	require.ErrorContains(t, run(t.Context(), o), "count 2, want 1")
	r, err := measure.ReadReport(o.json)
	require.NoError(t, err)
	require.Len(t, r.FindRow(rateGroup, "put, 8 in flight").Values[measure.Reference], 2)
}

func TestOptions(t *testing.T) {
	o := defaultOptions()
	f := flag.NewFlagSet("", flag.ContinueOnError)
	o.registerFlags(f)
	require.NoError(t,
		f.Parse([]string{"-scenarios", "get,put", "-subjects=etcd", "-rounds", "7", "-server-args", "--a --b=1"}))
	require.Equal(t, measure.List{"get", "put"}, o.scenarios)
	require.NoError(t, o.validate())
	require.Contains(t, strings.Join(o.describeConditions(), "\n"), "`--a --b=1`")
	require.Equal(t, "make bench", reproduceCommand([]string{"-json=a", "-dir", "b"}))
	require.Equal(t, `make bench ARGS="-rounds=1 -server-args='--a --b' -scenarios=x"`,
		reproduceCommand([]string{"-rounds", "1", "--etcd", "x", "-server-args", "--a --b", "--scenarios=x"}))
	for complaint, change := range map[string]func(*options){
		`no scenario "a"`: func(o *options) { o.scenarios = measure.List{"a"} },
		`no subject "a"`:  func(o *options) { o.subjects = measure.List{"a"} },
		`no goal "put"`:   func(o *options) { o.goals = measure.List{"put"} },
		"at least 1":      func(o *options) { o.rounds = 0 },
		"which server":    func(o *options) { o.address = "localhost:1" },
		"leave out -address": func(o *options) {
			o.address, o.subjects, o.scenarios = "localhost:1", measure.List{ours}, measure.List{"put-sync-5ms"}
		},
		"needs -profile":      func(o *options) { o.parts = "parts.json" },
		`no subject "before"`: func(o *options) { o.subjects = measure.List{measure.Before} },
	} {
		bad := defaultOptions()
		change(&bad)
		require.ErrorContains(t, run(t.Context(), bad), complaint)
	}
}

// If the load generator uses much of the machine, the target applies to the server's processor
// time.
func TestJudge(t *testing.T) {
	for _, client := range []float64{39, 41} {
		b := newBench(defaultOptions())
		add := func(group, title, subject string, more bool, value, target float64) {
			b.report.Add(group, subject,
				measure.Figure{Name: title, HigherIsBetter: more, Value: value, Target: target})
		}
		for _, title := range []string{"linearizable get", "get with a token"} {
			for _, subject := range b.subjects {
				add(rateGroup, title, subject, true, 100, 6)
				add(cpuGroup, title, subject, false, 10, 0)
				add(clientGroup, title, subject, false, client, 0)
			}
		}
		b.report.FindRow(rateGroup, "get with a token").Values[ours] = []float64{80}
		b.setTargets()
		by, other := rateGroup, cpuGroup
		if client > busyClient {
			by, other = other, by
		}
		require.Equal(t, 6., b.report.FindRow(by, "linearizable get").Target)
		require.Zero(t, b.report.FindRow(other, "linearizable get").Target)
		group := "get with a token, against linearizable get"
		requests, cpu := b.report.FindRow(group, "requests"), b.report.FindRow(group, "requests by the server's CPU")
		require.Equal(t, []float64{0.8}, requests.Values[ours])
		require.Equal(t, []float64{1}, cpu.Values[ours])
		require.Equal(t, 0.95, requests.Least+cpu.Least)
		require.Equal(t, client < busyClient, requests.Least > 0)
	}
}

// A short run may have no CPU time. JSON could not represent a ratio to it.
func TestNoCPUTime(t *testing.T) {
	o := defaultOptions()
	o.subjects = measure.List{ours, archived}
	b := newBench(o)
	for _, title := range []string{"linearizable get", "get with a token"} {
		for _, subject := range b.subjects {
			for group, value := range map[string]float64{rateGroup: 100, cpuGroup: 0, clientGroup: 50} {
				b.report.Add(group, subject, measure.Figure{Name: title, Value: value})
			}
		}
	}
	b.setTargets()
	require.NoError(t, b.report.WriteFile(filepath.Join(t.TempDir(), "report.json")))
}
