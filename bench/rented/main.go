//go:build linux

// Command rented measures etcd and Dolmen on imitated cloud volumes and under CPU quotas. It fails
// if Dolmen misses a goal. Its parts are:
//
//	slow-disk  puts and watch events at a member whose volume takes 200 ms
//	send       a leader with 0.2 cores sends a snapshot of 160 MB
//	restart    a follower restarts, and all members have 0.1 cores
//	snapshot   the CPU time and the writes for a snapshot of 160 MB
//	fill       the writes for 98 MB of new pods at full speed
//	reboot     a start and a list of 20,000 pods with an empty page cache
//	traffic    150 updates a second on small volumes
//
// The parts small-cluster and busy-cluster run only if they are named. They try the limits that the
// manual recommends.
//
// It needs root. It creates its own loop devices and control groups, and removes them.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/bench/volume"
)

// part is one measurement, on a cluster of its own.
type part struct {
	name    string
	setup   setup
	measure func(context.Context, *cluster) ([]measure.Figure, error)

	// needsBaseline is true if a goal of the part is relative to goals.Baseline.
	needsBaseline bool

	// isOptional is true if the part runs only when it is named.
	isOptional bool
}

var parts = []part{
	{name: "slow-disk", setup: setup{members: 3, hasVolumes: true}, measure: measureSlowDisk},
	{name: "send", setup: setup{members: 3, flags: shortLog}, measure: measureSend},
	{name: "restart", setup: setup{members: 3}, measure: measureRestart},
	{
		name: "snapshot", setup: setup{members: 3, hasVolumes: true, flags: append(noComparison, shortLog...)},
		measure: measureSnapshot, needsBaseline: true,
	},
	{name: "fill", setup: setup{members: 1, hasVolumes: true}, measure: measureFill},
	{name: "reboot", setup: setup{members: 1, hasVolumes: true}, measure: measureReboot},
	{name: "traffic", setup: setup{members: 3, hasVolumes: true}, measure: measureTraffic},
	smallCluster.newPart(),
	busyCluster.newPart(),
}

// partTimeout ends a part that hangs. The slowest takes less than two minutes.
const partTimeout = 6 * time.Minute

// options are the flags.
type options struct {
	parts, subjects             measure.List
	rounds                      int
	programs                    server.Programs
	before, baseline, dir, json string
}

func main() {
	volume.ServeIfAsked()

	var o options
	flag.Var(&o.parts, "parts", "the parts to run; all with a goal if empty")
	flag.Var(&o.subjects, "subjects", "which of etcd, dolmen, before and baseline to measure; all if empty")
	flag.IntVar(&o.rounds, "rounds", 1, "how often each part measures each program")
	flag.StringVar(&o.programs.Dolmen, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.programs.Etcd, "etcd", "", "etcd's program; it is built if empty")
	flag.StringVar(&o.before, "before", "", "a program of an earlier version of ours, which is measured too")
	flag.StringVar(&o.baseline, "baseline", "", "the program of Dolmen 1.3, for the goal of a snapshot's CPU time")
	flag.StringVar(&o.dir, "dir", "", "the directory for the data; the system's temporary one if empty")
	flag.StringVar(&o.json, "json", "", "the file that gets the report")
	flag.Parse()

	// None of these signals may end the program before it has removed its devices and groups.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	err := run(ctx, os.Stdout, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "rented:", err)
		os.Exit(1)
	}
}

// run measures the programs in turns. A part that fails does not stop the others.
func run(ctx context.Context, out io.Writer, o options) (err error) {
	for _, name := range o.parts {
		if !slices.ContainsFunc(parts, func(p part) bool { return p.name == name }) {
			return fmt.Errorf("there is no part %q", name)
		}
	}
	if err := o.programs.Build(ctx, ""); err != nil {
		return err
	}
	programs := map[string]string{
		measure.Reference: o.programs.Etcd, goals.Dolmen: o.programs.Dolmen,
		measure.Before: o.before, goals.Baseline: o.baseline,
	}
	subjects := slices.DeleteFunc([]string{measure.Reference, goals.Dolmen, measure.Before, goals.Baseline},
		func(name string) bool { return programs[name] == "" || !isChosen(o.subjects, name) })
	if len(subjects) == 0 || o.rounds < 1 {
		return errors.New("-subjects and -rounds leave nothing to measure")
	}

	r := measure.NewReport("rented", time.Now(), o.rounds, subjects...)
	r.Command = fmt.Sprintf(`make bench-rented SCENARIO=%s ARGS="-rounds=%d"`, &o.parts, o.rounds)
	r.Conditions = []string{"Each member has a volume or a CPU quota of its own."}
	if err := r.WatchIdle(); err != nil {
		fmt.Fprintln(os.Stderr, "only the counts of bytes and operations are reliable:", err)
	}
	for _, p := range parts {
		if isChosen(o.parts, p.name) && (!p.isOptional || len(o.parts) > 0) {
			err = errors.Join(err, o.runPart(ctx, p, programs, r))
		}
	}

	if o.json != "" {
		err = errors.Join(err, r.WriteFile(o.json))
	}
	err = errors.Join(err, r.Print(out))
	verdicts, missed := goals.JudgeRented(r.FindRow)
	fmt.Fprint(out, "\n", verdicts)
	if len(missed) > 0 {
		err = errors.Join(err, fmt.Errorf("goals are missed: %s", strings.Join(missed, "; ")))
	}
	return err
}

func isChosen(chosen measure.List, name string) bool {
	return len(chosen) == 0 || slices.Contains(chosen, name)
}

func (o options) runPart(ctx context.Context, p part, programs map[string]string, r *measure.Report) (failed error) {
	for range o.rounds {
		for _, subject := range r.Subjects {
			if ctx.Err() != nil {
				return errors.Join(failed, fmt.Errorf("%s: %w", p.name, context.Cause(ctx)))
			}
			if subject == goals.Baseline && !p.needsBaseline {
				continue
			}

			fmt.Fprintln(os.Stderr, time.Now().Format(time.TimeOnly), p.name+":", subject)
			figures, err := p.run(ctx, subject, programs[subject], o.dir)
			if err != nil {
				failed = errors.Join(failed, fmt.Errorf("%s: %s: %w", p.name, subject, err))
				continue
			}
			for _, f := range figures {
				fmt.Fprintf(os.Stderr, "  %s: %s %s\n", f.Name, measure.FormatNumber(f.Value), f.Unit)
				r.Add(goals.Rented, subject, f)
			}
		}
	}
	return failed
}

// run measures one program, in a new directory below parent.
func (p part) run(ctx context.Context, subject, program, parent string) (_ []measure.Figure, err error) {
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()
	dir, err := os.MkdirTemp(parent, "dolmen-rented-")
	if err != nil {
		return nil, err
	}

	c := &cluster{dir: dir, mayFail: subject == measure.Reference}
	defer func() { err = errors.Join(err, c.close()) }()
	if err := c.start(ctx, program, p.setup); err != nil {
		return nil, err
	}
	return p.measure(ctx, c)
}
