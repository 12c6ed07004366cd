package main

import (
	"cmp"
	"context"
	"errors"
	"path"
	"runtime"
	"time"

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
func (r *session) withTarget(do func() error) error {
	if err := r.target.resume(); err != nil {
		return err
	}
	err := do()
	if err != nil {
		err = errors.Join(err, r.target.checkRunning())
	}
	return errors.Join(err, r.target.pause())
}

// connectLoad creates the load and connects it to the target.
func (r *session) connectLoad(ctx context.Context) (err error) {
	start := r.scenario.start
	if start == nil {
		start = startPlain
	}
	r.runner, err = start(ctx, r.scenario, &r.options, r.target)
	return err
}

// cpuTimes is the processor time that the servers and this process have used up to a time.
type cpuTimes struct {
	at             time.Time
	server, client time.Duration
}

func (r *session) cpuUsed() (u cpuTimes, err error) {
	u.at, u.client = time.Now(), measure.SelfCPU()
	u.server, err = r.target.cpuTime()
	return u, err
}

// measureCost measures the responses per second, which it returns, and the processor time. That is
// in a closed loop, or at the rate of the scenario; then it measures the latencies too.
func (r *session) measureCost(ctx context.Context, round int) (float64, error) {
	if err := r.Prepare(r.warm+r.time, r.scenario.rate); err != nil {
		return 0, err
	}
	if _, err := r.Run(r.warm, r.scenario.rate); err != nil {
		return 0, err
	}
	profiled := r.startProfile(ctx, r.scenario, round, r.target)
	before, err := r.cpuUsed()
	if err != nil {
		return 0, err
	}
	result, err := r.Run(r.time, r.scenario.rate)
	if err != nil {
		return 0, err
	}
	after, err := r.cpuUsed()
	if err != nil {
		return 0, err
	}
	memory, err := r.target.residentMemory()
	if err != nil {
		return 0, err
	}
	all := float64(result.Latencies.Count())
	if all == 0 {
		return 0, errors.New("no request was answered")
	}
	client := (after.client - before.client).Seconds()
	each := (after.server - before.server).Seconds() * 1e6 / all / float64(max(r.scenario.events, 1))
	r.logProgress("  %s: %.0f/s, %.1f us of its processor time, %.2f of the load generator's", r.target.subject,
		result.Rate, each, client*1e6/all)
	for _, f := range []struct {
		group string
		measure.Figure
	}{
		{rateGroup, measure.Figure{
			Unit:           "/s",
			HigherIsBetter: true,
			Value:          result.Rate,
			Target:         r.scenario.rateTarget,
		}},
		{cpuGroup, measure.Figure{
			Unit:   "us",
			Value:  each,
			Target: r.scenario.cpuTarget,
			Most:   float64(r.scenario.cpuLimit.Microseconds()),
		}},
		{memoryGroup, measure.Figure{Unit: "MiB", Value: memory / (1 << 20)}},
		{clientGroup, measure.Figure{
			Unit:  "%",
			Value: 100 * client / after.at.Sub(before.at).Seconds() / float64(runtime.NumCPU()),
		}},
	} {
		f.Name = r.scenario.title
		r.report.Add(f.group, r.target.subject, f.Figure)
	}
	if r.scenario.rate > 0 {
		r.logProgress("  sent later than due: p50 %.0f us, p99 %.0f us", result.Late.Quantile(0.5),
			result.Late.Quantile(0.99))
		r.addLatencies(&result.Latencies, r.scenario.rate)
		r.addMethodLatencies(result.MethodLatencies)
	}
	return result.Rate, <-profiled
}

// measurePaced measures latencies at a fixed rate.
func (r *session) measurePaced(rate float64) error {
	if err := r.Prepare(r.openTime, rate); err != nil {
		return err
	}
	if r.target.subject != archived {
		return r.runPaced(rate)
	}
	ctx, cancel := context.WithCancel(context.Background())
	watched := r.target.watchLag(ctx)
	err := r.runPaced(rate)
	cancel()
	lag := <-watched
	if err := errors.Join(err, lag.err); err != nil {
		return err
	}
	r.logProgress("  %s at %.0f/s: its backup was %.1f s behind at most", r.target.subject, rate, lag.seconds)
	r.report.Add(lagGroup, archived,
		measure.Figure{Name: r.scenario.title, Unit: "s", Value: lag.seconds, Most: maxLag})
	return nil
}

func (r *session) runPaced(rate float64) error {
	result, err := r.Run(r.openTime, rate)
	if err != nil {
		return err
	}
	r.addLatencies(&result.Latencies, rate)
	return nil
}

// addLatencies adds the latencies of requests that were due at a rate to the report.
func (r *session) addLatencies(l *measure.Histogram, rate float64) {
	r.logProgress("  %s at %.0f/s: p50 %.0f us, p99 %.0f us", r.target.subject, rate, l.Quantile(0.5), l.Quantile(0.99))
	for _, f := range []struct {
		group               string
		share, target, most float64
	}{
		{p50Group, 0.5, 0, 0},
		{p99Group, 0.99, cmp.Or(r.scenario.p99Target, 1), float64(r.scenario.p99Limit.Microseconds())},
		{p999Group, 0.999, 0, 0},
	} {
		r.report.Add(f.group, r.target.subject,
			measure.Figure{
				Name:   r.scenario.title,
				Unit:   "us",
				Value:  l.Quantile(f.share),
				Target: f.target,
				Most:   f.most,
			})
	}
}

// addMethodLatencies adds the latencies of each method to the report, if there are several.
func (r *session) addMethodLatencies(all map[*load.Method]*measure.Histogram) {
	if len(all) < 2 {
		return
	}
	for _, method := range []*load.Method{methodPut, methodRange} {
		r.report.Add(r.scenario.title, r.target.subject,
			measure.Figure{
				Name:   "p99 of " + path.Base(method.Path),
				Unit:   "us",
				Value:  all[method].Quantile(0.99),
				Target: 1,
			})
	}
}
