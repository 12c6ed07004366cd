package standby_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestWatchesAfterDrill: a watch that has seen the drill's changes must not go on after them, however
// many the source has made.
func TestWatchesAfterDrill(t *testing.T) {
	slowtest.Skip(t)
	const drillWrites = 10
	for _, sourceWrites := range []int{5, drillWrites, 15} {
		t.Run(fmt.Sprint(sourceWrites, " writes at the source"), func(t *testing.T) {
			a := startCluster(t, 1)
			fork := a.put("k", "shared")
			b := startCluster(t, 1, a.asSource())
			watchAfter := func(revision int64) clientv3.WatchChan {
				return b.logIn("root").Watch(b.ctx(), "k", clientv3.WithRev(revision+1))
			}
			list := func() int64 { return must(b.Get(b.ctx(), "k")).Header.Revision }

			b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
			seen := []int64{list()}
			open := watchAfter(seen[0])
			for range drillWrites {
				seen = append(seen, b.put("k", "drill"))
				require.Len(t, (<-open).Events, 1)
			}
			for range sourceWrites {
				a.put("k", "real")
			}
			b.obeys(protocol.SiteFollow, protocol.SiteOrder{}, "restart the drill's clients")
			b.awaitEqual(a)

			// Watches from before the drill, and from after a new list, get everything.
			require.Len(t, (<-watchAfter(fork)).Events, sourceWrites)
			afterList := watchAfter(list())
			last := a.put("k", "next")
			b.awaitEqual(a)
			require.Len(t, (<-afterList).Events, 1)

			require.ErrorIs(t, new(<-open).Err(), rpctypes.ErrCompacted)
			for _, revision := range seen { // clients that were not connected at the end of the drill
				require.Equal(t, last, (<-watchAfter(revision)).CompactRevision, "after %d", revision)
				atSource := <-a.Watch(a.ctx(), "k", clientv3.WithRev(revision+1))
				require.Equal(t, last, atSource.CompactRevision, "at the source, after %d", revision)
			}
		})
	}
}

func TestDrillsAreRemembered(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	a := startCluster(t, 1)
	b := startCluster(t, 1, a.asSource())
	var seen []int64
	for range 2 {
		b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
		seen = append(seen, b.put("k", "drill"))
		b.obeys(protocol.SiteFollow, protocol.SiteOrder{}, "")
		b.awaitEqual(a)
	}

	b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{}, "primary")

	for _, revision := range seen {
		resumed := <-b.Watch(b.ctx(), "k", clientv3.WithRev(revision+1))
		require.ErrorIs(t, resumed.Err(), rpctypes.ErrCompacted, "after %d", revision)
	}
}

// TestDrillSoonAfterFailover: the clock gives both jumps nearly the same revision.
func TestDrillSoonAfterFailover(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	lost := startCluster(t, 1)
	a := startCluster(t, 1, lost.asSource())
	lost.stop()
	a.obeys(protocol.SiteTakeOver, protocol.SiteOrder{AcceptsLoss: true}, "primary")
	jumpedAt := time.Now().Unix()
	b := startCluster(t, 1, a.asSource())
	b.eventually(func(c *assert.CollectT) { assert.Greater(c, time.Now().Unix(), jumpedAt+1) })

	b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
	seen := b.put("k", "drill")

	resumed := <-a.Watch(a.ctx(), "k", clientv3.WithRev(seen+1))
	require.ErrorIs(t, resumed.Err(), rpctypes.ErrCompacted)
}

// TestDrillFollowsUsers: what the source withdraws ends in the drill, whose own users stay.
func TestDrillFollowsUsers(t *testing.T) {
	slowtest.Skip(t)
	for _, isEtcd := range []bool{false, true} {
		t.Run(fmt.Sprint("etcd=", isEtcd), func(t *testing.T) {
			a := startCluster(t, 1)
			for _, name := range []string{"deleted", "demoted", "narrowed", "changed"} {
				a.addUser(name)
			}
			a.enableUsers()
			b := startCluster(t, 1, newLine(a, isEtcd).asSource())
			b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
			b.addUser("own")
			mayRead := func(c *clientv3.Client) bool {
				_, err := c.Get(b.ctx(), "k")
				return err == nil
			}
			withdraw := func(user string, change func()) {
				t.Helper()
				client := b.logIn(user)
				require.True(t, mayRead(client), user)
				change()
				b.eventually(func(c *assert.CollectT) { assert.False(c, mayRead(client), user) })
			}

			withdraw("deleted", func() { must(a.UserDelete(a.ctx(), "deleted")) })
			withdraw("narrowed", func() { must(a.RoleRevokePermission(a.ctx(), "narrowed", "a", "z")) })
			if !isEtcd {
				withdraw("changed", func() { must(a.UserChangePassword(a.ctx(), "changed", "other")) })
			}
			withdraw("demoted", func() { must(a.UserRevokeRole(a.ctx(), "demoted", "demoted")) })

			require.True(t, mayRead(b.logIn("app")))
			require.True(t, mayRead(b.logIn("own")))
		})
	}
}

func (c *cluster) revoke(name string) (role string) {
	role = auth.Revocation{Name: name, Time: time.Now()}.Role()
	must(c.RoleAdd(c.ctx(), role))
	return role
}

func (c *cluster) awaitRole(role string) {
	c.eventually(func(t *assert.CollectT) {
		_, err := c.RoleGet(c.ctx(), role)
		assert.NoError(t, err)
	})
}

// TestRestartKeepsWithdrawalsOfDrill: the source changes its users while the drill's leader is
// down.
func TestRestartKeepsWithdrawalsOfDrill(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	a := startCluster(t, 1)
	a.addUser("demoted")
	b := startCluster(t, 1, a.asSource())
	b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
	own := b.revoke("leaked")
	must(b.UserRevokeRole(b.ctx(), "demoted", "demoted"))

	b.stop()
	followed := a.revoke("other")
	b.start()
	b.awaitRole(followed)
	b.awaitRole(a.revoke("later")) // the first round has ended

	must(b.RoleGet(b.ctx(), own))
	require.Empty(t, must(b.UserGet(b.ctx(), "demoted")).Roles)
}

func TestDiscardedDrillKeepsRevocations(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	a := startCluster(t, 1)
	a.addUser("deleted")
	b := startCluster(t, 1, a.asSource())
	b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
	must(a.UserDelete(a.ctx(), "deleted"))
	role := a.revoke("leaked")
	b.awaitRole(role)
	b.awaitRole(a.revoke("later"))
	a.stop()

	b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{DiscardsDrill: true}, "are back: deleted")
	must(b.RoleGet(b.ctx(), role))
}

// TestDrillClosesWithSource: a drill without authentication stops serving protected keys.
func TestDrillClosesWithSource(t *testing.T) {
	slowtest.Skip(t)
	const refusal = "turned authentication on"
	for name, login := range map[string]string{"with a login": "root:pw", "without": ""} {
		for _, isEtcd := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", etcd=", isEtcd), func(t *testing.T) {
				t.Parallel()
				a := startCluster(t, 1)
				a.put("k", "secret")
				b := startCluster(t, 1, newLine(a, isEtcd).asSource(), "--standby-user="+login)
				b.obeys(protocol.SiteTakeOver, protocol.SiteOrder{IsDrill: true}, "in a drill")
				open := b.Watch(b.ctx(), "k", clientv3.WithCreatedNotify())
				<-open

				a.enableUsers()
				require.ErrorContains(t, new(<-open).Err(), refusal)
				for _, op := range []clientv3.Op{
					clientv3.OpGet("k"), clientv3.OpGet("k", clientv3.WithSerializable()),
					clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpGet("k")}, nil),
					clientv3.OpPut("k", "", clientv3.WithPrevKV()), clientv3.OpDelete("k", clientv3.WithPrevKV()),
				} {
					_, err := b.Do(b.ctx(), op)
					require.ErrorContains(t, err, refusal)
				}
				_, err := b.SnapshotWithVersion(b.ctx())
				require.ErrorContains(t, err, refusal)

				if name == "without" { // no copy can end the drill, but the source can open it again
					must(a.AuthDisable(a.ctx()))
				} else {
					b.obeys(protocol.SiteFollow, protocol.SiteOrder{}, "")
				}
				b.eventually(func(c *assert.CollectT) {
					_, err := b.Get(b.ctx(), "k")
					assert.NoError(c, err)
				})
			})
		}
	}
}
