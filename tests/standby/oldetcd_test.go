//go:build outages

package standby

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// lockTTL outlasts a switch on a loaded machine.
const lockTTL = 15

func takeLock(w *world, client *clientv3.Client, name string) (*concurrency.Session, *concurrency.Mutex) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(lockTTL))
	require.NoError(w.t, err)
	mutex := concurrency.NewMutex(session, name)
	require.NoError(w.t, mutex.Lock(w.t.Context()))
	return session, mutex
}

func (c *cluster) requireKey(key string) {
	c.w.t.Helper()
	found, err := c.members[0].client().Get(c.w.t.Context(), key)
	require.NoError(c.w.t, err)
	require.Len(c.w.t, found.Kvs, 1, "%s at %s", key, c.name)
}

// After a planned switch, a lock has one holder, at whichever site that renews it.
func TestLocksAfterSwitchFromEtcd(t *testing.T) {
	t.Parallel()
	for version, etcd := range map[string]func() (string, error){"3.6": harness.Etcd36Path, "3.7": harness.EtcdPath} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			w := newEtcdPair(t, etcd)
			w.a.put("/config/old", "v")
			_, staying := takeLock(w, w.a.connect(), "/staying")
			mover, moving := takeLock(w, w.a.connect(), "/moving")

			output := w.b.dolmen("cluster", "take-over")
			_, err := w.b.connect().KeepAlive(t.Context(), mover.Lease())
			require.NoError(t, err)
			mover.Orphan()
			_, err = w.a.members[0].client().Delete(t.Context(), "/config/old")
			require.NoError(t, err)

			// A lease of the new site measures the time.
			w.b.put("/clock", "v", clientv3.WithLease(w.b.grant(2*lockTTL+1)))
			w.b.awaitKeyGone("/clock")
			for _, c := range []*cluster{w.b, w.a} {
				c.requireKey(staying.Key())
				c.requireKey(moving.Key())
			}
			require.Contains(t, strings.Split(output, "\n")[1], "`dolmen migrate back` cannot return it")

			report, err := w.b.tryDolmen("status")
			require.Error(t, err)
			require.Contains(t, strings.Join(strings.Fields(report), " "), `1, such as "/config/old"`)
			require.Contains(t, strings.Join(strings.Fields(report), " "), "Restart all clients that watch")
			after := regexp.MustCompile(`--after=\d+`).FindString(report)
			require.Contains(t, w.a.dolmen("cluster", "lost-writes", after), "/config/old")

			w.a.kill()
			w.b.awaitKeyGone(staying.Key())
			w.b.requireKey(moving.Key())
		})
	}
}

// The page's HAProxy moves the clients of etcd, and back if the switch is canceled.
func TestBalancerMovesClientsOfEtcd(t *testing.T) {
	t.Parallel()
	for version, etcd := range map[string]func() (string, error){"3.6": harness.Etcd36Path, "3.7": harness.EtcdPath} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t)
			w.a.found(program(t, etcd), 1, "--listen-metrics-urls=http://"+w.a.address(1)+":2381")
			w.b.foundStandby(1, "--listen-metrics-urls=http://"+w.b.address(1)+":2381")
			startBalancer(w, w.outside).useChecksForEtcd()

			client := w.connect("http://127.0.0.1:23790")
			awaitSite := func(c *cluster) {
				w.await("the client is at "+c.name, func(ctx context.Context) error {
					members, err := client.MemberList(ctx)
					if err == nil && members.Members[0].Name != c.members[0].Name {
						err = errors.New("it is at the other site")
					}
					return err
				})
			}
			awaitSite(w.a)
			session, mutex := takeLock(w, client, "/lock")

			for _, flags := range [][]string{nil, {"--cancel"}, nil} {
				w.b.dolmen(append([]string{"cluster", "take-over"}, flags...)...)
				awaitSite(map[bool]*cluster{true: w.b, false: w.a}[flags == nil])
			}
			_, err := client.Put(t.Context(), "/clock", "v", clientv3.WithLease(w.b.grant(lockTTL+1)))
			require.NoError(t, err)
			w.b.awaitKeyGone("/clock")
			w.b.requireKey(mutex.Key())
			require.NoError(t, session.Ctx().Err(), "the session has ended")
		})
	}
}
