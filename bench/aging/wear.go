package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
)

// backupLag is the time within which a backup has archived a change.
const backupLag = 15 * time.Second

// wearLoad is a store with its rate of updates.
type wearLoad struct {
	name       string // begins the names of its figures
	bytes      float64
	perSecond  int
	withBackup bool // Dolmen is also measured with a backup
}

var wearLoads = []wearLoad{
	{name: goals.SmallStore, bytes: 16e6, perSecond: 5, withBackup: true},
	{name: goals.LargeStore, bytes: 1e9, perSecond: 10},
}

// measureWear adds what reaches the disk of a single member to the report. All loads and subjects
// run at the same time, each on its own loop device.
func measureWear(ctx context.Context, o options, r *measure.Report) error {
	r.Conditions = append(r.Conditions, fmt.Sprintf(
		"Wear is counted for %v, with a compaction every %v, after %d such cycles at full speed.",
		time.Duration(o.wearCycles)*o.wearCycleTime, o.wearCycleTime, o.cycles))

	type result struct {
		subject string
		figures []measure.Figure
		err     error
	}
	var results []*result
	var running sync.WaitGroup
	for _, load := range wearLoads {
		for _, subject := range r.Subjects {
			if subject == goals.WithBackup && !load.withBackup {
				continue
			}
			res := &result{subject: subject}
			results = append(results, res)
			running.Go(func() {
				if res.figures, res.err = load.measure(ctx, o, subject); res.err != nil {
					res.err = fmt.Errorf("%s: %s%s: %w", wearPart, load.name, subject, res.err)
					logProgress("%v", res.err) // the others may run for a long time yet
				}
			})
		}
	}
	running.Wait()

	var failures []error
	for _, res := range results {
		for _, f := range res.figures {
			r.Add(o.group(goals.Wear), res.subject, f)
		}
		failures = append(failures, res.err)
	}
	return errors.Join(failures...)
}

// measure fills and ages a member on a new disk, and returns the wear from then on.
func (l wearLoad) measure(ctx context.Context, o options, subject string) (_ []measure.Figure, err error) {
	dir, err := os.MkdirTemp(o.dir, "disk-")
	if err != nil {
		return nil, err
	}
	disk, err := measure.MountLoopDisk(dir)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, disk.Unmount()) }()

	var flags []string
	if subject == goals.WithBackup {
		flags = append(flags, "--backup-to="+filepath.Join(disk.Dir, "backup"))
	}
	s, err := startStore(ctx, o.program(subject), disk.Dir, flags...)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	c := objects.ClusterOfSize(l.bytes * o.scale)
	if err := s.fill(ctx, c); err != nil {
		return nil, err
	}
	aging, err := l.age(ctx, o, s, c.Update, disk)
	if err != nil {
		return nil, err
	}
	logProgress("%s%s is aged, with %.1f MB in a cycle", l.name, subject, aging.Value)
	figures, err := l.count(ctx, o, s, c.Update, disk, subject)
	return append(figures, aging), err
}

// age runs cycles at full speed, and returns the mean of their bytes. Their updates share syncs, so
// that is mostly the storage's work, including rewrites that are too rare for the cycles of count.
func (l wearLoad) age(
	ctx context.Context, o options, s *store, update source, disk *measure.LoopDisk,
) (measure.Figure, error) {
	before, err := disk.ReadWear()
	for cycle := 0; cycle < o.cycles && err == nil; cycle++ {
		err = s.runCycle(ctx, l.updatesIn(o.wearCycleTime), update)
	}
	after, wearErr := disk.ReadWear()
	mean := (after.Bytes - before.Bytes) / 1e6 / float64(o.cycles)
	return measure.Figure{Name: l.name + goals.AgingWritten, Unit: "MB", Value: mean}, errors.Join(err, wearErr)
}

func (l wearLoad) updatesIn(d time.Duration) int { return int(d.Seconds() * float64(l.perSecond)) }

// count runs cycles in real time, and returns their wear. A cycle begins with its compaction, so
// that the work after the last one is counted too.
func (l wearLoad) count(
	ctx context.Context, o options, s *store, update source, disk *measure.LoopDisk, subject string,
) ([]measure.Figure, error) {
	// The writes that follow the aging do not count.
	if err := l.updateSlowly(ctx, s, update, min(backupLag, o.wearCycleTime)); err != nil {
		return nil, err
	}
	before, err := disk.ReadWear()
	if err != nil {
		return nil, err
	}

	after := before
	for cycle := range o.wearCycles {
		if err := s.compact(ctx); err != nil {
			return nil, err
		}
		if err := l.updateSlowly(ctx, s, update, o.wearCycleTime); err != nil {
			return nil, err
		}
		last := after
		if after, err = disk.ReadWear(); err != nil {
			return nil, err
		}
		logProgress("%s%s wrote %.1f MB in cycle %d", l.name, subject, (after.Bytes-last.Bytes)/1e6, cycle+1)
	}

	days := float64(o.wearCycles) * o.wearCycleTime.Hours() / 24
	updates := float64(o.wearCycles * l.updatesIn(o.wearCycleTime))
	return []measure.Figure{
		{Name: l.name + goals.Written, Unit: "GB", Value: (after.Bytes - before.Bytes) / 1e9 / days},
		{Name: l.name + goals.Flushes, Value: (after.Flushes - before.Flushes) / updates},
	}, nil
}

// updateSlowly makes the updates of a duration, one at a time. After a delay it does not catch up,
// because updates that follow each other closely could share a sync.
func (l wearLoad) updateSlowly(ctx context.Context, s *store, update source, d time.Duration) error {
	tick := time.NewTicker(time.Second / time.Duration(l.perSecond))
	defer tick.Stop()
	kv := pb.NewKVClient(s.conn)
	for range l.updatesIn(d) {
		<-tick.C
		key, value := update(s.updates)
		s.updates++
		if _, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: value}); err != nil {
			return fmt.Errorf("put: %w", err)
		}
	}
	return nil
}
