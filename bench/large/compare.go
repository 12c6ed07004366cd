package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// ours is the name of Dolmen in the report.
const ours = "dolmen"

// compare runs the parts that measure etcd and Dolmen in turns, and reports their figures.
func compare(ctx context.Context, out io.Writer, o options) (err error) {
	if o.before != "" {
		o.subjects = append(slices.Clone(o.subjects), measure.Before)
	}
	r := measure.NewReport("large data", time.Now(), 1, o.subjects...)
	r.Command = fmt.Sprintf(`make bench-large ARGS="-parts=%s -compare-gb=%g -rounds=%d -restarts-gb=%g -missed=%d"`,
		&o.parts, o.compareGB, o.rounds, o.restartsGB, o.missedUpdates)
	if err := r.WatchIdle(); err != nil {
		fmt.Fprintln(os.Stderr, "large:", err)
	}

	if slices.Contains(o.parts, comparePart) {
		r.Rounds = o.rounds
		r.Conditions = append(r.Conditions,
			fmt.Sprintf("One member gets %d puts of new keys at full speed.", keysFor(o.compareGB)),
			"Values have 12 KB, and compress like pods.",
			"The member is killed right after the last put. Its start ends with the first linearizable response.")
		err = takeTurns(ctx, o, r, fmt.Sprintf("%g GB that no client reads", o.compareGB), o.rounds, measureFill)
	}
	if slices.Contains(o.parts, restartsPart) {
		r.Conditions = append(r.Conditions, describeRestarts(o)...)
		err = errors.Join(err, takeTurns(ctx, o, r, restartsGroup(o), 1, measureRestarts))
	}

	if slices.Contains(o.parts, joinsPart) {
		r.Rounds, r.Command = o.rounds, fmt.Sprintf(`make bench-large ARGS="-parts=%s -rounds=%d -busy-gb=%g"`,
			&o.parts, o.rounds, o.busyGB)
		for _, c := range listJoins(o) {
			err = errors.Join(err, takeTurns(ctx, o, r, c.name, o.rounds, c.measure))
		}
	}

	if o.keep {
		if keepErr := keepOtherSubjects(r, o.json); keepErr != nil {
			return errors.Join(err, keepErr, r.Print(out))
		}
	}
	if o.json != "" {
		err = errors.Join(err, r.WriteFile(o.json))
	}
	err = errors.Join(err, r.Print(out))
	if r.FindRow(goals.Restarts, goals.StartAfterStop) != nil {
		fmt.Fprint(out, "\n", goals.Render(r.FindRow))
	}
	return err
}

// takeTurns adds the figures of each subject to a group of the report. A subject that fails does
// not stop the others, and keeps the figures that it has.
func takeTurns(
	ctx context.Context, o options, r *measure.Report, group string, rounds int,
	measureOne func(ctx context.Context, program string, o options) ([]measure.Figure, error),
) (failures error) {
	programs := map[string]string{measure.Reference: o.programs.Etcd, ours: o.programs.Dolmen, measure.Before: o.before}
	for round := range rounds {
		for i := range r.Subjects {
			subject := r.Subjects[(round+i)%len(r.Subjects)]
			fmt.Fprintf(os.Stderr, "%s: round %d of %d: %s\n", group, round+1, rounds, subject)
			figures, err := measureOne(ctx, programs[subject], o)
			if err != nil {
				failures = errors.Join(failures, fmt.Errorf("%s: %w", subject, err))
			}
			for _, f := range figures {
				r.Add(group, subject, f)
			}
		}
	}
	return failures
}

// keepOtherSubjects adds the subjects that r lacks from the report in a file. r then counts as busy
// if that report was.
func keepOtherSubjects(r *measure.Report, path string) error {
	old, err := measure.ReadReport(path)
	if err != nil {
		return err
	}
	for _, subject := range old.Subjects {
		if slices.Contains(r.Subjects, subject) {
			continue
		}
		r.Subjects = append(r.Subjects, subject)
		for _, row := range old.Rows {
			if same := r.FindRow(row.Group, row.Name); same != nil && row.Values[subject] != nil {
				same.Values[subject] = row.Values[subject]
			}
		}
	}
	if old.Machine.CheckQuiet() != nil {
		r.Machine.Busy = old.Machine.Busy
	}
	return nil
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
	if err != nil {
		return nil, err
	}

	return []measure.Figure{
		{Name: "puts", Unit: "/s", HigherIsBetter: true, Value: float64(s.keys) / fill.took.Seconds()},
		{Name: "peak anonymous memory", Unit: "MiB", Value: fill.memory / (1 << 20), Target: 0.8},
		{Name: "peak disk space", Unit: "GB", Value: fill.disk / 1e9, Target: 0.8},
		{Name: "start after a kill", Unit: "s", Value: start.Seconds(), Target: 4},
	}, nil
}
