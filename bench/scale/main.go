// Command scale measures costs that must not grow faster than their work, or that must be able to
// use many cores. Its figures are counts and CPU times, except for the last three parts:
//
//	members    learners at rest: six against etcd, and 100 against 10
//	gets       the share of the one goroutine that releases linearizable gets in the leader's CPU time
//	lease      a lease's remaining time and a user's put on it, with 10,000 keys and with one
//	values     puts of 1 MB that do not compress
//	snapshot   a snapshot of 60 MB for a member
//	replicas   what read replicas take off the voters, and the round trips of a distant one
//	expiry     how late a lease ends behind 12,000 others
//	steps      the applier's longest step while size mode compacts two million versions of one key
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

// part is one measurement.
type part struct {
	name    string
	measure func(context.Context, subject) ([]measure.Figure, error)

	// isOnlyOurs is true if etcd has no such figure.
	isOnlyOurs bool
}

var parts = []part{
	{name: "members", measure: measureMembers},
	{name: "gets", measure: measureGets, isOnlyOurs: true},
	{name: "lease", measure: measureLease},
	{name: "values", measure: measureValues},
	{name: "snapshot", measure: measureSnapshot},
	{name: "replicas", measure: measureReplicas, isOnlyOurs: true},
	{name: "expiry", measure: measureExpiry},
	{name: "steps", measure: measureSteps, isOnlyOurs: true},
}

// subject is a program that a part measures.
type subject struct {
	name    string // in the report
	program string
	dir     string  // is empty, and is removed after the part
	scale   float64 // multiplies all sizes
}

// scaled returns a size of this run.
func (s subject) scaled(size int) int { return max(int(float64(size)*s.scale), 1) }

// options are the flags.
type options struct {
	parts             measure.List
	rounds            int
	scale             float64
	programs          server.Programs
	before, dir, json string
}

func main() {
	var o options
	flag.Var(&o.parts, "parts", "the parts to run; all if empty")
	flag.IntVar(&o.rounds, "rounds", 3, "how often each part measures each program")
	flag.Float64Var(&o.scale, "scale", 1, "multiplies all sizes, to try something")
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
		fmt.Fprintln(os.Stderr, "scale:", err)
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
	if o.scale <= 0 || o.rounds < 1 {
		return errors.New("-scale and -rounds must be above 0")
	}
	if err := o.programs.Build(ctx, ""); err != nil {
		return err
	}

	r := measure.NewReport("scale", time.Now(), o.rounds, measure.Reference, goals.Dolmen)
	r.Command = fmt.Sprintf(`make bench-scale ARGS="-parts=%s -rounds=%d -scale=%g"`, &o.parts, o.rounds, o.scale)
	r.Conditions = []string{"CPU times are sums over all members, unless a row names some."}
	if o.before != "" {
		r.Subjects = append(r.Subjects, measure.Before)
	}
	if err := r.WatchIdle(); err != nil {
		fmt.Fprintln(os.Stderr, "scale:", err)
	}

	for _, p := range parts {
		if len(o.parts) == 0 || slices.Contains(o.parts, p.name) {
			err = errors.Join(err, o.runPart(ctx, p, r))
		}
	}
	if o.json != "" {
		err = errors.Join(err, r.WriteFile(o.json))
	}
	return errors.Join(err, r.Print(out))
}

// group returns the group of all rows. It names any scale, so that the manual has no small run.
func (o options) group() string {
	if o.scale == 1 {
		return goals.Scale
	}
	return fmt.Sprintf("%s, at a scale of %g", goals.Scale, o.scale)
}

func (o options) runPart(ctx context.Context, p part, r *measure.Report) error {
	programs := map[string]string{
		measure.Reference: o.programs.Etcd, goals.Dolmen: o.programs.Dolmen, measure.Before: o.before,
	}
	for range o.rounds {
		for _, name := range r.Subjects {
			if p.isOnlyOurs && name == measure.Reference {
				continue
			}
			fmt.Fprintln(os.Stderr, time.Now().Format(time.TimeOnly), p.name+":", name)
			dir, err := os.MkdirTemp(o.dir, "dolmen-scale-")
			if err != nil {
				return err
			}
			figures, err := p.measure(ctx, subject{name: name, program: programs[name], dir: dir, scale: o.scale})
			if err = errors.Join(err, os.RemoveAll(dir)); err != nil {
				return fmt.Errorf("%s: %s: %w", p.name, name, err)
			}
			for _, f := range figures {
				r.Add(o.group(), name, f)
			}
		}
	}
	return nil
}

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1000 }
