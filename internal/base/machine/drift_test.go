package machine

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Time that passes on both clocks is no drift. Otherwise members would doubt all their times.
func TestNoDriftWithoutStep(t *testing.T) {
	drift := NewClockDrift()
	require.Less(t, drift(time.Now().Add(time.Hour)).Abs(), time.Second)
}
