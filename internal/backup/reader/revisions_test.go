package reader

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/scale"
)

// A later restore of a file gets higher revisions, unless IsAheadOfClock has the restore warn.
func TestChooseFileBump(t *testing.T) {
	noon := time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
	require.False(t, IsAheadOfClock(40_000, noon))

	for _, revision := range []int64{
		40_000, scale.Of(0).RevisionAt(noon), scale.Of(0).RevisionAt(noon.Add(20*time.Minute)) + 7,
		noon.UnixMicro(), noon.Add(20*time.Minute).UnixMicro() + 7,
	} {
		highest := ChooseFileBump(revision, 0, noon)
		for now := noon.Add(time.Second); now.Before(noon.Add(4 * time.Hour)); now = now.Add(time.Second) {
			bump := ChooseFileBump(revision, 0, now)
			require.True(t, bump > highest || IsAheadOfClock(revision, now), "revision %d at %v", revision, now)
			highest = max(highest, bump)
		}
	}
}

// TestChooseBump: revisions never go back, also if the cluster of an earlier restore had no backup,
// or the last segment has no revision.
func TestChooseBump(t *testing.T) {
	noon := time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)
	a := &Archive{Catalog: &archive.Catalog{Timelines: []*archive.Timeline{{Segments: []archive.Segment{
		{Position: archive.Position{Index: 9, Revision: 50_000}}, {Position: archive.Position{Index: 10}},
	}}}}}
	first := 40_000 + a.chooseBump(40_000, noon)
	require.Greater(t, first, int64(1_000_000_000))
	require.Equal(t, int64(40_000), first%100_000)
	require.Greater(t, 40_000+a.chooseBump(40_000, noon.Add(time.Minute)), first+50_000)
	require.Greater(t, 40_000+a.chooseBump(40_000, time.Unix(0, 0)), int64(1_000_000_000), "the clock is wrong")
	a.Catalog.Timelines[0].Segments[0].Revision = first + 10_000_000_000
	require.Greater(t, 40_000+a.chooseBump(40_000, noon), first+10_000_000_000)
	require.Less(t, 40_000+a.chooseBump(40_000, noon.AddDate(30, 0, 0)), int64(1e14))

	// A cluster on the high scale has archived only its origin.
	origin := &archive.Origin{From: archive.PointID{Timeline: "a", Bump: noon.UnixMicro()}, IsRestored: true}
	a.Catalog.Timelines = append(a.Catalog.Timelines, &archive.Timeline{Origin: origin})
	later := noon.AddDate(0, 0, 1)
	require.Greater(t, 40_000+a.chooseBump(40_000, later), later.UnixMicro())
	require.True(t, IsFresh(noon.UnixMicro(), noon))
	require.False(t, IsFresh(noon.UnixMicro(), later))
}
