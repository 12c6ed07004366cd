package peers

import (
	"context"
	"errors"
	"io/fs"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// A process that ends closes its connections and its listeners within moments, but in any order. So
// a peer is probed several times after its last stream has ended, with pauses that double.
const (
	firstProbePause = time.Millisecond
	lastProbePause  = 256 * time.Millisecond

	// probeTimeout ends the probe of a machine that does not answer.
	probeTimeout = time.Second
)

// goneDetectorConfig configures a goneDetector.
type goneDetectorConfig struct {
	// urls returns the URLs of a peer, and none if it is no peer or still has a stream.
	urls func(id types.ID) []string

	hasLink func(id types.ID) bool
	probe   func(ctx context.Context, url string, timeout time.Duration) error
	report  func(id uint64)
}

// goneDetector reports peers whose process has ended: their link and the streams in both directions
// are closed, and all their URLs refuse connections. A machine that has lost its power or its
// network refuses nothing, and is not reported. A firewall or a proxy that carries both directions
// can cause a false report.
//
// Any goroutine may call its methods.
type goneDetector struct {
	cfg     goneDetectorConfig
	running sync.WaitGroup

	mu struct {
		sync.Mutex
		probing map[types.ID]context.CancelFunc // ends the latest series of probes of a peer
		served  map[types.ID]int                // the open streams that a peer has requested
		stopped bool
	}
}

func newGoneDetector(cfg goneDetectorConfig) *goneDetector {
	d := &goneDetector{cfg: cfg}
	d.mu.probing = map[types.ID]context.CancelFunc{}
	d.mu.served = map[types.ID]int{}
	return d
}

// trackRequest counts a peer's request for a stream until the peer closes it or its handler
// returns. It ignores other requests. Such a stream outlasts a restart of a proxy in front of the
// peer.
func (d *goneDetector) trackRequest(r *http.Request) {
	id, err := types.IDFromString(r.Header.Get(fromHeader))
	if err != nil || !strings.HasPrefix(r.URL.Path, rafthttp.RaftStreamPrefix) {
		return
	}

	count := func(change int) {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.mu.served[id] += change; d.mu.served[id] == 0 {
			delete(d.mu.served, id)
		}
	}
	count(1)
	context.AfterFunc(r.Context(), func() { count(-1) })
}

func (d *goneDetector) isConnected(id types.ID) bool {
	d.mu.Lock()
	isServed := d.mu.served[id] > 0
	d.mu.Unlock()
	return isServed || d.cfg.hasLink(id)
}

// check begins a series of probes of a peer, in place of an earlier one. It does not block.
func (d *goneDetector) check(id types.ID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.stopped {
		return
	}
	if cancel := d.mu.probing[id]; cancel != nil {
		cancel()
	}

	ctx, cancel := context.WithCancel(context.Background())
	d.mu.probing[id] = cancel
	d.running.Go(func() { d.probeRepeatedly(ctx, id) })
}

// probeRepeatedly reports the peer after each probe that it refuses. One report is not enough: a
// message of the peer may still be in a queue of rafthttp, and raft then takes it for alive again.
func (d *goneDetector) probeRepeatedly(ctx context.Context, id types.ID) {
	for pause := firstProbePause; ; pause *= 2 {
		urls := d.cfg.urls(id)
		if len(urls) == 0 {
			return
		}

		mayBeOpen := func(url string) bool { return !isRefusal(d.cfg.probe(ctx, url, probeTimeout)) }
		if !d.isConnected(id) && !slices.ContainsFunc(urls, mayBeOpen) {
			d.cfg.report(uint64(id))
		}
		if pause > lastProbePause || !deadline.Sleep(ctx, pause) {
			return
		}
	}
}

// isRefusal reports whether an attempt to connect has shown that no process listens. A process that
// stops removes its Unix socket.
func isRefusal(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, fs.ErrNotExist)
}

// stop ends all probes, and waits for their goroutines.
func (d *goneDetector) stop() {
	d.mu.Lock()
	d.mu.stopped = true
	for _, cancel := range d.mu.probing {
		cancel()
	}
	d.mu.Unlock()

	d.running.Wait()
}
