package console

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
)

// TestUndeletions: a user cannot take all turns or push out the result of another, and no
// undeletion waits forever.
func TestUndeletions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all undeletions
		start := func(owner string, revision int64) (string, error) {
			return all.start(&undeletion{owner: owner, revision: revision},
				func(ctx context.Context, _ undelete.Options) (undelete.Result, error) {
					<-ctx.Done()
					return undelete.Result{}, ctx.Err()
				})
		}
		for revision := range int64(maxTurns / 2) {
			_, err := start("alice", revision)
			require.NoError(t, err)
		}
		_, err := start("alice", maxTurns)
		require.ErrorIs(t, err, errManyWaiting)
		id, err := start("bob", 1)
		require.NoError(t, err)

		for range 2 * maxResults {
			all.writers.Wait()
			_, err := start("alice", 1)
			require.NoError(t, err)
		}
		result, _ := all.find("bob", id)
		require.Contains(t, result.Error, "given up after 30 minutes")

		closed := time.Now()
		all.close()
		require.Zero(t, time.Since(closed))
		require.Empty(t, all.running)
		require.Len(t, all.ended, maxResults)
		_, err = start("bob", 1)
		require.ErrorIs(t, err, errSessionEnded)
	})
}
