package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
)

// The traffic of a real control plane with 30 nodes.
const (
	ordinaryNodes      = 30
	ordinaryAPIServers = 2
	ordinaryStreams    = 114 // of all API servers, with one watch each
	ordinaryUpdates    = 5   // a second
	ordinaryReads      = 4   // a second
)

// ordinaryCallers is the most updates in flight at a member, and the most reads.
const ordinaryCallers = 8

// ordinaryServers are the servers of that control plane.
var ordinaryServers = serverKind{
	members: 3, kubernetes: true, pods: ordinaryNodes * podsPerNode, flag: "--watch-progress-notify-interval=5s",
}

// The figures that only the ordinary cluster has.
const (
	finalMemory = "memory of a member at the end"
	getP50      = "p50 of a linearizable get"
)

// measureOrdinary measures the cost of a cluster that is idle most of the time.
func (b *bench) measureOrdinary(ctx context.Context, round int, s *scenario, c *controlPlane) error {
	return c.withOrdinaryClients(ctx, func(reads *load.Load) error {
		sleep(ctx, b.warm)
		return b.measureUpkeep(ctx, round, s, c.target, func() error {
			_, _, err := c.runOrdinary(ctx, reads, b.trafficTime, ordinaryUpdates)
			return err
		})
	})
}

// measureIdle measures the cost of the same cluster without any client.
func (b *bench) measureIdle(ctx context.Context, round int, s *scenario, c *controlPlane) error {
	if err := c.close(); err != nil {
		return err
	}
	sleep(ctx, b.restTime)
	return b.measureUpkeep(ctx, round, s, c.target, func() error {
		sleep(ctx, b.trafficTime)
		return context.Cause(ctx)
	})
}

// measureUpkeep measures the CPU time and the wake-ups during run, and the memory after it.
func (b *bench) measureUpkeep(ctx context.Context, round int, s *scenario, t *target, run func() error) error {
	profiled := b.startProfile(ctx, s, round, t, b.trafficTime)
	threads := readKernelThreads()
	before, err := t.cpuUsed()
	if err != nil {
		return err
	}
	woken := t.wakeUps()
	if err := run(); err != nil {
		return err
	}
	after, err := t.cpuUsed()
	if err != nil {
		return err
	}
	kernel := readKernelThreads().Since(threads)
	anon, file, err := t.memberMemory()
	if err != nil {
		return err
	}

	seconds := after.at.Sub(before.at).Seconds()
	cpu := (after.server - before.server).Seconds()
	b.addFigures(s.title, t.subject,
		measure.Figure{Name: goals.ClusterTotalCPU, Unit: "ms", Value: 1000 * (cpu + kernel.Seconds()) / seconds},
		measure.Figure{Name: goals.ClusterCPU, Unit: "ms", Value: 1000 * cpu / seconds},
		measure.Figure{Name: goals.WakeUps, Unit: "/s", Value: (t.wakeUps() - woken) / seconds},
		measure.Figure{Name: finalMemory, Unit: "MiB", Value: anon + file},
		measure.Figure{Name: goals.Anonymous, Unit: "MiB", Value: anon},
		measure.Figure{Name: goals.FilePages, Unit: "MiB", Value: file})
	return profiled()
}

// measureOrdinaryLatency measures the latencies of the ordinary cluster. It raises the rate,
// because a p99 needs 1,000 requests. Most of them still find the cluster idle.
func (b *bench) measureOrdinaryLatency(ctx context.Context, round int, s *scenario, c *controlPlane) error {
	return c.withOrdinaryClients(ctx, func(reads *load.Load) error {
		t, long := c.target, b.ordinaryTime
		if _, _, err := c.runOrdinary(ctx, reads, b.warm, b.ordinaryRate); err != nil {
			return err
		}

		profiled := b.startProfile(ctx, s, round, t, long)
		before, err := t.cpuUsed()
		if err != nil {
			return err
		}
		var updates, gets load.Result
		controlled, err := c.control.runBeside(long, func() (err error) {
			updates, gets, err = c.runOrdinary(ctx, reads, long, b.ordinaryRate)
			return err
		})
		if err != nil {
			return err
		}
		after, err := t.cpuUsed()
		if err != nil {
			return err
		}

		b.addFigures(s.title, t.subject, milliseconds(updateP50, &updates.Latencies, 0.5),
			milliseconds(updateP99, &updates.Latencies, 0.99), milliseconds(getP50, &gets.Latencies, 0.5), controlled)
		b.addFigures(s.title, t.subject, describeRun(&updates, long, before, after)...)
		return profiled()
	})
}

// withOrdinaryClients connects the clients of the ordinary cluster, and calls do with its readers.
func (c *controlPlane) withOrdinaryClients(ctx context.Context, do func(reads *load.Load) error) (err error) {
	if err := c.replaceClients(ctx, c.configureClients(ordinaryCallers, c.objects.nextUpdate)); err != nil {
		return err
	}
	watches, err := c.watchResources(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, context.Cause(watches.Context()), watches.Close()) }()
	reads, err := c.target.dialLeaseReaders(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, reads.Close()) }()
	return do(reads)
}

// runOrdinary makes updates at a rate, and gets in proportion.
func (c *controlPlane) runOrdinary(
	ctx context.Context, reads *load.Load, long time.Duration, rate float64,
) (updates, gets load.Result, err error) {
	var running sync.WaitGroup
	var updateErr, getErr error
	running.Go(func() { updates, updateErr = c.updates.Run(long, rate) })
	running.Go(func() { gets, getErr = reads.Run(long, rate*ordinaryReads/ordinaryUpdates) })
	sleep(ctx, long) // a run ends with its last response
	running.Wait()
	return updates, gets, errors.Join(updateErr, getErr)
}

// watchResources opens the watch streams, each on its own connection. Each API server watches the
// pods, the leases, and resources that do not change.
func (c *controlPlane) watchResources(ctx context.Context) (*load.Load, error) {
	l, err := load.Dial(ctx, load.Config{
		Addresses: c.target.tlsAddresses, Roots: c.target.certificate.Roots,
		Callers: make([][]load.Caller, ordinaryStreams),
	})
	if err != nil {
		return nil, err
	}
	for i := range ordinaryStreams {
		resource := i / ordinaryAPIServers
		prefix := fmt.Sprintf("/registry/resource-%d/", resource)
		if resource < len(watchedPrefixes) {
			prefix = watchedPrefixes[resource]
		}
		stream := l.NewStream(i, methodWatch, new(watchCache).receive)
		stream.Send(appendMessage(nil, newWatchRequest(prefix, 1, c.objects.revision+1)))
	}
	return l, nil
}

// dialLeaseReaders connects independent readers to each member.
func (t *target) dialLeaseReaders(ctx context.Context) (*load.Load, error) {
	config := load.Config{Addresses: t.tlsAddresses, Roots: t.certificate.Roots, Independent: true, Seed: 1}
	for range t.servers {
		readers := make([]load.Caller, ordinaryCallers)
		for i := range readers {
			readers[i] = &leaseReader{}
		}
		config.Callers = append(config.Callers, readers)
	}
	return load.Dial(ctx, config)
}

// leaseReader gets the leases of the nodes in turn.
type leaseReader struct{ node int }

func (r *leaseReader) NextRequest(b []byte) (*load.Method, []byte) {
	r.node = (r.node + 1) % ordinaryNodes
	return methodRange, appendMessage(b, &pb.RangeRequest{Key: objects.LeaseKey(r.node)})
}

func (r *leaseReader) CheckResponse(answer []byte) error {
	if _, ok := findField(answer, 2); !ok {
		return fmt.Errorf("the key %q is missing", objects.LeaseKey(r.node))
	}
	return nil
}
