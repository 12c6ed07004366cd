//go:build outages

package failover

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRollingUpgrade upgrades the members one by one, and downgrades them again. Leaders are killed
// and frozen at each step.
func TestRollingUpgrade(t *testing.T) {
	t.Parallel()
	old := harness.BuildLatestRelease(t)
	current, err := harness.DolmenPath()
	require.NoError(t, err)
	c := startCluster(t, harness.Dolmen, harness.Options{Program: old})

	for _, program := range []string{current, old} {
		for i, m := range c.Members {
			// The member changes its program as a leader that is killed. So the next program can
			// receive proposals that were meant for the previous one.
			c.moveLeader(i)
			m.SetProgram(program)
			step := fmt.Sprintf("%d of 3 members upgraded", i+1)
			if program == old {
				step = fmt.Sprintf("%d of 3 members downgraded", i+1)
			}
			c.loseLeader(restart, busyInterval, nil).requireOnce(t, step)

			// Each member leads once.
			for leader := range c.Members {
				f := []fault{freeze, kill}[(i+leader)%2]
				c.moveLeader(leader)
				o := c.loseLeader(f, busyInterval, nil)
				o.requireOnce(t, fmt.Sprintf("%s, %s of member %d", step, f.name, leader+1))
				require.Empty(t, o.failed)
			}
		}
	}
}

// TestWithEtcd loses each member as the leader of a cluster that also has etcd members.
func TestWithEtcd(t *testing.T) {
	t.Parallel()
	for _, etcds := range [][]harness.Kind{{harness.Etcd}, {harness.Etcd, harness.Etcd}} {
		c := startCluster(t, harness.Dolmen, harness.Options{}, etcds...)
		for leader, m := range c.Members {
			for _, f := range []fault{kill, freeze} {
				c.moveLeader(leader)
				step := fmt.Sprintf("%d etcd members, %s of %s", len(etcds), f.name, m)
				c.loseLeader(f, busyInterval, nil).requireOnce(t, step)
			}
		}
		for _, m := range c.Members {
			m.Kill()
		}
	}
}

// TestLeaseOutlastsEtcdLeader: members cannot tell a dead etcd from one behind a firewall that resets
// connections, which renews leases for two more election timeouts.
func TestLeaseOutlastsEtcdLeader(t *testing.T) {
	t.Parallel()
	const ttl, electionSeconds = 60, 10
	c := startCluster(t, harness.Dolmen, harness.Options{Args: []string{"--election-timeout=10000"}}, harness.Etcd)
	c.moveLeader(0)
	granted, err := c.clients[0].Grant(t.Context(), ttl)
	require.NoError(t, err)
	for _, client := range c.clients { // a read makes etcd send heartbeats
		_, err = client.Get(t.Context(), "k")
		require.NoError(t, err)
	}

	c.Members[0].Kill()
	left, err := c.clients[1].TimeToLive(t.Context(), granted.ID)
	require.NoError(t, err)
	require.Greater(t, left.TTL, int64(ttl+electionSeconds))
}

// TestSoundMembersStay swaps etcd for Dolmen, goes back to the last release and upgrades, one member
// at a time. Meanwhile keys are written, deleted and compacted, and members compare their data.
func TestSoundMembersStay(t *testing.T) {
	t.Parallel()
	old := harness.BuildLatestRelease(t)
	current, err := harness.DolmenPath()
	require.NoError(t, err)
	c := startCluster(t, harness.Etcd, harness.Options{Args: []string{"--compact-hash-check-time=50ms"}})
	client := connect(t, c.Endpoints())

	var compactions atomic.Int64
	var writer sync.WaitGroup
	t.Cleanup(writer.Wait)
	writer.Go(func() {
		for i := 0; deadline.Sleep(t.Context(), 10*time.Millisecond); i++ {
			op := clientv3.OpPut(fmt.Sprint(i%3), fmt.Sprint(i))
			if i%7 == 0 { // the checksum of an empty store follows other rules
				op = clientv3.OpDelete("", clientv3.WithPrefix())
			}
			if res, err := client.Txn(t.Context()).Then(op).Commit(); err == nil && i%10 == 0 {
				if _, err := client.Compact(t.Context(), res.Header.Revision); err == nil {
					compactions.Add(1)
				}
			}
		}
	})

	for _, program := range []string{current, old, current} {
		for i, m := range c.Members {
			goal := compactions.Load() + 15
			require.Eventually(t, func() bool { return compactions.Load() >= goal }, patience, heartbeat)
			m.Stop()
			m.Kind = harness.Dolmen
			m.SetProgram(program)
			c.Restart(i)
		}
	}
	c.awaitLeader()
	for _, m := range c.Members {
		require.Zero(t, strings.Count(m.AllLogs(), "found different hash values"))
	}
}

// TestUnreadyWithoutRenewals: a proxy in front of an etcd leader passes only raft's messages.
func TestUnreadyWithoutRenewals(t *testing.T) {
	t.Parallel()
	var isBlocked atomic.Bool
	c := &cluster{tb: t, Cluster: harness.StartCluster(t, harness.Dolmen, 2, harness.ClusterOptions{
		Kinds: []harness.Kind{harness.Etcd}, Heartbeat: heartbeat, Election: electionTimeout,
		Advertise: func(i int, listens string) string {
			if i != 0 {
				return listens
			}
			next := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: listens})
			proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if isBlocked.Load() && !strings.HasPrefix(r.URL.Path, "/raft") {
					panic(http.ErrAbortHandler)
				}
				next.ServeHTTP(w, r)
			}))
			t.Cleanup(proxy.Close)
			return proxy.Listener.Addr().String()
		},
	})}
	c.clients = []*clientv3.Client{connect(t, c.Endpoints()[:1]), connect(t, c.Endpoints()[1:])}
	c.moveLeader(0)

	isBlocked.Store(true)
	awaitPage(t, c.Members[1], "/readyz", "[-]renewals")
	require.Zero(t, c.awaitLeader(), "etcd ignores the renewals among raft's messages")
	isBlocked.Store(false)
	awaitPage(t, c.Members[1], "/readyz/renewals", "ok\n")
}
