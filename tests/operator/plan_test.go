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

	require.Equal(t, possiblePairs(setups), covered)
	require.Contains(t, covered, pair{"replica=true", stepRestore})
	require.Contains(t, covered, pair{"cluster-key=true", stepNeighbour})
	require.NotContains(t, covered, pair{"tls=false", stepRenew})
	require.LessOrEqual(t, len(seeds), 32, "the run would take too long")
}
