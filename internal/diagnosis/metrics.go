package diagnosis

import (
	"math"
	"regexp"
	"strconv"
	"strings"

	dto "github.com/prometheus/client_model/go"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Number is a measured value, or NaN if it is unknown.
type Number = protocol.Number

var unknown = Number(math.NaN())

// The values of the metric dolmen_member_disk_level.
const (
	diskLevelRoomy      = 0
	diskLevelNearlyFull = 1
	diskLevelFull       = 2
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

// members returns the members that the metrics mention, without addresses. It returns nil for none.
func (m Metrics) members() (list []*pb.Member) {
	for _, series := range m["etcd_network_known_peers"].GetMetric() {
		text := labelOf(series, "Remote")
		if id, err := types.IDFromString(text); err == nil && valueOf(series) > 0 {
			list = append(list, &pb.Member{ID: uint64(id), Name: m.nameOf(text)})
		}
	}
	return list
}

// nameOf returns the name that the metrics have for the member with an ID, "" if they have none.
func (m Metrics) nameOf(id string) string {
	for _, series := range m["dolmen_member_disk_level"].GetMetric() {
		if labelOf(series, "server_id") == id {
			return labelOf(series, "name")
		}
	}
	return ""
}

const alarmsMetric = "etcd_debugging_server_alarms"

// LacksAlarms reports whether the metrics are of an etcd before 3.6, and show no alarm.
func (m Metrics) LacksAlarms() bool {
	series := m["etcd_server_version"].GetMetric()
	if len(series) == 0 || m[alarmsMetric] != nil {
		return false
	}
	version := labelOf(series[0], "server_version")
	return strings.HasPrefix(version, "3.4.") || strings.HasPrefix(version, "3.5.")
}

// statusAlarm matches an alarm among the errors of etcd's status. etcd omits the member 0.
var statusAlarm = regexp.MustCompile(`^(?:memberID: *(\d+) +)?alarm: *(\w+)`)

// AddAlarms adds the alarms among the errors of etcd's status, as later versions report them.
func (m Metrics) AddAlarms(errors []string) {
	family := &dto.MetricFamily{}
	for _, text := range errors {
		found := statusAlarm.FindStringSubmatch(text)
		if found == nil {
			continue
		}
		id, _ := strconv.ParseUint(found[1], 10, 64) // 0 if it is omitted
		family.Metric = append(family.Metric, &dto.Metric{Gauge: &dto.Gauge{Value: new(1.0)}, Label: []*dto.LabelPair{
			{Name: new("server_id"), Value: new(strconv.FormatUint(id, 16))},
			{Name: new("alarm_type"), Value: &found[2]},
		}})
	}
	m[alarmsMetric] = family
}
