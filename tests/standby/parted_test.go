//go:build outages

package standby

import (
	"io"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// mishap is a way in which a source loses its history, while it keeps its addresses.
type mishap struct {
	name string
	// Without isRestored and isForced, the source starts on an empty directory.
	isRestored, isForced bool
	restoreFlags         []string
	// overtakes is true if the source passes the standby's revision before the sites meet again.
	overtakes bool
}

// A standby keeps its data if the source does not continue it, until the operator decides.
func TestSourceLosesItsHistory(t *testing.T) {
	t.Parallel()
	for _, m := range []mishap{
		{name: "restored", isRestored: true},
		{name: "restored and ahead", isRestored: true, overtakes: true},
		{name: "bumped", isRestored: true, restoreFlags: []string{"--bump-revision=1000000000", "--mark-compacted"}},
		{name: "forced", isForced: true, overtakes: true},
		{name: "founded anew", overtakes: true},
	} {
		t.Run("etcd "+m.name, func(t *testing.T) {
			t.Parallel()
			m.check(t, program(t, harness.EtcdPath), program(t, harness.EtcdutlPath))
		})
		t.Run("dolmen "+m.name, func(t *testing.T) {
			t.Parallel()
			m.check(t, dolmenProgram(t), dolmenProgram(t))
		})
	}
}

// check tests the mishap with the program of a source and the tool that restores it.
func (m mishap) check(t *testing.T, server, tool string) {
	w, members := newWorld(t), 1
	if m.isForced {
		members = 3
	}
	w.a.found(server, members)
	w.a.churn()
	survivor := w.a.members[0]
	snapshot := survivor.saveSnapshot()
	w.b.foundStandby(1)
	w.a.churn()
	w.b.awaitEqual()
	before := w.b.contents()

	w.link.Cut()
	w.a.kill()
	w.a.members = w.a.members[:1]
	if m.isForced {
		survivor.flags = []string{"--force-new-cluster"}
	} else {
		survivor.dir += ".new"
	}
	if m.isRestored {
		args := slices.Concat([]string{tool, "snapshot", "restore", snapshot}, survivor.identityFlags(), m.restoreFlags)
		require.NoError(t, harness.StartProcess(t, w.a.network.Command(t.Context(), args...)).Wait())
	}
	w.a.start()
	for revision := int64(0); m.overtakes && revision <= before.Revision; {
		revision = w.a.put("/new", "v")
	}

	w.link.Heal()
	hasStopped := func(p *protocol.SitePage) bool { return p.Standby.Stopped != "" }
	w.b.awaitPages("stops following", hasStopped)
	w.b.members[0].awaitLog("dolmen cluster follow")
	w.b.kill()
	w.b.start()
	w.b.awaitPages("stays stopped", hasStopped)
	require.Equal(t, before, w.b.contents())
	_, err := w.b.connect().Get(t.Context(), "/new")
	require.ErrorContains(t, err, "has stopped following")

	w.b.dolmen("cluster", "follow", "--yes")
	w.a.churn()
	w.b.awaitEqual()
}

func (m *member) saveSnapshot() (path string) {
	t := m.c.w.t
	response, err := m.client().SnapshotWithVersion(t.Context())
	require.NoError(t, err)
	defer response.Snapshot.Close()
	data, err := io.ReadAll(response.Snapshot)
	require.NoError(t, err)
	return servertest.WriteFile(t, t.TempDir(), "snapshot.db", data)
}
