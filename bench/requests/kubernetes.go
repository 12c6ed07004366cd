package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// traffic describes a scenario with the traffic of Kubernetes. Three members have TLS, also between
// them. Each has one client, which updates objects and watches all of them.
type traffic struct {
	// rate is the number of updates a second.
	rate float64
	// compacts is set if a compaction runs every compactionInterval.
	compacts bool
	// steady is set if the run is long, and has steadyCompactions compactions.
	steady bool
	// reads is set if the clients also list pods and request progress.
	reads bool
}

// kubernetesServers are the servers that most scenarios with traffic share.
var kubernetesServers = serverKind{members: 3, kubernetes: true}

// uncompactedServers never see a compaction, after which etcd's whole file would stay resident.
var uncompactedServers = serverKind{members: 3, kubernetes: true, uncompacted: true}

func kubernetesScenarios() []scenario {
	all := []scenario{
		{
			name: "kubernetes-500", title: goals.Kubernetes500, traffic: traffic{rate: 500, compacts: true},
			goal: goalRun{subjects: withBefore, rounds: 3},
		},
		{
			name: "kubernetes-1500", title: "Kubernetes, 1,500 updates a second",
			traffic: traffic{rate: 1500, compacts: true},
		},
		{
			name: "kubernetes-uncompacted", title: goals.Uncompacted, traffic: traffic{rate: 500},
			servers: uncompactedServers, goal: goalRun{subjects: againstEtcd, rounds: 3},
		},
		{
			name: "kubernetes-reads", title: "Kubernetes, 500 updates a second, lists and progress requests",
			traffic: traffic{rate: 500, compacts: true, reads: true},
		},
		{
			name: "kubernetes-steady", title: "Kubernetes, 500 updates a second, steady state",
			traffic: traffic{rate: 500, steady: true},
		},
		{name: "waiting", title: "waiting clients", measure: (*bench).measureWaiting},
		{
			name: "waiting-500", title: "waiting clients beside 500 updates a second",
			traffic: traffic{rate: 500}, measure: (*bench).measureWaiting,
		},
		{
			name: "waiting-1500", title: "waiting clients beside 1,500 updates a second",
			traffic: traffic{rate: 1500}, measure: (*bench).measureWaiting,
		},
		// It comes last on its servers, because it overloads them.
		{name: "kubernetes-ladder", title: "Kubernetes, rising rates", measure: (*bench).climbLadder},
		{name: "kubernetes-burst", title: "Kubernetes, a burst", servers: burstServers, measure: (*bench).measureBurst},
		{
			name: "kubernetes-ordinary", title: goals.Ordinary, goal: goalRun{subjects: withBackup, rounds: 3},
			servers: ordinaryServers, measure: (*bench).measureOrdinary,
		},
		{
			name: "kubernetes-latency", title: goals.OrdinaryLatency, goal: goalRun{subjects: withBackup},
			servers: ordinaryServers, measure: (*bench).measureOrdinaryLatency,
		},
		// It comes last on its servers, because it closes their clients.
		{
			name: "kubernetes-idle", title: goals.Idle, goal: goalRun{subjects: againstEtcd, rounds: 1},
			servers: ordinaryServers, measure: (*bench).measureIdle, optional: true,
		},
	}
	for i := range all {
		s := &all[i]
		s.servers = cmp.Or(s.servers, kubernetesServers)
		if s.measure == nil {
			s.measure = (*bench).measureTraffic
		}
	}
	return all
}

// The figures of a scenario with traffic. Its title is their group.
const (
	updateCPU    = goals.UpdateCPU
	updateP50    = goals.UpdateP50
	updateP99    = goals.UpdateP99
	eventP50     = goals.EventP50
	eventP99     = goals.EventP99
	progressP99  = "p99 of a progress answer"
	listMedian   = "median of a list"
	peakMemory   = "peak memory of a member"
	generatorCPU = "CPU time of the load generator for an update"
	highestRate  = "highest rate"
)

// ladder has the rates at which latencies are measured, in updates a second.
var ladder = []float64{1000, 2000, 4000, 6000, 8000, 12_000, 16_000}

// givesUp is the p99 from which on a server does not keep up with a rate. It is Kubernetes'
// objective for a whole API call.
const givesUp = time.Second

// runKubernetes measures scenarios with traffic. Each subject has the machine to itself, from its
// start to its end, because a suspended cluster would begin with an election.
// After a failure, the remaining scenarios get new servers.
func (b *bench) runKubernetes(ctx context.Context, round int, chosen []scenario) {
	for _, subject := range b.selectSubjects(round, chosen) {
		left := slices.DeleteFunc(slices.Clone(chosen), func(s scenario) bool { return !b.measures(&s, subject) })
		for len(left) > 0 && ctx.Err() == nil {
			b.logProgress("round %d of %d: start and fill %s", round+1, b.rounds, subject)
			t := &target{subject: subject, certificate: b.certificate}
			done, err := b.measureCluster(ctx, round, t, left)
			if err != nil {
				err = fmt.Errorf("%s: %s: %w", left[done].name, subject, errors.Join(err, t.checkRunning()))
				done++
			}
			b.recordOutcome(errors.Join(err, t.killServers()))
			left = left[done:]
		}
	}
}

// measureCluster starts and fills the servers of a target, and runs the scenarios on them until one
// fails. It returns the number of those that have succeeded.
func (b *bench) measureCluster(ctx context.Context, round int, t *target, chosen []scenario) (done int, err error) {
	kind := chosen[0].servers
	if err := b.startServers(ctx, t, kind); err != nil {
		return 0, err
	}
	c, err := newControlPlane(ctx, t, cmp.Or(kind.pods, b.pods))
	if err != nil {
		return 0, err
	}
	defer func() { b.recordOutcome(c.close()) }()
	if c.control, err = b.startControl(ctx); err != nil {
		return 0, err
	}
	defer func() { b.recordOutcome(c.control.close()) }()
	if err := t.awaitQuiet(ctx, b.trafficTime/2); err != nil {
		return 0, err
	}

	for i, s := range chosen {
		b.logProgress("round %d of %d: %s", round+1, b.rounds, s.title)
		if err := s.measure(b, ctx, round, &s, c); err != nil {
			return i, err
		}
	}
	return len(chosen), nil
}

// measureTraffic runs a scenario with a fixed rate, and adds its figures to the report.
func (b *bench) measureTraffic(ctx context.Context, round int, s *scenario, c *controlPlane) error {
	t, long := c.target, b.trafficTime
	if s.traffic.steady {
		long = b.steadyTime
	}
	if _, err := c.run(ctx, b.warm, traffic{rate: s.traffic.rate}); err != nil {
		return err
	}

	if err := t.resetPeakMemory(); err != nil {
		return err
	}
	profiled := b.startProfile(ctx, s, round, t, long)
	threads := readKernelThreads()
	before, err := t.cpuUsed()
	if err != nil {
		return err
	}
	var result *trafficResult
	controlled, err := c.control.runBeside(long, func() (err error) {
		result, err = c.run(ctx, long, s.traffic)
		return err
	})
	if err != nil {
		return err
	}
	after, err := t.cpuUsed()
	if err != nil {
		return err
	}
	kernel := readKernelThreads().Since(threads)
	peak, err := t.peakMemory()
	if err != nil {
		return err
	}

	updates := float64(result.updates.Latencies.Count())
	if updates == 0 {
		return errors.New("no update was answered")
	}
	members := after.server - before.server
	figures := []measure.Figure{
		{Name: goals.UpdateTotalCPU, Unit: "us", Value: float64((members + kernel).Microseconds()) / updates},
		{Name: updateCPU, Unit: "us", Value: float64(members.Microseconds()) / updates},
		milliseconds(updateP50, &result.updates.Latencies, 0.5),
		milliseconds(updateP99, &result.updates.Latencies, 0.99),
		milliseconds(eventP50, &result.events, 0.5),
		milliseconds(eventP99, &result.events, 0.99),
		{Name: peakMemory, Unit: "MiB", Value: peak / (1 << 20)},
		{Name: generatorCPU, Unit: "us", Value: float64((after.client - before.client).Microseconds()) / updates},
	}
	if s.traffic.reads {
		figures = append(figures, milliseconds(progressP99, &result.progress, 0.99),
			milliseconds(listMedian, &result.lists, 0.5))
	}
	figures = append(append(figures, controlled), describeRun(&result.updates, long, before, after)...)
	b.addFigures(s.title, t.subject, figures...)
	if err := profiled(); err != nil {
		return err
	}

	// Only goals wait for the memory, and these compare it only with etcd's.
	if b.goals == nil || b.settleTime == 0 || t.subject == measure.Before {
		return nil
	}
	return b.measureSettledPeak(ctx, s, c)
}

// measureSettledPeak continues the traffic until settleTime after the fill. Then it measures the
// peak memory for one interval between compactions.
func (b *bench) measureSettledPeak(ctx context.Context, s *scenario, c *controlPlane) error {
	t := c.target
	if left := time.Until(c.filled.Add(b.settleTime)); left > 0 {
		if _, err := c.run(ctx, left, s.traffic); err != nil {
			return err
		}
	}

	if err := t.resetPeakMemory(); err != nil {
		return err
	}
	if _, err := c.run(ctx, min(b.trafficTime, compactionInterval), s.traffic); err != nil {
		return err
	}
	peak, err := t.peakMemory()
	if err != nil {
		return err
	}
	b.addFigures(s.title, t.subject, measure.Figure{Name: b.settledPeakName(), Unit: "MiB", Value: peak / (1 << 20)})
	return nil
}

// settledPeakName returns the name of the figure of measureSettledPeak.
func (o *options) settledPeakName() string {
	return fmt.Sprintf("%s from %g s after the fill", peakMemory, o.settleTime.Seconds())
}

// addFigures logs the figures of a subject, and adds them to a group of the report.
func (b *bench) addFigures(group, subject string, figures ...measure.Figure) {
	for _, f := range figures {
		b.logProgress("  %s: %s: %s %s", subject, f.Name, measure.FormatNumber(f.Value), f.Unit)
		b.report.Add(group, subject, f)
	}
}

// milliseconds returns a quantile of latencies as a figure.
func milliseconds(name string, latencies *measure.Histogram, q float64) measure.Figure {
	return measure.Figure{Name: name, Unit: "ms", Value: latencies.Quantile(q) / 1000}
}

// climbLadder measures the p99 of updates at each rate of the ladder, until the servers give up.
func (b *bench) climbLadder(ctx context.Context, _ int, s *scenario, c *controlPlane) error {
	subject, highest, share := c.target.subject, 0., 0.
	for _, rate := range ladder {
		began, used := time.Now(), measure.SelfCPU()
		result, err := c.run(ctx, b.stepTime, traffic{rate: rate})
		if err != nil {
			if err := errors.Join(ctx.Err(), c.target.checkRunning()); err != nil {
				return err
			}
			b.logProgress("  %s gives up at %.0f/s: %v", subject, rate, err)
			break
		}

		p99 := milliseconds(fmt.Sprintf("p99 at %.0f updates a second", rate), &result.updates.Latencies, 0.99)
		share = 100 * (measure.SelfCPU() - used).Seconds() / time.Since(began).Seconds() / float64(runtime.NumCPU())
		b.logProgress("  %s: %s: %.1f ms; the load generator used %.0f%% of the CPUs", subject, p99.Name, p99.Value, share)
		b.report.Add(s.title, subject, p99)

		// A short step ends before a small excess of requests has become a long queue.
		due := float64(result.updates.Latencies.Count())
		if p99.Value > float64(givesUp.Milliseconds()) || result.answered < keepsUp*due {
			break
		}
		highest = rate
	}
	b.report.Add(s.title, subject, measure.Figure{Name: highestRate, Unit: "/s", HigherIsBetter: true, Value: highest})
	b.report.Add(s.title, subject, measure.Figure{Name: "load generator's share of the CPUs", Unit: "%", Value: share})
	return nil
}

// keepsUp is the share of a step's updates that a server must answer within the step.
const keepsUp = 0.9
