package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
)

// watchers is the number of watchers of a put. They are distributed over the streams of the
// scenario, and all watch the same prefix.
const watchers = 1000

var methodWatch = &load.Method{Path: "/etcdserverpb.Watch/Watch", Stream: true}

// fanOut is a load that makes one put at a time. A put counts as answered when all watchers have
// its event.
type fanOut struct {
	*load.Pool
	watching *load.Load
	client   *clientv3.Client
	value    []byte
	each     int // number of watchers on a stream

	left     atomic.Int64  // number of events that have not arrived
	revision atomic.Uint64 // revision of the events that have arrived
	all      chan struct{}
}

func startFanOut(ctx context.Context, s *scenario, _ *options, t *target) (runner, error) {
	f := &fanOut{
		all:   make(chan struct{}, 1),
		value: make([]byte, t.valueSize),
		each:  watchers / (s.connections * s.streams),
	}
	callers := make([][]load.Caller, s.connections)
	for i := range callers {
		for range s.streams {
			callers[i] = append(callers[i], &watcher{fanOut: f})
		}
	}
	var err error
	if f.watching, err = load.Dial(ctx, load.Config{Addresses: t.addresses, Callers: callers}); err != nil {
		return nil, err
	}
	f.Pool = load.NewPool(f.watching.Context(), f.putAndAwait)
	if f.client, err = t.newClient(""); err != nil {
		return nil, errors.Join(err, f.watching.Close())
	}
	_, err = f.watching.Run(rpcLimit, 0) // returns when all watches are created
	return f, err
}

func (f *fanOut) Prepare(time.Duration, float64) error { return nil }

func (f *fanOut) Close() error { return errors.Join(f.client.Close(), f.watching.Close()) }

// putAndAwait puts a key, and returns when all watchers have the event.
func (f *fanOut) putAndAwait(ctx context.Context) error {
	fillRandom(f.value, newRandom(int(f.revision.Load())))
	f.revision.Store(0)
	f.left.Store(watchers)
	put, err := f.client.Put(ctx, string(events.key(0)), string(f.value))
	if err != nil {
		return err
	}
	select {
	case <-f.all:
	case <-ctx.Done():
		return fmt.Errorf("%d events of %d are missing: %w", f.left.Load(), watchers, context.Cause(ctx))
	}
	if got := f.revision.Load(); got != uint64(put.Header.Revision) {
		return fmt.Errorf("events of revision %d, want %d", got, put.Header.Revision)
	}
	return nil
}

// watcher is the caller of one stream with its watches.
type watcher struct {
	*fanOut
	asked, created int
}

func (w *watcher) NextRequest(b []byte) (*load.Method, []byte) {
	if w.asked == w.each {
		return nil, b
	}
	w.asked++
	b, err := proto.MarshalOptions{}.MarshalAppend(b, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte(events), RangeEnd: events.rangeEnd()},
	}})
	if err != nil {
		panic(err) // only for strings that are not UTF-8, and there are none
	}
	return methodWatch, b
}

func (w *watcher) CheckResponse(answer []byte) error {
	var created, canceled bool
	arrived, f := 0, fieldIterator{rest: answer}
	for f.next() {
		switch f.number {
		case 3:
			created = f.value != 0
		case 4:
			canceled = f.value != 0
		case 11:
			if err := w.checkEvent(f.bytes); err != nil {
				return err
			}
			arrived++
		}
	}
	switch {
	case f.broken || canceled:
		return errors.Join(f.checkValid(), errors.New("a watcher was canceled"))
	case created && arrived == 0 && w.created < w.asked:
		w.created++
		return nil
	case created || arrived != 1 || w.created < w.each:
		return fmt.Errorf("%d events in a message of a watcher, want 1", arrived)
	}
	switch left := w.left.Add(-1); {
	case left < 0:
		return errors.New("an event has come twice")
	case left == 0:
		w.all <- struct{}{}
	}
	return nil
}

// checkEvent checks one event. All watchers must get the same one.
func (w *watcher) checkEvent(b []byte) error {
	pair, _ := findField(b, 2)
	kv, err := readKeyValue(pair.bytes)
	if err != nil {
		return err
	}
	if len(kv.value) != len(w.value) {
		return fmt.Errorf("an event with a value of %d bytes, want %d", len(kv.value), len(w.value))
	}
	if !w.revision.CompareAndSwap(0, kv.revision) && w.revision.Load() != kv.revision {
		return fmt.Errorf("an event of revision %d among those of %d", kv.revision, w.revision.Load())
	}
	return nil
}
