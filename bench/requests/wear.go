package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// wearData is about as large as the objects of the ordinary cluster.
var wearData = dataset{keys: ordinaryNodes * podsPerNode, valueSize: 2000}

// runWear measures what reaches the disk of a single member. All subjects run at the same time,
// each on its own loop device, because the counts do not depend on the speed of the machine.
func (b *bench) runWear(ctx context.Context, s *scenario, subjects []string) error {
	b.logProgress("%s", s.title)
	var running sync.WaitGroup
	figures, failures := make([][]measure.Figure, len(subjects)), make([]error, len(subjects))
	for i, subject := range subjects {
		running.Go(func() { figures[i], failures[i] = b.measureWear(ctx, s, subject) })
	}
	running.Wait()

	for i, subject := range subjects {
		b.addFigures(s.title, subject, figures[i]...)
		if failures[i] != nil {
			failures[i] = fmt.Errorf("%s: %s: %w", s.name, subject, failures[i])
		}
	}
	return errors.Join(failures...)
}

// measureWear returns the wear of a new member, and that after several segments of its log.
func (b *bench) measureWear(ctx context.Context, s *scenario, subject string) (_ []measure.Figure, err error) {
	dir, err := os.MkdirTemp(b.dir, "disk-")
	if err != nil {
		return nil, err
	}
	disk, err := measure.MountLoopDisk(dir)
	if err != nil {
		return nil, err
	}
	t := &target{subject: subject, dataset: wearData, parent: disk.Dir}
	defer func() { err = errors.Join(err, t.killServers(), disk.Unmount(), os.RemoveAll(dir)) }()
	if err := b.startServers(ctx, t, s.servers); err != nil {
		return nil, err
	}
	puts, err := connectCallers(ctx, s, &b.options, t, newFreshPutter)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, puts.Close()) }()

	young, err := b.countWear(puts, disk, goals.NewMember)
	if err != nil {
		return nil, err
	}
	if err := b.fillSegments(ctx, t); err != nil {
		return nil, err
	}
	old, err := b.countWear(puts, disk, goals.OldMember)
	return append(young, old...), err
}

// countWear makes puts at the rate of the ordinary cluster, and returns the wear for each. The
// names of the figures begin with age.
func (b *bench) countWear(puts plainLoad, disk *measure.LoopDisk, age string) ([]measure.Figure, error) {
	// The writes that follow the start or the filling do not count. A backup needs up to maxLag.
	if _, err := puts.Run(min(b.wearTime/2, maxLag*time.Second), ordinaryUpdates); err != nil {
		return nil, err
	}
	before, err := disk.ReadWear()
	if err != nil {
		return nil, err
	}
	result, err := puts.Run(b.wearTime, ordinaryUpdates)
	if err != nil {
		return nil, err
	}
	after, err := disk.ReadWear()
	if err != nil {
		return nil, err
	}

	count := float64(result.Latencies.Count())
	if count == 0 {
		return nil, errors.New("no put was answered")
	}
	return []measure.Figure{
		{Name: age + goals.Written, Unit: "KiB", Value: (after.Bytes - before.Bytes) / 1024 / count},
		{Name: age + goals.Flushes, Value: (after.Flushes - before.Flushes) / count},
	}, nil
}

// fillSegments makes the puts that age a member, at full speed.
func (b *bench) fillSegments(ctx context.Context, t *target) error {
	left := &atomic.Int64{}
	left.Store(int64(b.wearPuts))
	l, err := connectCallers(ctx, &scenario{}, &b.options, t, func(d dataset, p callerState) load.Caller {
		p.random = newRandom(p.number + 1) // the measured puts have the values of seed 0
		return &limited{Caller: newFreshPutter(d, p), left: left}
	})
	if err != nil {
		return err
	}
	const limit = 10 * time.Minute
	_, err = l.Run(limit, 0)
	return errors.Join(err, l.Close())
}

// freshPutter puts values that are random throughout, so that compression cannot hide any wear.
type freshPutter struct {
	callerState
	keys  int
	value []byte
}

func newFreshPutter(d dataset, p callerState) load.Caller {
	return &freshPutter{p, d.keys, make([]byte, d.valueSize)}
}

func (p *freshPutter) NextRequest(b []byte) (*load.Method, []byte) {
	p.beginRequest()
	fillRandom(p.value, p.random)
	return methodPut, appendMessage(b, &pb.PutRequest{Key: pods.key(p.randomBelow(p.keys)), Value: p.value})
}

func (p *freshPutter) CheckResponse(answer []byte) error { return p.checkWrite(answer) }
