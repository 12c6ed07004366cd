package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// bench is a run of the benchmark.
type bench struct {
	options
	programs    server.Programs
	self        string // this program
	certificate *server.Certificate
	began       time.Time
	report      *measure.Report
	failures    []error // of scenarios and rounds that the run has left out
}

func newBench(o options) *bench {
	b := &bench{options: o, began: time.Now(), programs: server.Programs{Dolmen: o.dolmen, Etcd: o.etcd}}
	b.report = measure.NewReport("requests", b.began, o.rounds, o.subjects...)
	b.report.Command, b.report.Conditions, b.report.Columns = reproduceCommand(os.Args[1:]),
		o.describeConditions(), reportColumns
	return b
}

// logProgress writes a progress line to standard error.
func (b *bench) logProgress(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "%4.0fs  %s\n", time.Since(b.began).Seconds(), fmt.Sprintf(format, args...))
}

func (b *bench) run(ctx context.Context) error {
	if err := b.report.WatchIdle(); err != nil {
		b.logProgress("bench/REPORT.md will not take these figures: %v", err)
	}
	if b.address == "" {
		b.logProgress("build the servers")
		if err := b.programs.Build(ctx, ""); err != nil {
			return err
		}
		var err error
		if b.self, err = os.Executable(); err != nil {
			return err
		}
		if b.certificate, err = server.NewCertificate(filepath.Join(b.dir, "certificate")); err != nil {
			return err
		}
	}
	for round := range b.rounds {
		for _, kind := range []serverKind{
			kubernetesServers,
			uncompactedServers,
			burstServers,
			ordinaryServers,
			{onTmpfs: true},
			{},
			{audit: "drop"},
			{audit: "block"},
			{alone: true},
			emptyServers,
			smallHeapServers,
			largeHeapServers,
			{members: 3, alone: true},
			pacedServers,
			{members: 3},
			{onSlowDisk: true},
		} {
			chosen := slices.DeleteFunc(scenarios(), func(s scenario) bool {
				return s.servers != kind || !slices.Contains(b.scenarios, s.name) ||
					b.goals != nil && s.goal.rounds > 0 && round >= s.goal.rounds
			})
			if len(chosen) > 0 && ctx.Err() == nil {
				b.recordOutcome(b.runRound(ctx, round, kind, chosen))
			}
		}
	}
	b.setTargets()
	b.recordOutcome(context.Cause(ctx))
	return errors.Join(b.failures...)
}

// recordOutcome saves the figures so far, and keeps an error for the end of the run. So one failure
// does not lose the other scenarios.
func (b *bench) recordOutcome(err error) {
	if b.json != "" {
		err = errors.Join(err, b.report.WriteFile(b.json))
	}
	if err != nil {
		b.logProgress("failed: %v", err)
		b.failures = append(b.failures, err)
	}
}

// runRound measures scenarios on newly started servers.
func (b *bench) runRound(ctx context.Context, round int, kind serverKind, chosen []scenario) (err error) {
	if kind.kubernetes {
		b.runKubernetes(ctx, round, chosen)
		return nil
	}

	var targets []*target
	defer func() {
		for _, t := range targets {
			err = errors.Join(err, t.killServers())
		}
	}()
	for _, subject := range b.selectSubjects(round, chosen) {
		t := &target{
			dataset:     b.dataset,
			subject:     subject,
			addresses:   []string{b.address},
			certificate: b.certificate,
			created:     map[space]int{},
		}
		t.keys *= max(kind.keyFactor, 1)
		if kind.empty {
			t.keys = 0
		}
		b.logProgress("round %d of %d: start %s with %d keys", round+1, b.rounds, subject, t.keys)
		if kind.onTmpfs {
			t.parent = b.tmpfs
		}
		targets = append(targets, t)
		if err := b.startServers(ctx, t, kind); err != nil {
			return fmt.Errorf("%s: %w", subject, err)
		}
		if subject != goals.Null {
			err = t.makeKeys(ctx, pods, t.keys)
		}
		if err := errors.Join(err, t.pause()); err != nil {
			return fmt.Errorf("%s: %w", subject, err)
		}
	}
	for _, s := range chosen {
		b.logProgress("round %d of %d: %s", round+1, b.rounds, s.title)
		measured := slices.DeleteFunc(slices.Clone(targets), func(t *target) bool { return !b.measures(&s, t.subject) })
		err := b.measureScenario(ctx, round, &s, measured)
		if err != nil {
			err = fmt.Errorf("%s: %w", s.name, err)
		}
		if b.recordOutcome(err); ctx.Err() != nil {
			break
		}
	}
	return nil
}

// measures reports whether the run measures a subject in a scenario.
func (o *options) measures(s *scenario, subject string) bool {
	if o.goals != nil {
		return slices.Contains(s.goal.subjects, subject)
	}
	return subject != goals.Null || s.rate > 0 && !s.tls
}

// selectSubjects returns the subjects that any of the scenarios measures, in the order of a round.
func (o *options) selectSubjects(round int, chosen []scenario) []string {
	subjects := slices.DeleteFunc(slices.Clone(o.subjects), func(subject string) bool {
		return !slices.ContainsFunc(chosen, func(s scenario) bool { return o.measures(&s, subject) })
	})
	if len(subjects) == 0 {
		return nil
	}
	return subjectOrder(subjects, round)
}

// subjectOrder returns the subjects in the order in which a round starts and measures them. Two
// subjects have both orders equally often in an even number of rounds, and three have all six in
// six rounds.
func subjectOrder(subjects []string, round int) []string {
	n := round / 2 % len(subjects)
	order := slices.Concat(subjects[n:], subjects[:n])
	if round%2 == 1 {
		slices.Reverse(order)
	}
	return order
}

// serverCommand returns the program of a target and its flags, except those for addresses.
func (b *bench) serverCommand(t *target, kind serverKind) (binary string, args []string) {
	if t.subject == goals.Null {
		return b.self, []string{fmt.Sprint(nullFlag, "=", b.valueSize)}
	}
	args = slices.Concat(strings.Fields(serverFlags), strings.Fields(kind.flag), strings.Fields(b.args))
	if b.profile != "" {
		args = append(args, "--enable-pprof")
	}
	if t.subject == measure.Reference {
		return b.programs.Etcd, args
	}
	args = append(args, strings.Fields(b.serverArgs)...)
	if kind.audit != "" {
		args = append(args, "--audit-level=write", "--audit-policy="+kind.audit,
			"--audit-log="+filepath.Join(t.dir, "audit.log"))
	}
	switch t.subject {
	case measure.Before:
		return b.before, args
	case goals.OnMemory:
		return b.programs.Dolmen, append(args, "--storage-engine=memory")
	case goals.OnRocksDB:
		return b.rocksdb, append(args, "--storage-engine=rocksdb")
	case archived:
		return b.programs.Dolmen, append(args, "--backup-to="+filepath.Join(t.dir, "backup"))
	}
	return b.programs.Dolmen, args
}

// startServers starts the servers of a target, unless the flag -address names a running one.
func (b *bench) startServers(ctx context.Context, t *target, kind serverKind) (err error) {
	if b.address == "" {
		if t.dir, err = os.MkdirTemp(cmp.Or(t.parent, b.dir), t.subject+"-"); err != nil {
			return err
		}
		binary, args := b.serverCommand(t, kind)
		if t.servers, err = server.NewCluster(max(kind.members, 1), binary, t.dir, args...); err != nil {
			return err
		}
		if kind.onSlowDisk {
			if err := t.useSlowDisk(); err != nil {
				return err
			}
		}
		t.addresses = nil
		var all sync.WaitGroup
		failures := make([]error, len(t.servers))
		for i, s := range t.servers {
			t.addresses, t.tlsAddresses = append(t.addresses, s.Address()), append(t.tlsAddresses, s.TLSAddress())
			s.Certificate, s.PeerTLS = b.certificate, kind.kubernetes
			if t.subject == goals.Uncollected {
				s.Launcher = append([]string{"env", "GOGC=off"}, s.Launcher...)
			}
			all.Go(func() { _, failures[i] = s.Start(ctx) })
		}
		all.Wait()
		if err := errors.Join(failures...); err != nil {
			return err
		}
	}
	return nil
}

// serverFlags are the flags of all servers. The quota is large enough for all writes of a run.
const serverFlags = "--quota-backend-bytes=8589934592"

// measureScenario runs a scenario on all targets: first a closed loop on each, then requests at a
// rate derived from the baseline's result. A scenario with a rate of its own has a single run, at
// that rate.
func (b *bench) measureScenario(ctx context.Context, round int, s *scenario, targets []*target) (err error) {
	var all []*session
	defer func() {
		for _, r := range all {
			err = errors.Join(err, r.withTarget(r.Close))
		}
	}()
	rate := b.rate
	for _, t := range targets {
		if t.disk != nil {
			t.disk.SetDelay(s.syncTime)
		}
		r := &session{bench: b, scenario: s, target: t}
		if err := r.withTarget(func() error { return r.connectLoad(ctx) }); err != nil {
			return fmt.Errorf("%s: %w", t.subject, err)
		}
		all = append(all, r)
		var answered float64
		if err := r.withTarget(func() (err error) {
			if s.servers.alone {
				return r.measureMemory()
			}
			if s.servers.keyFactor > 0 {
				return r.measureHeap(ctx)
			}
			answered, err = r.measureCost(ctx, round)
			return err
		}); err != nil {
			return fmt.Errorf("%s: %w", t.subject, err)
		}
		if t.subject == b.baseline() && b.rate == 0 {
			rate = latencyRateShare * answered
		}
	}
	rate = cmp.Or(s.latencyRate, rate)
	for _, r := range all {
		if rate == 0 || b.openTime == 0 || s.rate > 0 || s.servers.alone {
			break
		}
		if err := r.withTarget(func() error { return r.measurePaced(rate) }); err != nil {
			return fmt.Errorf("%s: %w", r.target.subject, err)
		}
	}
	return nil
}

// baseline returns the subject whose requests per second determine the rate for latencies: etcd, or
// else the earlier build.
func (b *bench) baseline() string {
	if slices.Contains(b.subjects, measure.Reference) {
		return measure.Reference
	}
	return measure.Before
}
