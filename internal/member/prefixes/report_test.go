package prefixes

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestWritesAndGrowth: both are measured without any rule, and begin at the count.
func TestWritesAndGrowth(t *testing.T) {
	t.Parallel()
	m := newMember(t, "")
	m.apply(put("/registry/large/k", 100_000))
	m.StateReplaced()
	m.finishCount()

	for i := range 50 {
		m.apply(txn(ops(put(fmt.Sprint("/registry/a.io/jobs/", i), 100), put("/registry/a.io/k", 100)), nil))
	}
	m.now += markInterval
	m.mark()
	require.Equal(t, []string{"/registry/large/", "/registry/a.io/"}, m.labels())
	require.Zero(t, m.row("/registry/large/").GrownBytes)
	busy := m.row("/registry/a.io/")
	require.Equal(t, busy.Bytes, busy.GrownBytes)
	require.InDelta(t, 5, busy.WritesPerSecond, 0.001)

	m.now += growthInterval
	m.mark()
	require.Zero(t, m.row("/registry/a.io/").WritesPerSecond)
	require.Equal(t, busy.Bytes, m.row("/registry/a.io/").GrownBytes)
	m.now += growthInterval
	m.mark()
	require.Zero(t, m.row("/registry/a.io/").GrownBytes)
}

// TestRefusalsAreLoggedTogether: a flood of refusals gives one line for each interval.
func TestRefusalsAreLoggedTogether(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=1keys")
	m.apply(put("/a/k", 1), put("/b\n/k", 1), put("/c/k", 1))
	for range 500 {
		require.Error(t, m.write(put("/a/new", 1)))
		require.Error(t, m.write(put("/b\n/new", 1)))
	}
	m.mark()
	m.mark()

	require.Equal(t, 1, m.logs.Len())
	fields := m.logs.All()[0].ContextMap()
	require.EqualValues(t, 1000, fields["refused"])
	require.Equal(t, []any{"/a/", `/b\x0a/`}, fields["prefixes"])
	require.Contains(t, fields["last"], `prefix /b\x0a/ has no room`)
	require.EqualValues(t, 500, m.row("/a/").Refused)
}

// TestMetrics: only the fullest prefixes have a series.
func TestMetrics(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/*/=4keys")
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(m.Collectors()...)
	// gather returns the values of a metric by the value of their only label.
	gather := func(name string) map[string]float64 {
		families, err := registry.Gather()
		require.NoError(t, err)
		values := map[string]float64{}
		for _, f := range families {
			for _, series := range f.GetMetric() {
				label := ""
				for _, l := range series.GetLabel() {
					label = l.GetValue()
				}
				if f.GetName() == name {
					values[label] = series.GetGauge().GetValue() + series.GetCounter().GetValue()
				}
			}
		}
		return values
	}
	require.Equal(t, []float64{0}, slices.Collect(maps.Values(gather(protocol.PrefixShareMetric))))

	for i := range 100 {
		m.apply(put(fmt.Sprintf("/t%d/k", i), 1))
	}
	for i := range 5 {
		_ = m.write(put(fmt.Sprint("/\xff/", i), 1))
	}
	require.Len(t, gather(protocol.PrefixShareMetric), maxSeries)
	require.EqualValues(t, 1, gather(protocol.PrefixShareMetric)[`/\xff/`])
	require.EqualValues(t, 1, gather(protocol.PrefixRulesMetric)[""])
	require.EqualValues(t, 1, gather("dolmen_prefix_refused_total")["keys"])
}

// TestUnmatchedRules: the page names the rules that protect nothing.
func TestUnmatchedRules(t *testing.T) {
	t.Parallel()
	m := newMember(t, "/jobs/*=1GiB, registry/*/=1GiB, /registry/*/=1GiB, /registry/lease/=unlimited")
	m.apply(put("/jobs/1", 1), put("/registry/leases/a", 1))
	require.Equal(t, []string{"/jobs/*/", "/registry/lease/", "registry/*/"}, m.Page().Unmatched)
}
