package forwarding

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestRoundTrips(t *testing.T) {
	var r roundTrips
	r.add(1, time.Millisecond)
	r.add(2, time.Second)
	for range roundTripSamples - 1 {
		r.add(1, time.Minute)
	}
	require.Equal(t, map[uint64]time.Duration{1: time.Millisecond, 2: time.Second}, r.shortest(1))

	r.add(1, time.Minute)
	require.Equal(t, map[uint64]time.Duration{1: time.Minute}, r.shortest(settledSamples), "the member has moved")
	r.retain([]membership.Member{{ID: 2}})
	require.Equal(t, map[uint64]time.Duration{2: time.Second}, r.shortest(1))
}
