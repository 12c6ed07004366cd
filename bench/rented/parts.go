//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/bench/volume"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// The volumes. The first two have the limits of AWS's gp3 and of Azure's P10.
var (
	gp3      = volume.Limits{IOPS: 3000, MBPerSecond: 125, Latency: time.Millisecond}
	p10      = volume.Limits{IOPS: 500, MBPerSecond: 100, Latency: 3 * time.Millisecond}
	small    = volume.Limits{IOPS: 300, MBPerSecond: 25, Latency: 5 * time.Millisecond}
	troubled = volume.Limits{IOPS: 3000, MBPerSecond: 125, Latency: 200 * time.Millisecond}
)

// The data.
var (
	fewPods  = objects.Cluster{Pods: 2000, Nodes: 200}
	newPods  = objects.Cluster{Pods: 12_000}              // 98 MB
	manyPods = objects.Cluster{Pods: 20_000, Nodes: 2000} // 160 MB
)

var (
	// shortLog makes a member that has missed manyPods need a snapshot.
	shortLog = []string{"--snapshot-count=1000", "--snapshot-catchup-entries=100"}

	// noComparison keeps Dolmen from comparing its data after a start, which etcd does not do.
	noComparison = []string{"--feature-gates=InitialCorruptCheck=false"}
)

// updateRate is the number of Kubernetes' updates a second.
const updateRate = 150

func seconds(name string, d time.Duration) measure.Figure {
	return measure.Figure{Name: name, Unit: "s", Value: d.Seconds()}
}

func megabytes(name string, bytes float64) measure.Figure {
	return measure.Figure{Name: name, Unit: "MB", Value: bytes / 1e6}
}

func quantile(name string, l *measure.Latencies, q float64) measure.Figure {
	return measure.Figure{Name: name, Unit: "ms", Value: l.Quantile(q) / 1000}
}

// putSmall puts a small value outside the keys of Kubernetes.
func (m *member) putSmall(ctx context.Context) error {
	_, err := pb.NewKVClient(m.conn).Put(ctx, &pb.PutRequest{Key: []byte("small"), Value: make([]byte, 100)})
	return err
}

// measureSlowDisk measures at a follower with a troubled volume, beside two members on gp3.
func measureSlowDisk(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	slow := c.members[last]
	err := errors.Join(fill(ctx, fewPods, c.members...), c.setLimits(gp3), slow.volume.SetLimits(troubled))
	if err != nil {
		return nil, err
	}

	var puts measure.Latencies
	for range 21 {
		began := time.Now()
		if err := slow.putSmall(ctx); err != nil {
			return nil, err
		}
		puts.Add(time.Since(began))
	}

	r, err := traffic{data: fewPods, rate: updateRate, long: 10 * time.Second}.run(ctx, c)
	if err != nil {
		return nil, err
	}
	return []measure.Figure{
		quantile(goals.SlowDiskPut, &puts, 0.5), quantile(goals.SlowDiskEvent, &r.events[last], 0.99),
	}, nil
}

// measureSend brings back a member that has missed all data, while the leader has 0.2 cores.
func measureSend(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	away, others := c.members[last], c.members[:last]
	if err := errors.Join(away.Stop(), fillWithFewEntries(ctx, manyPods, others...)); err != nil {
		return nil, err
	}
	if err := others[leader].setQuota(0.2); err != nil {
		return nil, err
	}
	if err := c.restartMembers(ctx, others...); err != nil {
		return nil, err
	}

	figures, err := c.measureReturn(ctx, "send", goals.SendThrottled, 150)
	if err != nil {
		return nil, err
	}
	return figures, away.checkSnapshot()
}

// measureRestart restarts a follower that has all data, while each member has 0.1 cores.
func measureRestart(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	err := fill(ctx, manyPods, c.members...)
	for _, m := range c.members {
		err = errors.Join(err, m.setQuota(0.1))
	}
	if err != nil {
		return nil, err
	}
	if err := errors.Join(c.restartMembers(ctx, c.members...), c.members[last].Stop()); err != nil {
		return nil, err
	}
	return c.measureReturn(ctx, "restart", goals.RestartThrottled, 160)
}

// measureReturn starts the last member, and counts the leader's throttled periods under a name. It
// watches a number of periods, or until the member serves if that is later. Meanwhile the leader
// gets ten puts a second.
func (c *cluster) measureReturn(ctx context.Context, part, name string, periods int) ([]measure.Figure, error) {
	first := c.members[leader]
	before, err := first.quota.readThrottled()
	if err != nil {
		return nil, err
	}

	var took time.Duration
	var startErr error
	watching, stop := context.WithCancel(ctx)
	defer stop()
	started := make(chan struct{})
	go func() {
		defer close(started)
		if took, startErr = c.members[last].Start(watching); startErr == nil {
			deadline.Sleep(watching, time.Duration(periods)*quotaPeriod-took)
		}
		stop()
	}()

	// An interval equal to the quota's period would always meet the same part of it.
	puts, err := measure.MeasurePaced(watching, 97*time.Millisecond, func() error { return first.putSmall(ctx) }, nil)
	stop()
	<-started
	after, readErr := first.quota.readThrottled()
	return []measure.Figure{
		{Name: name, Value: after - before},
		quantile(part+": p99 of a put at the leader", &puts, 0.99),
		seconds(part+": the follower's start", took),
	}, errors.Join(err, startErr, readErr, ctx.Err())
}

// measureSnapshot brings back a member that has missed all data, and counts until it rests again.
func measureSnapshot(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	sender, receiver := c.members[leader], c.members[last]
	err := errors.Join(receiver.Stop(), fillWithFewEntries(ctx, manyPods, c.members[:last]...), c.setLimits(gp3))
	if err != nil {
		return nil, err
	}
	before, err := server.ReadCPU(sender.Server)
	if err != nil {
		return nil, err
	}

	var took time.Duration
	counts, err := receiver.count(func() (err error) {
		if took, err = receiver.Start(ctx); err != nil {
			return err
		}
		receiver.conn.ResetConnectBackoff()
		return settle(ctx, sender, receiver)
	})
	if err != nil {
		return nil, err
	}
	after, err := server.ReadCPU(sender.Server, receiver.Server)
	return []measure.Figure{
		seconds(goals.TransferCPU, after-before),
		megabytes(goals.TransferWritten, counts.WrittenBytes),
		seconds("snapshot: the receiver's start", took),
	}, errors.Join(err, receiver.checkSnapshot())
}

// measureFill includes the member's stop, so that no pod remains only in its memory and its log.
func measureFill(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	m := c.members[0]
	if err := errors.Join(settle(ctx, m), c.setLimits(gp3)); err != nil {
		return nil, err
	}

	var used time.Duration
	counts, err := m.count(func() (err error) {
		used, err = m.MeasureCPU(ctx, func() error { return fill(ctx, newPods, m) })
		return errors.Join(err, m.Stop(), m.volume.Sync())
	})
	return []measure.Figure{
		megabytes(goals.FillWritten, counts.WrittenBytes),
		{Name: "fill: write operations", Value: counts.Writes},
		seconds("fill: CPU time", used),
	}, err
}

// measureReboot starts a member on p10 with an empty page cache, and lists all pods.
func measureReboot(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	m := c.members[0]
	if err := errors.Join(fill(ctx, manyPods, m), m.Stop(), m.volume.Remount(), c.setLimits(p10)); err != nil {
		return nil, err
	}

	var start time.Duration
	began := time.Now()
	counts, err := m.count(func() (err error) {
		if start, err = m.Start(ctx); err != nil {
			return err
		}
		m.conn.ResetConnectBackoff()
		return m.listPods(ctx, manyPods.Pods)
	})
	return []measure.Figure{
		seconds(goals.ColdList, time.Since(began)),
		seconds("reboot: start", start),
		{Name: "reboot: read operations", Value: counts.Reads},
		megabytes("reboot: read", counts.ReadBytes),
	}, err
}

// listPods reads all pods in pages of 500, as kube-apiserver does, and checks their number.
func (m *member) listPods(ctx context.Context, want int) error {
	page := &pb.RangeRequest{
		Key: []byte(objects.PodPrefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(objects.PodPrefix)), Limit: 500,
	}
	for got := 0; ; {
		res, err := pb.NewKVClient(m.conn).Range(ctx, page, grpc.WaitForReady(true))
		if err != nil {
			return fmt.Errorf("list the pods: %w", err)
		}
		got += len(res.Kvs)
		if !res.More && got != want {
			return fmt.Errorf("the list has %d of %d pods", got, want)
		}
		if !res.More {
			return nil
		}
		page.Key, page.Revision = append(res.Kvs[len(res.Kvs)-1].Key, 0), res.Header.Revision
	}
}

func measureTraffic(ctx context.Context, c *cluster) ([]measure.Figure, error) {
	if err := errors.Join(fill(ctx, manyPods, c.members...), c.setLimits(small)); err != nil {
		return nil, err
	}
	return c.measureUpdates(ctx, "traffic", updateRate)
}

// trafficTime suffices for several compactions, and for flushes of Dolmen's engine.
const trafficTime = 45 * time.Second

// measureUpdates returns the latencies of updates of manyPods, and the load of the leader's volume.
func (c *cluster) measureUpdates(ctx context.Context, part string, rate float64) ([]measure.Figure, error) {
	var r *trafficRun
	counts, err := c.members[leader].count(func() (err error) {
		r, err = traffic{data: manyPods, rate: rate, long: trafficTime}.run(ctx, c)
		return err
	})
	if err != nil {
		return nil, err
	}
	long := trafficTime.Seconds()
	return []measure.Figure{
		quantile(part+": "+goals.UpdateP99, &r.updates, 0.99),
		quantile(part+": "+goals.UpdateP50, &r.updates, 0.5),
		{Name: part + ": the leader's operations", Unit: "/s", Value: (counts.Reads + counts.Writes) / long},
		{Name: part + ": written by the leader", Unit: "MB/s", Value: counts.WrittenBytes / 1e6 / long},
	}, nil
}
