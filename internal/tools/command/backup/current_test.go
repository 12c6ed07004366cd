package backup

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// verifyEnded verifies an archive that no member writes, and returns the output.
func verifyEnded(t *testing.T, args ...string) string {
	t.Helper()
	return call(t, statusEnded, append([]string{"verify"}, args...)...).Out.String()
}

func TestVerifyWithoutPoint(t *testing.T) {
	dir, prod, test := recordTwo(t)
	create := func(name string) { require.NoError(t, prod.Target.Create(t.Context(), name, strings.NewReader(""))) }
	signOfLife := func(r *commandtest.Recorder) {
		end := archive.End{Timeline: r.Timeline, Index: r.Now().Index, Revision: r.Now().Revision, Time: time.Now()}
		create(end.Name())
	}
	requireChecked := func(text string, timelines ...string) {
		t.Helper()
		require.Equal(t, len(timelines), strings.Count(text, "Point ID: "), text)
		for _, id := range timelines {
			require.Contains(t, text, "Point ID: "+id)
		}
	}

	// A restore to an earlier state has begun another timeline. All of them ended long ago.
	restored := commandtest.NewDirRecorder(t, dir, 3)
	restored.Timeline = "20240507t000000z-00000003"
	restored.Record(200)
	from := archive.PointID{Timeline: prod.Timeline, Index: 100, Bump: 1}
	origin := archive.Origin{Timeline: restored.Timeline, Cluster: prod.Timeline, Raft: 2, From: from, IsRestored: true}
	create(origin.Name())
	text := verifyEnded(t, dir)
	requireChecked(text, restored.Timeline, test.Timeline)
	require.Contains(t, text, "This backup has ended")
	run(t, "verify", dir, "--at=latest", "--line="+restored.Timeline)

	// The restored cluster runs. A job that is pinned to the old timeline must not say that all is
	// well.
	signOfLife(restored)
	requireChecked(run(t, "verify", dir), restored.Timeline, test.Timeline)
	requireChecked(verifyEnded(t, dir, "--line="+prod.Timeline), prod.Timeline)
	requireChecked(verifyEnded(t, dir, "--cluster="+test.Timeline), test.Timeline)
	refuse(t, command.StatusFailed, "verify", dir, "--line=unknown")

	// The original runs beside its copy.
	signOfLife(prod)
	requireChecked(run(t, "verify", dir), prod.Timeline, restored.Timeline, test.Timeline)

	// Damage in one timeline fails the command, and the others are still checked.
	damage(t, dir, prod.Fulls[len(prod.Fulls)-1].Name())
	requireChecked(call(t, command.StatusFailed, "verify", dir).Out.String(), restored.Timeline, test.Timeline)
}

// TestPruneEndsDelay: prune removes the note of a period that the members no longer have.
func TestPruneEndsDelay(t *testing.T) {
	dir, r := record(t, 200)
	old := archive.KeepNote{Cluster: r.Timeline, Time: time.UnixMilli(1).UTC(), Keep: 365 * 24 * time.Hour}
	present := archive.KeepNote{Cluster: r.Timeline, Time: time.UnixMilli(2).UTC(), Keep: 48 * time.Hour}
	for _, n := range []archive.KeepNote{old, present} {
		require.NoError(t, r.Target.Create(t.Context(), n.Name(), strings.NewReader("")))
	}

	refuse(t, command.StatusUsage, "prune", dir, "--keep=1m", "--yes")
	run(t, "prune", dir, "--keep=1d", "--yes")
	notes, err := archive.ReadKeepNotes(t.Context(), r.Target, r.Timeline)
	require.NoError(t, err)
	require.Equal(t, archive.KeepNotes{present}, notes)
}

// TestPruneInSharedTarget: without --cluster, the period must suit every cluster.
func TestPruneInSharedTarget(t *testing.T) {
	dir, prod, test := recordTwo(t)
	note := func(r *commandtest.Recorder, age, keep time.Duration) {
		n := archive.KeepNote{Cluster: r.Timeline, Time: time.Now().Add(-age), Keep: keep}
		require.NoError(t, r.Target.Create(t.Context(), n.Name(), strings.NewReader("")))
	}
	requireRefused := func(reason string) {
		t.Helper()
		before := run(t, "list", dir, "--json")
		text := refuse(t, command.StatusAmbiguous, "prune", dir, "--keep=30s", "--yes")
		require.Contains(t, text, "--cluster="+prod.Timeline+" ("+reason)
		require.Equal(t, before, run(t, "list", dir, "--json"))
	}
	const year = 365 * 24 * time.Hour

	note(test, year, 30*time.Second)
	requireRefused("has recorded no period")
	note(prod, year, year)
	requireRefused("keeps older states")
	run(t, "prune", dir, "--keep=365d", "--yes")

	// A shorter period of production counts only after its week.
	note(prod, time.Hour, 30*time.Second)
	requireRefused("keeps older states")
	note(prod, archive.ShorteningDelay+time.Hour, 30*time.Second)
	removed := run(t, "prune", dir, "--keep=30s", "--yes")
	require.Contains(t, removed, prod.Fulls[0].Name())
	require.Contains(t, removed, test.Fulls[0].Name())
}
