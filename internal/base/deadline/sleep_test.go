package deadline

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSleepEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		require.True(t, Sleep(ctx, 2*time.Second))
		require.False(t, Sleep(ctx, 2*time.Second))
		require.Equal(t, 3*time.Second, time.Since(began))
	})
}

func TestEveryEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3500*time.Millisecond)
		defer cancel()
		calls := 0
		Every(ctx, time.Second, func(time.Time) { calls++ })
		require.Equal(t, 3, calls)
	})
}
