// Command requests measures the cost of requests. It runs the same load on Dolmen and on etcd, in
// turns, on one machine.
//
// Every server is a separate process that syncs its log. In a round both have the same keys, and
// while one is measured the other is suspended. A scenario runs twice. The first run is a closed
// loop, in which every caller sends its next request as soon as it has a response; it gives the
// requests per second and the CPU time. In the second run requests are due at a rate that
// both servers can handle; it gives the latencies.
//
// A scenario with a rate of its own has only one run, with the requests of independent clients.
// That includes the first ones, which have the traffic of Kubernetes.
//
//	bench-requests -goals all -subjects etcd,dolmen,dolmen-backup,dolmen-nogc,null -rounds 5 -time 15s
//	bench-requests -scenarios kubernetes-500,kubernetes-1500 -rounds 4
//	bench-requests -scenarios put,get -subjects dolmen -rounds 1 -profile profiles
//	bench-requests -scenarios put,get -subjects dolmen -rounds 6 -before dolmen-of-yesterday
//	bench-requests -scenarios put,put-audit-drop,put-audit-block -subjects dolmen -open 0
//	bench-requests -scenarios put -subjects dolmen,dolmen-backup -rounds 10 -warm 10s -time 10s -open 0
//	bench-requests -scenarios put -subjects dolmen-backup -rounds 1 -rate 10000 -open 1m
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
)

// ours is the name of Dolmen among the subjects.
const ours = goals.Dolmen

// options holds the flags of a run.
type options struct {
	scenarios, subjects  measure.List
	goals                measure.List
	rounds               int
	warm, time, openTime time.Duration
	highLoadWarm         time.Duration
	rate                 float64
	connections, streams int
	dataset
	unusedKeys             int
	unusedFor              time.Duration
	memoryPuts, newKeys    int
	pods                   int
	trafficTime, stepTime  time.Duration
	steadyTime, settleTime time.Duration
	ordinaryTime, restTime time.Duration
	ordinaryRate           float64
	burstRate              float64
	slowReaders            int
	serverArgs, args       string
	address                string
	dir, tmpfs             string
	json                   string
	profile, parts, pgo    string
	dolmen, before, etcd   string
	rocksdb                string
}

func defaultOptions() options {
	o := options{
		subjects: measure.List{measure.Reference, ours}, rounds: 3,
		warm: 500 * time.Millisecond, time: 2500 * time.Millisecond, openTime: 2500 * time.Millisecond,
		// Dolmen gives a high load more room for garbage once it has lasted for 10 seconds.
		highLoadWarm: 11 * time.Second,
		connections:  8, streams: 64, dataset: dataset{keys: 100_000, valueSize: 256},
		unusedKeys: 300_000, unusedFor: 30 * time.Second, memoryPuts: 1_000_000, newKeys: 1_000_000,
		pods: 20_000, trafficTime: 2 * compactionInterval, stepTime: 3 * time.Second,
		steadyTime: 300 * time.Second, settleTime: time.Minute, burstRate: 8000, slowReaders: 3,
		ordinaryTime: 15 * time.Second, ordinaryRate: 75, restTime: 30 * time.Second,
		tmpfs: "/dev/shm",
	}
	for _, s := range scenarios() {
		if !s.servers.onSlowDisk && !s.traffic.steady && !s.optional {
			o.scenarios = append(o.scenarios, s.name)
		}
	}
	return o
}

func (o *options) registerFlags(f *flag.FlagSet) {
	f.Var(&o.scenarios, "scenarios", "what to measure, with commas between them")
	f.Var(&o.subjects, "subjects",
		"which servers to measure, with commas; dolmen-backup is ours with a continuous backup, "+
			"dolmen-memory and dolmen-rocksdb have those engines, and null and dolmen-nogc are controls")
	f.Var(&o.goals, "goals",
		"scenarios with goals, or all, instead of -scenarios; each gets only the subjects and rounds that it needs")
	f.StringVar(&o.before, "before", o.before,
		"a program of an earlier version of ours, which is measured too, as the subject before")
	f.IntVar(&o.rounds, "rounds", o.rounds, "how often everything is measured; the medians count")
	f.DurationVar(&o.warm, "warm", o.warm, "how long a load runs before it counts")
	f.DurationVar(&o.highLoadWarm, "high-load-warm", o.highLoadWarm,
		"replaces -warm for the goals put-15k-tmpfs, put-15k and get-80k")
	f.DurationVar(&o.time, "time", o.time, "how long requests are made as fast as they are answered")
	f.DurationVar(&o.openTime, "open", o.openTime, "how long requests are made at a rate, for latencies")
	f.Float64Var(&o.rate, "rate", o.rate,
		"that rate, a second; 0 is 70% of what etcd has answered just before, without etcd of what -before has, or none")
	f.IntVar(&o.connections, "connections", o.connections, "connections of a load, where the scenario does not say")
	f.IntVar(&o.streams, "streams", o.streams, "requests under way on each")
	f.IntVar(&o.keys, "keys", o.keys, "keys that there are")
	f.IntVar(&o.valueSize, "value-size", o.valueSize, "bytes of a value")
	f.IntVar(&o.unusedKeys, "cold-keys", o.unusedKeys, "keys with values of 1 KiB for the scenario get-cold")
	f.DurationVar(&o.unusedFor, "cold-after", o.unusedFor,
		"how long the server runs in that scenario before they are read")
	f.IntVar(&o.memoryPuts, "memory-puts", o.memoryPuts, "puts in the scenarios memory, memory-3 and memory-3-paced")
	f.IntVar(&o.newKeys, "new-keys", o.newKeys, "puts in the scenario memory-new-keys")
	f.IntVar(&o.pods, "pods", o.pods, "pods in the scenarios kubernetes-*; there are a tenth as many leases")
	f.DurationVar(&o.trafficTime, "kubernetes-time", o.trafficTime,
		"how long each of them is measured; a compaction runs once in every 10s, in the burst every 5s")
	f.DurationVar(&o.settleTime, "settle", o.settleTime,
		"with -goals, how long after the fill the peak memory of Kubernetes begins to count; 0 omits that figure")
	f.DurationVar(&o.stepTime, "ladder-time", o.stepTime, "how long each rate of kubernetes-ladder is measured")
	f.DurationVar(&o.steadyTime, "steady-time", o.steadyTime,
		"how long kubernetes-steady is measured, which runs only if -scenarios names it")
	f.DurationVar(&o.ordinaryTime, "ordinary-time", o.ordinaryTime, "how long kubernetes-latency is measured")
	f.Float64Var(&o.ordinaryRate, "ordinary-rate", o.ordinaryRate, "updates a second in kubernetes-latency")
	f.DurationVar(&o.restTime, "rest", o.restTime,
		"how long servers have no requests before kubernetes-idle, and with -goals before their memory at rest is read")
	f.StringVar(&o.tmpfs, "tmpfs", o.tmpfs, "a directory in memory, for the data of put-15k-tmpfs")
	f.Float64Var(&o.burstRate, "burst-rate", o.burstRate, "updates a second that kubernetes-burst offers")
	f.IntVar(&o.slowReaders, "slow-readers", o.slowReaders, "clients that read their watch slowly in kubernetes-burst")
	f.StringVar(&o.serverArgs, "server-args", o.serverArgs, "further flags of our server, with spaces between them")
	f.StringVar(&o.args, "args", o.args, "further flags of all servers, with spaces between them")
	f.StringVar(&o.address, "address", o.address,
		"a server that runs already, as host:port, instead of new ones; it gets the keys too")
	f.StringVar(&o.dir, "dir", o.dir, "where the data is made and removed again; a temporary directory if empty")
	f.StringVar(&o.json, "json", o.json, "the file that the report is written to, besides the table on standard output")
	f.StringVar(&o.profile, "profile", o.profile,
		"a directory for profiles of the CPU time and the allocations of the servers; they cost some time")
	f.StringVar(&o.parts, "parts", o.parts,
		"the file that gets a table of how the time of our server divides, by its profiles; not of three members")
	f.StringVar(&o.pgo, "pgo", o.pgo, "the file that gets all profiles of our server, merged for the compiler")
	f.StringVar(&o.dolmen, "dolmen", o.dolmen, "our program; it is built if empty")
	f.StringVar(&o.rocksdb, "rocksdb", o.rocksdb, "our program with the rocksdb engine, for the subject dolmen-rocksdb")
	f.StringVar(&o.etcd, "etcd", o.etcd, "etcd's program; it is built if empty")
}

func main() {
	slowdisk.ExecLaunched()
	runIfObserver()
	runIfNullServer()
	o := defaultOptions()
	o.registerFlags(flag.CommandLine)
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "requests:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) (err error) {
	if err := o.validate(); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "dolmen-bench-"); err != nil {
		return err
	}
	b := newBench(o)
	if err = errors.Join(b.run(ctx), os.RemoveAll(o.dir), b.printReport()); err != nil {
		return err
	}
	if o.parts != "" {
		if err := b.writeDivision(); err != nil {
			return err
		}
	}
	if o.pgo != "" {
		if err := b.writeCompilerProfile(); err != nil {
			return err
		}
	}
	return nil
}

func (o *options) validate() error {
	if err := errors.Join(o.selectGoals(), o.validateScenarios(), o.validateSubjects()); err != nil {
		return err
	}
	if min(o.rounds, o.connections, o.streams, o.keys, o.unusedKeys, o.memoryPuts, o.newKeys) < 1 {
		return errors.New("rounds, connections, streams, keys, cold keys and puts have to be at least 1")
	}
	if o.burstRate <= 0 || o.ordinaryRate <= 0 {
		return errors.New("the rates of the burst and of the ordinary cluster have to be above 0")
	}
	if least := podsPerNode * kubernetesServers.members; o.pods < least {
		return fmt.Errorf("pods have to be at least %d", least)
	}
	if o.address != "" && len(o.subjects) != 1 {
		return errors.New("say with -subjects which server has the address")
	}
	if (o.parts != "" || o.pgo != "") && (o.profile == "" || o.address != "" || !slices.Contains(o.subjects, ours)) {
		return errors.New("-parts or -pgo needs -profile, and our server as one that the run starts")
	}
	var err error
	o.profile, err = measure.MakeDirectory(o.profile)
	return err
}

// selectGoals replaces the scenarios by those of the flag -goals, if that is set.
func (o *options) selectGoals() error {
	if o.goals == nil {
		return nil
	}
	var known measure.List
	for _, s := range scenarios() {
		if s.goal.subjects != nil {
			known = append(known, s.name)
		}
	}
	if o.scenarios = o.goals; slices.Equal(o.goals, measure.List{"all"}) {
		o.scenarios = known
	}
	for _, name := range o.scenarios {
		if !slices.Contains(known, name) {
			return fmt.Errorf("there is no goal %q; they are %s", name, known.String())
		}
	}
	return nil
}

func (o *options) validateScenarios() error {
	var known, own []string // own are those that a running server cannot have
	for _, s := range scenarios() {
		known = append(known, s.name)
		if s.tls || s.servers != (serverKind{members: s.servers.members}) {
			own = append(own, s.name)
		}
	}
	if o.address != "" && slices.Equal(o.scenarios, defaultOptions().scenarios) {
		o.scenarios = slices.DeleteFunc(o.scenarios, func(name string) bool { return slices.Contains(own, name) })
	}
	for _, name := range o.scenarios {
		if !slices.Contains(known, name) {
			return fmt.Errorf("there is no scenario %q; they are %s", name, strings.Join(known, ","))
		}
		if o.address != "" && slices.Contains(own, name) {
			return fmt.Errorf("%s needs servers that the run starts; leave out -address", name)
		}
	}
	return nil
}

// validateSubjects also adds the subject of the flag -before, which need not be among them.
func (o *options) validateSubjects() error {
	known := append(defaultOptions().subjects, archived, goals.Null, goals.Uncollected, goals.OnMemory, goals.OnRocksDB)
	if o.rocksdb == "" && slices.Contains(o.subjects, goals.OnRocksDB) {
		return errors.New("the subject dolmen-rocksdb needs -rocksdb")
	}
	if o.before != "" {
		if _, err := os.Stat(o.before); err != nil {
			return err
		}
		known = append(known, measure.Before)
		if !slices.Contains(o.subjects, measure.Before) {
			o.subjects = append(slices.Clone(o.subjects), measure.Before)
		}
	}
	for _, name := range o.subjects {
		if !slices.Contains(known, name) {
			return fmt.Errorf("there is no subject %q; they are %s", name, strings.Join(known, ","))
		}
	}
	return nil
}
