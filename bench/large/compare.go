package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// ours is the name of Dolmen in the report.
const ours = "dolmen"

// compare fills etcd and Dolmen in turns, and reports what that costs.
func compare(ctx context.Context, out io.Writer, o options) error {
	group := fmt.Sprintf("%g GB that no client reads", o.compareGB)
	if o.before != "" {
		o.subjects = append(slices.Clone(o.subjects), measure.Before)
	}
	r := measure.NewReport("large data", time.Now(), o.rounds, o.subjects...)
	r.Command = fmt.Sprintf(`make bench-large ARGS="-parts=%s -compare-gb=%g -rounds=%d"`, comparePart, o.compareGB,
		o.rounds)
	r.Conditions = []string{
		fmt.Sprintf("One member gets %d puts of new keys at full speed.", keysFor(o.compareGB)),
		"Values have 12 KB, and compress like pods.",
		"The member is killed right after the last put. Its start ends with the first linearizable response.",
	}
	if err := r.WatchIdle(); err != nil {
		fmt.Fprintln(os.Stderr, "large:", err)
	}

	programs := map[string]string{measure.Reference: o.programs.Etcd, ours: o.programs.Dolmen, measure.Before: o.before}
	for round := range o.rounds {
		for i := range r.Subjects {
			subject := r.Subjects[(round+i)%len(r.Subjects)]
			fmt.Fprintf(os.Stderr, "round %d of %d: %s\n", round+1, o.rounds, subject)
			figures, err := measureFill(ctx, programs[subject], o)
			if err != nil {
				return fmt.Errorf("%s: %w", subject, err)
			}
			for _, f := range figures {
				r.Add(group, subject, f)
			}
		}
	}

	if o.json != "" {
		if err := r.WriteFile(o.json); err != nil {
			return err
		}
	}
	return r.Print(out)
}

// measureFill fills a new member, kills it and starts it again.
func measureFill(ctx context.Context, program string, o options) (_ []measure.Figure, err error) {
	s, err := startStore(ctx, program, o.dir, valueBytes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	var fill usage
	if err := fill.observe(s.DataDir, s.Pid(), func() error { return s.fill(ctx, keysFor(o.compareGB)) }); err != nil {
		return nil, err
	}
	start, err := s.restart(ctx)

	return []measure.Figure{
		{Name: "puts", Unit: "/s", HigherIsBetter: true, Value: float64(s.keys) / fill.took.Seconds()},
		{Name: "peak anonymous memory", Unit: "MiB", Value: fill.memory / (1 << 20), Target: 0.8},
		{Name: "peak disk space", Unit: "GB", Value: fill.disk / 1e9, Target: 0.8},
		{Name: "start after a kill", Unit: "s", Value: start.Seconds(), Target: 4},
	}, err
}
