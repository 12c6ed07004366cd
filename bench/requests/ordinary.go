package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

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
	clusterCPU  = "CPU time of all members in a second"
	finalMemory = "memory of a member at the end"
	getP50      = "p50 of a linearizable get"
)

// measureOrdinary measures a cluster that is idle most of the time.
func (b *bench) measureOrdinary(ctx context.Context, round int, s *scenario, c *controlPlane) (err error) {
	t := c.target
	if err := c.replaceClients(ctx, c.configureClients(ordinaryCallers, c.objects.nextUpdate)); err != nil {
		return err
	}
	watches, err := c.watchResources(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, context.Cause(watches.Context()), watches.Close()) }()
	reads, err := t.dialLeaseReaders(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, reads.Close()) }()
	sleep(ctx, b.warm)

	profiled := b.startProfile(ctx, s, round, t, b.trafficTime)
	before, err := t.cpuUsed()
	if err != nil {
		return err
	}
	var running sync.WaitGroup
	var updates, gets load.Result
	var updateErr, getErr error
	running.Go(func() { updates, updateErr = c.updates.Run(b.trafficTime, ordinaryUpdates) })
	running.Go(func() { gets, getErr = reads.Run(b.trafficTime, ordinaryReads) })
	sleep(ctx, b.trafficTime) // a run ends with its last response
	running.Wait()

	// Right after a reset, the peak is the present memory of the largest member.
	after, err := t.cpuUsed()
	if err := errors.Join(err, updateErr, getErr, t.resetPeakMemory()); err != nil {
		return err
	}
	memory, err := t.peakMemory()
	if err != nil {
		return err
	}

	share := (after.server - before.server).Seconds() / after.at.Sub(before.at).Seconds()
	b.addFigures(s.title, t.subject,
		measure.Figure{Name: clusterCPU, Unit: "ms", Value: 1000 * share},
		measure.Figure{Name: finalMemory, Unit: "MiB", Value: memory / (1 << 20)},
		milliseconds(updateP50, &updates.Latencies, 0.5),
		milliseconds(updateP99, &updates.Latencies, 0.99),
		milliseconds(getP50, &gets.Latencies, 0.5))
	return <-profiled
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
	config := load.Config{Addresses: t.tlsAddresses, Roots: t.certificate.Roots, Independent: true}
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
