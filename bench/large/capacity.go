package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	capacityValueBytes = 10_000

	// The fill ends when less than minFreeBytes of the disk are free: 20 GB, and room for the
	// updates. It looks after every fillStep keys.
	minFreeBytes = 25e9
	fillStep     = 100_000

	probeInterval = 20 * time.Millisecond
)

// measureCapacity fills one store as far as o.capacityGB and the disk allow. It then updates and
// compacts it, kills it and starts it again. It prints each step at once, because a run is long.
func measureCapacity(ctx context.Context, out io.Writer, o options) (err error) {
	s, err := startStore(ctx, o.programs.Dolmen, o.dir, capacityValueBytes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	fmt.Fprint(out, "| | keys | time [s] | peak anonymous memory [MiB] | peak disk space [GB] |\n|---|--:|--:|--:|--:|\n")
	printRow := func(name string, u usage) {
		fmt.Fprintf(out, "| %s | %d | %.1f | %.0f | %.1f |\n", name, s.keys, u.took.Seconds(), u.memory/(1<<20), u.disk/1e9)
	}
	var puts, gets measure.Histogram
	for _, st := range []struct {
		name string
		work func() error
	}{
		{"fill", func() error { return s.fillWhileRoom(ctx, int(o.capacityGB*1e9/capacityValueBytes)) }},
		{"update every 20th key", func() error { return s.update(ctx, 0, updateStep) }},
		{"compact", func() error { return s.probeCompaction(ctx, &puts, &gets) }},
	} {
		var u usage
		if err := u.observe(s.DataDir, s.Pid(), st.work); err != nil {
			return fmt.Errorf("%s: %w", st.name, err)
		}
		printRow(st.name, u)
	}

	var start usage
	if start.took, err = s.restart(ctx); err != nil {
		return fmt.Errorf("start after a kill: %w", err)
	}
	start.sample(s.DataDir, s.Pid())
	printRow("start after a kill", start)
	fmt.Fprintf(out, "\np99 during the compaction: %.1f ms of %d puts, %.1f ms of as many gets\n",
		puts.Quantile(0.99)/1000, puts.Count(), gets.Quantile(0.99)/1000)
	return nil
}

// fillWhileRoom adds keys until there are n, or until the disk is too full. It adds at least one.
func (s *store) fillWhileRoom(ctx context.Context, n int) error {
	for {
		if err := s.fill(ctx, min(s.keys+fillStep, max(n, 1))); err != nil {
			return err
		}
		fmt.Fprintf(os.Stderr, "%s %d keys\n", time.Now().Format(time.TimeOnly), s.keys)
		if _, free, err := files.OS().Space(s.DataDir); err != nil || s.keys >= n || free < minFreeBytes {
			return err
		}
	}
}

// probeCompaction compacts all history. Meanwhile a put and a get of scattered keys are due in each
// probeInterval, and their latencies count from that time.
func (s *store) probeCompaction(ctx context.Context, puts, gets *measure.Histogram) error {
	revision, err := readRevision(ctx, s.conn)
	if err != nil {
		return err
	}

	kv := pb.NewKVClient(s.conn)
	compacting, end := context.WithCancel(ctx)
	probed := make(chan error)
	probe := func(latencies *measure.Histogram, stride int, call func(key, value []byte) error) {
		var err error
		for i, due := 1, time.Now(); err == nil && compacting.Err() == nil; i, due = i+1, due.Add(probeInterval) {
			time.Sleep(time.Until(due))
			err = call(s.object(i * stride % s.keys))
			latencies.Add(time.Since(due))
		}
		probed <- err
	}
	go probe(puts, 7919, func(key, value []byte) error {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: value})
		return err
	})
	go probe(gets, 104_729, func(key, _ []byte) error {
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: key})
		return err
	})

	_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
	end()
	return errors.Join(err, <-probed, <-probed)
}
