package writer

import (
	"context"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// TestEndKnownToOthers: members have seen different ends of the archive. The latest one counts, in
// whatever order they report.
func TestEndKnownToOthers(t *testing.T) {
	const older, newer = "20260101T000000Z-00000001", "20260102T000000Z-00000001"
	a := &Archiver{connection: connection{target: newMemoryTarget()}}
	report := func(timeline string, index uint64) MemberReport {
		s := archive.Segment{Timeline: timeline, First: 1, Position: archive.Position{Index: index, Term: 2}}
		return MemberReport{Target: a.target.String(), Newest: s.Name()}
	}
	reports := []MemberReport{report(older, 90), report(newer, 20), report(newer, 30)}
	a.AskMembers = func(context.Context) ([]MemberReport, error) { return reports, nil }

	for range 2 {
		require.Equal(t, archive.PointID{Timeline: newer, Index: 30}, a.findEndKnownToOthers(t.Context()))
		slices.Reverse(reports)
	}

	a.survey.orphan = archive.PointID{Timeline: newer, Index: 40}
	require.Equal(t, a.survey.orphan, a.findEndKnownToOthers(t.Context()), "the end of a removed member's timeline")
}
