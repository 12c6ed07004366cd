package volume

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLimitsHold(t *testing.T) {
	const latency = 5 * time.Millisecond
	limits := Limits{IOPS: 300, MBPerSecond: 25, Latency: latency}
	for name, test := range map[string]struct {
		limits            Limits
		operations, bytes int
		want              time.Duration
	}{
		"one operation takes the latency":  {limits, 1, 4096, latency},
		"a burst overlaps":                 {limits, 14, 4096, latency},
		"small operations reach the IOPS":  {limits, 3000, 4096, 10*time.Second - burst + latency},
		"large operations reach the bytes": {limits, 1000, 250_000, 10*time.Second - burst + latency},
		"no limits":                        {Limits{}, 1000, 250_000, 0},
	} {
		t.Run(name, func(t *testing.T) {
			// The idle hour before each round must not add to the allowance.
			q := queue{limits: test.limits}
			for _, now := range []time.Duration{time.Hour, 2 * time.Hour} {
				var done time.Duration
				for range test.operations {
					done = q.admit(now, test.bytes)
				}
				require.InDelta(t, test.want, done-now, float64(10*time.Microsecond))
			}
		})
	}
}
