// Command large measures a member with gigabytes of objects of 12 KB. It has five parts. "compare"
// measures memory, disk space and the start after a kill, in turns with etcd. "restarts" does so
// with the restarts of three members that have Kubernetes' objects. "growth" takes Dolmen through
// the life of a large store and of one with a tenth of its size, and fails if time or memory grow
// faster than the data. "capacity" runs only if it is named: it measures one store of up to 100 GB,
// with objects of 10 KB. So does "joins", which measures a new member in turns with etcd.
//
//	go run ./large -parts growth -gb 30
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
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// The names of the parts in the flag -parts.
const (
	comparePart  = "compare"
	restartsPart = "restarts"
	growthPart   = "growth"
	capacityPart = "capacity"
	joinsPart    = "joins"
)

// options are the flags. Sizes are in GB of values.
type options struct {
	parts, subjects             measure.List
	compareGB, growthGB, copyGB float64
	capacityGB, restartsGB      float64
	joinShare, busyGB           float64
	rounds, missedUpdates       int
	compactionGap               time.Duration
	programs                    server.Programs
	before, dir, json           string
	keep                        bool
}

func main() {
	o := options{
		parts: measure.List{comparePart, restartsPart, growthPart}, subjects: measure.List{measure.Reference, ours},
	}
	flag.Var(&o.parts, "parts", "the parts to run")
	flag.Float64Var(&o.compareGB, "compare-gb", 6, "compare: the size of the data")
	flag.Float64Var(&o.restartsGB, "restarts-gb", fullRestartsGB, "restarts: the size of the data")
	flag.IntVar(&o.missedUpdates, "missed", fullMissedUpdates,
		"restarts: the updates that a member misses; those of the rolling restart and the watches are in proportion")
	flag.DurationVar(&o.compactionGap, "compaction-gap", 75*time.Second,
		"restarts: the time between two compactions, which is 5m in Kubernetes; Dolmen needs a minute to save its key index")
	flag.Var(&o.subjects, "subjects", "compare, restarts, joins: the servers to measure")
	flag.StringVar(&o.before, "before", "",
		"compare, restarts, joins: a program of an earlier version of ours, which is measured too")
	flag.IntVar(&o.rounds, "rounds", 4, "compare, joins: the number of rounds; restarts has one")
	flag.StringVar(&o.json, "json", "", "compare, restarts, joins: the file that gets the report")
	flag.BoolVar(&o.keep, "keep", false, "keep the figures of the other subjects in that file")
	flag.Float64Var(&o.growthGB, "gb", 30, "growth: the size of the data")
	flag.Float64Var(&o.copyGB, "copy-gb", 0,
		"growth: the size at which a snapshot is saved and a member joins; 0 is the largest that the disk allows")
	flag.Float64Var(&o.capacityGB, "capacity-gb", 100, "capacity: the size of the data, if 20 GB of the disk stay free")
	flag.Float64Var(&o.joinShare, "join-share", 1, "joins: the share of 1.5 GB of pods, and of a million small keys")
	flag.Float64Var(&o.busyGB, "busy-gb", 0, "joins: instead, the size of a store that gets 1,500 updates a second")
	flag.StringVar(&o.dir, "dir", "", "the directory for the data; the system's temporary one if empty")
	flag.StringVar(&o.programs.Dolmen, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.programs.Etcd, "etcd", "", "etcd's program; it is built if empty")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Stdout, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "large:", err)
		os.Exit(1)
	}
}

// run runs the parts in a directory of their own, and removes it afterwards.
func run(ctx context.Context, out io.Writer, o options) (err error) {
	for _, part := range o.parts {
		all := []string{comparePart, restartsPart, growthPart, capacityPart, joinsPart}
		if !slices.Contains(all, part) {
			return fmt.Errorf("there is no part %q; they are %q", part, all)
		}
	}
	for _, subject := range o.subjects {
		if subject != measure.Reference && subject != ours {
			return fmt.Errorf("there is no subject %q; they are %s and %s", subject, measure.Reference, ours)
		}
	}
	if o.rounds < 1 || o.compareGB <= 0 || o.growthGB <= 0 || o.copyGB < 0 {
		return errors.New("-rounds, -compare-gb and -gb must be above 0, and -copy-gb must not be negative")
	}
	if o.restartsGB <= 0 || o.missedUpdates < members {
		return fmt.Errorf("-restarts-gb must be above 0, and -missed at least %d", members)
	}

	if err := o.programs.Build(ctx, ""); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "dolmen-large-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(o.dir)) }()

	if slices.ContainsFunc(o.parts, func(part string) bool { return part != capacityPart && part != growthPart }) {
		if err := compare(ctx, out, o); err != nil {
			return err
		}
	}
	if slices.Contains(o.parts, capacityPart) {
		if err := measureCapacity(ctx, out, o); err != nil {
			return err
		}
	}
	if slices.Contains(o.parts, growthPart) {
		return checkGrowth(ctx, out, o)
	}
	return nil
}
