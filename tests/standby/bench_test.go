//go:build outages

package standby

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	benchRounds = flag.Int("rounds", 2, "how often BenchmarkStandby measures each condition")
	benchTime   = flag.Duration("time", 6*time.Second, "the time of each measurement")
	benchRate   = flag.Int("rate", 500, "updates a second")

	benchEtcdTime = flag.Duration("etcd-time", time.Minute, "the least time of each scenario of BenchmarkEtcdSource")
)

// maxDeletionCPU limits the CPU seconds that etcd spends on a watched deletion of 60,000 keys.
// A watch that asks for fragments would cost it 30.
const maxDeletionCPU = 10.0

// The conditions of the standby.
const (
	absent    = "absent"
	following = "following"
	slow      = "slow"
	frozen    = "frozen"
)

// BenchmarkStandby measures the lag of a standby of one member, and how that standby changes the
// latency of a source of three. Both sites and the link share the CPUs and the disk.
func BenchmarkStandby(b *testing.B) {
	w := newWorld(b)
	w.a.found(dolmenProgram(b), 3)
	w.b.foundStandby(1)
	load := newTraffic(w.a)
	load.run(len(load.objects))

	conditions := []string{absent, slow, frozen, following}
	p99s := map[string][]time.Duration{}
	var lags []time.Duration
	for range *benchRounds {
		for _, condition := range conditions {
			revision := w.a.put("/compacted", "")
			w.b.awaitFollowing()
			w.a.compact(revision)

			latencies, newLags := measureCondition(w, load, condition)
			p99s[condition], lags = append(p99s[condition], percentile(latencies, 99)), append(lags, newLags...)
		}
		slices.Reverse(conditions)
	}

	b.Logf("lag at %d updates/s: p50 %v, p99 %v, max %v; the target is below 1s",
		*benchRate, percentile(lags, 50), percentile(lags, 99), percentile(lags, 100))
	b.Log("p99 of an update at the source; the target for a slow or frozen standby is below +10%:")
	for _, condition := range conditions {
		median := percentile(p99s[condition], 50)
		change := median.Seconds()/percentile(p99s[absent], 50).Seconds() - 1
		b.Logf("%-9s median %8v %+4.0f%%, rounds %v", condition, median, 100*change, p99s[condition])
	}
	b.ReportMetric(0, "ns/op")
}

// BenchmarkEtcdSource measures what a standby costs etcd in each scenario. A twin of that etcd gets
// the same requests at the same time, and has no standby. It fails if etcd refuses a write, or
// exceeds a limit, or if the standby does not catch up. It prints the rows for
// bench/REPORT.md.
func BenchmarkEtcdSource(b *testing.B) {
	const maxPut, maxHeapRatio = time.Second, 1.5
	for _, s := range etcdScenarios {
		b.Run(s.name, func(b *testing.B) {
			trial := newEtcdTrial(b, harness.EtcdPath, s.flags...)
			trial.loads = append(trial.loads, newEtcdLoad(newEtcdWorld(b, harness.EtcdPath, s.flags...)))
			trial.run(s, *benchEtcdTime)

			with, without := trial.loads[0], trial.loads[1]
			both := func(format string, figure func(*etcdLoad) float64) string {
				return fmt.Sprintf(format+" ("+format+")", figure(with), figure(without))
			}
			put := func(percent int) string {
				return both("%.0f", func(l *etcdLoad) float64 {
					return 1000 * percentile(l.latencies, percent).Seconds()
				})
			}
			fmt.Printf("\n| %s | %d | %s | %s | %s | %s |\n", s.name, len(with.refusals), put(99), put(100),
				both("%.0f", func(l *etcdLoad) float64 { return l.peakHeap / 1e6 }),
				both("%.1f", func(l *etcdLoad) float64 { return l.cpuSeconds }))
			b.ReportMetric(0, "ns/op")

			assert.Less(b, percentile(with.latencies, 100), maxPut, "the slowest put")
			assert.Less(b, with.peakHeap, maxHeapRatio*without.peakHeap, "the peak of the heap")
			assert.Less(b, trial.deletionCPU, maxDeletionCPU, "the CPU time of the deletion")
		})
	}
}

// BenchmarkMirror measures what a large deletion costs an etcd that has a mirror.
func BenchmarkMirror(b *testing.B) {
	for version, etcd := range currentEtcds {
		b.Run(version, func(b *testing.B) {
			seconds := mirrorDeletion(b, etcd)
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(seconds, "etcd-cpu-s")
			assert.Less(b, seconds, maxDeletionCPU)
		})
	}
}

// measureCondition returns the latency of each update. If the standby follows, it also returns the
// time from each acknowledgement to the event at the standby.
func measureCondition(w *world, load *traffic, condition string) (latencies, lags []time.Duration) {
	ctx, cancel := context.WithCancel(w.t.Context())
	defer cancel()
	standby := w.b.members[0]
	var shown sync.Map // the time of each revision
	switch condition {
	case absent:
		w.b.kill()
		defer w.b.start()
	case slow:
		w.link.Throttle(128 << 10) // a tenth of the traffic
		defer w.link.Heal()
	case frozen:
		require.NoError(w.t, standby.Process().Signal(syscall.SIGSTOP))
		defer standby.Process().Signal(syscall.SIGCONT)
	case following:
		responses := standby.client().Watch(ctx, objectPrefix, clientv3.WithPrefix())
		go func() {
			for response := range responses {
				for _, e := range response.Events {
					shown.Store(e.Kv.ModRevision, time.Now())
				}
			}
		}()
	}

	load.run(*benchRate) // a second for the compaction and the condition to settle
	for _, u := range load.run(int(benchTime.Seconds() * float64(*benchRate))) {
		latencies = append(latencies, u.acknowledged.Sub(u.due))
		if condition != following {
			continue
		}
		w.await("the standby shows all updates", func(context.Context) error {
			at, isShown := shown.Load(u.revision)
			if !isShown {
				return fmt.Errorf("revision %d is missing", u.revision)
			}
			lags = append(lags, at.(time.Time).Sub(u.acknowledged))
			return nil
		})
	}
	return latencies, lags
}

// percentile returns the mean of both neighbors if the rank lies between two values.
func percentile(values []time.Duration, percent int) time.Duration {
	sorted, rank := slices.Sorted(slices.Values(values)), (len(values)-1)*percent
	return ((sorted[rank/100] + sorted[(rank+99)/100]) / 2).Round(10 * time.Microsecond)
}

const objectPrefix = "/registry/"

// traffic has the mix of the scenario kubernetes-500 in bench/requests, which is another module.
// Each member has a client that watches all objects, and updates them with guarded transactions.
type traffic struct {
	t       testing.TB
	clients []*clientv3.Client
	objects [2000]struct {
		sync.Mutex
		revision int64
	}
	sent int
}

// update is the result of one transaction.
type update struct {
	due, acknowledged time.Time
	revision          int64
}

func newTraffic(c *cluster) *traffic {
	load := &traffic{t: c.w.t}
	for _, m := range c.members {
		load.clients = append(load.clients, m.client())
		responses := m.client().Watch(load.t.Context(), objectPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV())
		go func() {
			for range responses {
			}
		}()
	}
	return load
}

// run sends n updates at random times, without waiting for earlier ones.
func (l *traffic) run(n int) []update {
	updates, due := make([]update, n), time.Now()
	var sending errgroup.Group
	for i := range updates {
		due = due.Add(time.Duration(rand.ExpFloat64() * float64(time.Second) / float64(*benchRate)))
		deadline.Sleep(l.t.Context(), time.Until(due))
		updates[i].due = due
		object := (l.sent + i) % len(l.objects)
		sending.Go(func() error { return l.send(object, &updates[i]) })
	}
	l.sent += n
	require.NoError(l.t, sending.Wait())
	return updates
}

func (l *traffic) send(number int, u *update) error {
	key, size := fmt.Sprint(objectPrefix, "leases/", number), 500
	if number%10 < 3 {
		key, size = fmt.Sprint(objectPrefix, "pods/", number), 4<<10+rand.N(8<<10)
	}
	value := make([]byte, size)
	for i := range size / 4 { // the rest compresses
		value[i] = byte(rand.Int())
	}

	object := &l.objects[number]
	object.Lock()
	defer object.Unlock()
	response, err := l.clients[number%len(l.clients)].Txn(l.t.Context()).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", object.revision)).
		Then(clientv3.OpPut(key, string(value))).Else(clientv3.OpGet(key)).Commit()
	if err != nil {
		return err
	}
	if !response.Succeeded {
		return fmt.Errorf("%s is not at revision %d", key, object.revision)
	}
	u.acknowledged, u.revision = time.Now(), response.Header.Revision
	object.revision = u.revision
	return nil
}
