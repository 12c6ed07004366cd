package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestPrefixes: only the flooding tenant is refused. The test does not judge times.
func TestPrefixes(t *testing.T) {
	t.Parallel()
	o := options{long: 300 * time.Millisecond, rounds: 1, rate: 500, flood: 5000, profiles: t.TempDir()}
	figures, err := o.run(t.Context())
	require.NoError(t, err)
	require.Len(t, figures, 11)
	require.FileExists(t, o.profiles+"/without-rules.pprof")
	require.Equal(t, "flood: refused puts a second", figures[7].name)
	require.Positive(t, figures[6].value+figures[7].value)

	var out strings.Builder
	require.ErrorContains(t, report(&out, []figure{{"low", 1, 2}, {"high", 2, 2}, {"any", 9, 0}}), "goal: high")
	require.Contains(t, out.String(), "low   1.00  goal: below 2\n")
}
