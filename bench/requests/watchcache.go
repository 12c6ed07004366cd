package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/objects"
)

// watchedPrefixes has the prefix of each watch. Its ID is the index plus 1.
var watchedPrefixes = [...]string{objects.PodPrefix, objects.LeasePrefix}

// watchCache is the stream on which a client watches pods and leases, with their previous values.
// It checks the events, and measures their delay and that of progress answers.
type watchCache struct {
	stream *load.Stream

	mu        sync.Mutex
	created   int                         // number of watches
	revisions [len(watchedPrefixes)]int64 // of the last event of each watch
	events    int
	// waiting has the due times of unanswered progress requests. etcd ignores a request while a
	// watch is behind, so an answer counts for all of them.
	waiting                     []time.Time
	eventDelays, progressDelays measure.Histogram
}

// newWatchRequest returns the request with which kube-apiserver watches a prefix.
func newWatchRequest(prefix string, id, start int64) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{
		Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)),
		StartRevision: start, WatchId: id, PrevKv: true, ProgressNotify: true,
	}}}
}

// startWatches creates the watches, which begin after a revision.
func (w *watchCache) startWatches(l *load.Load, revision int64) error {
	for i, prefix := range watchedPrefixes {
		w.revisions[i] = revision
		w.stream.Send(appendMessage(nil, newWatchRequest(prefix, int64(i+1), revision+1)))
		if err := l.Await(func() bool { return w.created > i }); err != nil {
			return fmt.Errorf("watch %s: %w", prefix, err)
		}
	}
	return nil
}

// requestProgress sends a progress request that was due at a time.
func (w *watchCache) requestProgress(due time.Time) error {
	w.mu.Lock()
	w.waiting = append(w.waiting, due)
	w.mu.Unlock()
	w.stream.Send(appendMessage(nil, &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	}))
	return nil
}

// receive processes a message of the stream.
func (w *watchCache) receive(message []byte, arrived time.Time) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	var id int64
	f := fieldIterator{rest: message}
	for f.next() {
		switch f.number {
		case 2:
			id = int64(f.value)
		case 3:
			w.created++
		case 4:
			return errors.New("a watch was canceled")
		case 11:
			if err := w.checkEvent(id, f.bytes, arrived); err != nil {
				return err
			}
		}
	}

	// A request that was due after the answer had arrived waits for the next one.
	for id == clientv3.InvalidWatchID && len(w.waiting) > 0 && w.waiting[0].Before(arrived) {
		w.progressDelays.Add(arrived.Sub(w.waiting[0]))
		w.waiting = w.waiting[1:]
	}
	return f.checkValid()
}

// checkEvent checks an event of a watch, and records its delay.
func (w *watchCache) checkEvent(id int64, event []byte, arrived time.Time) error {
	if id < 1 || id > int64(len(w.revisions)) {
		return fmt.Errorf("an event of the unknown watch %d", id)
	}
	pair, _ := findField(event, 2)
	kv, err := readKeyValue(pair.bytes)
	if err != nil {
		return err
	}
	if last := w.revisions[id-1]; int64(kv.revision) <= last {
		return fmt.Errorf("an event of revision %d after one of %d", kv.revision, last)
	}
	pair, ok := findField(event, 3)
	previous, err := readKeyValue(pair.bytes)
	if !ok || err != nil || len(previous.value) != len(kv.value) || len(kv.value) < stampSize {
		return fmt.Errorf("the event of %q lacks its value or the previous one", kv.key)
	}

	w.revisions[id-1] = int64(kv.revision)
	w.events++
	due := stampEpoch.Add(time.Duration(binary.LittleEndian.Uint64(kv.value[len(kv.value)-stampSize:])))
	w.eventDelays.Add(arrived.Sub(due))
	return nil
}

func (w *watchCache) countEvents() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.events
}

// completeRevision returns a revision up to which all events have arrived.
func (w *watchCache) completeRevision() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return min(w.revisions[0], w.revisions[1])
}

// collectDelays moves the delays to a result. A progress request without an answer counts with the
// time that it has waited.
func (w *watchCache) collectDelays(r *trafficResult) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, due := range w.waiting {
		w.progressDelays.Add(time.Since(due))
	}
	w.waiting = nil

	r.events.Merge(&w.eventDelays)
	r.progress.Merge(&w.progressDelays)
	w.eventDelays.Reset()
	w.progressDelays.Reset()
}
