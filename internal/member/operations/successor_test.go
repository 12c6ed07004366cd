package operations

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRankCandidates(t *testing.T) {
	const near, far = 300 * time.Microsecond, 80 * time.Millisecond
	for name, tc := range map[string]struct {
		change func(c []transferCandidate)
		want   []uint64
	}{
		"one network":       {func(c []transferCandidate) { c[0].roundTrip = 10 * near }, []uint64{1, 2, 3}},
		"the oldest is far": {func([]transferCandidate) {}, []uint64{2, 3, 1}},
		"all are far": {
			func(c []transferCandidate) { c[1].roundTrip, c[2].roundTrip = far-far/4, far }, []uint64{1, 2, 3},
		},
		"three distances":     {func(c []transferCandidate) { c[1].roundTrip = far / 4 }, []uint64{3, 2, 1}},
		"a near one lags":     {func(c []transferCandidate) { c[1].keepsUp = false }, []uint64{3, 1, 2}},
		"a near one is unfit": {func(c []transferCandidate) { c[1].fitness-- }, []uint64{3, 1, 2}},
		"not measured":        {func(c []transferCandidate) { c[1].roundTrip = 0 }, []uint64{3, 1, 2}},
	} {
		candidates := []transferCandidate{
			{id: 1, connected: time.Unix(1, 0), keepsUp: true, roundTrip: far},
			{id: 2, connected: time.Unix(2, 0), keepsUp: true, roundTrip: near},
			{id: 3, connected: time.Unix(3, 0), keepsUp: true, roundTrip: near},
		}
		tc.change(candidates)
		require.Equal(t, tc.want, rankCandidates(candidates), name)
	}
}
