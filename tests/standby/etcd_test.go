//go:build outages

package standby

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// newEtcdPair returns a world with TLS in which b is the standby of a member of etcd. Besides root,
// the user alice with the password "first" may read /data/.
func newEtcdPair(t *testing.T, etcd func() (string, error)) *world {
	w := newWorld(t)
	w.secure()
	w.a.found(program(t, etcd), 1)

	ctx, client := t.Context(), w.a.connect()
	must := func(_ any, err error) { require.NoError(t, err) }
	for name, password := range map[string]string{"root": rootPassword, "alice": "first"} {
		must(client.UserAdd(ctx, name, password))
		must(client.RoleAdd(ctx, name))
		must(client.UserGrantRole(ctx, name, name))
	}
	must(client.RoleGrantPermission(ctx, "alice", "/data/", "/data0", clientv3.PermissionType(clientv3.PermRead)))
	must(client.AuthEnable(ctx))

	w.a.compact(w.a.churn())
	w.a.churn()
	w.b.foundStandby(1)
	w.b.awaitEqual()
	return w
}

// readAsAlice logs in, and makes a serializable read.
func (c *cluster) readAsAlice(password, key string) error {
	config := c.w.clientConfig(c.urls()...)
	config.Username, config.Password = "alice", password
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Get(c.w.t.Context(), key, clientv3.WithSerializable())
	return err
}

func (c *cluster) changePasswordOfAlice(password string) {
	c.write(func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.UserChangePassword(ctx, "alice", password)
		return err
	})
}

// A standby equals an unchanged etcd, whatever happens to the link.
func TestStandbyOfEtcd(t *testing.T) {
	t.Parallel()
	for version, etcd := range map[string]func() (string, error){
		"3.5": harness.Etcd35Path, "3.6": harness.Etcd36Path, "3.7": harness.EtcdPath,
	} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			w := newEtcdPair(t, etcd)
			w.b.requireRefusal(w.a.members[0].url())

			checkUsers(w)
			checkCompactions(w)
			checkLearner(w)
			checkShortBreaks(w)
			require.Equal(t, 1, w.b.countLogged(copyLine))

			checkBreakAcrossCompaction(w)
			checkDrill(w)

			w.a.compact(w.a.churn())
			w.a.churn()
			w.b.awaitEqual()
			w.b.awaitPages("has compared", func(p *protocol.SitePage) bool { return !p.Standby.Compared.IsZero() })
		})
	}
}

func checkUsers(w *world) {
	require.NoError(w.t, w.b.readAsAlice("first", "/data/1"))
	require.ErrorIs(w.t, w.b.readAsAlice("first", "/other"), rpctypes.ErrPermissionDenied)

	w.a.changePasswordOfAlice("second")
	w.b.awaitPages("serves only root", func(p *protocol.SitePage) bool { return p.Standby.IsRootOnly })
	w.link.Cut() // the users stay different
	require.ErrorContains(w.t, w.b.readAsAlice("first", "/data/1"), "serves only root")
	require.Equal(w.t, w.a.contents(), w.b.contents())

	w.link.Heal()
	w.await("the new password works", func(context.Context) error { return w.b.readAsAlice("second", "/data/1") })
	require.ErrorIs(w.t, w.b.readAsAlice("first", "/data/1"), rpctypes.ErrAuthFailed)
}

func checkCompactions(w *world) {
	for _, kept := range []int64{10, 1, 0} {
		revision := w.a.churn()
		w.b.awaitFollowing() // a standby that has not opened its watch yet would need a new copy
		w.a.compact(revision - kept)
		w.a.churn()
		w.b.awaitEqual()
	}
}

// checkLearner shows that the standby does not take the place of etcd's only learner.
func checkLearner(w *world) {
	w.a.add(w.a.members[0].program, 1, "--initial-cluster-state=existing")
	added, err := w.a.members[0].client().MemberAddAsLearner(w.t.Context(), []string{w.a.members[1].peerURL()})
	require.NoError(w.t, err)
	require.Len(w.t, added.Members, 2)

	w.a.start()
	w.a.churn()
	w.a.write(func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.MemberPromote(ctx, added.Member.ID)
		return err
	})
	w.a.churn()
	w.b.awaitEqual()

	own, err := w.b.connect().MemberList(w.t.Context())
	require.NoError(w.t, err)
	require.Len(w.t, own.Members, 1)
}

func checkShortBreaks(w *world) {
	w.link.Cut()
	w.a.churn()
	w.link.Heal()

	// The next break outlasts the connections, and a lease that is renewed only at the source.
	const ttl = 5
	lease := w.a.grant(ttl)
	renewing, stopRenewing := context.WithCancel(w.t.Context())
	defer stopRenewing()
	_, err := w.a.members[0].client().KeepAlive(renewing, lease)
	require.NoError(w.t, err)
	w.a.put("/leased", "v", clientv3.WithLease(lease))
	w.b.awaitEqual()
	before := w.b.contents()
	require.Contains(w.t, before.Leases, int64(lease))

	w.link.Cut()
	w.b.awaitBreak()
	w.a.churn()
	w.b.awaitPages("is apart", func(p *protocol.SitePage) bool { return p.Other.SilentSeconds > 2*ttl })
	require.Equal(w.t, before, w.b.contents())

	w.link.Heal()
	stopRenewing()
	w.b.awaitKeyGone("/leased")
	w.b.awaitEqual()
}

func checkBreakAcrossCompaction(w *world) {
	before, copies := w.b.contents(), w.b.countLogged(copyLine)
	w.link.Cut()
	w.b.kill()
	w.a.compact(w.a.churn())
	w.a.churn()
	w.b.start()
	require.Equal(w.t, before, w.b.contents(), "after a restart without the source")

	w.link.Heal()
	w.b.awaitEqual()
	require.Equal(w.t, copies+1, w.b.countLogged(copyLine))
}

func checkDrill(w *world) {
	describeSource := func() []any {
		client := w.a.members[0].client()
		members, err := client.MemberList(w.t.Context())
		require.NoError(w.t, err)
		alarms, err := client.AlarmList(w.t.Context())
		require.NoError(w.t, err)
		return []any{fmt.Sprint(members.Members), fmt.Sprint(alarms.Alarms), w.a.contents()}
	}
	before := describeSource()

	w.b.dolmen("cluster", "take-over", "--drill", "--yes")
	w.b.compact(w.b.churn())
	w.b.changePasswordOfAlice("drill")
	require.Equal(w.t, before, describeSource())

	w.b.dolmen("cluster", "follow", "--yes")
	w.b.awaitEqual()
	w.b.requireRefusal("read-only standby")
	require.NoError(w.t, w.b.readAsAlice("second", "/data/1"))
	require.Equal(w.t, before, describeSource())
}

// A planned switch has the last writes and users of etcd, and fences it.
func TestSwitchFromEtcd(t *testing.T) {
	t.Parallel()
	w := newEtcdPair(t, harness.EtcdPath)
	w.a.changePasswordOfAlice("second")

	client, refusal := w.a.connect(), make(chan error, 1)
	go func() {
		var err error
		for err == nil && deadline.Sleep(t.Context(), 20*time.Millisecond) {
			_, err = client.Put(t.Context(), "/busy", "v")
		}
		refusal <- err
	}()
	require.Contains(t, w.b.dolmen("cluster", "take-over", "--yes"), "NOSPACE")
	w.a.requireRefusal(rpctypes.ErrNoSpace.Error())
	require.ErrorIs(t, <-refusal, rpctypes.ErrNoSpace)

	last := w.a.contents()
	require.Equal(t, last, w.b.contents())
	require.NoError(t, w.b.readAsAlice("second", "/data/1"))
	require.Equal(t, last.Revision+1, w.b.put("/leased", "v", clientv3.WithLease(w.b.grant(5))))
	w.b.awaitKeyGone("/leased")
}

// An etcd that returns after a disaster is reported, and only a command fences it.
func TestEtcdReturns(t *testing.T) {
	t.Parallel()
	w := newEtcdPair(t, harness.EtcdPath)
	_, err := w.b.tryDolmen("cluster", "take-over", "--accept-data-loss", "--yes")
	require.ErrorContains(t, err, "the source still works")

	shared := w.b.contents()
	w.link.Cut()
	lost := w.a.churn()
	w.a.kill()
	require.Contains(t, w.b.dolmen("cluster", "take-over", "--accept-data-loss", "--yes"), "last heard")
	taken := w.b.contents()
	require.Equal(t, shared.Keys, taken.Keys)
	require.Equal(t, shared.Leases, taken.Leases)
	require.Greater(t, taken.Compacted, lost)

	w.a.start()
	w.link.Heal()
	w.b.awaitPages("sees etcd", func(p *protocol.SitePage) bool { return p.Other.Role == sitestate.Primary })
	report, err := w.b.tryDolmen("status")
	assert.Error(t, err)
	assert.Contains(t, report, "dolmen cluster fence")
	w.a.put("/unfenced", "v")

	w.b.dolmen("cluster", "fence", "--yes")
	w.a.kill()
	w.a.start()
	w.a.requireRefusal(rpctypes.ErrNoSpace.Error())
	w.b.awaitPages("sees the fence", func(p *protocol.SitePage) bool { return p.Other.Role == sitestate.Fenced })
	require.Equal(t, taken, w.b.contents())
	w.b.churn()
}
