package prefixes

import (
	"cmp"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// The numbers of prefixes that the metrics of shares and of usage name.
const maxSeries, maxUsageSeries = 20, 1000

// Collectors returns the metrics of the tracker.
func (t *Tracker) Collectors() []prometheus.Collector {
	all := []prometheus.Collector{
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: protocol.PrefixRulesMetric, Help: "Rules in --prefix-limits.",
		}, func() float64 { return float64(len(t.live.Load().PrefixLimits.List())) }),
		shareCollector{t, prometheus.NewDesc(protocol.PrefixShareMetric,
			"How full a prefix is: the used share of its byte limit or key limit, whichever share is higher. Only "+
				"the 20 fullest prefixes are reported. If all shares are 0, there is one series with an empty label.",
			[]string{"prefix"}, nil)},
		newUsageCollector(t),
	}
	for k := range numKinds {
		all = append(all, prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "dolmen_prefix_refused_total", Help: "Writes refused because of --prefix-limits.",
			ConstLabels: prometheus.Labels{"limit": k.String()},
		}, func() float64 { return float64(t.refusals[k].Load()) }))
	}
	return all
}

// shareCollector reports the fullest prefixes.
type shareCollector struct {
	tracker *Tracker
	desc    *prometheus.Desc
}

// Describe implements prometheus.Collector.
func (c shareCollector) Describe(out chan<- *prometheus.Desc) { out <- c.desc }

// Collect implements prometheus.Collector. It sends the shares of the maxSeries fullest prefixes.
// A share is the fraction of its limit that a prefix uses. If all shares are 0, Collect sends one
// series with the value 0 and an empty label, so that the metric is never absent.
func (c shareCollector) Collect(out chan<- prometheus.Metric) {
	type series struct {
		group *group
		share float64
	}
	var all []series
	if tab := c.tracker.current.Load(); tab != nil && tab.rules != nil {
		for g := range tab.groups {
			u := protocol.PrefixUsage{Bytes: g.bytes.Load(), Keys: g.keys.Load(), Limit: g.limit}
			if share := u.Share(); share > 0 {
				all = append(all, series{g, share})
			}
		}
	}
	if len(all) == 0 {
		out <- prometheus.MustNewConstMetric(c.desc, prometheus.GaugeValue, 0, "")
	}

	slices.SortFunc(all, func(a, b series) int {
		return cmp.Or(cmp.Compare(b.share, a.share), cmp.Compare(a.group.name, b.group.name))
	})
	for _, s := range all[:min(len(all), maxSeries)] {
		out <- prometheus.MustNewConstMetric(c.desc, prometheus.GaugeValue, s.share, s.group.label())
	}
}

// usageCollector reports the bytes and keys of the prefixes that have a rule.
type usageCollector struct {
	tracker     *Tracker
	bytes, keys *prometheus.Desc
}

func newUsageCollector(t *Tracker) usageCollector {
	const scope = " Only the 1,000 largest prefixes with a rule in --prefix-limits are reported, and only at " +
		"--listen-metrics-urls. If there is none, there is one series with an empty label."
	labels := []string{"prefix"}
	return usageCollector{
		tracker: t,
		bytes: prometheus.NewDesc(protocol.PrefixBytesMetric,
			"Size of a prefix, including its old revisions."+scope, labels, nil),
		keys: prometheus.NewDesc(protocol.PrefixKeysMetric, "Keys in a prefix."+scope, labels, nil),
	}
}

// Describe implements prometheus.Collector.
func (c usageCollector) Describe(out chan<- *prometheus.Desc) {
	out <- c.bytes
	out <- c.keys
}

// Collect implements prometheus.Collector.
func (c usageCollector) Collect(out chan<- prometheus.Metric) {
	type series struct {
		label       string
		bytes, keys int64
	}
	var all []series
	if tab := c.tracker.current.Load(); tab != nil && tab.rules != nil {
		for g := range tab.groups {
			if bytes := g.bytes.Load(); g.limit != nil && bytes > 0 {
				all = append(all, series{g.label(), bytes, g.keys.Load()})
			}
		}
	}
	if len(all) == 0 {
		all = []series{{}}
	}

	slices.SortFunc(all, func(a, b series) int {
		return cmp.Or(cmp.Compare(b.bytes, a.bytes), cmp.Compare(a.label, b.label))
	})
	for _, s := range all[:min(len(all), maxUsageSeries)] {
		out <- prometheus.MustNewConstMetric(c.bytes, prometheus.GaugeValue, float64(s.bytes), s.label)
		out <- prometheus.MustNewConstMetric(c.keys, prometheus.GaugeValue, float64(s.keys), s.label)
	}
}
