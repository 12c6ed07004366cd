package diagnosis

import (
	"encoding/json"
	"flag"
	"fmt"
	"math"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

var updateDocs = flag.Bool("update-docs", false, "write the texts of the problems into the pages and alerts anew")

// requireText holds a file against what it should be, or writes that.
func requireText(t *testing.T, path string, change func(text string) string) {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	want := change(string(text))
	if *updateDocs {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
		return
	}
	require.Equal(t, want, string(text), "make docs writes %s anew", path)
}

// TestPages: docs/security.md has all checks, and docs/runbook.md all alerts.
func TestPages(t *testing.T) {
	requireText(t, "../../docs/security.md", withSecurityChecks)
	requireText(t, "../../docs/runbook.md", func(text string) string { return withAlerts(t, text) })
}

// withAlerts returns the text of docs/runbook.md with the present severity and sentence at the top
// of each entry. It fails the test unless each alert has one entry, in alphabetical order.
func withAlerts(t *testing.T, text string) string {
	problems := slices.DeleteFunc(Problems(), func(p Problem) bool { return p.Alert == "" })
	slices.SortFunc(problems, func(a, b Problem) int { return strings.Compare(a.Alert, b.Alert) })

	entries := strings.Split(text, "\n## ")
	require.Len(t, entries[1:], len(problems))
	for i, p := range problems {
		paragraphs := strings.SplitN(entries[i+1], "\n\n", 3)
		require.Equal(t, p.Alert, paragraphs[0])
		require.Len(t, paragraphs, 3, "%s has no steps", p.Alert)

		severity := "Warning"
		if p.Severity == Critical {
			severity = "**Critical**"
		}
		paragraphs[1] = fmt.Sprintf("%s: %s.", severity, Describe(p.Key, "a member"))
		entries[i+1] = strings.Join(paragraphs, "\n\n")
	}
	return strings.Join(entries, "\n## ")
}

// TestAlerts: each alert has the sentence and the severity of its problem.
func TestAlerts(t *testing.T) {
	problems := map[string]Problem{}
	for _, p := range Problems() {
		if p.Alert != "" {
			require.Empty(t, problems[p.Alert].Key, "two problems of %s", p.Alert)
			problems[p.Alert] = p
		}
	}
	alert := regexp.MustCompile(`(?s)- alert: (\w+)\n.*?severity: (\w+)}.*?summary: (".*?")\n`)
	requireText(t, "../../deploy/prometheus/dolmen.rules.yml", func(text string) string {
		found := alert.FindAllStringSubmatch(text, -1)
		require.Len(t, found, len(problems))
		for _, f := range found {
			p := problems[f[1]]
			require.Equal(t, p.Severity, f[2], f[1])
			member := "{{ $labels.instance }}"
			if p.Key == "clock" || p.Key == "peer-slow" { // which other members report
				member = "member {{ $labels.To }}"
			}
			text = strings.Replace(text, f[0], strings.Replace(f[0], f[3], `"`+Describe(p.Key, member)+`"`, 1), 1)
		}
		return text
	})
}

// series is a metric with a value and labels.
func series(name string, value float64, labels ...string) Metrics {
	m := NewMetrics(map[string]float64{name: value})
	for i := 0; i < len(labels); i += 2 {
		m[name].Metric[0].Label = append(m[name].Metric[0].Label, &dto.LabelPair{Name: &labels[i], Value: &labels[i+1]})
	}
	return m
}

// testCluster has three healthy members, a with ID 1 to c with ID 3. change alters their answers.
func testCluster(change func(answers []Answer, list []*pb.Member)) *Cluster {
	var list []*pb.Member
	var answers []Answer
	for i, name := range []string{"a", "b", "c"} {
		url := "http://" + name
		list = append(list, &pb.Member{ID: uint64(i + 1), Name: name, ClientURLs: []string{url}})
		answers = append(answers, Answer{
			Address:    url,
			ID:         fmt.Sprint(i + 1),
			Build:      "v1.0.0",
			Serves:     true,
			IsEndpoint: true,
			Metrics: NewMetrics(map[string]float64{
				"etcd_server_has_leader":                1,
				"etcd_server_proposals_committed_total": 10,
				"etcd_server_proposals_applied_total":   10,
				"dolmen_backup_enabled":                 1,
			}),
		})
	}
	if change != nil {
		change(answers, list)
	}
	for i := range answers {
		if answers[i].Error == "" && answers[i].List == nil {
			answers[i].List = list
		}
	}
	return NewCluster(answers, time.Unix(0, 0))
}

func TestDiagnose(t *testing.T) {
	gone := func(a *Answer) { *a = Answer{Address: a.Address, Error: "refused"} }
	for want, change := range map[string]func(a []Answer, list []*pb.Member){
		"":               nil,
		"c: member-down": func(a []Answer, _ []*pb.Member) { gone(&a[2]) },
		"b: certificate-expired": func(a []Answer, _ []*pb.Member) {
			gone(&a[1])
			a[1].CertificateEnd = time.Unix(-1, 0)
		},
		"a: quorum-lost, b: member-down, c: member-down": func(a []Answer, _ []*pb.Member) {
			gone(&a[1])
			gone(&a[2])
			a[0].Serves, a[0].ReadError = false, "timeout"
			a[0].Metrics["etcd_server_has_leader"] = NewMetrics(map[string]float64{"x": 0})["x"]
		},
		"c: unreachable": func(a []Answer, _ []*pb.Member) { // as through a forwarded port
			gone(&a[2])
			a[0].Metrics["etcd_network_active_peers"] = series("x", 1, "Remote", "3")["x"]
		},
		"c: hangs": func(a []Answer, _ []*pb.Member) {
			gone(&a[2])
			a[2].Hangs = true
			a[0].Metrics["etcd_network_active_peers"] = series("x", 1, "Remote", "3")["x"]
		},
		"a: quorum-lost, b: hangs, c: hangs": func(a []Answer, _ []*pb.Member) {
			gone(&a[1])
			gone(&a[2])
			a[1].Hangs, a[2].Hangs = true, true
			a[0].Serves, a[0].ReadError = false, "timeout"
			a[0].Metrics["etcd_server_has_leader"] = NewMetrics(map[string]float64{"x": 0})["x"]
		},
		"a: etcd-permissions": func(a []Answer, _ []*pb.Member) {
			a[0].Page = &protocol.StatusPage{Member: "1", NeededEtcdPatch: "3.6.11"}
		},
		"b: no-metrics":  func(a []Answer, _ []*pb.Member) { a[1].Unread = "EOF" },
		"b: unreachable": func(a []Answer, _ []*pb.Member) { a[1].Address = "http://elsewhere" },
		"a: several-clusters, 9: other-cluster, c: member-down": func(a []Answer, _ []*pb.Member) { a[2].ID = "9" },
		"b: no-reads": func(a []Answer, _ []*pb.Member) { a[1].Serves, a[1].ReadError = false, "timeout" },
		"b: no-leader": func(a []Answer, _ []*pb.Member) {
			a[1].Serves, a[1].ReadError = false, "timeout"
			a[1].Metrics["etcd_server_has_leader"] = series("x", 0)["x"]
		},
		"a: no-writes, c: member-down, b: disk-full": func(a []Answer, _ []*pb.Member) {
			gone(&a[2])
			a[1].Metrics["dolmen_member_disk_level"] = series("x", 2, "server_id", "2")["x"]
		},
		"b: audit-blocks": func(a []Answer, _ []*pb.Member) {
			a[1].Page = &protocol.StatusPage{Member: "2", AuditBlocks: true}
		},
		"a: settings-hidden": func(a []Answer, _ []*pb.Member) {
			a[1].Page = &protocol.StatusPage{Member: "2", SettingsDiffer: true}
		},
	} {
		var got []string
		for _, f := range testCluster(change).Diagnose() {
			name := f.Member.Name
			if name == "" {
				name = f.Member.ID
			}
			got = append(got, name+": "+f.Key)
		}
		require.Equal(t, want, strings.Join(got, ", "))
	}
}

// TestMetricsElsewhere: a member has its metrics at another address than gRPC, as with
// --listen-client-http-urls.
func TestMetricsElsewhere(t *testing.T) {
	list := []*pb.Member{{ID: 1, Name: "a", ClientURLs: []string{"http://a:1"}}}
	answers := []Answer{
		{
			Address: "http://a:1",
			ID:      "1",
			List:    list,
			Serves:  true,
			Unread:  "EOF",
			Metrics: NewMetrics(map[string]float64{"etcd_server_has_leader": 1}),
		},
		{
			Address:   "http://a:2",
			ID:        "1",
			ReadError: "no gRPC",
			Metrics:   NewMetrics(map[string]float64{"etcd_server_has_leader": 1, "process_resident_memory_bytes": 7}),
		},
	}
	for range 2 {
		m := NewCluster(answers, time.Now()).Members[0]
		require.True(t, m.Serves)
		require.Empty(t, m.ReadError)
		require.Equal(t, "http://a:1", m.Address)
		require.Empty(t, m.Unread)
		require.InDelta(t, 7, float64(m.Memory), 0)
		slices.Reverse(answers)
	}
}

// TestSnapshotNames: a command that is repeated does not overwrite the snapshot that it saved
// before.
func TestSnapshotNames(t *testing.T) {
	texts, err := os.ReadFile("testdata/problems.txt")
	require.NoError(t, err)
	names := regexp.MustCompile(`snapshot save \S+`).FindAllString(string(texts), -1)
	require.NotEmpty(t, names)
	for _, name := range names {
		require.Contains(t, name, "$(date")
	}
}

// TestDiagnoseMetrics sets one metric of member b, whose ID is 2.
func TestDiagnoseMetrics(t *testing.T) {
	const days = 24 * 60 * 60
	for _, test := range []struct {
		want   string
		name   string
		value  float64
		labels []string
	}{
		{"b: disk-full", "dolmen_member_disk_level", 2, []string{"server_id", "2"}},
		{"b: disk-low", "dolmen_member_disk_level", 1, []string{"server_id", "2"}},
		{"", "dolmen_member_disk_level", 2, []string{"server_id", "3"}},
		{"b: disk-stalled", "dolmen_disk_stalled", 1, nil},
		{"b: disk-slow", "dolmen_disk_slowest_write_seconds", 0.7, nil},
		{"b: disk-slow", "dolmen_disk_slow_writes_ratio", 0.6, nil},
		{"", "dolmen_disk_slow_writes_ratio", 0.4, nil},
		{"b: cpu-quota", "dolmen_cpu_throttled_ratio", 0.3, nil},
		{"", "dolmen_cpu_throttled_ratio", 0.2, nil},
		{"a: nospace", "etcd_debugging_server_alarms", 1, []string{"server_id", "2", "alarm_type", "NOSPACE"}},
		{"", "etcd_debugging_server_alarms", 0, []string{"server_id", "2", "alarm_type", "NOSPACE"}},
		{"b: corrupt", "etcd_debugging_server_alarms", 1, []string{"server_id", "2", "alarm_type", "CORRUPT"}},
		{"a: alarm", "etcd_debugging_server_alarms", 1, []string{"server_id", "0", "alarm_type", "CORRUPT"}},
		{"b: certificate-expired", "dolmen_tls_certificate_expiry_seconds", -1, []string{"file", "b.crt"}},
		{"b: certificate-expires", "dolmen_tls_certificate_expiry_seconds", 29 * days, []string{"file", "b.crt"}},
		{"", "dolmen_tls_certificate_expiry_seconds", 31 * days, []string{"file", "b.crt"}},
		{"b: certificate-file", "dolmen_tls_file_outdated", 1, nil},
		{"c: clock", "dolmen_peer_clock_difference_seconds", -7, []string{"To", "3"}},
		{"b: backup-lags", "dolmen_backup_lag_seconds", 61, nil},
		{"b: backup-fails", "dolmen_backup_failing", 1, nil},
		{"b: backup-beside-data", "dolmen_backup_beside_data", 1, nil},
		{"b: outvoted", "dolmen_backup_outvoted", 1, nil},
		{"b: backup-keep-unit", "dolmen_backup_keep_without_unit", 1, nil},
		{"b: backup-keep-shortens", "dolmen_backup_keep_shortening", 1, nil},
		{"b: backup-unsound", "dolmen_backup_drill_failed", 1, nil},
		{"b: apply-lag", "etcd_server_proposals_committed_total", 1e6, nil},
	} {
		c := testCluster(func(a []Answer, _ []*pb.Member) {
			a[1].Metrics[test.name] = series("x", test.value, test.labels...)["x"]
		})
		got := ""
		for _, f := range c.Diagnose() {
			got += f.Member.Name + ": " + f.Key
		}
		require.Equal(t, test.want, got, test.name)
	}
}

// TestHealthOfCorruptMembers: while the data of members differs, the copy of a lost member may be
// the correct one. So these members are not healthy.
func TestHealthOfCorruptMembers(t *testing.T) {
	for id, want := range map[string][]membership.Health{
		"2": {membership.Healthy, membership.Lagging, membership.Healthy},
		"0": {membership.Lagging, membership.Lagging, membership.Lagging},
	} {
		c := testCluster(func(a []Answer, _ []*pb.Member) {
			a[0].Metrics["etcd_debugging_server_alarms"] = series("x", 1, "server_id", id, "alarm_type", "CORRUPT")["x"]
		})
		for i, m := range c.Members {
			require.Equal(t, want[i], m.Health(), "%s: %s", id, m.Name)
		}
	}
}

// TestOneWrongClock: only the member whose clock is wrong differs from most.
func TestOneWrongClock(t *testing.T) {
	clocks := []float64{0, 0, 600}
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		for i := range a {
			f := &dto.MetricFamily{}
			for j := range a {
				if i != j {
					f.Metric = append(f.Metric, series("x", clocks[j]-clocks[i], "To", fmt.Sprint(j+1))["x"].Metric...)
				}
			}
			a[i].Metrics["dolmen_peer_clock_difference_seconds"] = f
		}
	})
	for i, m := range c.Members {
		require.InDelta(t, clocks[i], float64(m.Clock), 0, m.Name)
	}
	text, err := json.Marshal(c.Members[2])
	require.NoError(t, err)
	require.Contains(t, string(text), `"clock_difference_seconds":600,"backup_lag_seconds":null`)
}

// TestHealthOfWaitingMachine: a machine that waits with --join can be replaced, but not a member
// that hangs.
func TestHealthOfWaitingMachine(t *testing.T) {
	for active, want := range map[float64]membership.Health{0: membership.Down, 1: membership.Lagging} {
		c := testCluster(func(a []Answer, _ []*pb.Member) {
			a[2] = Answer{Address: a[2].Address, Error: "no response in time", Hangs: true}
			a[0].Metrics["etcd_network_active_peers"] = series("x", active, "Remote", "3")["x"]
		})
		require.Equal(t, want, c.Members[2].Health())
	}
}

// A read succeeds at a member that forwards it, although this member may never catch up.
func TestForwardingMemberIsReported(t *testing.T) {
	found := testCluster(func(a []Answer, _ []*pb.Member) {
		a[1].Page = &protocol.StatusPage{Member: "2", Forwards: true}
	}).Diagnose()

	require.Len(t, found, 1)
	require.Equal(t, NoReads, found[0].Key)
	require.Equal(t, "b", found[0].Member.Name)
}

// The successor of a member can answer at its address without telling its ID, if the answer is a
// refusal. The lost member has not come back then.
func TestHealthOfReplacedMember(t *testing.T) {
	for id, want := range map[string]membership.Health{"": membership.Down, "3": membership.Lagging} {
		c := testCluster(func(a []Answer, list []*pb.Member) {
			list[2].PeerURLs = []string{"http://127.0.0.1:0"}
			a[2] = Answer{Address: a[2].Address, ID: id, Unread: "EOF"}
		})
		require.Equal(t, want, c.Members[2].Health(), id)
	}
}

func TestFullDiskNamesNeededSpace(t *testing.T) {
	t.Parallel()
	for free, want := range map[float64]string{
		50 << 20:   "50 MiB are free, and 200 MiB are needed",
		461 << 20:  "461 MiB are free, and 800 MiB are needed for a snapshot of the data",
		math.NaN(): "",
	} {
		found := diagnosePrefixes(nil, nil, func(a []Answer) {
			setMetric(&a[0], bytesInUse, 300<<20)
			setMetric(&a[1], "dolmen_disk_free_bytes", free)
			setMetric(&a[1], "dolmen_disk_reserve_bytes", 200<<20)
			a[1].Metrics["dolmen_member_disk_level"] = series("x", diskLevelFull, "server_id", "2")["x"]
		})
		require.Equal(t, want, found[protocol.DiskFull].reason)
	}
}
