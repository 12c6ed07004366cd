// Command width measures every call through every interface, on etcd and on Dolmen, beside a small
// and a large store. It prints the CPU time of a call and the memory after it, worst ratio first.
//
// The table of rows is in rows.go.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// The groups of the report, and the name of our subject.
const (
	cpuGroup     = "CPU time"
	elapsedGroup = "elapsed"
	memoryGroup  = "anonymous memory"
	ours         = "dolmen"
)

// options are the flags.
type options struct {
	rows             string
	small, large     int
	rounds           int
	least            time.Duration
	programs         server.Programs
	etcdctl, etcdutl string
	dir, json        string
}

func main() {
	var o options
	flag.StringVar(&o.rows, "rows", "", "a regular expression for the names of the rows to run")
	flag.IntVar(&o.small, "small", 1000, "the number of keys in the small store; 0 leaves it out")
	flag.IntVar(&o.large, "large", 100_000, "the number of keys in the large store; 0 leaves it out")
	flag.IntVar(&o.rounds, "rounds", 5, "how often each row is measured")
	flag.DurationVar(&o.least, "time", 100*time.Millisecond, "how long a call is repeated in each round")
	flag.StringVar(&o.programs.Dolmen, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.programs.Etcd, "etcd", "", "etcd's program; it is built if empty")
	flag.StringVar(&o.etcdctl, "etcdctl", "", "etcd's client; it is built if empty")
	flag.StringVar(&o.etcdutl, "etcdutl", "", "etcd's tool for files; it is built if empty")
	flag.StringVar(&o.dir, "dir", "", "the directory for the data; the system's temporary one if empty")
	flag.StringVar(&o.json, "json", "", "the file that gets the report")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Stdout, o)
	stop()
	if err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "width:", err)
		os.Exit(1)
	}
}

// run measures the chosen rows and prints the report. A table that fails does not stop the others.
func run(ctx context.Context, out io.Writer, o options) (err error) {
	chosen, err := regexp.Compile(o.rows)
	if err != nil {
		return err
	}
	if err := o.programs.Build(ctx, ""); err != nil {
		return err
	}
	etcdctl := proc.Program{Path: "etcdctl", Module: "tests", Package: "go.etcd.io/etcd/etcdctl/v3"}
	if o.etcdctl, err = etcdctl.BuildUnless(ctx, o.etcdctl); err != nil {
		return err
	}
	etcdutl := proc.Program{Path: "etcdutl", Module: "tests", Package: "go.etcd.io/etcd/etcdutl/v3"}
	if o.etcdutl, err = etcdutl.BuildUnless(ctx, o.etcdutl); err != nil {
		return err
	}
	if o.dir, err = os.MkdirTemp(o.dir, "dolmen-width-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(o.dir)) }()

	r := measure.NewReport("Every call through every interface", time.Now(), o.rounds, measure.Reference, ours)
	r.Command = "make bench-width"
	r.Conditions = []string{
		"The CPU time is that of the member, and of the proxy or command of the row. An embedded member's includes its client.",
		"The keys were written in random order. Memory is measured after the calls, and includes what earlier rows have left.",
		"A row \"A, against B\" has B of Dolmen in the place of etcd.",
	}
	r.Columns = []measure.Column{
		{Group: cpuGroup, Ratio: true}, {Group: elapsedGroup}, {Group: memoryGroup, Ratio: true},
	}
	for _, t := range tables() {
		t.rows = slices.DeleteFunc(t.rows, func(row row) bool { return !chosen.MatchString(row.name) })
		for _, keys := range t.sizes(o) {
			err = errors.Join(err, measureTable(ctx, o, t, keys, r))
		}
	}

	err = errors.Join(err, printWorstFirst(out, r))
	if o.json != "" {
		err = errors.Join(err, r.WriteFile(o.json))
	}
	return err
}

// measureTable starts and fills both subjects, and measures the rows of a table on them in turns.
func measureTable(ctx context.Context, o options, t table, keys int, r *measure.Report) (err error) {
	var subjects [2]*subject
	for i, name := range r.Subjects {
		if subjects[i], err = newSubject(ctx, o, name, t, keys); err != nil {
			return fmt.Errorf("prepare %s with %d keys for %q: %w", name, keys, t.rows[0].name, err)
		}
		defer func() { err = errors.Join(err, subjects[i].close()) }()
	}

	for _, row := range t.rows {
		name := row.name
		if keys > 0 {
			name = fmt.Sprintf("%s (%d keys)", name, keys)
		}
		for range o.rounds {
			for i, s := range subjects {
				measured := row
				if row.against != nil && s.name == measure.Reference {
					s, measured.call = subjects[1], row.against
				}
				c, err := s.measure(measured, o.least)
				if err != nil {
					return fmt.Errorf("%s on %s: %w", name, s.name, err)
				}
				c.addTo(r, r.Subjects[i], name)
			}
		}
	}
	return nil
}

// printWorstFirst sorts the rows by the ratio of their CPU time, prints them, and counts the losses.
func printWorstFirst(out io.Writer, r *measure.Report) error {
	ratioOf := func(row *measure.Row) float64 {
		ratio, _ := r.FindRow(cpuGroup, row.Name).Ratio(ours) // a failed row counts as the worst
		return ratio
	}
	ratios := map[string]float64{}
	for _, row := range r.Rows {
		ratios[row.Name] = ratioOf(row)
	}
	slices.SortStableFunc(r.Rows, func(a, b *measure.Row) int {
		return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(ratios[a.Name], ratios[b.Name]))
	})
	if err := r.Print(out); err != nil {
		return err
	}

	var below [3]int
	for _, ratio := range ratios {
		below[min(int(ratio), 2)]++
	}
	_, err := fmt.Fprintf(out, "\nOf %d ratios of CPU time, %d are below 1, and %d below 2.\n",
		len(ratios), below[0], below[0]+below[1])
	return err
}
