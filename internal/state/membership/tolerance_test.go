package membership

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestToleranceOfRandomLinks compares Voters.Tolerance with a trial of all sets of failures.
func TestToleranceOfRandomLinks(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 500 {
		cut := map[string]bool{}
		v := Voters{Count: 1 + random.IntN(7), AreLinked: func(a, b string) bool { return !cut[a+b] && !cut[b+a] }}
		for i := range v.Count {
			if random.IntN(8) > 0 {
				v.Sound = append(v.Sound, fmt.Sprint(i))
			}
			cut[fmt.Sprint(i, "", random.IntN(12))] = true
		}

		fatal := v.Count // the fewest failures that stop writes
		for set := range uint(1) << v.Count {
			failed := slices.DeleteFunc(slices.Clone(v.Sound), func(id string) bool { return set>>(id[0]-'0')&1 == 0 })
			if !v.TakesWritesWithout(failed...) {
				fatal = min(fatal, bits.OnesCount(set))
			}
		}
		require.Equal(t, max(fatal-1, 0), v.Tolerance(), "%v of %d without %v", v.Sound, v.Count, cut)
	}
}

// TestElectionNeedsLinkedMajority: the only voter that reaches a majority may have too short a log.
func TestElectionNeedsLinkedMajority(t *testing.T) {
	v := Voters{Count: 5, Sound: []string{"L", "a", "b", "c", "d"}, Leader: "L", AreLinked: func(a, b string) bool {
		return a == "L" || b == "L" || slices.Contains([]string{"ab", "ad"}, min(a, b)+max(a, b))
	}}
	require.False(t, v.TakesWritesWithout("L"))
	require.True(t, v.TakesWritesWithout("a"), "the leader stays")
	require.Zero(t, v.Tolerance())

	many := Voters{Count: 101, AreLinked: func(_, _ string) bool { return false }}
	for i := range many.Count {
		many.Sound = append(many.Sound, fmt.Sprint(i))
	}
	require.Zero(t, many.Tolerance())
}
