package metrics

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// gatherSite returns the series that are not zero, each as its name and the values of its labels.
func gatherSite(t *testing.T, page *protocol.SitePage) map[string]float64 {
	var set metricSet
	set.addSite(func() *protocol.SitePage { return page })
	registry := prometheus.NewRegistry()
	require.NoError(t, set.register(registry))
	families, err := registry.Gather()
	require.NoError(t, err)

	series := map[string]float64{}
	for _, family := range families {
		for _, m := range family.GetMetric() {
			name := family.GetName()
			for _, label := range m.GetLabel() {
				name += " " + label.GetValue()
			}
			if value := m.GetGauge().GetValue(); value != 0 {
				series[name] = value
			}
		}
	}
	return series
}

func TestSiteMetrics(t *testing.T) {
	require.Equal(t, map[string]float64{"dolmen_site_role primary": 1}, gatherSite(t, nil), "without a second site")

	standby := &protocol.StandbyState{LagSeconds: 3, Behind: 40, NeedsCopy: true}
	require.Equal(t, map[string]float64{
		"dolmen_site_role standby":                 1,
		"dolmen_standby_lag_seconds self":          3,
		"dolmen_standby_behind_revisions self":     40,
		"dolmen_standby_condition needs_copy self": 1,
	}, gatherSite(t, &protocol.SitePage{Role: site.Standby, Standby: standby}))
}
