package distance

import (
	"context"
	"crypto/rand"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

var (
	rounds   = flag.Int("rounds", 3, "how often to measure each server")
	rowsFile = flag.String("rows", "", "the file that gets the values of all rounds, for bench/page/suite")
)

// The round trips between zones, and between regions.
const near, far = 2 * time.Millisecond, 40 * time.Millisecond

const (
	// requests is the number of measured requests of each client.
	requests = 21

	// manyClients share a connection.
	manyClients = 50

	largeValue = 100_000

	// narrowLine is 20 Mbit/s, in bytes. congestion is how long puts fill it.
	narrowLine = 20_000_000 / 8
	congestion = 10 * time.Second
)

// The names of the rows that have a goal.
const (
	followerGet      = "get at a follower"
	followerRenewal  = "renewal at a follower"
	withManyClients  = ", 50 clients"
	distantPut       = "put of 100 KB from a distant client"
	congestedGet     = "get at a follower while puts fill the lines"
	putAfterRestarts = "put after two near members have restarted"
	farLeader        = "the far member leads then"
)

// BenchmarkDistance measures etcd and Dolmen in turns, prints the medians, and fails if Dolmen misses
// a goal.
func BenchmarkDistance(b *testing.B) {
	if os.Geteuid() != 0 {
		b.Skip("network namespaces need root")
	}
	// A link that waits for a packet's arrival occupies a slot of the scheduler.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(32))

	etcd, etcdErr := harness.EtcdPath()
	dolmen, dolmenErr := harness.DolmenPath()
	require.NoError(b, errors.Join(etcdErr, dolmenErr))
	programs := map[harness.Kind]string{harness.Etcd: etcd, harness.Dolmen: dolmen}

	var rows harness.Rows
	for range *rounds {
		for _, s := range []scenario{
			{"requests", near, measureRequests}, {"requests", far, measureRequests},
			{"congestion", far, measureCongestion}, {"restarts", far, measureRestarts},
		} {
			for _, kind := range []harness.Kind{harness.Etcd, harness.Dolmen} {
				b.Run(fmt.Sprint(s.name, "-", s.roundTrip, "-", kind), func(b *testing.B) {
					s.measure(b, programs[kind], s.roundTrip, func(name, unit string, value float64) {
						rows.Add(kind.String(), "round trip of "+s.roundTrip.String(), name, unit, value)
					})
				})
			}
		}
	}
	rows.Save(b, *rowsFile)
	printTable(b, rows)
}

// scenario measures some rows on a cluster of its own.
type scenario struct {
	name      string
	roundTrip time.Duration
	measure   func(tb testing.TB, program string, roundTrip time.Duration, add adder)
}

// adder records a value of the current server.
type adder func(name, unit string, value float64)

func (add adder) time(name string, took time.Duration) { add(name, "ms", took.Seconds()*1000) }

// request sends one request and waits for its result.
type request func(context.Context) error

func median[T time.Duration | float64](all []T) T {
	return slices.Sorted(slices.Values(all))[len(all)/2]
}

// medianTime repeats a request for each client, and returns the median time of all but their first.
// The clients begin at different times, as independent ones would.
func medianTime(tb testing.TB, clients int, newRequest func() request) time.Duration {
	ctx, cancel := context.WithTimeout(tb.Context(), patience)
	defer cancel()
	times, errs := make([]time.Duration, clients*requests), make([]error, clients)
	var running sync.WaitGroup
	for i := range clients {
		send := newRequest()
		running.Go(func() {
			errs[i] = send(ctx)
			deadline.Sleep(ctx, far*time.Duration(i)/manyClients)
			for n := 0; n < requests && errs[i] == nil; n++ {
				began := time.Now()
				errs[i] = send(ctx)
				times[i*requests+n] = time.Since(began)
			}
		})
	}
	running.Wait()
	require.NoError(tb, errors.Join(errs...))
	return median(times)
}

func puts(client *clientv3.Client, size int) func() request {
	value := make([]byte, size)
	_, _ = rand.Read(value) // it never fails
	return func() request {
		return func(ctx context.Context) error {
			_, err := client.Put(ctx, fmt.Sprint("size-", size), string(value))
			return err
		}
	}
}

func gets(client *clientv3.Client) func() request {
	return func() request {
		return func(ctx context.Context) error {
			_, err := client.Get(ctx, "size-100")
			return err
		}
	}
}

// renewals gives each client a lease and a stream.
func renewals(tb testing.TB, client *clientv3.Client) func() request {
	return func() request {
		lease, err := client.Grant(tb.Context(), 600)
		require.NoError(tb, err)
		stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(tb.Context())
		require.NoError(tb, err)
		return func(context.Context) error {
			if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}); err != nil {
				return err
			}
			res, err := stream.Recv()
			if err == nil && res.TTL <= 0 {
				return errors.New("the lease was not renewed")
			}
			return err
		}
	}
}

// events writes a key, and waits for its event at the watcher's member.
func events(tb testing.TB, writer, watcher *clientv3.Client) func() request {
	return func() request {
		key := rand.Text()
		watch := watcher.Watch(tb.Context(), key, clientv3.WithCreatedNotify())
		require.True(tb, (<-watch).Created)
		return func(ctx context.Context) error {
			if _, err := writer.Put(ctx, key, ""); err != nil {
				return err
			}
			select {
			case res := <-watch:
				return res.Err()
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
}

func measureRequests(tb testing.TB, program string, roundTrip time.Duration, add adder) {
	c := startCluster(tb, program, roundTrip)
	for i, place := range []string{leader: " at the leader", follower: " at a follower"} {
		client := c.local[i]
		add.time("put"+place, medianTime(tb, 1, puts(client, 100)))
		add.time("get"+place, medianTime(tb, 1, gets(client)))
		add.time("renewal"+place, medianTime(tb, 1, renewals(tb, client)))
		add.time("watch event"+place, medianTime(tb, 1, events(tb, c.local[leader], client)))
	}
	add.time(followerGet+withManyClients, medianTime(tb, manyClients, gets(c.local[follower])))
	add.time(followerRenewal+withManyClients, medianTime(tb, manyClients, renewals(tb, c.local[follower])))

	// Only the client is far away here.
	c.shorten(roundTrip, [2]int{leader, follower}, [2]int{leader, third})
	add.time(distantPut, medianTime(tb, 1, puts(c.newClient(distantHost, leader), largeValue)))
}

// shorten takes a duration off the round trips of some links.
func (c *cluster) shorten(by time.Duration, links ...[2]int) {
	for _, hosts := range links {
		c.links[hosts].Lengthen(-by)
	}
}

// measureCongestion counts a get that fails with the time until it has failed.
func measureCongestion(tb testing.TB, program string, roundTrip time.Duration, add adder) {
	c := startCluster(tb, program, roundTrip)
	for _, link := range c.links {
		link.Throttle(narrowLine)
	}
	ctx, cancel := context.WithTimeout(tb.Context(), congestion)
	defer cancel()
	var writers sync.WaitGroup
	defer writers.Wait()
	for range manyClients {
		put := puts(c.local[leader], largeValue)()
		writers.Go(func() {
			for ctx.Err() == nil {
				_ = put(ctx) // it only has to fill the lines
			}
		})
	}

	var times []time.Duration
	get := gets(c.local[follower])()
	for deadline.Sleep(ctx, congestion/100) {
		began := time.Now()
		_ = get(ctx)
		times = append(times, time.Since(began))
	}
	add.time(congestedGet, median(times))
}

// measureRestarts restarts the two members that are near each other. The leader is second, so its
// oldest connection leads to the far member.
func measureRestarts(tb testing.TB, program string, roundTrip time.Duration, add adder) {
	c := startCluster(tb, program, roundTrip)
	c.shorten(roundTrip-near, [2]int{leader, follower})
	for _, i := range []int{follower, leader} {
		c.restart(i)
		deadline.Sleep(tb.Context(), restartPause)
	}

	leads, _ := c.awaitLeader()
	add(farLeader, "", float64(leads/third))
	add.time(putAfterRestarts, medianTime(tb, 1, puts(c.local[leader], 100)))
}

// restartPause is what an operator or a controller waits after a member serves again.
const restartPause = 3 * time.Second

// goalOf returns the largest value that Dolmen may have in a row of the far round trip.
func goalOf(row harness.Row) (most float64, hasGoal bool) {
	const roundTrip = float64(far / time.Millisecond)
	switch row.Name {
	case followerGet, followerRenewal, followerGet + withManyClients, followerRenewal + withManyClients:
		return 1.2 * roundTrip, true
	case distantPut:
		return 1.3 * roundTrip, true
	case congestedGet:
		return median(row.Values[harness.Etcd.String()]), true
	case farLeader:
		return 0, true
	}
	return 0, false
}

func printTable(tb testing.TB, rows harness.Rows) {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 3, ' ', 0)
	fmt.Fprintln(table, "\t\tetcd\tDolmen\twanted")
	for _, row := range rows {
		etcd, ours := row.Values[harness.Etcd.String()], row.Values[harness.Dolmen.String()]
		if etcd == nil || ours == nil { // -bench has selected one server
			fmt.Fprintf(table, "%s\t%s\t%.1f\t%.1f\t\n", row.Group, row.Name, etcd, ours)
			continue
		}

		wanted := ""
		if most, hasGoal := goalOf(row); hasGoal && row.Group == "round trip of "+far.String() {
			wanted = fmt.Sprintf("%.1f", most)
			if median(ours) > most {
				tb.Errorf("%s: Dolmen has %.1f, and at most %s is wanted", row.Name, median(ours), wanted)
			}
		}
		fmt.Fprintf(table, "%s\t%s\t%.1f %s\t%.1f %[4]s\t%[6]s\n", row.Group, row.Name, median(etcd), row.Unit,
			median(ours), wanted)
	}
	require.NoError(tb, table.Flush())
}
