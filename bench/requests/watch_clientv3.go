package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// clientv3FanOut is a load that makes one put at a time, to the watchers of one clientv3. That
// client multiplexes them over a few streams of one connection.
type clientv3FanOut struct {
	*load.Pool
	putting, watching *clientv3.Client

	receiving sync.WaitGroup
	stop      context.CancelCauseFunc
	value     []byte

	left      atomic.Int64 // number of events that have not arrived
	all       chan struct{}
	arrivals  []arrival         // of the current put, by watcher
	latencies measure.Histogram // from the start of a put to each of its events
}

// arrival is the arrival of an event at a watcher.
type arrival struct {
	at       time.Time
	revision int64
}

func startClientv3FanOut(ctx context.Context, s *scenario, _ *options, t *target) (runner, error) {
	f := &clientv3FanOut{
		all:      make(chan struct{}, 1),
		value:    make([]byte, t.valueSize),
		arrivals: make([]arrival, watchers),
	}
	ctx, f.stop = context.WithCancelCause(ctx)
	f.Pool = load.NewPool(ctx, f.putAndAwait)
	var err error
	if f.putting, err = t.newClient(""); err != nil {
		return nil, err
	}
	if f.watching, err = t.newClient(""); err != nil {
		return nil, errors.Join(err, f.putting.Close())
	}
	for i := range f.arrivals {
		// clientv3 opens a stream for each different metadata. Watch returns when the server has
		// created the watch.
		of := metadata.AppendToOutgoingContext(ctx, "stream", strconv.Itoa(i%s.streams))
		responses := f.watching.Watch(of, string(events), clientv3.WithPrefix())
		f.receiving.Go(func() { f.stop(f.receiveEvents(i, responses)) })
	}
	return f, context.Cause(ctx)
}

func (f *clientv3FanOut) Prepare(time.Duration, float64) error { return nil }

// Run makes puts, as load.Pool.Run does. The latencies are those of the events.
func (f *clientv3FanOut) Run(long time.Duration, rate float64) (load.Result, error) {
	f.latencies.Reset()
	r, err := f.Pool.Run(long, rate)
	r.Latencies = f.latencies
	return r, err
}

func (f *clientv3FanOut) Close() error {
	f.stop(nil)
	err := errors.Join(f.putting.Close(), f.watching.Close())
	f.receiving.Wait()
	return err
}

// receiveEvents records the arrivals at a watcher until its watch ends, which is an error.
func (f *clientv3FanOut) receiveEvents(i int, responses clientv3.WatchChan) error {
	for r := range responses {
		if err := r.Err(); err != nil {
			return err
		}
		if len(r.Events) != 1 || len(r.Events[0].Kv.Value) != len(f.value) {
			return fmt.Errorf("%d events in a response of a watcher, want one with a value of %d bytes",
				len(r.Events), len(f.value))
		}
		f.arrivals[i] = arrival{time.Now(), r.Events[0].Kv.ModRevision}
		switch left := f.left.Add(-1); {
		case left < 0:
			return errors.New("an event has come twice")
		case left == 0:
			f.all <- struct{}{}
		}
	}
	return errors.New("a watcher was canceled")
}

// putAndAwait puts a key, and returns when all watchers have the event.
func (f *clientv3FanOut) putAndAwait(ctx context.Context) error {
	fillRandom(f.value, newRandom(f.latencies.Count()))
	f.left.Store(watchers)
	began := time.Now()
	put, err := f.putting.Put(ctx, string(events.key(0)), string(f.value))
	if err != nil {
		return err
	}
	select {
	case <-f.all:
	case <-ctx.Done():
		return fmt.Errorf("%d events of %d are missing: %w", f.left.Load(), watchers, context.Cause(ctx))
	}
	for _, a := range f.arrivals {
		if a.revision != put.Header.Revision {
			return fmt.Errorf("an event of revision %d, want %d", a.revision, put.Header.Revision)
		}
		f.latencies.Add(a.at.Sub(began))
	}
	return nil
}
