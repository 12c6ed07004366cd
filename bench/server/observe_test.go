package server

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFindMetric(t *testing.T) {
	const page = "# HELP a_b text\n# TYPE a_b gauge\na_b_total 7\na_b 1.5e+01\n"
	value, err := findMetric(strings.NewReader(page), "a_b")
	require.NoError(t, err)
	require.InDelta(t, 15, value, 0)
	_, err = findMetric(strings.NewReader(page), "a")
	require.ErrorContains(t, err, "no metric a")
}

func TestFindMetricWithLabels(t *testing.T) {
	const page = "a{to=\"x y\"} 1\na{to=\"z\"} 2\na_b{to=\"z\"} 4\n"
	for name, want := range map[string]float64{"a": 3, `a{to="z"}`: 2} {
		value, err := findMetric(strings.NewReader(page), name)
		require.NoError(t, err)
		require.InDelta(t, want, value, 0, name)
	}
}
