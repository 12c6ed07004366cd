// Command console measures the console of a member with a million keys: how long each page takes, and by how much a busy console slows down the member's
// other clients. It exits with status 1 if a figure misses its target.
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
	"slices"
	"text/tabwriter"
	"time"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// maxPageTime and maxSlowdown are the targets: the time of each page in milliseconds, and the ratio of the other clients' p99 with and without a console.
	maxPageTime, maxSlowdown = 200, 1.1
	// rounds is how often the other clients are measured with and without a console, and pageRuns how often each page is.
	rounds, pageRuns = 6, 5
)

var errMissed = errors.New("a figure misses its target")

// options are the flags.
type options struct {
	program   string
	keys      int
	long      time.Duration
	rate      float64
	pagesRate float64
}

func main() {
	var o options
	flag.StringVar(&o.program, "dolmen", "", "our program")
	flag.IntVar(&o.keys, "keys", 1_000_000, "keys in the largest folder")
	flag.DurationVar(&o.long, "time", 5*time.Second, "how long the other clients run in each of the three parts of a round; 0 measures only the pages")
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
	member, err := server.New(o.program, dir, "--console=write")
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
	b := browser{base: "http://" + member.Address() + "/console/"}
	recorded, missed, err := b.recordWalk(ctx, out)
	if err == nil && o.long > 0 {
		browsing := slices.DeleteFunc(slices.Clone(recorded), step.scans)
		err = o.measureOthers(ctx, out, member.Address(), []company{
			{name: "none", run: func(context.Context) error { return nil }},
			{name: "without scans", run: b.newReplay(browsing, o.pagesRate)},
			{name: "all pages", run: b.newReplay(recorded, o.pagesRate)},
		})
	}
	if err == nil && missed {
		return errMissed
	}
	return err
}

// company is what runs beside the other clients, with their p99 in each round.
type company struct {
	name string
	run  func(context.Context) error // until the context ends
	p99  map[*load.Method][]float64
}

// measureOthers prints the p99 of the other clients in each company, and its ratio to that in the first one. The companies take turns to be first, because
// the machine's speed drifts.
func (o options) measureOthers(ctx context.Context, out io.Writer, address string, all []company) (err error) {
	clients, err := load.Dial(ctx, load.Config{Addresses: []string{address}, Callers: newCallers(), Independent: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, clients.Close()) }()
	if _, err := clients.Run(o.long, o.rate); err != nil { // warms up
		return err
	}
	for turn := range rounds * len(all) {
		c := &all[(turn+turn/len(all))%len(all)]
		running, cancel := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- c.run(running) }()
		result, err := clients.Run(o.long, o.rate)
		cancel()
		if err = errors.Join(err, <-ended); err != nil {
			return err
		}
		if c.p99 == nil {
			c.p99 = map[*load.Method][]float64{}
		}
		for method, latencies := range result.MethodLatencies {
			c.p99[method] = append(c.p99[method], latencies.Quantile(0.99)/1000)
		}
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\nother clients\tconsole\tp99, ms\tratio\trounds")
	var missed error
	for _, method := range []*load.Method{methodRange, methodPut} {
		for _, c := range all {
			p99 := measure.Median(c.p99[method])
			ratio := p99 / measure.Median(all[0].p99[method])
			fmt.Fprintf(w, "%s\t%s\t%.2f\t%.2f\t%.2f\n", method.Path, c.name, p99, ratio, c.p99[method])
			if ratio >= maxSlowdown {
				missed = errMissed
			}
		}
	}
	return errors.Join(w.Flush(), missed)
}
