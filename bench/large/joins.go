package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// smallValueBytes is the size of the values in the store with many keys.
	smallValueBytes = 256

	// A busy store gets busyWriters times busyRate updates a second.
	busyWriters, busyRate = 30, 50
)

// joinCase is a store that a new member joins.
type joinCase struct {
	name   string
	keys   int
	value  func(i int) []byte
	isBusy bool
}

// listJoins returns the stores of the part "joins".
func listJoins(o options) []joinCase {
	pod := func(i int) []byte { return objects.AppendPod(nil, i, 0) }
	countPods := func(gb float64) int { return max(int(gb*1e9)/len(pod(0)), 1) }
	small := func(i int) []byte { return objects.AppendPods(nil, smallValueBytes, i, 0) }
	podGB, smallKeys := 1.5*o.joinShare, max(int(1e6*o.joinShare), 1)

	if o.busyGB > 0 {
		name := fmt.Sprintf("a member joins %g GB of pods beside %d updates a second", o.busyGB, busyWriters*busyRate)
		return []joinCase{{name: name, keys: countPods(o.busyGB), value: pod, isBusy: true}}
	}
	return []joinCase{
		{name: fmt.Sprintf("a member joins %.3g GB of pods", podGB), keys: countPods(podGB), value: pod},
		{name: fmt.Sprintf("a member joins %d small keys", smallKeys), keys: smallKeys, value: small},
	}
}

// measure fills a sole voter, and measures both members until a new one is up to date.
func (c joinCase) measure(ctx context.Context, program string, o options) (_ []measure.Figure, err error) {
	s, err := startStore(ctx, program, o.dir, 1)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	s.value = c.value
	if err := errors.Join(s.fill(ctx, c.keys), server.Settle(ctx, s.Server)); err != nil {
		return nil, err
	}

	learner, err := server.AddLearner(ctx, s.Server)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, learner.Kill(), os.RemoveAll(learner.DataDir)) }()
	conn, err := learner.Dial()
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()

	// An etcd learner does not become ready until an entry follows its snapshot.
	writerCount, interval := 1, time.Second
	if c.isBusy {
		writerCount, interval = busyWriters, time.Second/busyRate
	}
	stop, writeErrs := make(chan struct{}), make([]error, writerCount)
	var writers sync.WaitGroup
	for w := range writerCount {
		update := func(i int) (key, value []byte) { return s.object((i*busyWriters + w) % s.keys) }
		writers.Go(func() { writeErrs[w] = writeUntil(ctx, s.conn, stop, interval, update) })
	}
	revision, revisionErr := readRevision(ctx, s.conn)
	before, cpuErr := server.ReadCPU(s.Server)
	begun := time.Now()
	if err = errors.Join(revisionErr, cpuErr, learner.Launch()); err == nil {
		err = s.awaitLearner(ctx, learner, conn)
	}
	took := time.Since(begun)
	close(stop)
	writers.Wait()
	if err := errors.Join(err, cmp.Or(writeErrs...)); err != nil {
		return nil, err
	}

	// Work that a member has only put off counts too.
	if err := server.Settle(ctx, s.Server, learner); err != nil {
		return nil, err
	}
	after, cpuErr := server.ReadCPU(s.Server, learner)
	snapshots, logErr := learner.CountInLog("applied snapshot")
	final, revisionErr := readRevision(ctx, s.conn)
	figures := []measure.Figure{
		{Name: "time", Unit: "s", Value: took.Seconds()},
		{Name: "CPU time of both members", Unit: "s", Value: (after - before).Seconds(), Target: 2},
	}
	if c.isBusy {
		figures = []measure.Figure{
			figures[0], {Name: "snapshots", Value: float64(snapshots)},
			{Name: "updates", Unit: "/s", HigherIsBetter: true, Value: float64(final-revision) / took.Seconds()},
		}
	}
	return figures, errors.Join(cpuErr, logErr, revisionErr, s.checkData(ctx, conn))
}
