//go:build outages

package standby

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

const (
	// The steady load writes 1 MB a second, and keeps 20 MB of current values.
	steadyInterval, steadyKeys, steadyBytes = 10 * time.Millisecond, 2000, 10_000
	// compactionInterval is also the least age of the revisions that a compaction removes.
	compactionInterval = 10 * time.Second
)

// newEtcdWorld returns a world with one member of etcd, which serves gRPC and HTTPS on one port.
func newEtcdWorld(t testing.TB, etcd func() (string, error), flags ...string) *world {
	w := newWorld(t)
	w.secure()
	// A standby without a copy answers only connections with this mark.
	w.http.Transport.(*http.Transport).TLSClientConfig.NextProtos = []string{protocol.StatusMark, "http/1.1"}
	// With this flag and users, etcd's gateway would refuse the certificate of the tests.
	w.serverFlags = slices.DeleteFunc(w.serverFlags, func(flag string) bool { return flag == "--client-cert-auth" })
	w.a.found(program(t, etcd), 1, flags...)
	return w
}

// etcdLoad writes to the member of etcd in a world, and measures it.
type etcdLoad struct {
	w      *world
	client *clientv3.Client

	// The results may be read after the load has stopped.
	latencies            []time.Duration
	refusals             []error
	peakHeap, cpuSeconds float64
}

func newEtcdLoad(w *world) *etcdLoad { return &etcdLoad{w: w, client: w.a.connect()} }

// randomValue returns a value that does not compress.
func randomValue(size int) string {
	value := make([]byte, size)
	rand.Read(value)
	return string(value)
}

// write makes a number of revisions, each with keysEach new keys below a prefix.
func (l *etcdLoad) write(prefix string, revisions, keysEach, size int) error {
	var writing errgroup.Group
	writing.SetLimit(16)
	for r := range revisions {
		writing.Go(func() error {
			var puts []clientv3.Op
			for k := range keysEach {
				puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, r*keysEach+k), randomValue(size)))
			}
			_, err := l.client.Txn(l.w.t.Context()).Then(puts...).Commit()
			return err
		})
	}
	return writing.Wait()
}

func (l *etcdLoad) metric(name string) (float64, error) { return l.w.a.members[0].metric(name) }

// metric returns a metric that has no labels.
func (m *member) metric(name string) (float64, error) {
	response, err := m.c.w.http.Get(m.url() + "/metrics")
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	found := regexp.MustCompile(`\n` + name + ` (\S+)`).FindSubmatch(page)
	if err != nil || found == nil {
		return 0, errors.Join(fmt.Errorf("%s does not tell %s", m.Name, name), err)
	}
	return strconv.ParseFloat(string(found[1]), 64)
}

func (l *etcdLoad) mustMetric(name string) float64 {
	l.w.t.Helper()
	value, err := l.metric(name)
	require.NoError(l.w.t, err)
	return value
}

// awaitMetric waits until a metric has a value.
func (l *etcdLoad) awaitMetric(name string, want float64) {
	l.w.t.Helper()
	l.w.await(fmt.Sprint(name, " is ", want), func(context.Context) error {
		value, err := l.metric(name)
		if err == nil && value != want {
			err = fmt.Errorf("it is %v", value)
		}
		return err
	})
}

// start begins the steady load, which does not wait for earlier puts.
func (l *etcdLoad) start(compacts bool) (stop func()) {
	ctx, cancel := context.WithCancel(l.w.t.Context())
	var running sync.WaitGroup
	l.w.t.Cleanup(running.Wait)
	cpuBefore := l.mustMetric(cpuMetric)

	var mu sync.Mutex // guards the results of puts
	running.Go(func() {
		for i, due := 0, time.Now(); deadline.Sleep(ctx, time.Until(due)); i, due = i+1, due.Add(steadyInterval) {
			running.Go(func() {
				sent := time.Now()
				_, err := l.client.Put(l.w.t.Context(), fmt.Sprint("/steady/", i%steadyKeys), randomValue(steadyBytes))
				mu.Lock()
				defer mu.Unlock()
				l.latencies = append(l.latencies, time.Since(sent))
				if err != nil {
					l.refusals = append(l.refusals, err)
				}
			})
		}
	})
	running.Go(func() {
		for deadline.Sleep(ctx, 250*time.Millisecond) {
			heap, _ := l.metric("go_memstats_heap_alloc_bytes") // the next sample will do
			l.peakHeap = max(l.peakHeap, heap)
		}
	})
	running.Go(func() {
		for compacts {
			now, err := l.client.Get(ctx, "any")
			if err != nil || !deadline.Sleep(ctx, compactionInterval) {
				return
			}
			l.client.Compact(ctx, now.Header.Revision)
		}
	})

	return func() {
		cancel()
		running.Wait()
		l.cpuSeconds = l.mustMetric(cpuMetric) - cpuBefore
	}
}
