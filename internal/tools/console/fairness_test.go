package console

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func openView(t *testing.T, views *liveViews, owner string) *liveView {
	v, err := views.open(owner, func() {})
	require.NoError(t, err)
	return v
}

// TestViewsSettle: two users that reopen each view that they lose end with half of the views each.
func TestViewsSettle(t *testing.T) {
	var views liveViews
	evictions := 0
	for _, owner := range []string{"alice", "bob", "alice", "bob"} {
		for views.hasRoom(owner) {
			_, err := views.open(owner, func() { evictions++ })
			require.NoError(t, err)
		}
	}
	require.Equal(t, map[string]int{"alice": 32, "bob": 32}, countOwned(views.all, (*liveView).ownerName))
	require.Equal(t, 32, evictions)
}

// TestBacklogIsShared: the views of one user leave a part of the backlog to those of another.
func TestBacklogIsShared(t *testing.T) {
	var views liveViews
	alice, second, root := openView(t, &views, "alice"), openView(t, &views, "alice"), openView(t, &views, "root")
	require.True(t, alice.addBacklog(maxBacklogBytes/2))
	require.False(t, second.addBacklog(1))
	require.True(t, root.addBacklog(maxBacklogBytes/2))

	require.True(t, root.addBacklog(-maxBacklogBytes/2))
	root.close()
	require.True(t, second.addBacklog(maxBacklogBytes/2))
	require.Len(t, views.shares, 1)
}

// TestTurns: each further user gets half of the free turns. When all are taken, the next one goes
// to a user that has none, however many requests the others have queued.
func TestTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all turns
		for i, want := range []int{4, 2, 1, 1, 0} {
			got := 0
			for all.tryAcquire(fmt.Sprint(i)) {
				got++
			}
			require.Equal(t, want, got)
		}

		ctx, cancel := context.WithCancel(t.Context())
		results := make(chan string, 3*maxWaiting)
		wait := func(owner string) {
			go func() { results <- fmt.Sprint(owner, " ", all.acquire(ctx, owner)) }()
			synctest.Wait()
		}
		for range maxWaiting {
			wait("0")
			wait("3")
		}
		require.ErrorIs(t, all.acquire(ctx, "0"), errManyWaiting)
		wait("root")
		all.release("3")
		require.Equal(t, "root <nil>", <-results)
		all.release("root")
		require.Equal(t, "3 <nil>", <-results)

		cancel()
		synctest.Wait()
		require.Len(t, results, 2*maxWaiting-1)
		require.Empty(t, all.waiting)
		require.Len(t, all.running, maxTurns)
	})
}
