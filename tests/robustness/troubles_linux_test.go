package robustness

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc/loopdisk"
)

// trouble is a fault of one member, as in docs/internals/design.md. It lasts until the test ends.
type trouble struct {
	name   string
	strike func(w *testCluster, victim int)

	needsOwnDisk, needsLoopDisk, needsPeerTLS bool
	// lags says that the member falls behind. It then forwards, and serves a client with one
	// endpoint.
	lags bool
	// isolates says that the member reaches no other one, so its clients get etcd's errors.
	isolates bool
	// short selects the rows for -short.
	short bool
}

const (
	// troubleGrace is the time after which clients must no longer notice a trouble.
	troubleGrace = 10 * time.Second
	// troubleLeaseTTL is short enough that a lease without renewals ends during a row.
	troubleLeaseTTL = 10
	// troubleDiskSize has a reserve of 48 MiB.
	troubleDiskSize = 256 << 20
	// troublesAtOnce is the number of clusters that run side by side. They mostly wait.
	troublesAtOnce = 4
	eventKey       = "event"
)

func troubles() []trouble {
	return []trouble{
		{name: "full disk", needsOwnDisk: true, lags: true, short: true, strike: func(w *testCluster, v int) {
			w.fillDisk(v, 16<<20)
		}},
		{name: "hanging log", lags: true, short: true, strike: (*testCluster).stallDisk},
		{name: "frozen file system", needsLoopDisk: true, lags: true, strike: func(w *testCluster, v int) {
			thaw, err := w.options.loopDisks[v].Freeze()
			require.NoError(w.tb, err)
			w.tb.Cleanup(func() { assert.NoError(w.tb, thaw()) }) // it runs before the member is killed
		}},
		{name: "engine that cannot commit", lags: true, strike: func(w *testCluster, v int) {
			w.disks.all[v].HoldSyncs(slowdisk.Tables)
			w.putThrough((v+1)%3, 32, 1<<20) // more than the memtables take
		}},
		{name: "peers cut off", isolates: true, strike: func(w *testCluster, v int) {
			w.isolate(v)
			w.network.cutUnknown() // or the member would still forward its calls
		}},
		{name: "far behind", lags: true, strike: func(w *testCluster, v int) {
			// The member needs a snapshot, and its disk never finishes storing it.
			w.disks.all[v].HoldSyncs(slowdisk.Tables)
			w.isolate(v)
			w.putThrough((v+1)%3, 1500, 1)
			for _, p := range w.proxies {
				p.reset() // drops the entries that are on their way
			}
			w.network.heal()
		}},
		{name: "starting", strike: func(w *testCluster, v int) {
			w.cluster.Members[v].Kill()
			w.stallDisk(v) // the member binds its ports, and never gets ready
			w.cluster.StartNoWait(v)
		}},
		{name: "stopping", strike: func(w *testCluster, v int) {
			w.disks.all[v].HoldSyncs(slowdisk.Tables) // the last flush never ends
			require.NoError(w.tb, syscall.Kill(w.cluster.Members[v].Pid(), syscall.SIGTERM))
		}},
		{name: "removed", strike: func(w *testCluster, v int) {
			status, err := w.etcds[v].Status(w.tb.Context(), w.cluster.Members[v].Endpoint())
			require.NoError(w.tb, err)
			w.remove(status.Header.MemberId)
		}},
		{
			name:         "certificate renewed",
			needsPeerTLS: true,
			strike:       func(w *testCluster, _ int) { w.certificates.renew() },
		},
	}
}

// TestTroubles: a clientv3 with all endpoints does not notice the trouble of one member of three.
func TestTroubles(t *testing.T) {
	skipUnlessNamed(t)
	withOwnDisks(t, func(size int64) {
		var rows sync.WaitGroup
		defer rows.Wait()
		running := make(chan struct{}, troublesAtOnce)
		for _, row := range troubles() {
			if testing.Short() && !row.short {
				continue
			}
			for _, role := range []string{"leader", "follower"} {
				running <- struct{}{}
				rows.Go(func() {
					defer func() { <-running }()
					t.Run(row.name+" of the "+role, func(t *testing.T) {
						if row.needsOwnDisk && size == 0 {
							t.Skip("this system gives a process no mounts of its own")
						}
						testTrouble(t, row, role == "leader")
					})
				})
			}
		}
	})
}

func testTrouble(t *testing.T, row trouble, leads bool) {
	options := clusterOptions{kind: harness.Dolmen, members: 3, peerTLS: row.needsPeerTLS, args: []string{
		"--election-timeout=1000", "--heartbeat-interval=100", "--strict-reconfig-check=false", "--enable-pprof",
	}}
	if row.needsOwnDisk {
		options.diskSize = troubleDiskSize
	}
	if row.needsLoopDisk {
		for range options.members {
			options.loopDisks = append(options.loopDisks, mountLoopDisk(t, loopdisk.Ext4))
		}
	}
	w := newTestCluster(t, options)
	victim := w.awaitLeader()
	if !leads {
		victim = (victim + 1) % 3
	}
	sound := w.etcds[(victim+1)%3]
	t.Cleanup(w.cluster.Members[victim].Kill) // it may have ended by itself, which is no failure here

	// The client learns of the other members only after it has opened its streams at the victim.
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{w.cluster.Members[victim].Endpoint()},
		Logger:    zap.NewNop(),
	})
	require.NoError(t, err)
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	lease, err := c.Grant(ctx, troubleLeaseTTL)
	require.NoError(t, err)
	renewals, err := c.KeepAlive(ctx, lease.ID)
	require.NoError(t, err)
	<-renewals
	events := c.Watch(ctx, eventKey, clientv3.WithCreatedNotify())
	require.True(t, (<-events).Created)
	c.SetEndpoints(w.cluster.Endpoints()...)

	row.strike(w, victim)
	for end := time.Now().Add(troubleGrace); time.Now().Before(end); sleepContext(ctx, 100*time.Millisecond) {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		_, _ = sound.Put(attempt, eventKey, ownValue) // it may fail while the leader changes
		cancel()
	}
	last, err := sound.Get(ctx, eventKey)
	require.NoError(t, err)
	require.NotEmpty(t, last.Kvs)

	if row.isolates {
		checkIsolated(t, c, w.etcds[victim])
		return
	}
	for _, column := range troubleColumns(lease.ID) {
		if row.lags {
			collectGarbage(ctx, t, w.cluster.Members[victim])
		}
		// Consecutive requests go to one member after the other.
		for range 6 {
			assert.NoError(t, withinTimeout(ctx, c, column.request), column.name)
		}
		if row.lags && column.name != "watch" {
			assert.NoError(t, withinTimeout(ctx, w.etcds[victim], column.request), "%s with one endpoint", column.name)
		}
	}
	if row.lags {
		status, err := w.etcds[victim].Status(ctx, w.cluster.Members[victim].Endpoint())
		require.NoError(t, err, "the member still answers for itself")
		require.Less(t, status.Header.Revision, last.Header.Revision, "the trouble has left the member behind")
		require.NotEqual(t, status.Header.MemberId, status.Leader, "the member does not lead")
	}

	requireAllEvents(t, events, last.Kvs[0].Version)
	for len(renewals) > 0 {
		<-renewals
	}
	require.NotNil(t, <-renewals, "the client has given the lease up")
}

// collectGarbage has a member complete a garbage collection. A collection stops all goroutines, so
// the whole member hangs if one of them waits for the disk without the scheduler's knowledge.
func collectGarbage(ctx context.Context, t *testing.T, member *harness.Server) {
	t.Helper()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, member.URL()+"/debug/pprof/heap?gc=1", http.NoBody)
	require.NoError(t, err)
	res, err := member.HTTPClient().Do(req)
	require.NoError(t, err, "the garbage collection does not end")
	defer res.Body.Close()
	require.Equal(t, http.StatusOK, res.StatusCode)
}

// troubleColumn is a column of the table.
type troubleColumn struct {
	name    string
	request func(context.Context, *clientv3.Client) error
}

func troubleColumns(lease clientv3.LeaseID) []troubleColumn {
	var written int64 // the revision of the last write
	return []troubleColumn{
		{"put", func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Put(ctx, probeKey, ownValue, clientv3.WithLease(lease))
			return err
		}},
		{"transaction", func(ctx context.Context, c *clientv3.Client) error {
			res, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Value(probeKey), "=", ownValue)).
				Then(clientv3.OpPut(probeKey, ownValue)).Commit()
			if err == nil {
				written = res.Header.Revision
			}
			return err
		}},
		{"get", func(ctx context.Context, c *clientv3.Client) error {
			res, err := c.Get(ctx, probeKey)
			if err == nil && (len(res.Kvs) == 0 || res.Kvs[0].ModRevision != written) {
				return fmt.Errorf("the read returns %v after a write at revision %d", res.Kvs, written)
			}
			return err
		}},
		{"renewal", func(ctx context.Context, c *clientv3.Client) error {
			// The stream of KeepAlive requires a leader too.
			_, err := c.KeepAliveOnce(clientv3.WithRequireLeader(ctx), lease)
			return err
		}},
		{"watch", func(ctx context.Context, c *clientv3.Client) error {
			stream := clientv3.NewWatcher(c)
			defer stream.Close()
			if res := <-stream.Watch(ctx, probeKey, clientv3.WithRev(written)); len(res.Events) == 0 {
				return errors.Join(errors.New("the watch has no event"), res.Err())
			}
			return nil
		}},
	}
}

// withinTimeout makes a request. Its timeout is below that of a member, so that the client cannot
// succeed by repeating a read that has timed out.
func withinTimeout(
	ctx context.Context, c *clientv3.Client, request func(context.Context, *clientv3.Client) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return request(ctx, c)
}

// requireAllEvents requires that a watch delivers each version of eventKey once, up to the last
// one.
func requireAllEvents(t *testing.T, events clientv3.WatchChan, last int64) {
	t.Helper()
	for version := int64(0); version < last; {
		select {
		case res := <-events:
			require.NotEmpty(t, res.Events, "the watch has ended: %v", res.Err())
			for _, e := range res.Events {
				version++
				require.Equal(t, version, e.Kv.Version)
			}
		case <-time.After(requestTimeout):
			require.FailNow(t, "the watch is silent", "after version %d of %d", version, last)
		}
	}
}

// checkIsolated checks that a member without peers answers as etcd does: a client that requires a
// leader gets an error at once, and the other members serve it. all has all endpoints.
func checkIsolated(t *testing.T, all, isolated *clientv3.Client) {
	ctx, cancel := context.WithTimeout(t.Context(), conditionTimeout)
	defer cancel()
	withLeader := clientv3.WithRequireLeader(ctx)

	_, err := isolated.Put(withLeader, probeKey, ownValue)
	require.ErrorIs(t, err, rpctypes.ErrNoLeader)
	res := <-isolated.Watch(withLeader, probeKey)
	require.ErrorIs(t, res.Err(), rpctypes.ErrNoLeader)
	_, err = isolated.Get(ctx, probeKey, clientv3.WithSerializable())
	require.NoError(t, err)
	for range 6 {
		_, err = all.Get(withLeader, eventKey)
		require.NoError(t, err)
	}
}

// isolate cuts a member off from all others.
func (t *testCluster) isolate(i int) {
	t.network.partition([]string{memberName(i)}, []string{memberName((i + 1) % 3), memberName((i + 2) % 3)})
}

// putThrough has member i acknowledge at least n puts of values with a size.
func (t *testCluster) putThrough(i, n, size int) {
	ctx, cancel := context.WithTimeout(t.tb.Context(), conditionTimeout)
	defer cancel()
	value, writers := strings.Repeat("v", size), 1+n/50

	var writing sync.WaitGroup
	for range writers {
		writing.Go(func() {
			for done := 0; done*writers < n && ctx.Err() == nil; {
				attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
				if _, err := t.etcds[i].Put(attempt, "load", value); err == nil {
					done++
				}
				cancel()
			}
		})
	}
	writing.Wait()
	require.NoError(t.tb, ctx.Err())
}
