package main

import (
	"cmp"
	"context"
	"errors"
	"path"
	"runtime"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// session runs a scenario on a target.
type session struct {
	*bench
	runner
	scenario *scenario
	target   *target
}

// withTarget resumes the target, calls do, and suspends the target again.
func (s *session) withTarget(do func() error) error {
	if err := s.target.resume(); err != nil {
		return err
	}
	err := do()
	if err != nil {
		err = errors.Join(err, s.target.checkRunning())
	}
	return errors.Join(err, s.target.pause())
}

// connectLoad creates the load and connects it to the target.
func (s *session) connectLoad(ctx context.Context) (err error) {
	start := s.scenario.start
	if start == nil {
		start = startPlain
	}
	s.runner, err = start(ctx, s.scenario, &s.options, s.target)
	return err
}

// measureCost measures the responses per second, which it returns, and the CPU time. That is
// in a closed loop, or at the rate of the scenario; then it measures the latencies too.
func (s *session) measureCost(ctx context.Context, round int) (float64, error) {
	warm := s.warm
	if s.goals != nil { // all goals that come here are at a high load
		warm = s.highLoadWarm
	}
	if err := s.Prepare(warm+s.time, s.scenario.rate); err != nil {
		return 0, err
	}
	if s.scenario.rate > 0 {
		if err := s.target.awaitQuiet(ctx, s.time/3); err != nil {
			return 0, err
		}
	}
	if _, err := s.Run(warm, s.scenario.rate); err != nil {
		return 0, err
	}
	profiled := s.startProfile(ctx, s.scenario, round, s.target, s.time)
	before, err := s.target.cpuUsed()
	if err != nil {
		return 0, err
	}
	result, err := s.Run(s.time, s.scenario.rate)
	if err != nil {
		return 0, err
	}
	after, err := s.target.cpuUsed()
	if err != nil {
		return 0, err
	}
	memory, _, err := s.target.residentMemory()
	if err != nil {
		return 0, err
	}
	all := float64(result.Latencies.Count())
	if all == 0 {
		return 0, errors.New("no request was answered")
	}
	client := (after.client - before.client).Seconds()
	each := (after.server - before.server).Seconds() * 1e6 / all / float64(max(s.scenario.events, 1))
	s.logProgress("  %s: %.0f/s, %.1f us of its CPU time, %.2f of the load generator's", s.target.subject,
		result.Rate, each, client*1e6/all)
	for _, f := range []struct {
		group string
		measure.Figure
	}{
		{rateGroup, measure.Figure{
			Unit:           "/s",
			HigherIsBetter: true,
			Value:          result.Rate,
			Target:         s.scenario.rateTarget,
		}},
		{cpuGroup, measure.Figure{
			Unit:   "us",
			Value:  each,
			Target: s.scenario.cpuTarget,
			Most:   float64(s.scenario.cpuLimit.Microseconds()),
		}},
		{memoryGroup, measure.Figure{Unit: "MiB", Value: memory / (1 << 20)}},
		{clientGroup, measure.Figure{
			Unit:  "%",
			Value: 100 * client / after.at.Sub(before.at).Seconds() / float64(runtime.NumCPU()),
		}},
	} {
		f.Name = s.scenario.title
		s.report.Add(f.group, s.target.subject, f.Figure)
	}
	if s.scenario.rate > 0 {
		s.addLatencies(&result.Latencies, s.scenario.rate)
		s.addMethodLatencies(result.MethodLatencies)
		s.addFigures(s.scenario.title, s.target.subject, milliseconds(goals.P99, &result.Latencies, 0.99))
		s.addFigures(s.scenario.title, s.target.subject, describeRun(&result, s.time, before, after)...)
		err = s.measureAnonymous(ctx, round)
	}
	return result.Rate, errors.Join(err, profiled())
}

// measureAnonymous reads the anonymous memory at the end of a load, and at rest if a goal needs it.
func (s *session) measureAnonymous(ctx context.Context, round int) error {
	t := s.target
	add := func(name string) error {
		anon, _, err := t.memberMemory()
		if err == nil {
			s.addFigures(s.scenario.title, t.subject, measure.Figure{Name: name, Unit: "MiB", Value: anon})
		}
		return err
	}
	rests := s.goals != nil && s.scenario.goal.rests && round == s.rounds-1 && s.restTime > 0
	if err := add(goals.Anonymous); err != nil || !rests || t.subject != ours {
		return err
	}
	sleep(ctx, s.restTime)
	return add(goals.AnonymousAtRest)
}

// measurePaced measures latencies at a fixed rate.
func (s *session) measurePaced(rate float64) error {
	if err := s.Prepare(s.openTime, rate); err != nil {
		return err
	}
	if s.target.subject != archived {
		return s.runPaced(rate)
	}
	ctx, cancel := context.WithCancel(context.Background())
	watched := s.target.watchLag(ctx)
	err := s.runPaced(rate)
	cancel()
	lag := <-watched
	if err := errors.Join(err, lag.err); err != nil {
		return err
	}
	s.logProgress("  %s at %.0f/s: its backup was %.1f s behind at most", s.target.subject, rate, lag.seconds)
	s.report.Add(lagGroup, archived,
		measure.Figure{Name: s.scenario.title, Unit: "s", Value: lag.seconds, Most: maxLag})
	return nil
}

func (s *session) runPaced(rate float64) error {
	result, err := s.Run(s.openTime, rate)
	if err != nil {
		return err
	}
	s.addLatencies(&result.Latencies, rate)
	return nil
}

// addLatencies adds the latencies of requests that were due at a rate to the report.
func (s *session) addLatencies(l *measure.Histogram, rate float64) {
	s.logProgress("  %s at %.0f/s: p50 %.0f us, p99 %.0f us", s.target.subject, rate, l.Quantile(0.5), l.Quantile(0.99))
	for _, f := range []struct {
		group               string
		share, target, most float64
	}{
		{p50Group, 0.5, 0, 0},
		{p99Group, 0.99, cmp.Or(s.scenario.p99Target, 1), float64(s.scenario.p99Limit.Microseconds())},
		{p999Group, 0.999, 0, 0},
	} {
		s.report.Add(f.group, s.target.subject,
			measure.Figure{
				Name:   s.scenario.title,
				Unit:   "us",
				Value:  l.Quantile(f.share),
				Target: f.target,
				Most:   f.most,
			})
	}
}

// addMethodLatencies adds the latencies of each method to the report, if there are several.
func (s *session) addMethodLatencies(all map[*load.Method]*measure.Histogram) {
	if len(all) < 2 {
		return
	}
	for _, method := range []*load.Method{methodPut, methodRange} {
		s.report.Add(s.scenario.title, s.target.subject,
			measure.Figure{
				Name:   "p99 of " + path.Base(method.Path),
				Unit:   "us",
				Value:  all[method].Quantile(0.99),
				Target: 1,
			})
	}
}
