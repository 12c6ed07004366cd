package chans

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// No call of the test returns before all have begun.
func TestGather(t *testing.T) {
	var begun sync.WaitGroup
	begun.Add(3)
	results := Gather([]int{3, 1, 2}, func(n int) int {
		begun.Done()
		begun.Wait()
		return 10 * n
	})
	require.Equal(t, []int{30, 10, 20}, results)
}

func TestAskEachEndsTheSlowCalls(t *testing.T) {
	hasEnded := false
	ask := func(ctx context.Context, isSlow bool) (string, error) {
		if isSlow {
			<-ctx.Done()
			hasEnded = true
			return "", ctx.Err()
		}
		return "quick", nil
	}

	for answer, err := range AskEach(t.Context(), []bool{true, false}, ask) {
		require.NoError(t, err)
		require.Equal(t, "quick", answer)
		break
	}
	require.True(t, hasEnded)
}

func TestStopWaits(t *testing.T) {
	signal, ended := make(chan struct{}, 1), make(chan struct{})
	stop := Start(t.Context(), func(ctx context.Context) {
		<-ctx.Done()
		Wake(signal)
		Wake(signal)
		close(ended)
	})
	require.False(t, IsClosed(ended))

	stop()
	require.True(t, IsClosed(ended))
	require.Len(t, signal, 1)
}
