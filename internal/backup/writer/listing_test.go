package writer

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// TestListRanges: writes that no timeline has are a gap. The jump of a restore is none.
func TestListRanges(t *testing.T) {
	timeline := func(isRestored bool, revisions ...int64) *archive.Timeline {
		l := &archive.Timeline{Origin: &archive.Origin{IsRestored: isRestored}}
		for _, r := range revisions {
			l.Fulls = append(l.Fulls, archive.Full{Position: archive.Position{Index: uint64(r), Revision: r}})
		}
		return l
	}

	followsGap := map[int64]bool{}
	for _, r := range listRanges([]*archive.Timeline{
		timeline(false, 10, 20), timeline(false, 30), timeline(true, 1000),
	}) {
		followsGap[r.From.Revision] = r.FollowsGap
	}
	require.Equal(t, map[int64]bool{10: false, 20: true, 30: true, 1000: false}, followsGap)
}
