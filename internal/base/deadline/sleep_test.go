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
