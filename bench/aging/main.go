// Command aging measures whether a member's costs follow its work, and not its size or its age.
// Its figures are counts, CPU times and memory, so they need no idle machine. The parts are:
//
//	scattered   the bytes written in a cycle of updates and a compaction, beside 2 GB
//	few-old     the same beside 240 MB, with only five old objects among the updates
//	busy-key    compacting and replaying the versions of one key, against those of many keys
//	archive     the memory of a full backup and of `backup verify`, with an archive of 30 days
//	wear        what reaches the disk of an aged member in real time, beside etcd
//
// "wear" needs root, and runs only if it is named.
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

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// part measures one program.
type part func(ctx context.Context, o options, program string) ([]measure.Figure, error)

// parts has all parts but wearPart, which measures its subjects at the same time.
var parts = map[string]part{
	"scattered": measureScattered,
	"few-old":   measureFewOld,
	"busy-key":  measureBusyKey,
	"archive":   measureArchive,
}

const wearPart = "wear"

// options are the flags.
type options struct {
	parts             measure.List
	scale             float64
	cycles            int
	wearCycles        int
	wearCycleTime     time.Duration
	programs          server.Programs
	before, dir, json string
}

func main() {
	o := options{parts: measure.List{"scattered", "few-old", "busy-key", "archive"}}
	flag.Var(&o.parts, "parts", "the parts to run; there is also wear")
	flag.Float64Var(&o.scale, "scale", 1, "multiplies the sizes of data, history and archive, to try something")
	flag.IntVar(&o.cycles, "cycles", 48,
		"the number of cycles at full speed; scattered and few-old do not count the first third, and wear counts none")
	flag.IntVar(&o.wearCycles, "wear-cycles", 6, "wear: the number of cycles that are counted")
	flag.DurationVar(&o.wearCycleTime, "wear-cycle-time", 5*time.Minute, "wear: the time between two compactions")
	flag.StringVar(&o.programs.Dolmen, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.programs.Etcd, "etcd", "", "etcd's program; it is built if empty")
	flag.StringVar(&o.before, "before", "", "a program of an earlier version of ours, which is measured too")
	flag.StringVar(&o.dir, "dir", "", "the directory for the data; the system's temporary one if empty")
	flag.StringVar(&o.json, "json", "", "the file that gets the report")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Stdout, o)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "aging:", err)
		os.Exit(1)
	}
}

// run runs the parts in a directory of their own, and removes it afterwards. A part that fails does
// not stop the others.
func run(ctx context.Context, out io.Writer, o options) (err error) {
	for _, name := range o.parts {
		if parts[name] == nil && name != wearPart {
			return fmt.Errorf("there is no part %q", name)
		}
	}
	if o.scale <= 0 || o.cycles < 1 || o.wearCycles < 1 || o.wearCycleTime < time.Second {
		return errors.New("-scale, -cycles and -wear-cycles must be above 0, and -wear-cycle-time at least a second")
	}

	if err := o.programs.Build(ctx, ""); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "dolmen-aging-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(o.dir)) }()

	r := newReport(o)
	for _, name := range o.parts {
		if name == wearPart {
			err = errors.Join(err, measureWear(ctx, o, r))
		} else {
			err = errors.Join(err, runPart(ctx, o, name, r))
		}
	}

	if o.json != "" {
		err = errors.Join(err, r.WriteFile(o.json))
	}
	err = errors.Join(err, r.Print(out))
	fmt.Fprint(out, "\n", goals.Render(r.FindRow))
	return err
}

// newReport returns a report without rows.
func newReport(o options) *measure.Report {
	r := measure.NewReport("age", time.Now(), 1, measure.Reference, goals.Dolmen)
	if slices.Contains(o.parts, wearPart) {
		r.Subjects = append(r.Subjects, goals.WithBackup)
	}
	if o.before != "" {
		r.Subjects = append(r.Subjects, measure.Before)
	}
	r.Command = fmt.Sprintf(
		`make bench-aging ARGS="-parts=%s -scale=%g -cycles=%d -wear-cycles=%d -wear-cycle-time=%v"`,
		&o.parts, o.scale, o.cycles, o.wearCycles, o.wearCycleTime)
	r.Conditions = []string{"Updates have 2.8 KB on average: 30% pods and 70% node leases."}
	return r
}

// group returns the name of a group in the report. It includes any scale, so that a small run has
// no rows among the goals and in the manual.
func (o options) group(name string) string {
	if o.scale == 1 {
		return name
	}
	return fmt.Sprintf("%s, at a scale of %g", name, o.scale)
}

// program returns the program of a subject.
func (o options) program(subject string) string {
	switch subject {
	case measure.Reference:
		return o.programs.Etcd
	case measure.Before:
		return o.before
	}
	return o.programs.Dolmen
}

// runPart measures Dolmen and the earlier version, if there is one.
func runPart(ctx context.Context, o options, name string, r *measure.Report) error {
	for _, subject := range []string{goals.Dolmen, measure.Before} {
		if !slices.Contains(r.Subjects, subject) {
			continue
		}
		logProgress("%s: %s", name, subject)
		figures, err := parts[name](ctx, o, o.program(subject))
		if err != nil {
			return fmt.Errorf("%s: %s: %w", name, subject, err)
		}
		for _, f := range figures {
			r.Add(o.group(goals.Aging), subject, f)
		}
	}
	return nil
}

func logProgress(format string, args ...any) {
	fmt.Fprintln(os.Stderr, time.Now().Format(time.TimeOnly), fmt.Sprintf(format, args...))
}

// costs is what a process has spent since its start.
type costs struct {
	written float64 // in bytes
	cpu     time.Duration
}

func readCosts(pid int) (costs, error) {
	_, written, ioErr := measure.ProcessIO(pid)
	cpu, err := measure.ProcessCPU(pid)
	return costs{written, cpu}, errors.Join(ioErr, err)
}
