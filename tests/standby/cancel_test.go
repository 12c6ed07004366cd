//go:build outages

package standby

import (
	"context"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

func isStandby(p *protocol.SitePage) bool { return p.Role == sitestate.Standby }

// switchUntil begins a switch to site b, and cuts the link at a step. It reports whether the switch
// was still at that step. hasStopped returns when the source has stopped its writes.
func switchUntil(w *world, s step, hasStopped func()) (isHit bool) {
	leader := w.b.leader()
	command := w.startDolmen([]string{leader.url()}, "cluster", "take-over", "--yes")
	defer command.Kill()

	switch s {
	case planned:
		_, err := command.AwaitText(patience, "This site takes over")
		require.NoError(w.t, err)
	case yielded:
		hasStopped()
	case switching:
		hasStopped()
		w.b.catchPage("notes the switch", func(p *protocol.SitePage) bool {
			return p.Standby == nil || p.Standby.IsSwitching
		})
	case takenOver:
		require.NoError(w.t, command.Wait(), "%s", &command.Output)
		return true
	}
	w.link.Cut()
	return leader.checkPage(w.t.Context(), isStandby) == nil
}

// cancelAtEachStep takes a switch back at each step. finish does at the source what the command has
// printed while the link is cut.
func cancelAtEachStep(w *world, hasStopped func(), finish func(output string)) {
	w.link.Lengthen(3 * roundTrip)
	for _, s := range []step{planned, yielded, switching, takenOver} {
		for tries, isHit := 0, false; !isHit; tries++ {
			require.Less(w.t, tries, 8, "the test is too slow for this step")
			w.t.Logf("the switch is canceled %s", s)
			isHit = switchUntil(w, s, hasStopped)
			if isHit && (s == yielded || s == switching) {
				output, err := w.b.tryDolmen("cluster", "take-over", "--cancel")
				require.ErrorContains(w.t, err, "has given up the switch")
				finish(output)
				w.a.put("/back", "while the link is cut")
			}

			w.link.Heal()
			w.await("the switch is canceled", func(context.Context) error {
				_, err := w.b.tryDolmen("cluster", "take-over", "--cancel")
				return err
			})
			w.a.churn()
			w.b.awaitEqual()
			w.b.requireRefusal("read-only standby")
		}
	}
	w.link.Lengthen(0)

	w.b.dolmen("cluster", "take-over", "--yes")
	w.b.put("/first", "write")
	_, err := w.b.tryDolmen("cluster", "take-over", "--cancel", "--yes")
	require.ErrorContains(w.t, err, "has accepted writes")
	w.b.put("/second", "write")
}

// A switch can be taken back at each step before the new site's first write, and not after it.
func TestCanceledSwitches(t *testing.T) {
	t.Parallel()
	t.Run("dolmen", func(t *testing.T) {
		t.Parallel()
		w := newPair(t, 3)
		hasYielded := func() { w.a.catchPage("yields", isStandby) }
		cancelAtEachStep(w, hasYielded, func(output string) {
			w.a.requireRefusal("read-only standby")
			printed := regexp.MustCompile(`cluster take-over --cancel --receipt=\w+`).FindString(output)
			w.a.dolmen(strings.Fields(printed)...)
		})
		w.a.requireRefusal("read-only standby")
		require.Equal(t, 1, w.a.countLogged(copyLine)+w.b.countLogged(copyLine))
	})

	t.Run("etcd", func(t *testing.T) {
		t.Parallel()
		w := newEtcdPair(t, harness.EtcdPath)
		isFenced := func() {
			for client := w.a.members[0].client(); ; {
				status, err := client.Status(t.Context(), w.a.members[0].url())
				if require.NoError(t, err); len(status.Errors) > 0 {
					return
				}
			}
		}
		cancelAtEachStep(w, isFenced, func(output string) {
			require.Contains(t, output, "etcdctl alarm disarm")
			w.a.dolmen("ctl", "alarm", "disarm")
		})
		w.a.requireRefusal(rpctypes.ErrNoSpace.Error())
	})
}

// The source does not yield to a standby whose leader cannot follow it.
func TestSwitchWithoutTheLeader(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.a.found(dolmenProgram(t), 1)
	w.b.found(dolmenProgram(t), 2, "--standby-of="+w.a.address(1))

	// This member speaks TLS to the source, which has none.
	blind, seeing := w.b.members[0], w.b.members[1]
	w.b.kill()
	authority := servertest.WriteFile(t, t.TempDir(), "ca.crt", servertest.NewAuthority(t, "unused").PEM())
	blind.flags = append(blind.flags, "--standby-cacert="+authority)
	w.b.start()
	if leader := w.b.leader(); leader != blind {
		status, err := blind.client().Status(t.Context(), blind.url())
		require.NoError(t, err)
		_, err = leader.client().MoveLeader(t.Context(), status.Header.MemberId)
		require.NoError(t, err)
	}

	command := w.startDolmen([]string{seeing.url()}, "cluster", "take-over", "--yes")
	require.Error(t, command.Wait())
	require.Contains(t, command.Output.String(), "the switch has not begun")
	w.a.put("/still", "the primary")
}
