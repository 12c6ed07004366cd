package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
)

// burstServers are the servers of the burst, which leaves them unfit for other scenarios.
var burstServers = serverKind{members: 3, kubernetes: true, alone: true}

const (
	// burstInFlight is the most updates in flight. Further ones are dropped, as kube-apiserver
	// rejects them.
	burstInFlight = 3000
	// burstCompactionInterval is the time between two compactions of a burst.
	burstCompactionInterval = 5 * time.Second
	// probeRate is the number of gets a second beside a burst, and that of renewals.
	probeRate = 50
	// probeLimit is the timeout of gets, renewals and compactions. It exceeds that of the servers.
	probeLimit = 10 * time.Second
	// slowReadRate is the bytes a second that a slow client reads, about 30 events of pods.
	slowReadRate = 500_000
)

// The figures that only the burst has.
const (
	burstWrites     = "writes"
	failedWrites    = "failed writes"
	failedProbes    = "failed gets, renewals and compactions"
	canceledWatches = "canceled watches of prompt readers"
	pollP99         = "p99 of a serializable get"
	getP99          = "p99 of a linearizable get"
	renewalP99      = "p99 of a lease's renewal"
)

// burstResult has what the clients of a burst have seen, except the watchers.
type burstResult struct {
	writes         float64 // successful ones a second
	gets, renewals load.Result
	failedProbes   atomic.Int64
}

// measureBurst offers more updates than the servers can handle, and adds the figures to the
// report. Failed requests and canceled watches are figures, not errors.
func (b *bench) measureBurst(ctx context.Context, round int, s *scenario, c *controlPlane) error {
	t := c.target
	ctx, cancel := context.WithCancel(ctx)
	var slow sync.WaitGroup
	defer slow.Wait()
	defer cancel()

	if err := c.connectBurst(ctx); err != nil {
		return err
	}
	watchers, err := startObserver(ctx, t, c.objects.revision)
	if err != nil {
		return err
	}
	defer watchers.kill()
	for i := range b.slowReaders {
		slow.Go(func() {
			if err := t.readSlowly(ctx, i%len(t.servers)); ctx.Err() == nil {
				b.logProgress("  %s: a slow reader has lost its stream: %v", t.subject, err)
			}
		})
	}

	if err := t.resetPeakMemory(); err != nil {
		return err
	}
	profiled := b.startProfile(ctx, s, round, t, b.trafficTime)
	before, err := t.cpuUsed()
	if err != nil {
		return err
	}
	var r *burstResult
	controlled, err := c.control.runBeside(b.trafficTime, func() (err error) {
		r, err = c.runBurst(ctx, b.trafficTime, b.burstRate)
		return err
	})
	if err != nil {
		return err
	}
	after, err := t.cpuUsed()
	if err != nil {
		return err
	}
	seen, err := watchers.finish(watchRevisions{c.objects.pods.newestRevision(), c.objects.leases.newestRevision()})
	if err != nil {
		return err
	}
	peak, err := t.peakMemory()
	if err != nil {
		return err
	}

	b.addFigures(s.title, t.subject,
		measure.Figure{Name: burstWrites, Unit: "/s", HigherIsBetter: true, Value: r.writes},
		measure.Figure{Name: failedWrites, Value: float64(c.objects.failures)},
		measure.Figure{Name: eventP50, Unit: "ms", Value: seen.P50},
		measure.Figure{Name: eventP99, Unit: "ms", Value: seen.P99, Target: 3},
		measure.Figure{Name: canceledWatches, Value: float64(seen.Canceled)},
		measure.Figure{Name: peakMemory, Unit: "MiB", Value: peak / (1 << 20), Target: 1},
		measure.Figure{Name: pollP99, Unit: "ms", Value: seen.PollP99},
		milliseconds(getP99, &r.gets.Latencies, 0.99),
		milliseconds(renewalP99, &r.renewals.Latencies, 0.99),
		measure.Figure{Name: failedProbes, Value: float64(r.failedProbes.Load())},
		controlled, stolenTime(before, after))
	return profiled()
}

// connectBurst replaces the clients and their watches by the writers of a burst.
func (c *controlPlane) connectBurst(ctx context.Context) error {
	inFlight := min(burstInFlight, len(c.objects.pods.all))
	config := c.configureClients(inFlight/len(c.target.servers), c.objects.nextUpdate)
	config.Sheds, config.Refusable = true, nil
	for _, writers := range config.Callers {
		for i, w := range writers {
			writers[i] = burstWriter{w.(*objectWriter)}
		}
	}
	return c.replaceClients(ctx, config)
}

// runBurst offers updates at a rate. Meanwhile it compacts, reads a key and renews a lease.
func (c *controlPlane) runBurst(ctx context.Context, long time.Duration, rate float64) (*burstResult, error) {
	lease, err := c.client.Grant(ctx, leaseTTL)
	if err != nil {
		return nil, fmt.Errorf("grant a lease: %w", err)
	}
	r := &burstResult{}
	get := r.tolerate(func(ctx context.Context) error {
		_, err := c.client.Get(ctx, string(objects.LeaseKey(0)))
		return err
	})
	renew := r.tolerate(func(ctx context.Context) error {
		_, err := c.client.KeepAliveOnce(ctx, lease.ID)
		return err
	})

	// Like kube-apiserver, it keeps the history of one interval, wherever the watches are.
	next, _ := c.objects.progress()
	compact := r.tolerate(func(ctx context.Context) error {
		revision := next
		next, _ = c.objects.progress()
		return c.compactTo(ctx, revision)
	})
	compactions := chore{burstCompactionInterval, burstCompactionInterval,
		func(time.Time) error { return compact(ctx) }}

	var running sync.WaitGroup
	var failures [4]error
	began := time.Now()
	running.Go(func() { r.gets, failures[0] = runProbe(ctx, long, get) })
	running.Go(func() { r.renewals, failures[1] = runProbe(ctx, long, renew) })
	running.Go(func() { failures[2] = compactions.repeat(ctx, began, long) })
	running.Go(func() { _, failures[3] = c.updates.Run(long, rate) })
	sleep(ctx, long)
	_, updates := c.objects.progress()
	r.writes = float64(updates) / time.Since(began).Seconds()
	running.Wait()
	return r, errors.Join(failures[:]...)
}

// tolerate returns a call with a timeout, which counts its errors instead of returning them.
func (r *burstResult) tolerate(call func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, probeLimit)
		defer cancel()
		if call(ctx) != nil {
			r.failedProbes.Add(1)
		}
		return nil
	}
}

// runProbe makes a call at probeRate. No call waits for an earlier one.
func runProbe(ctx context.Context, long time.Duration, call func(context.Context) error) (load.Result, error) {
	calls := make([]func(context.Context) error, probeRate*probeLimit/time.Second)
	for i := range calls {
		calls[i] = call
	}
	return load.NewPool(ctx, calls...).Run(long, probeRate)
}

// sleep waits for some time, or until ctx ends.
func sleep(ctx context.Context, long time.Duration) {
	select {
	case <-time.After(long):
	case <-ctx.Done():
	}
}

// burstWriter is an objectWriter whose transactions may fail.
type burstWriter struct{ *objectWriter }

// RecordFailure implements load.Tolerant.
func (w burstWriter) RecordFailure() {
	w.inventory.recordFailure(w.object, w.object.revision)
	w.object = nil
}

// CheckResponse accepts a conflict, because an update that has timed out may have been applied.
func (w burstWriter) CheckResponse(answer []byte) error {
	if succeeded, ok := findField(answer, 2); ok && succeeded.value != 0 {
		return w.objectWriter.CheckResponse(answer)
	}
	var txn pb.TxnResponse
	if err := proto.Unmarshal(answer, &txn); err != nil {
		return err
	}
	if len(txn.Responses) != 1 || len(txn.Responses[0].GetResponseRange().GetKvs()) != 1 {
		return fmt.Errorf("the key %q is missing", w.object.key)
	}
	w.inventory.recordFailure(w.object, txn.Responses[0].GetResponseRange().Kvs[0].ModRevision)
	w.object = nil
	return nil
}

// readSlowly watches the pods at a member, and reads at slowReadRate until ctx ends. It replaces a
// canceled watch by one at the current revision.
func (t *target) readSlowly(ctx context.Context, member int) (err error) {
	const window = 64 << 10 // gRPC would otherwise buffer up to 16 MiB
	conn, err := grpc.NewClient("passthrough:///"+t.tlsAddresses[member],
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: t.certificate.Roots})),
		grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	stream, err := pb.NewWatchClient(conn).Watch(ctx, grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return err
	}

	for {
		if err := stream.Send(newWatchRequest(objects.PodPrefix, 0, 0)); err != nil {
			return err
		}
		for canceled := false; !canceled; {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			canceled = response.Canceled
			sleep(ctx, time.Duration(proto.Size(response))*time.Second/slowReadRate)
		}
	}
}
