package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
	"github.com/dolmen-io/dolmen/bench/server"
)

const (
	// busyVersions is about the number of seconds in a day.
	busyVersions = 80_000
	quietKeys    = 2000
	versionBytes = 1100
)

// measureBusyKey compares the CPU time for the history of one key with that for as many versions of
// quietKeys.
func measureBusyKey(ctx context.Context, o options, program string) ([]measure.Figure, error) {
	quiet, err := measureHistory(ctx, o, program, quietKeys)
	if err != nil {
		return nil, err
	}
	busy, err := measureHistory(ctx, o, program, 1)
	compareKeys := func(name string, busy, quiet time.Duration) []measure.Figure {
		return compare(name, "s", "one key", "2,000 keys", busy.Seconds(), quiet.Seconds())
	}
	return append(compareKeys(goals.Replay, busy.replay, quiet.replay),
		compareKeys(goals.Compaction, busy.compaction, quiet.compaction)...), err
}

// compare returns the figures of a hard case and of an easy one, and their ratio under name.
func compare(name, unit, hardName, easyName string, hard, easy float64) []measure.Figure {
	return []measure.Figure{
		{Name: name + ": " + hardName, Unit: unit, Value: hard},
		{Name: name + ": " + easyName, Unit: unit, Value: easy},
		{Name: name, Unit: "times", Value: hard / easy},
	}
}

// historyCosts are CPU times.
type historyCosts struct{ replay, compaction time.Duration }

// measureHistory spreads the versions over a number of keys, replays all of them to a watch, and
// compacts the older half.
func measureHistory(ctx context.Context, o options, program string, keys int) (c historyCosts, err error) {
	s, err := startStore(ctx, program, o.dir)
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	versions := max(int(busyVersions*o.scale), 2)
	version := func(i int) (key, value []byte) {
		return objects.PodKey(i % keys), objects.AppendPods(nil, versionBytes, i%keys, i)
	}
	if err := s.update(ctx, versions, version); err != nil {
		return c, err
	}
	if err := server.Settle(ctx, s.Server); err != nil {
		return c, err
	}

	if c.replay, err = s.MeasureCPU(ctx, func() error { return s.replay(ctx, versions) }); err != nil {
		return c, err
	}
	c.compaction, err = s.MeasureCPU(ctx, func() error { return s.compactTo(ctx, int64(versions/2)) })
	return c, err
}

// replay watches all pods from the first revision with their previous values, as kube-apiserver
// does, until it has a number of events.
func (s *store) replay(ctx context.Context, events int) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(s.conn).Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
		Key: []byte(objects.PodPrefix), RangeEnd: []byte{0}, StartRevision: 1, PrevKv: true,
	}}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		return err
	}

	for events > 0 {
		res, err := stream.Recv()
		if err != nil {
			return fmt.Errorf("replay: %w", err)
		}
		if res.GetCanceled() {
			return fmt.Errorf("the watch was canceled: %s", res.GetCancelReason())
		}
		events -= len(res.GetEvents())
	}
	return nil
}
