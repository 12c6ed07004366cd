//go:build outages

package standby

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/protocol"
	sitestate "github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// awaitStatus waits until `dolmen status` says a text, and returns its output in one line.
func (c *cluster) awaitStatus(text string) (report string) {
	c.w.t.Helper()
	c.w.await("status at "+c.name+" says "+text, func(context.Context) error {
		report, _ = c.tryDolmen("status") // it fails if it finds a problem
		if report = strings.Join(strings.Fields(report), " "); !strings.Contains(report, text) {
			return fmt.Errorf("it says: %s", report)
		}
		return nil
	})
	return report
}

// newNeighbor returns another cluster in the network of c, whose members have the numbers from 5
// on.
func (c *cluster) newNeighbor(flags ...string) *cluster {
	n := &cluster{w: c.w, name: "c", subnet: c.subnet, network: c.network}
	n.add(dolmenProgram(c.w.t), 1, flags...)
	n.members[0].address = c.address(5)
	return n
}

// A take-over returns to the data from before a drill, although the drill has compacted it, and
// although only one member has saved it.
func TestDisasterDuringDrill(t *testing.T) {
	t.Parallel()
	w := newPair(t, 3)
	w.a.put("prod/key", "good")
	w.a.churn()
	w.b.awaitEqual()
	before := w.b.contents()

	require.NoError(t, w.startDolmen(w.b.urls()[:1], "cluster", "take-over", "--drill").Wait())
	w.b.commit(clientv3.OpDelete("prod/", clientv3.WithPrefix()))
	w.b.compact(w.b.churn())
	w.a.kill()

	script := w.startDolmen(w.b.urls()[1:2], "cluster", "take-over", "--accept-data-loss", "--yes")
	require.Error(t, script.Wait())
	require.Contains(t, script.Output.String(), "--drill-writes=discard")

	terminal := commandtest.OpenTerminal(t, 200, 50)
	cmd := w.outside.Command(t.Context(),
		dolmenProgram(t), "cluster", "take-over", "--accept-data-loss", "--endpoints="+w.b.urls()[1])
	terminal.Start(cmd)
	require.NoError(t, terminal.TTY.Close())
	terminal.SendKeys("Discard\ny\n")
	output := terminal.WaitFor("Point the clients")
	require.NoError(t, cmd.Wait(), output)
	require.Contains(t, output, "With which data shall the cluster at ")

	w.b.awaitRole(sitestate.Primary)
	for _, m := range w.b.members {
		after, err := m.readContents(t.Context())
		require.NoError(t, err)
		require.Equal(t, []any{before.Keys, before.Leases}, []any{after.Keys, after.Leases})
	}
}

// An old site that has lost its disks is fenced, although it has founded a cluster with another ID.
func TestOldSiteFoundedAnew(t *testing.T) {
	t.Parallel()
	w := newPair(t, 1)
	w.a.churn()
	w.b.dolmen("cluster", "take-over")

	w.a.kill()
	w.a.members[0].dir += ".new"
	w.a.members[0].flags = []string{"--initial-cluster-token=random, as with --join"}
	w.a.start()
	w.a.awaitRole(sitestate.Fenced)
	w.a.dolmen("cluster", "follow")
	w.a.awaitEqual()
}

// The second standby says to follow the first one, and not to take over too.
func TestTwoStandbys(t *testing.T) {
	t.Parallel()
	sources := map[string]func() (string, error){"dolmen": harness.DolmenPath, "etcd": harness.EtcdPath}
	for name, source := range sources {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t)
			w.a.found(program(t, source), 1)
			w.b.foundStandby(1)
			second := w.b.newNeighbor(w.b.standbyFlags()...)
			second.start()

			w.b.dolmen("cluster", "take-over")
			if name == "dolmen" {
				second.awaitStatus("Other sites that may take over")
			} else {
				second.awaitStatus("Another site has taken over")
			}
			w.a.kill()
			second.awaitPages("is alone", func(p *protocol.SitePage) bool { return p.Other.SilentSeconds > 6 })
			require.NotContains(t, second.awaitStatus("Another site has taken over"), "--accept-data-loss")
		})
	}
}

// A new standby copies neither of two clusters.
func TestStandbyOfTwoClusters(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.a.found(dolmenProgram(t), 1)
	other := w.a.newNeighbor()
	other.start()

	w.b.add(dolmenProgram(t), 1, "--standby-of="+w.a.urls()[0]+","+other.urls()[0])
	w.b.launch()
	w.b.awaitStatus("lead to different clusters")
	require.Zero(t, w.b.countLogged(copyLine))
}

// status names the step that mends a standby after root's password has changed at its source.
func TestNewPasswordOfRoot(t *testing.T) {
	t.Parallel()
	w := newEtcdPair(t, harness.EtcdPath)
	_, err := w.a.members[0].client().UserChangePassword(t.Context(), "root", "new")
	require.NoError(t, err)
	require.NotContains(t, w.b.awaitStatus("put the new one into DOLMEN_STANDBY_USER"), "--accept-data-loss")

	standby := w.b.members[0]
	standby.kill()
	standby.flags = append(standby.flags, "--standby-user=root:new")
	w.b.start()
	w.accessFlags = append(w.accessFlags, "--user=root:new")
	require.NotContains(t, w.b.awaitStatus("0 revisions and 0 ms behind"), "login")
}
