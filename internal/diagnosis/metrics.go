package diagnosis

import (
	dto "github.com/prometheus/client_model/go"
)

// Metrics are the metrics of a member by their names.
type Metrics map[string]*dto.MetricFamily

// NewMetrics returns metrics without labels.
func NewMetrics(values map[string]float64) Metrics {
	f := Metrics{}
	for name, value := range values {
		f[name] = &dto.MetricFamily{Metric: []*dto.Metric{{Gauge: &dto.Gauge{Value: &value}}}}
	}
	return f
}

// Value returns the largest value of a metric among the series with these labels, given as names
// and values. It is NaN if there is none.
func (m Metrics) Value(name string, labels ...string) Number {
	largest := unknown
	for _, series := range m[name].GetMetric() {
		matches := true
		for i := 0; i < len(labels); i += 2 {
			matches = matches && labelOf(series, labels[i]) == labels[i+1]
		}
		if value := valueOf(series); matches && (value > largest || !largest.IsKnown()) {
			largest = value
		}
	}
	return largest
}

// Sum returns the sum of the series of a metric in which a label has a value. It is unknown if the
// member lacks the metric.
func (m Metrics) Sum(name, label, value string) (sum Number) {
	if m[name] == nil {
		return unknown
	}
	for _, series := range m[name].GetMetric() {
		if labelOf(series, label) == value {
			sum += valueOf(series)
		}
	}
	return sum
}

// MemberID returns the ID of the member that the metrics describe, or "".
func (m Metrics) MemberID() string {
	if series := m["etcd_server_id"].GetMetric(); len(series) > 0 {
		return labelOf(series[0], "server_id")
	}
	return ""
}

func valueOf(m *dto.Metric) Number {
	return Number(m.GetGauge().GetValue() + m.GetCounter().GetValue() + m.GetUntyped().GetValue())
}

func labelOf(m *dto.Metric, name string) string {
	for _, l := range m.GetLabel() {
		if l.GetName() == name {
			return l.GetValue()
		}
	}
	return ""
}
