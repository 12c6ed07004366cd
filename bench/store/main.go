// Command store measures storage. It compares Dolmen's key space on each of its engines with
// etcd's, as packages without a network, a log or a cluster. It also measures whole servers: their
// restart, and their memory with a million keys.
//
// In each round the subjects take turns, and the report has the medians of the rounds. Each store
// runs in its own process, which receives orders from this one, so that no store pays for the
// garbage of another.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
)

// options holds the flags of a run.
type options struct {
	keys, readKeys int
	compactKeys    int
	overwrites     int
	serverKeys     int
	valueSize      int
	rounds         int
	engines        measure.List
	groups         measure.List
	idle           time.Duration
	quiet          time.Duration
	call           time.Duration
	cpu            bool
	dir            string
	json           string
	profiles       string
	dolmen, etcd   string
	serverFlags    measure.List
	// scale is the size of the group growth: 1 is the whole one.
	scale float64
}

// Groups of scenarios that can be selected with -groups.
const (
	groupWhole      = "whole"
	groupReads      = "reads"
	groupCompaction = "compaction"
	groupServers    = "servers"
	// groupGrowth is not among the default ones, because its whole size takes hours.
	groupGrowth = "growth"
)

func allGroups() []string { return append(defaultOptions().groups, groupGrowth) }

func defaultOptions() options {
	return options{
		keys: 1_000_000, readKeys: 100_000, compactKeys: 100_000, overwrites: 10, serverKeys: 1_000_000, valueSize: 256,
		rounds:  3,
		engines: linked.Engines(),
		groups:  measure.List{groupWhole, groupReads, groupCompaction, groupServers},
		idle:    time.Minute, quiet: 5 * time.Second, call: 100 * time.Millisecond, scale: 1,
	}
}

func (o *options) registerFlags(f *flag.FlagSet) {
	f.IntVar(&o.keys, "keys", o.keys, "keys that stores load, hold and open with")
	f.IntVar(&o.readKeys, "read-keys", o.readKeys, "keys that reads are measured among")
	f.IntVar(&o.compactKeys, "compact-keys", o.compactKeys, "keys whose superseded revisions are compacted")
	f.IntVar(&o.overwrites, "overwrites", o.overwrites, "how often each of these was overwritten")
	f.IntVar(&o.serverKeys, "server-keys", o.serverKeys, "keys that servers hold and start with")
	f.IntVar(&o.valueSize, "value-size", o.valueSize, "bytes of a value")
	f.IntVar(&o.rounds, "rounds", o.rounds, "how often everything is measured; the medians count")
	f.Var(&o.engines, "engines", "the engines below our store, with commas between them")
	f.Var(&o.groups, "groups", "what to measure, with commas between them: of "+strings.Join(allGroups(), ","))
	f.Float64Var(&o.scale, "scale", o.scale, "the size of the group growth; 1 has ten million keys")
	f.DurationVar(&o.idle, "idle", o.idle, "how long a loaded server is left alone before its memory is read")
	f.DurationVar(&o.quiet, "quiet", o.quiet, "how long latencies are measured without a compaction")
	f.DurationVar(&o.call, "call", o.call, "how long each kind of read is repeated in a round")
	f.BoolVar(&o.cpu, "cpu", o.cpu,
		"measure reads in CPU time, with that of the collector: for a machine that others use")
	f.StringVar(&o.dir, "dir", o.dir, "where the data is made and removed again; a temporary directory if empty")
	f.StringVar(&o.json, "json", o.json, "the file that the report is written to, besides the table on standard output")
	f.StringVar(&o.profiles, "profiles", o.profiles,
		"a directory for profiles of all that stores do; they cost some time")
	f.StringVar(&o.dolmen, "dolmen", o.dolmen, "our program; it is built if empty")
	f.Var(&o.serverFlags, "server-flags", "further flags of all servers, with commas between them")
	f.StringVar(&o.etcd, "etcd", o.etcd, "etcd's program; it is built if empty")
}

// workerVariable is the environment variable with the configuration of a worker process, as JSON.
const workerVariable = "DOLMEN_BENCH_STORE_WORKER"

func main() {
	if worked, err := serveIfWorker(); worked {
		exitOn(err)
		return
	}
	o := defaultOptions()
	o.registerFlags(flag.CommandLine)
	flag.Parse()
	exitOn(run(o))
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "store:", err)
		os.Exit(1)
	}
}

// serveIfWorker runs the worker if this process was started as one.
func serveIfWorker() (worked bool, err error) {
	text := os.Getenv(workerVariable)
	if text == "" {
		return false, nil
	}
	w := &worker{}
	if err := json.Unmarshal([]byte(text), &w.workerConfig); err != nil {
		return true, err
	}
	return true, serveOrders(w, os.Stdin, os.Stdout)
}

func run(o options) (err error) {
	if err := o.validate(); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "dolmen-bench-"); err != nil {
		return err
	}
	// A signal ends this process, and with it the servers and workers. Their files are removed
	// before.
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	defer signal.Stop(signals)
	done := make(chan error, 1)
	b := newBench(o)
	go func() { done <- b.run() }()
	select {
	case err = <-done:
	case s := <-signals:
		err = fmt.Errorf("ended by a signal: %v", s)
	}
	if err = errors.Join(err, os.RemoveAll(o.dir)); err != nil {
		return err
	}
	if o.json != "" {
		if err := b.report.WriteFile(o.json); err != nil {
			return err
		}
	}
	return b.report.Print(os.Stdout)
}

func (o *options) validate() error {
	for _, g := range o.groups {
		if !slices.Contains(allGroups(), g) {
			return fmt.Errorf("there is no group %q; the groups are %s", g, strings.Join(allGroups(), ","))
		}
	}
	for _, name := range o.engines {
		if err := engines.DescribeAll().CheckAvailable(name); err != nil {
			return err
		}
	}
	if o.rounds < 1 {
		return errors.New("at least one round is needed")
	}
	if o.scale <= 0 || o.scale > 10 {
		return fmt.Errorf("the scale is %g, and must be above 0 and at most 10", o.scale)
	}
	var err error
	o.profiles, err = measure.MakeDirectory(o.profiles)
	return err
}

// describeConditions describes what is the same for all subjects.
func (o *options) describeConditions() []string {
	flags := "the same flags, with fsync on"
	if len(o.serverFlags) > 0 {
		flags = "the same flags, `" + strings.Join(o.serverFlags, " ") + "` among them"
	}
	if slices.Equal(o.groups, measure.List{groupGrowth}) {
		return []string{
			fmt.Sprintf("Both servers have %s. Keys have values of %d random bytes.", flags, o.valueSize),
			"CPU and memory are what a server needs for each connection, watch, key and so on.",
		}
	}
	return []string{
		fmt.Sprintf(
			"Keys have %d bytes, and values have %d random bytes. All stores get the same data in the same random order.",
			keySize, o.valueSize),
		fmt.Sprintf(
			"A store is the package `mvcc` of Dolmen or etcd %s, with a server's settings. It runs in its own process, without a raft log.",
			etcdVersion()),
		"The memory of a store is measured after a garbage collection, and includes the benchmark's.",
		"For each page or count, etcd goes through the whole range. etcd's store returns decoded messages, and Dolmen's store encoded ones.",
		fmt.Sprintf(
			"For latencies, the benchmark makes a put every %v and reads %d keys every %v. Latencies count from the time when a request "+
				"was due.", putInterval, pageSize, rangeInterval),
		fmt.Sprintf(
			"Before the compaction, each key was overwritten %d times. The compaction removes %d revisions, at the pace of a server.",
			o.overwrites, o.compactKeys*o.overwrites),
		fmt.Sprintf("Servers have %s. They are loaded with single puts, and their memory is measured %v later.",
			flags, o.idle),
		"A restart of a server ends with the first linearizable response.",
	}
}
