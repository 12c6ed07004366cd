package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/null"
)

// nullFlag makes this program the null server. Its value is the size of the values of gets.
const nullFlag = "--null-server"

// runIfNullServer does not return if the process was started as the null server. That gets the
// flags of a member.
func runIfNullServer() {
	flags := map[string]string{}
	for _, arg := range os.Args[1:] {
		name, value, _ := strings.Cut(arg, "=")
		flags[name] = value
	}
	valueSize, err := strconv.Atoi(flags[nullFlag])
	if err != nil {
		return
	}
	l, err := net.Listen("tcp", strings.TrimPrefix(flags["--advertise-client-urls"], "http://"))
	if err == nil {
		err = null.Serve(context.Background(), l, flags["--data-dir"], valueSize)
	}
	fmt.Fprintln(os.Stderr, "null server:", err)
	os.Exit(1)
}

// stolenTime returns the time that the hypervisor has withheld between two readings, as a figure.
func stolenTime(before, after cpuTimes) measure.Figure {
	share := (after.stolen - before.stolen).Seconds() / after.at.Sub(before.at).Seconds()
	return measure.Figure{Name: goals.Stolen, Unit: "ms", Value: 1000 * share}
}

// describeRun returns the figures that say whether the latencies of a run can be trusted.
func describeRun(r *load.Result, long time.Duration, before, after cpuTimes) []measure.Figure {
	return []measure.Figure{
		milliseconds(goals.Lateness, &r.Late, 0.99),
		stolenTime(before, after),
		{Name: goals.Requests, HigherIsBetter: true, Value: float64(r.Latencies.Count())},
		{Name: goals.Duration, Unit: "s", HigherIsBetter: true, Value: long.Seconds()},
	}
}

// controlRate is the number of puts a second that a control makes: 1,000 within 15 seconds.
const controlRate = 75

// control is a null server that gets a few puts while a cluster is measured on the same disk. A
// stall of the machine or the disk delays it too, and a stall within the cluster does not.
type control struct {
	target *target
	puts   *load.Load
}

// startControl starts the null server and connects to it. The caller must close the control.
func (b *bench) startControl(ctx context.Context) (*control, error) {
	t := &target{subject: goals.Null, dataset: b.dataset}
	if err := b.startServers(ctx, t, serverKind{}); err != nil {
		return nil, errors.Join(err, t.killServers())
	}
	callers, seen := make([]load.Caller, controlRate), &witness{}
	for i := range callers {
		state := callerState{revisionCheck: revisionCheck{witness: seen}, random: newRandom(i)}
		callers[i] = newPutter(b.dataset, state)
	}
	puts, err := load.Dial(ctx, load.Config{
		Addresses: t.addresses, Callers: [][]load.Caller{callers}, Independent: true, Seed: 2,
	})
	if err != nil {
		return nil, errors.Join(err, t.killServers())
	}
	return &control{t, puts}, nil
}

func (c *control) close() error { return errors.Join(c.puts.Close(), c.target.killServers()) }

// runBeside calls do, and makes puts for the given time meanwhile. It returns their p99.
func (c *control) runBeside(long time.Duration, do func() error) (measure.Figure, error) {
	var puts load.Result
	done := make(chan error, 1)
	go func() {
		var err error
		puts, err = c.puts.Run(long, controlRate)
		done <- err
	}()
	err := do()
	err = errors.Join(err, <-done)
	return milliseconds(goals.NullP99, &puts.Latencies, 0.99), err
}
