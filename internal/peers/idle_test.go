package peers

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBacklog(t *testing.T) {
	now := time.Unix(1000, 0)
	for name, c := range map[string]struct {
		bytes        int
		ago          time.Duration
		isSocketFull bool
		wantsCopy    bool
	}{
		"two small messages at once": {bytes: 2000},
		"large message":              {bytes: maxDirectBytes + 1, wantsCopy: true},
		"large message long ago":     {bytes: maxDirectBytes + 1, ago: time.Second},
		"full socket":                {isSocketFull: true, wantsCopy: true},
	} {
		t.Run(name, func(t *testing.T) {
			var b backlog
			b.addEntries(now.Add(-c.ago), c.bytes/2)
			b.addEntries(now.Add(-c.ago), c.bytes-c.bytes/2)
			b.addEntries(now, 0)
			require.False(t, b.takeCopy(now), "nothing has queued")

			b.noteQueued(now, c.isSocketFull)
			require.Equal(t, c.wantsCopy, b.takeCopy(now))
			require.False(t, b.takeCopy(now.Add(heartbeatCopyPause-1)))
			require.Equal(t, c.wantsCopy, b.takeCopy(now.Add(backlogTime)))
			require.False(t, b.takeCopy(now.Add(2*backlogTime)))
		})
	}
}

func TestAwaitLackOfLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// A link that is opened again soon needs no stream.
		checks := []bool{true, false, true, false, false, true, true}
		began := time.Now()
		require.NoError(t, awaitLackOfLink(t.Context(), func() (lacks bool) {
			lacks, checks = checks[0], checks[1:]
			return lacks
		}))
		require.Equal(t, 7*linkPatience, time.Since(began))

		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		require.ErrorIs(t, awaitLackOfLink(ctx, func() bool { return false }), context.DeadlineExceeded)
	})
}

func TestLinkedSince(t *testing.T) {
	t.Parallel()
	a, _ := pair(t)
	first := awaitLink(t, a, 2, nil)
	since := a.transport.LinkedSince(2)
	require.False(t, since.IsZero())
	require.True(t, a.transport.LinkedSince(3).IsZero())

	first.close(context.Canceled)
	awaitLink(t, a, 2, first)
	require.NotEqual(t, since, a.transport.LinkedSince(2))
}
