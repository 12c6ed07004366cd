package failover

import (
	"context"
	"flag"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var kills = flag.Int("kills", 30, "how often to kill the leader; it is frozen, and all members restart, a third as often")

var rowsFile = flag.String("rows", "", "the file that gets the values of all rounds, for bench/page/suite")

// benchInterval makes 100 puts a second.
const benchInterval = 10 * time.Millisecond

// subject is a cluster with its measurements.
type subject struct {
	*cluster
	outcomes map[string][]outcome       // by the name of the fault
	slowest  map[string][]time.Duration // by the name of the probe, one for each kill
	restarts []time.Duration
}

// BenchmarkFailover loses leaders of etcd and of Dolmen in turns, and prints a table.
func BenchmarkFailover(b *testing.B) {
	var subjects []*subject
	for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
		subjects = append(subjects, &subject{
			cluster:  startCluster(b, kind, harness.Options{}),
			outcomes: map[string][]outcome{},
			slowest:  map[string][]time.Duration{},
		})
	}

	for round := range *kills {
		for _, s := range subjects {
			s.outcomes[kill.name] = append(s.outcomes[kill.name], s.loseLeader(kill, benchInterval, s.runProbes))
			if round%3 == 0 {
				s.outcomes[freeze.name] = append(s.outcomes[freeze.name], s.loseLeader(freeze, benchInterval, nil))
				s.restarts = append(s.restarts, s.restartAll())
			}
		}
	}
	printTable(subjects)
	collectRows(subjects).Save(b, *rowsFile)
}

// restartAll kills all members, and returns the time from their start to the first write.
func (s *subject) restartAll() time.Duration {
	for _, m := range s.Members {
		m.Kill()
	}
	begun := time.Now()
	for i := range s.Members {
		s.StartNoWait(i)
	}
	s.awaitWrite(0)
	took := time.Since(begun)
	for i := range s.Members {
		s.AwaitReady(i)
	}
	return took
}

var probeNames = []string{"get", "renewal", "lock and unlock", "put and its event"}

// runProbes repeats requests other than plain puts at one member, and records the longest time that
// each has needed, with its retries.
func (s *subject) runProbes(ctx context.Context, client *clientv3.Client) {
	lease, err := client.Grant(ctx, 60)
	if err != nil {
		s.tb.Error(err)
		return
	}
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	events := client.Watch(clientv3.WithRequireLeader(ctx), "watched")
	probes := []func(context.Context) error{
		func(ctx context.Context) error {
			_, err := client.Get(ctx, "ready")
			return err
		},
		func(ctx context.Context) error {
			_, err := client.KeepAliveOnce(ctx, lease.ID)
			return err
		},
		func(ctx context.Context) error {
			held, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: fmt.Append(nil, lease.ID), Lease: int64(lease.ID)})
			if err == nil {
				_, err = locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})
			}
			return err
		},
		func(ctx context.Context) error {
			written, err := client.Put(ctx, "watched", "")
			for seen := int64(0); err == nil && seen < written.Header.Revision; {
				response, isOpen := <-events
				if !isOpen {
					return context.Canceled
				}
				seen = response.Header.Revision
			}
			return err
		},
	}

	slowest := make([]time.Duration, len(probes))
	var running sync.WaitGroup
	for i, probe := range probes {
		running.Go(func() { slowest[i] = longestWait(ctx, probe) })
	}
	running.Wait()
	for i, name := range probeNames {
		s.slowest[name] = append(s.slowest[name], slowest[i])
	}
}

// longestWait repeats a probe until ctx ends, and returns the longest time until one has succeeded.
func longestWait(ctx context.Context, probe func(context.Context) error) (longest time.Duration) {
	for deadline.Sleep(ctx, benchInterval) {
		begun := time.Now()
		for isDone := false; !isDone && ctx.Err() == nil; {
			attempt, cancel := context.WithTimeout(ctx, putTimeout)
			isDone = probe(attempt) == nil || !deadline.Sleep(ctx, benchInterval)
			cancel()
		}
		longest = max(longest, time.Since(begun))
	}
	return longest
}

// percentile returns the smallest of the durations that this share of them does not exceed.
func percentile(all []time.Duration, percent int) time.Duration {
	sorted := slices.Sorted(slices.Values(all))
	return sorted[(len(sorted)*percent+99)/100-1].Round(time.Millisecond)
}

func printTable(subjects []*subject) {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 3, ' ', 0)
	row := func(label string, value func(*subject) any) {
		fmt.Fprint(table, label)
		for _, s := range subjects {
			fmt.Fprint(table, "\t", value(s))
		}
		fmt.Fprintln(table)
	}

	row("", func(s *subject) any { return s.Kind })
	for _, f := range []fault{kill, freeze} {
		for _, percent := range []int{50, 90, 100} {
			row(fmt.Sprintf("%s: pause, p%d", f.name, percent), func(s *subject) any {
				var pauses []time.Duration
				for _, o := range s.outcomes[f.name] {
					pauses = append(pauses, o.pause)
				}
				return percentile(pauses, percent)
			})
		}

		sum := func(label string, count func(outcome) int) {
			row(f.name+": "+label, func(s *subject) any {
				total := 0
				for _, o := range s.outcomes[f.name] {
					total += count(o)
				}
				return total
			})
		}
		sum("rounds", func(outcome) int { return 1 })
		sum("failed puts at surviving members", func(o outcome) int { return len(o.failed) })
		sum("late puts at surviving members", func(o outcome) int { return o.late })
		sum("failed puts at the leader", func(o outcome) int { return o.failedAtLeader })
		sum("puts applied twice, or lost", func(o outcome) int { return o.twice + o.lost })
	}

	for _, name := range probeNames {
		row("kill -9: slowest "+name+", p50", func(s *subject) any { return percentile(s.slowest[name], 50) })
	}
	row("restart of all members, p50", func(s *subject) any { return percentile(s.restarts, 50) })
	require.NoError(subjects[0].tb, table.Flush())
}

// collectRows returns the values of all rounds.
func collectRows(subjects []*subject) *harness.Rows {
	rows := &harness.Rows{}
	for _, s := range subjects {
		for _, name := range probeNames {
			for _, took := range s.slowest[name] {
				rows.Add(s.Kind.String(), kill.name, "slowest "+name, "ms", took.Seconds()*1000)
			}
		}
		for _, f := range []fault{kill, freeze} {
			for _, o := range s.outcomes[f.name] {
				rows.Add(s.Kind.String(), f.name, "pause", "ms", o.pause.Seconds()*1000)
				rows.Add(s.Kind.String(), f.name, "failed puts", "", float64(len(o.failed)+o.failedAtLeader))
			}
		}
		for _, took := range s.restarts {
			rows.Add(s.Kind.String(), "restart of all members", "first write", "ms", took.Seconds()*1000)
		}
	}
	return rows
}
