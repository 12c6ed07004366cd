package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// cycleUpdates is the number of updates between two compactions. They have 5.6 MB.
	cycleUpdates = 2000

	// oldObjects is the number of updates in a cycle that fewOldObjects spreads over all pods.
	oldObjects = 5
)

// activeObjects are so few that each of them changes in nearly every cycle.
var activeObjects = objects.Cluster{Pods: 100, Nodes: 100}

// measureScattered counts what a cycle writes if its updates are spread over a large store.
func measureScattered(ctx context.Context, o options, program string) ([]measure.Figure, error) {
	c := objects.ClusterOfSize(2e9 * o.scale)
	return measureCycles(ctx, o, program, c, c.Update, goals.Scattered)
}

// measureFewOld counts what a cycle writes if it leaves nearly all objects alone.
func measureFewOld(ctx context.Context, o options, program string) ([]measure.Figure, error) {
	c := objects.ClusterOfSize(240e6 * o.scale)
	return measureCycles(ctx, o, program, c, fewOldObjects(c), goals.FewOld)
}

// fewOldObjects returns updates of activeObjects, and in each cycle of oldObjects other pods.
func fewOldObjects(c objects.Cluster) source {
	return func(i int) (key, value []byte) {
		if i%(cycleUpdates/oldObjects) != 0 {
			return activeObjects.Update(i)
		}
		pod := rand.New(rand.NewPCG(uint64(i), 0)).IntN(c.Pods)
		return objects.PodKey(pod), objects.AppendPod(nil, pod, i+1)
	}
}

// measureCycles fills a store, and returns the mean costs of its cycles. The first third of them
// only ages the store. The names of the figures begin with name.
func measureCycles(
	ctx context.Context, o options, program string, c objects.Cluster, update source, name string,
) (_ []measure.Figure, err error) {
	s, err := startStore(ctx, program, o.dir)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	if err := s.fill(ctx, c); err != nil {
		return nil, err
	}
	stalled, err := server.ReadMetric(s.Address(), "dolmen_engine_write_stall_seconds_total")
	if err != nil {
		return nil, err
	}

	// spent[n] is what the member has spent after n cycles.
	var spent []costs
	var peakDisk float64
	for cycle := 0; ; cycle++ {
		now, err := readCosts(s.Pid())
		if err != nil {
			return nil, err
		}
		spent = append(spent, now)
		// A listing of the directory would make the member retain its obsolete files.
		disk, err := server.ReadMetric(s.Address(), "dolmen_engine_live_bytes")
		if err != nil {
			return nil, err
		}
		peakDisk = max(peakDisk, disk)
		logProgress("after %d cycles: %.0f MB written, %.0f MB in the engine", cycle, now.written/1e6, disk/1e6)
		if cycle == o.cycles {
			break
		}
		if err := s.runCycle(ctx, cycleUpdates, update); err != nil {
			return nil, fmt.Errorf("cycle %d: %w", cycle+1, err)
		}
	}

	first, last, cycles := spent[o.cycles/3], spent[o.cycles], float64(o.cycles-o.cycles/3)
	return []measure.Figure{
		{Name: name + goals.CycleWritten, Unit: "MB", Value: (last.written - first.written) / 1e6 / cycles},
		{Name: name + goals.AllWritten, Unit: "MB", Value: (last.written - spent[0].written) / 1e6 / float64(o.cycles)},
		{Name: name + "CPU time of a cycle", Unit: "ms", Value: (last.cpu - first.cpu).Seconds() * 1000 / cycles},
		{Name: name + goals.EngineSpace, Unit: "MB", Value: peakDisk / 1e6},
		{Name: name + "written in the fill", Unit: "MB", Value: spent[0].written / 1e6},
		{Name: name + "CPU time of the fill", Unit: "s", Value: spent[0].cpu.Seconds()},
		{Name: name + "stalls of the engine in the fill", Unit: "s", Value: stalled},
	}, nil
}
