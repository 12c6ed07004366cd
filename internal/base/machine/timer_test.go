package machine

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimer(t *testing.T) {
	for name, newTimer := range map[string]func(func()) Timer{"Go's": NewTimer, "exact": NewExactTimer} {
		t.Run(name, func(t *testing.T) {
			called := make(chan time.Time, 10)
			timer := newTimer(func() { called <- time.Now() })
			for range 3 {
				began := time.Now()
				timer.Set(math.MaxInt64)
				timer.Set(time.Millisecond) // in its place
				require.GreaterOrEqual(t, (<-called).Sub(began), time.Millisecond)
			}
			timer.Set(time.Hour)
			timer.Set(0)
			timer.Set(time.Hour)
			timer.Close()
			require.Empty(t, called)
		})
	}
}
