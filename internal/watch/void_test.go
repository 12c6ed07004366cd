package watch

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStartRevisionOfOtherHistory(t *testing.T) {
	const jumped = 3_200_000_000_000
	for name, test := range map[string]struct {
		start, current int64
		isVoid         bool
	}{
		"a drill's client at the source":     {jumped, 17, true},
		"at a source that was just restored": {jumped + 1e9, jumped + 500, true},
		"a drill with 16-digit revisions":    {1.8e15, 1.7e15, true},

		"the next revision":       {jumped + 1, jumped, false},
		"at a member that lags":   {jumped + 1e6, jumped, false},
		"a round number as never": {1 << 40, 17, false},
		"etcd's gRPC proxy":       {math.MaxInt64 - 2, jumped, false},
	} {
		require.Equal(t, test.isVoid, isOfOtherHistory(test.start, test.current), name)
	}
}
