package main

import (
	"context"
	"errors"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
)

// The servers of the scenarios that measure a garbage collection.
var (
	smallHeapServers = serverKind{keyFactor: 1, flag: "--enable-pprof"}
	largeHeapServers = serverKind{keyFactor: 10, flag: "--enable-pprof"}
)

func newCollectionScenario(name, title string, servers serverKind) scenario {
	return scenario{
		name: name, title: title, servers: servers, caller: newPutter, rate: 1000,
		optional: true, goal: goalRun{subjects: []string{ours, measure.Before}, rounds: 3},
	}
}

// measureHeap overwrites random keys, so that the heap has a past, and measures a collection. Of
// the large heap, it also measures the memory at rest and at the rate of the scenario.
func (s *session) measureHeap(ctx context.Context) error {
	t := s.target
	add := func(name, unit string, value float64) {
		s.addFigures(s.scenario.title, t.subject, measure.Figure{Name: name, Unit: unit, Value: value})
	}
	if err := s.overwriteKeys(ctx); err != nil {
		return err
	}

	if s.scenario.servers == largeHeapServers {
		sleep(ctx, s.restTime/2)
		atRest, _, err := t.residentMemory()
		if err = errors.Join(err, t.resetPeakMemory()); err != nil {
			return err
		}
		_, runErr := s.Run(s.time, s.scenario.rate)
		peak, err := t.peakMemory()
		if err = errors.Join(runErr, err); err != nil {
			return err
		}
		add(goals.MemoryAtRest, "MiB", atRest/(1<<20))
		add(goals.MemoryUnderPuts, "MiB", peak/(1<<20))
	}

	if err := t.awaitQuiet(ctx, s.time); err != nil {
		return err
	}
	cost, err := t.measureCollection(ctx)
	if err == nil {
		add(goals.CollectionCPU, "ms", cost.Seconds()*1000)
	}
	return err
}

// overwriteKeys makes as many puts as the large heap has keys, at full speed.
func (s *session) overwriteKeys(ctx context.Context) error {
	o := s.options
	o.memoryPuts = o.keys * largeHeapServers.keyFactor
	puts, err := startLimited(ctx, &scenario{caller: newPutter}, &o, s.target)
	if err != nil {
		return err
	}
	const limit = 10 * time.Minute
	_, err = puts.Run(limit, 0)
	return errors.Join(err, puts.Close())
}

// measureCollection returns the mean CPU time of a forced collection with its sweep. Only a heap
// profile can force one, so the time of a profile alone is subtracted.
func (t *target) measureCollection(ctx context.Context) (time.Duration, error) {
	const count = 20 // the kernel reports CPU time in steps of 10 ms
	timeProfiles := func(collects bool) (time.Duration, error) {
		began, err := server.ReadCPU(t.servers...)
		for i := 0; i < count && err == nil; i++ {
			err = server.ProfileHeap(ctx, t.addresses[0], collects)
		}
		ended, endedErr := server.ReadCPU(t.servers...)
		return ended - began, errors.Join(err, endedErr)
	}

	with, withErr := timeProfiles(true)
	without, withoutErr := timeProfiles(false)
	return (with - without) / count, errors.Join(withErr, withoutErr)
}
