package member

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestVersionBasis(t *testing.T) {
	type links = map[uint64]time.Time
	early, late := time.Unix(1, 0), time.Unix(1, 1)
	basis := versionBasis(4, "3.7.0", false, links{2: early, 3: early})
	require.NotEmpty(t, basis)
	require.Equal(t, basis, versionBasis(4, "3.7.0", false, links{3: early, 2: early}))

	for name, other := range map[string]string{
		"term":    versionBasis(5, "3.7.0", false, links{2: early, 3: early}),
		"version": versionBasis(4, "3.6.0", false, links{2: early, 3: early}),
		"restart": versionBasis(4, "3.7.0", false, links{2: early, 3: late}),
		"removal": versionBasis(4, "3.7.0", false, links{2: early}),
	} {
		require.NotEqual(t, basis, other, name)
	}

	require.Empty(t, versionBasis(4, "3.7.0", true, links{2: early}), "a downgrade")
	require.Empty(t, versionBasis(4, "3.7.0", false, links{2: early, 3: {}}), "a member without a link")
}
