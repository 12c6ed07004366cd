package snapshots

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestBackoff: a member waits longer after each snapshot that leaves it behind, and not at all once
// it has been up to date.
func TestBackoff(t *testing.T) {
	const voter, replica = 1, 2
	b, now := backoffs{}, time.Now()
	for _, pause := range []time.Duration{time.Minute, 2 * time.Minute, 4 * time.Minute, maxReplicaPause} {
		b.recordDelivery(voter, false, time.Minute, now)
		b.recordDelivery(replica, true, time.Minute, now)
		b.forgetCurrent(map[uint64]uint64{voter: 10, replica: 10}, 100)
		require.False(t, b.isPaused(voter, now.Add(maxVoterPause)))
		require.True(t, b.isPaused(replica, now.Add(pause-1)))
		require.False(t, b.isPaused(replica, now.Add(pause)))
	}

	// Under load, a member that keeps up has only the entries of a moment ago.
	b.forgetCurrent(map[uint64]uint64{voter: 99, replica: 100}, 200)
	require.True(t, b.isPaused(voter, now))
	require.False(t, b.isPaused(replica, now))

	b.forgetCurrent(nil, 200)
	require.Empty(t, b, "this member does not lead any more")
}
