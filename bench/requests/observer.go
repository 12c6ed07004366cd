package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const (
	// observerVariable is set in the environment of the observer.
	observerVariable = "BENCH_REQUESTS_OBSERVER"
	// pollInterval is how often the observer asks each member for its revision. A delay appears
	// shorter by up to this time, plus that of the response.
	pollInterval = 5 * time.Millisecond
	// catchUpLimit is how long a watch may take for its remaining events after a burst. After that
	// it counts as canceled.
	catchUpLimit = 30 * time.Second
)

// observer is the process with the prompt watchers of a burst, where the writers cannot delay them.
// It speaks JSON on its standard input and output: it answers an observerConfig with true when the
// watches exist, and the last watchRevisions with an observation.
type observer struct {
	process *proc.Process
	in      *json.Encoder
	out     *json.Decoder
}

type observerConfig struct {
	Addresses   []string
	Certificate string // a file
	Revision    int64  // the watches begin after it
}

// watchRevisions has a revision for each of watchedPrefixes.
type watchRevisions [len(watchedPrefixes)]int64

// observation has the delays of the events that have arrived, and the number of canceled watches.
type observation struct {
	P50, P99 float64 // in milliseconds
	PollP99  float64 // in milliseconds; slow polls hide a part of the delays
	Canceled int
}

// startObserver starts this program as the observer, and waits until it watches all members.
func startObserver(ctx context.Context, t *target, revision int64) (*observer, error) {
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, program)
	cmd.Env, cmd.Stderr = append(os.Environ(), observerVariable+"=1"), os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	p, err := proc.StartGroup(cmd)
	if err != nil {
		return nil, err
	}

	o := &observer{p, json.NewEncoder(in), json.NewDecoder(p.Follow())}
	if err := o.call(observerConfig{t.tlsAddresses, t.certificate.File, revision}, new(bool)); err != nil {
		o.kill()
		return nil, err
	}
	return o, nil
}

// finish waits until each watch has reached its last revision or is canceled.
func (o *observer) finish(last watchRevisions) (seen observation, err error) {
	err = o.call(last, &seen)
	return seen, err
}

func (o *observer) call(request, response any) error {
	if err := errors.Join(o.in.Encode(request), o.out.Decode(response)); err != nil {
		return fmt.Errorf("the process of the watchers has failed: %w", err)
	}
	return nil
}

func (o *observer) kill() { o.process.Kill() }

// runIfObserver does the work of the observer and exits, if startObserver has started this process.
func runIfObserver() {
	if os.Getenv(observerVariable) == "" {
		return
	}
	if err := observe(json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)); err != nil {
		fmt.Fprintln(os.Stderr, "watchers:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// observe is the observer's side of the dialog. Its goroutines end with the process.
func observe(in *json.Decoder, out *json.Encoder) error {
	var config observerConfig
	if err := in.Decode(&config); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	members, err := connectViews(ctx, config, fail)
	if err != nil {
		return err
	}

	var last watchRevisions
	if err := errors.Join(out.Encode(true), in.Decode(&last)); err != nil {
		return err
	}
	var seen observation
	var delays, polls measure.Histogram
	limited, cancel := context.WithTimeout(ctx, catchUpLimit)
	defer cancel()
	for _, m := range members {
		m.await(limited, func() bool { return m.countBehind(last) == 0 })
		seen.Canceled += m.collect(last, &delays, &polls)
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	seen.P50, seen.P99 = delays.Quantile(0.5)/1000, delays.Quantile(0.99)/1000
	seen.PollP99 = polls.Quantile(0.99) / 1000
	return out.Encode(seen)
}

// connectViews starts to watch and to poll each member. It calls fail if a connection fails later.
func connectViews(ctx context.Context, config observerConfig, fail func(error)) (all []*memberView, err error) {
	roots, err := server.ReadRoots(config.Certificate)
	if err != nil {
		return nil, err
	}
	for _, address := range config.Addresses {
		m := &memberView{
			revisions: watchRevisions{config.Revision, config.Revision},
			ended:     make(chan uint64, len(watchedPrefixes)),
		}
		all = append(all, m)

		// Polls have their own connection, so that they do not queue behind events.
		addresses := []string{address}
		polls, err := load.Dial(ctx,
			load.Config{Addresses: addresses, Roots: roots, Callers: [][]load.Caller{{m}}, Sheds: true})
		if err != nil {
			return nil, err
		}
		go func() {
			_, err := polls.Run(24*time.Hour, float64(time.Second/pollInterval))
			fail(err)
		}()

		watches, err := load.Dial(ctx, load.Config{Addresses: addresses, Roots: roots, Callers: [][]load.Caller{nil}})
		if err != nil {
			return nil, err
		}
		context.AfterFunc(watches.Context(), func() { fail(context.Cause(watches.Context())) })
		stream := watches.NewStream(0, methodWatch, m.receive)
		go m.reopenWatches(ctx, stream)
		for i, prefix := range watchedPrefixes {
			stream.Send(appendMessage(nil, newWatchRequest(prefix, int64(i+1), config.Revision+1)))
			m.await(ctx, func() bool { return m.created > i })
		}
	}
	return all, context.Cause(ctx)
}

// sighting is the time at which a member first showed a revision.
type sighting struct {
	revision int64
	at       time.Time
}

// memberView compares the events of a member with the revisions that it shows. It is also the
// caller that polls these.
type memberView struct {
	mu        sync.Mutex
	shown     []sighting     // in ascending order
	created   int            // number of watches
	revisions watchRevisions // of the last events
	canceled  [len(watchedPrefixes)]bool
	ended     chan uint64 // the IDs of the watches that the member has canceled
	delays    measure.Histogram
	polled    time.Time         // when the last poll was sent
	polls     measure.Histogram // their latencies
}

func (m *memberView) NextRequest(b []byte) (*load.Method, []byte) {
	m.polled = time.Now()
	return methodRange, appendMessage(b, &pb.RangeRequest{Key: []byte("absent"), Serializable: true})
}

func (m *memberView) CheckResponse(answer []byte) error {
	head, _ := findField(answer, 1)
	revision, ok := findField(head.bytes, 3)
	if !ok {
		return errNoHeader
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.polls.Add(time.Since(m.polled))
	if n := len(m.shown); n == 0 || m.shown[n-1].revision < int64(revision.value) {
		m.shown = append(m.shown, sighting{int64(revision.value), time.Now()})
	}
	return nil
}

// prefixIndex returns the position in watchedPrefixes of the watch with an ID.
func prefixIndex(id uint64) int { return int((id - 1) % uint64(len(watchedPrefixes))) }

// reopenWatches replaces each canceled watch by one at the current revision, until ctx ends.
// Otherwise a server would have less work, and so more writes, the more watches it loses.
func (m *memberView) reopenWatches(ctx context.Context, stream *load.Stream) {
	for {
		select {
		case <-ctx.Done():
			return
		case id := <-m.ended:
			next := int64(id) + int64(len(watchedPrefixes))
			stream.Send(appendMessage(nil, newWatchRequest(watchedPrefixes[prefixIndex(id)], next, 0)))
		}
	}
}

// receive processes a message of the watch stream.
func (m *memberView) receive(message []byte, arrived time.Time) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	id, _ := findField(message, 2)
	watch := prefixIndex(id.value)
	if int64(id.value) < 1 {
		return fmt.Errorf("a response for the unknown watch %d", int64(id.value))
	}

	f := fieldIterator{rest: message}
	for f.next() {
		switch f.number {
		case 3:
			m.created++
		case 4:
			m.canceled[watch] = true
			m.ended <- id.value
		case 11:
			if err := m.recordEvent(watch, f.bytes, arrived); err != nil {
				return err
			}
		}
	}
	return f.checkValid()
}

// recordEvent records the delay of an event. It is 0 if no poll has shown the revision yet.
func (m *memberView) recordEvent(watch int, event []byte, arrived time.Time) error {
	pair, _ := findField(event, 2)
	kv, err := readKeyValue(pair.bytes)
	if err != nil {
		return err
	}
	revision := int64(kv.revision)
	if revision <= m.revisions[watch] {
		return fmt.Errorf("an event of revision %d after one of %d", revision, m.revisions[watch])
	}
	m.revisions[watch] = revision

	// kube-apiserver ends a watch if a compaction has removed the previous value.
	if _, ok := findField(event, 3); !ok {
		m.canceled[watch] = true
	}

	var delay time.Duration
	i, _ := slices.BinarySearchFunc(m.shown, revision,
		func(s sighting, revision int64) int { return cmp.Compare(s.revision, revision) })
	if i < len(m.shown) {
		delay = arrived.Sub(m.shown[i].at)
	}
	m.delays.Add(delay)
	return nil
}

// await waits until done returns true or ctx ends. It calls done with the lock.
func (m *memberView) await(ctx context.Context, done func() bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for !done() && ctx.Err() == nil {
		m.mu.Unlock()
		sleep(ctx, pollInterval)
		m.mu.Lock()
	}
}

// countBehind returns the number of watches that still wait for events. The caller has the lock.
func (m *memberView) countBehind(last watchRevisions) (n int) {
	for i, revision := range m.revisions {
		if revision < last[i] && !m.canceled[i] {
			n++
		}
	}
	return n
}

// collect adds the member's latencies to those of all members. It returns the number of watches
// that are canceled or behind.
func (m *memberView) collect(last watchRevisions, delays, polls *measure.Histogram) (lost int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delays.Merge(&m.delays)
	polls.Merge(&m.polls)
	for _, canceled := range m.canceled {
		if canceled {
			lost++
		}
	}
	return lost + m.countBehind(last)
}
