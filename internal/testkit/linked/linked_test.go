package linked

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func TestLinked(t *testing.T) {
	require.Subset(t, Engines(), []string{"pebble", "memory"})
	all := engines.DescribeAll()
	for _, e := range all {
		isAvailable := all.CheckAvailable(e.Name) == nil
		require.Equal(t, isAvailable, slices.Contains(Engines(), e.Name), e.Name)
		require.Equal(t, isAvailable && e.BuildTag != "", slices.Contains(BuildTags(), e.BuildTag), e.Name)
	}
}
