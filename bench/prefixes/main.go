// Command prefixes measures what --prefix-limits costs, and whether it protects tenants from each
// other:
//
//   - the share of a member's processor time that counting and checking take during puts, by
//     profile, without rules and with a limit for each of 1,000 prefixes;
//   - the latency of 999 tenants while another one floods the member, compared with that without
//     the flood.
//
// It exits with status 1 if a figure misses its goal.
//
//	go run ./prefixes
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

	"github.com/dolmen-io/dolmen/bench/server"
)

// tenants is the number of prefixes.
const tenants = 1000

// options are the flags.
type options struct {
	binary   string
	profiles string
	long     time.Duration
	rounds   int

	// rate is the number of puts a second of all modest tenants together, and flood that of the
	// flooding one.
	rate, flood float64
}

func main() {
	var o options
	flag.StringVar(&o.binary, "dolmen", "", "our program; it is built if empty")
	flag.StringVar(&o.profiles, "profiles", "", "an existing directory in which the profiles are saved")
	flag.DurationVar(&o.long, "time", 10*time.Second, "the length of each measurement, at least a second")
	flag.IntVar(&o.rounds, "rounds", 5, "the number of measurements of latency, with and without the flood in turns")
	flag.Float64Var(&o.rate, "rate", 2000, "puts a second of all other tenants together")
	flag.Float64Var(&o.flood, "flood", 5000, "puts a second of the flooding tenant, whose limit is 500")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	figures, err := o.run(ctx)
	stop()
	if err = errors.Join(err, report(os.Stdout, figures)); err != nil {
		fmt.Fprintln(os.Stderr, "prefixes:", err)
		os.Exit(1)
	}
}

// figure is a result, which should be below its goal unless that is 0.
type figure struct {
	name        string
	value, goal float64
}

// run makes all measurements. After an error it returns the figures so far.
func (o *options) run(ctx context.Context) (all []figure, err error) {
	programs := server.Programs{Dolmen: o.binary}
	if err := programs.Build(ctx, ""); err != nil {
		return nil, err
	}

	for _, m := range []struct {
		rules   string
		measure func(*server.Server) ([]figure, error)
	}{
		{"", func(s *server.Server) ([]figure, error) { return o.measureShare(ctx, s, "without rules", 2) }},
		{"/*/=1TiB:1000Mkeys:1000M/s", func(s *server.Server) ([]figure, error) {
			return o.measureShare(ctx, s, "with 1,000 limits", 5)
		}},
		{"/*/=2GiB:500/s", func(s *server.Server) ([]figure, error) { return o.measureFlood(ctx, s) }},
	} {
		err := withMember(ctx, programs.Dolmen, m.rules, func(s *server.Server) error {
			figures, err := m.measure(s)
			all = append(all, figures...)
			return err
		})
		if err != nil {
			return all, err
		}
	}
	return all, nil
}

// withMember calls use with a new member that has these rules.
func withMember(ctx context.Context, binary, rules string, use func(*server.Server) error) (err error) {
	dir, err := os.MkdirTemp("", "prefixes-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	member, err := server.New(binary, dir, "--prefix-limits="+rules, "--quota-backend-bytes=-1", "--enable-pprof")
	if err != nil {
		return err
	}
	if _, err := member.Start(ctx); err != nil {
		return err
	}
	return errors.Join(use(member), member.Stop())
}

// report prints the figures, and returns an error if one misses its goal.
func report(out io.Writer, figures []figure) (missed error) {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	for _, f := range figures {
		fmt.Fprintf(w, "%s\t%.2f", f.name, f.value)
		if f.goal > 0 {
			fmt.Fprintf(w, "\tgoal: below %g", f.goal)
			if f.value >= f.goal {
				missed = errors.Join(missed, fmt.Errorf("missed the goal: %s", f.name))
			}
		}
		fmt.Fprintln(w)
	}
	return errors.Join(w.Flush(), missed)
}
