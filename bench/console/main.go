// Command console measures the console of a member with a million keys: how long each page takes,
// and by how much a busy console slows down the member's other clients. It exits with status 1 if a
// figure misses its target.
//
//	go run ./console
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"text/tabwriter"
	"time"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// maxPageTime and maxSlowdown are the targets: the time of each page in milliseconds, and the
	// ratio of the other clients' p99 with and without a console.
	maxPageTime, maxSlowdown = 200, 1.1
	// rounds is how often the other clients are measured with and without a console, and pageRuns
	// how often each page is.
	rounds, pageRuns = 6, 5
	// turnsPerRound is how often the console is turned on and off in a round. A machine's p99
	// changes from one second to the next, so one long turn is less exact than many short ones.
	turnsPerRound = 30
)

var errMissed = errors.New("a figure misses its target")

// options are the flags.
type options struct {
	program   string
	etcd      bool
	keys      int
	long      time.Duration
	rate      float64
	pagesRate float64
}

func main() {
	var o options
	flag.StringVar(&o.program, "dolmen", "", "our program")
	flag.BoolVar(&o.etcd, "etcd", false,
		"measure only the pages, with dolmen console and a member of etcd, which is built first")
	flag.IntVar(&o.keys, "keys", 1_000_000, "keys in the largest folder")
	flag.DurationVar(&o.long, "time", time.Second,
		"how long the other clients run in each turn of a round; 0 measures only the pages")
	flag.Float64Var(&o.rate, "rate", 4000, "requests of the other clients per second")
	flag.Float64Var(&o.pagesRate, "pages", 4, "pages per second of the busy console")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := o.run(ctx, os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "console:", err)
		os.Exit(1)
	}
}

// run starts a member, fills it, and measures.
func (o options) run(ctx context.Context, out io.Writer) (err error) {
	if o.program == "" {
		return errors.New("give the program with -dolmen")
	}
	dir, err := os.MkdirTemp("", "console-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	program, args := o.program, []string{"--console=write"}
	if o.etcd {
		programs := server.Programs{Dolmen: o.program}
		if err := programs.Build(ctx, ""); err != nil {
			return err
		}
		program, args = programs.Etcd, nil
	}
	member, err := server.New(program, dir, args...)
	if err != nil {
		return err
	}
	if _, err := member.Start(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, member.Stop()) }()
	fmt.Fprintln(out, measure.ThisMachine())
	if err := fill(ctx, member, o.keys); err != nil {
		return err
	}
	b, steps := browser{base: "http://" + member.Address() + "/console/"}, walk
	if o.etcd {
		var stop func()
		if b, stop, err = startConsole(ctx, o.program, member.Address()); err != nil {
			return err
		}
		defer stop()
		steps = etcdWalk()
	}
	recorded, missed, err := b.recordWalk(ctx, out, steps)
	if err == nil && o.long > 0 && !o.etcd {
		idle := func(context.Context) error { return nil }
		err = o.measureOthers(ctx, out, member.Address(), []company{
			{name: "idle", run: idle},
			{name: "busy", run: b.newReplay(recorded, o.pagesRate)},
			{name: "idle again", run: idle, isControl: true},
		})
	}
	if err == nil && missed {
		return errMissed
	}
	return err
}

// company is what runs beside the other clients, with their latencies in each round.
type company struct {
	name      string
	run       func(context.Context) error // until the context ends
	isControl bool                        // it only shows the noise of the measurement
	latencies [rounds][len(otherMethods)]measure.Histogram
}

var otherMethods = [...]*load.Method{methodRange, methodPut}

// measureOthers measures the other clients in each company. The companies take turns to be first,
// because the machine's speed drifts.
func (o options) measureOthers(ctx context.Context, out io.Writer, address string, all []company) (err error) {
	clients, err := load.Dial(ctx, load.Config{Addresses: []string{address}, Callers: newCallers(), Independent: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, clients.Close()) }()
	if _, err := clients.Run(o.long, o.rate); err != nil { // warms up
		return err
	}
	for turn := range rounds * turnsPerRound * len(all) {
		c := &all[(turn+turn/len(all))%len(all)]
		running, cancel := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- c.run(running) }()
		result, err := clients.Run(o.long, o.rate)
		cancel()
		if err = errors.Join(err, <-ended); err != nil {
			return err
		}
		for i, method := range otherMethods {
			c.latencies[turn/len(all)/turnsPerRound][i].Merge(result.MethodLatencies[method])
		}
	}
	return printOthers(out, all)
}

// printOthers prints the p99 of the other clients in each company, and its ratio to that in the
// first one. Both are medians of the rounds.
func printOthers(out io.Writer, all []company) (missed error) {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\nother clients\tconsole\tp99, ms\tratio\tratios of the rounds")
	for i, method := range otherMethods {
		for j := range all {
			var p99s, ratios []float64
			for round := range rounds {
				p99 := all[j].latencies[round][i].Quantile(0.99)
				p99s, ratios = append(p99s, p99/1000), append(ratios, p99/all[0].latencies[round][i].Quantile(0.99))
			}
			fmt.Fprintf(w, "%s\t%s\t%.2f\t%.2f\t%.2f\n", method.Path, all[j].name, measure.Median(p99s),
				measure.Median(ratios), ratios)
			if measure.Median(ratios) >= maxSlowdown && !all[j].isControl {
				missed = errMissed
			}
		}
	}
	return errors.Join(w.Flush(), missed)
}
