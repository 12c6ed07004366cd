package prefix

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestDrops: a rule can drop limits of several rules. Package config tests which rules do.
func TestDrops(t *testing.T) {
	t.Parallel()
	narrow := Rule{Pattern: "/a/*/", Limit: Limit{Rate: 5}}
	rules, err := NewRules([]Rule{
		narrow,
		{Pattern: "/*/b/", Limit: Limit{Bytes: 1024}},
		{Pattern: "/*/c/", Limit: Limit{Keys: 7}},
		{Pattern: "/exempt/"},
	})
	require.NoError(t, err)

	drops := rules.Drops()
	require.Len(t, drops, 1)
	require.Equal(t, "/a/*/=5/s drops the limit 1KiB:7keys of /*/b/ and /*/c/. To keep it, write /a/*/=1KiB:7keys:5/s. "+
		"If that is meant, write /a/*/=5/s:unlimited-bytes:unlimited-keys", drops[0].String())
	require.False(t, drops[0].Waiving().IsContradictory())
	require.Empty(t, (*Rules)(nil).Drops())
}
