package httpapi

import (
	"cmp"
	"net/http"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Prefixes serves the usage of key prefixes.
type Prefixes struct {
	// Page returns the response of protocol.PrefixesPath, which is encoded as JSON.
	Page func() any
	// AreSecret reports whether authentication is on. The metrics on client URLs then name no
	// prefixes, because all users can read them.
	AreSecret func() bool
}

// installHandlers registers the page, and the metrics of a client URL.
func (p *Prefixes) installHandlers(mux *Mux, cfg Config, metrics prometheus.Gatherer) {
	mux.Handle(protocol.PrefixesPath, onlyGET(onlyAdministrators(cfg, func(w http.ResponseWriter, r *http.Request) {
		writeJSON(cfg, w, r, p.Page())
	})))

	mux.Handle("/metrics", newMetricsHandler(cfg, prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) {
		families, err := metrics.Gather()
		families = slices.DeleteFunc(families, isPrefixUsage)
		if p.AreSecret() {
			hidePrefixes(families)
		}
		return families, err
	})))
}

// isPrefixUsage reports whether a metric lists the prefixes, which only the metrics URLs do.
func isPrefixUsage(f *dto.MetricFamily) bool {
	return f.GetName() == protocol.PrefixBytesMetric || f.GetName() == protocol.PrefixKeysMetric
}

// hidePrefixes leaves only the series of the fullest prefix, without its name. So the alert still
// fires.
func hidePrefixes(families []*dto.MetricFamily) {
	for _, f := range families {
		if f.GetName() != protocol.PrefixShareMetric {
			continue
		}
		fullest := slices.MaxFunc(f.GetMetric(), func(a, b *dto.Metric) int {
			return cmp.Compare(a.GetGauge().GetValue(), b.GetGauge().GetValue())
		})
		hidden := []*dto.LabelPair{{Name: new("prefix"), Value: new("(hidden)")}}
		f.Metric = []*dto.Metric{{Label: hidden, Gauge: fullest.GetGauge()}}
	}
}
