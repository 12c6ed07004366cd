//go:build outages

package standby

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// step is a point in a planned switch.
type step string

const (
	planned   step = "before the yield"
	yielded   step = "after the yield"
	switching step = "after the standby has noted the switch"
	takenOver step = "after the take-over"
)

// victim is the part that fails during a switch.
type victim string

const (
	theCommand       victim = "the command"
	theSourceLeader  victim = "the source's leader"
	theStandbyLeader victim = "the standby's leader"
	theLink          victim = "the link"
)

// longCut outlasts the timeout of a request between the sites.
const longCut = 6 * time.Second

// Both sites act as one store through switches back and forth, whatever fails at whichever step.
func TestInterruptedSwitches(t *testing.T) {
	t.Parallel()
	w := newPair(t, 3)
	h := recordHistory(w)
	holder := holdLock(w)
	h.awaitAnswer(w.a, clientcheck.Put)
	copies := w.b.countLogged(copyLine)

	primary, switches := w.a, 0
	for _, v := range []victim{theCommand, theSourceLeader, theStandbyLeader, theLink} {
		for _, s := range []step{planned, yielded, switching, takenOver} {
			// On a busy machine, the switch can be past the step before the fault strikes.
			// A longer link then gives the next try more time.
			for tries, isHit := 0, false; !isHit; tries++ {
				require.Less(t, tries, 8, "the test is too slow for this step")
				primary = primary.other()
				switches++
				t.Logf("%.0f s: %s takes over, and %s fails %s", time.Since(h.began).Seconds(), primary.name, v, s)
				w.link.Lengthen(time.Duration(min(tries, 2)) * 3 * roundTrip)
				isHit = interruptSwitch(primary, s, v)

				w.await("the repeated command finishes the switch", func(context.Context) error {
					_, err := primary.tryDolmen("cluster", "take-over", "--yes")
					return err
				})
				h.awaitAnswer(primary, clientcheck.Put)
				w.a.start()
				w.b.start()
				primary.other().awaitFollowing()
				h.awaitAnswer(primary.other(), clientcheck.Get)
				requireHolder(primary, holder)
			}
		}
	}

	h.check(primary, switches)
	primary.other().awaitEqual()
	require.Equal(t, copies, w.a.countLogged(copyLine)+w.b.countLogged(copyLine), "a switch needs no full copy")
}

// interruptSwitch begins a switch to a site, and lets the victim fail. It reports whether the
// switch was still at the step.
func interruptSwitch(to *cluster, s step, v victim) (isHit bool) {
	w, from := to.w, to.other()
	sourceLeader, standbyLeader := from.leader(), to.leader()
	isPrimary := func(p *protocol.SitePage) bool { return p.Role == sitestate.Primary }
	isUnaware := func(p *protocol.SitePage) bool { return isStandby(p) && !p.Standby.IsSwitching }

	// The member that works on the command is the one that may die.
	command := w.startDolmen([]string{standbyLeader.url()}, "cluster", "take-over", "--yes")
	defer func() { w.t.Logf("the command has ended with: %s", command.Output.Tail(1)) }()
	witness, isAtStep := standbyLeader, isPrimary
	switch s {
	case planned:
		_, err := command.AwaitText(patience, "This site takes over")
		require.NoError(w.t, err)
		witness = sourceLeader
	case yielded:
		from.catchPage("yields", isStandby)
		isAtStep = isUnaware
	case switching:
		to.catchPage("notes the switch", func(p *protocol.SitePage) bool { return !isUnaware(p) })
		isAtStep = isStandby
	case takenOver:
		witness = to.catchPage("takes over", isPrimary)
	}

	// Each further step needs a message from the other site, so the cut holds the switch.
	w.link.Cut()
	isHit = witness.checkPage(w.t.Context(), isAtStep) == nil
	switch v {
	case theCommand:
		command.Kill()
	case theSourceLeader:
		sourceLeader.kill()
	case theStandbyLeader:
		standbyLeader.kill()
	case theLink:
		deadline.Sleep(w.t.Context(), longCut)
	}
	w.link.Heal()
	<-command.Ended()
	return isHit
}

// holdLock takes a lock at site a, and returns its key. Until the test ends, it renews the lease at
// whichever site accepts that.
func holdLock(w *world) (key string) {
	ctx := w.t.Context()
	session, err := concurrency.NewSession(w.a.connect(), concurrency.WithTTL(15))
	require.NoError(w.t, err)
	mutex := concurrency.NewMutex(session, "/lock")
	require.NoError(w.t, mutex.Lock(ctx))
	session.Orphan()

	var renewing sync.WaitGroup
	for _, client := range []*clientv3.Client{w.a.connect(), w.b.connect()} {
		renewing.Go(func() {
			for deadline.Sleep(ctx, time.Second) {
				limited, cancel := context.WithTimeout(ctx, 2*time.Second)
				_, err := client.KeepAliveOnce(limited, session.Lease())
				cancel()
				if !assert.NotErrorIs(w.t, err, rpctypes.ErrLeaseNotFound) {
					return
				}
			}
		})
	}
	w.t.Cleanup(renewing.Wait)
	return mutex.Key()
}

// requireHolder fails unless the key owns the lock at a site.
func requireHolder(c *cluster, key string) {
	c.w.await(c.name+" names the holder", func(ctx context.Context) error {
		first, err := c.members[0].client().Get(ctx, "/lock/", clientv3.WithFirstCreate()...)
		if err == nil {
			require.Len(c.w.t, first.Kvs, 1)
			require.Equal(c.w.t, key, string(first.Kvs[0].Key))
		}
		return err
	})
}
