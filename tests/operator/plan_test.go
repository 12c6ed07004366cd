package operator

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCoveringSeeds(t *testing.T) {
	setups := allSetups()
	seeds := coveringSeeds(setups)

	covered := map[pair]bool{}
	for _, seed := range seeds {
		p := drawPlan(seed, setups)
		t.Logf("seed %d: %v", seed, p)
		for _, one := range p.pairs() {
			covered[one] = true
		}
	}

	// 19 choices and 26 steps, but no certificates to renew without TLS, no share without a backup,
	// and no password without users.
	require.Len(t, covered, 19*26-3)
	require.NotContains(t, covered, pair{"tls=false", stepRenew})
	require.LessOrEqual(t, len(seeds), 16, "the run would take too long")
}
