package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	// scale is the size of the large store relative to the small one.
	scale = 10

	// A step may take timeNoise times longer than its size explains, plus timeSlack. Single runs on
	// one machine differ that much, and a small store finds more of its files in the page cache.
	timeNoise = 1.5
	timeSlack = 2 * time.Second

	// updateStep: each of the two halves of the updates overwrites every 20th key.
	updateStep = 20

	// copyFactor is the disk space that a run with a new member needs for each byte of data, if the
	// data does not compress: both members, and the received snapshot. diskReserve is for raft logs
	// and obsolete files.
	copyFactor  = 3
	diskReserve = 4e9
)

// step is a measured step in the life of a store.
type step struct {
	name string
	gb   float64 // the size of the data at this step
	usage
}

// checkGrowth measures a small and a large store. It returns an error if a step of the large one is
// too expensive.
func checkGrowth(ctx context.Context, out io.Writer, o options) error {
	if o.copyGB == 0 {
		_, free, err := files.OS().Space(o.dir)
		if err != nil {
			return fmt.Errorf("read the free space: %w", err)
		}
		o.copyGB = max(float64(free)-diskReserve, 0) / copyFactor / 1e9
	}
	o.copyGB = min(o.copyGB, o.growthGB)

	small, err := measureLife(ctx, o, o.growthGB/scale, o.copyGB/scale)
	if err != nil {
		return fmt.Errorf("%g GB: %w", o.growthGB/scale, err)
	}
	large, err := measureLife(ctx, o, o.growthGB, o.copyGB)
	if err != nil {
		return fmt.Errorf("%g GB: %w", o.growthGB, err)
	}

	fmt.Fprint(out, "| a tenth / all | data [GB] | time [s] | peak anonymous memory [MiB] | peak disk space [GB] |\n",
		"|---|--:|--:|--:|--:|\n")
	for i, l := range large {
		s := small[i]
		fmt.Fprintf(out, "| %s | %.3g / %.3g | %.2f / %.2f | %.0f / %.0f | %.2f / %.2f |\n", l.name, s.gb, l.gb,
			s.took.Seconds(), l.took.Seconds(), s.memory/(1<<20), l.memory/(1<<20), s.disk/1e9, l.disk/1e9)
		err = errors.Join(err, compareSteps(s, l))
	}
	return err
}

// compareSteps returns an error if time or memory of a step have grown faster than the data.
func compareSteps(small, large step) (err error) {
	if large.took > time.Duration(scale*timeNoise*float64(small.took))+timeSlack {
		err = fmt.Errorf("%s: the time grows faster than the data, from %v to %v", large.name, small.took, large.took)
	}
	if large.memory > scale*small.memory {
		err = errors.Join(err, fmt.Errorf("%s: the memory grows faster than the data, from %.0f to %.0f MiB",
			large.name, small.memory/(1<<20), large.memory/(1<<20)))
	}
	return err
}

// measureLife fills a store to gb, updates and compacts it, kills it and starts it again. The fill
// pauses at copyGB for a snapshot and a new member.
func measureLife(ctx context.Context, o options, gb, copyGB float64) (_ []step, err error) {
	s, err := startStore(ctx, o.programs.Dolmen, o.dir, valueBytes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	fill, update := step{name: "fill", gb: gb}, step{name: "update a tenth", gb: gb}
	compact, start := step{name: "compact", gb: gb}, step{name: "start after a kill", gb: gb}
	save, join := step{name: "save a snapshot", gb: copyGB}, step{name: "new member", gb: copyGB}

	// do runs a part of a step, unless an earlier one has failed.
	do := func(st *step, work func() error) {
		if err != nil {
			return
		}
		fmt.Fprintf(os.Stderr, "%s %g GB: %s\n", time.Now().Format(time.TimeOnly), gb, st.name)
		if err = work(); err != nil {
			err = fmt.Errorf("%s: %w", st.name, err)
		}
		// A later failure must not lose these figures.
		fmt.Fprintf(os.Stderr, "  %.2f s, %.0f MiB, %.2f GB\n", st.took.Seconds(), st.memory/(1<<20), st.disk/1e9)
	}
	observe := func(st *step, work func() error) {
		do(st, func() error { return st.observe(s.DataDir, s.Pid(), work) })
	}

	observe(&fill, func() error { return s.fill(ctx, keysFor(copyGB)) })
	observe(&save, func() error { return s.saveSnapshot(ctx) })
	do(&join, func() error { return s.addMember(ctx, &join.usage) })
	observe(&fill, func() error { return s.fill(ctx, keysFor(gb)) })

	// Like kube-apiserver, compact to a revision of some time ago.
	var earlier int64
	observe(&update, func() error { return s.update(ctx, 0, updateStep) })
	observe(&update, func() (err error) {
		earlier, err = readRevision(ctx, s.conn)
		return errors.Join(err, s.update(ctx, updateStep/2, updateStep))
	})
	observe(&compact, func() error {
		_, err := pb.NewKVClient(s.conn).Compact(ctx, &pb.CompactionRequest{Revision: earlier, Physical: true})
		return err
	})

	do(&start, func() (err error) {
		if start.took, err = s.restart(ctx); err == nil {
			start.sample(s.DataDir, s.Pid())
		}
		return err
	})
	return []step{fill, update, compact, start, save, join}, err
}
