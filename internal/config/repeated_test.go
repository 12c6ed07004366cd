package config

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// TestSameValueAsFlagAndVariable: a variable conflicts with its flag only if it means something
// else.
func TestSameValueAsFlagAndVariable(t *testing.T) {
	conflicts := func(name, asFlag, asVariable string) bool {
		ours, theirs := variableNames(name)
		_, _, err := Parse([]string{"--" + name + "=" + asFlag},
			[]string{ours + "=" + asVariable, theirs + "=" + asVariable}, engines.DescribeAll())
		var shadowed *ShadowedError
		return errors.As(err, &shadowed)
	}

	for _, o := range newOptionTable(defaultWith(engines.DescribeAll())).options {
		if value := o.Value.String(); value != "" {
			require.False(t, conflicts(o.Name, value, value), o.Name)
		}
	}

	for _, tc := range []struct{ name, asFlag, same, other string }{
		{"name", "a", `"a"`, "A"},
		{"client-cert-auth", "true", "1", "false"},
		{"compact-hash-check-time", "1m", "60s", "nonsense"},
		{"listen-peer-urls", "http://a:1,http://b:1", "http://a:1, http://b:1", "http://a:1"},
		{"feature-gates", "LeaseCheckpoint=true", "LeaseCheckpoint=true", "LeaseCheckpoint=false"},
		{"experimental-compaction-batch-limit", "7", "7", "8"},
		{"discovery-password", "secret", "secret", "other"},
	} {
		require.False(t, conflicts(tc.name, tc.asFlag, tc.same), tc.name)
		require.True(t, conflicts(tc.name, tc.asFlag, tc.other), tc.name)
	}
}
