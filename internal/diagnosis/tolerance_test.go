package diagnosis

import (
	"fmt"
	"testing"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// linkedCluster is testCluster with status pages, and with links between all members except the
// pair cut, such as "23".
func linkedCluster(cut string, change func(a []Answer, list []*pb.Member)) *Cluster {
	return testCluster(func(a []Answer, list []*pb.Member) {
		for i := range a {
			peers := &dto.MetricFamily{}
			for j := range a {
				value := 1.0
				if pair := fmt.Sprint(min(i, j)+1, "", max(i, j)+1); pair == cut {
					value = 0
				}
				peers.Metric = append(peers.Metric, series("x", value, "Remote", a[j].ID)["x"].Metric...)
			}
			a[i].Page, a[i].Metrics["etcd_network_active_peers"] = &protocol.StatusPage{Member: a[i].ID}, peers
			list[i].PeerURLs = []string{"http://peer" + a[i].ID}
		}
		a[0].Metrics["etcd_server_is_leader"] = series("x", 1)["x"]
		if change != nil {
			change(a, list)
		}
	})
}

func loseFiles(a *Answer) {
	a.Metrics["dolmen_disk_fault"] = series("x", 1, "fault", protocol.FilesGone)["x"]
	a.Metrics["dolmen_member_disk_level"] = series("x", diskLevelFull, "server_id", a.ID)["x"]
}

func TestTolerance(t *testing.T) {
	set := func(name string, value float64, labels ...string) func([]Answer, []*pb.Member) {
		return func(a []Answer, _ []*pb.Member) { a[2].Metrics[name] = series("x", value, labels...)["x"] }
	}
	onlyC := func(fault string) string { return "0 (c " + fault + "). Safe to stop, one at a time: c." }
	for _, test := range []struct {
		name, cut string
		change    func(a []Answer, list []*pb.Member)
		want      string
		problems  []string
	}{
		{"healthy", "", nil, "1. Safe to stop, one at a time: a, b, c.", nil},
		{"followers apart", "23", nil,
			"0 (b and c are not connected). Safe to stop, one at a time: b, c.", []string{"link-cut"}},
		{"disk", "", set("dolmen_member_disk_level", 1, "server_id", "3"), onlyC("is short of disk space"),
			[]string{protocol.DiskLow}},
		{"stall", "", set("dolmen_disk_stalled", 1), onlyC("has a stalled disk"), []string{DiskStalled}},
		{"certificate", "", set("dolmen_tls_certificate_expiry_seconds", -1),
			"0 (c has an expired certificate). Safe to stop: none.",
			[]string{"certificate-expired"}},
		{"configuration", "", func(a []Answer, _ []*pb.Member) { a[2].Page.ConfigInvalid = true },
			"1. Safe to stop, one at a time: a, b.", []string{"config-file"}},
		{"lag", "", func(a []Answer, _ []*pb.Member) { a[2].Page.Forwards = true }, onlyC("lags"), []string{NoReads}},
		{"files", "", func(a []Answer, _ []*pb.Member) { loseFiles(&a[2]) }, onlyC("has lost its files"),
			[]string{protocol.FilesGone}},
		{"files of a majority", "", func(a []Answer, _ []*pb.Member) { loseFiles(&a[1]); loseFiles(&a[2]) },
			"0 (b has lost its files; c has lost its files). Safe to stop: none.",
			[]string{"last-copy"}},
		{"unchecked", "", func(a []Answer, _ []*pb.Member) { a[2].Unread = "EOF" },
			"unknown (c was not checked). Safe to stop, one at a time: c.", []string{NoMetrics}},
		{"followers of etcd", "", func(a []Answer, _ []*pb.Member) { a[1].Page, a[2].Page = nil, nil },
			"1 if the followers reach each other (the link between b and c is unknown). " +
				"Safe to stop, one at a time: b, c.", nil},
		{"learner", "", func(_ []Answer, list []*pb.Member) { list[2].IsLearner = true },
			"0. Safe to stop, one at a time: c.", []string{"learner"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := linkedCluster(test.cut, test.change)
			require.Equal(t, "Failure tolerance: "+test.want, c.Tolerance().String())
			var problems []string
			for _, f := range c.Diagnose() {
				problems = append(problems, f.Key)
			}
			require.Equal(t, test.problems, problems)
		})
	}
}

func TestKeepsUp(t *testing.T) {
	require.True(t, (&Member{Lag: 999}).keepsUp())
	require.False(t, (&Member{Lag: 1000}).keepsUp())
	require.False(t, (&Member{Lag: unknown}).keepsUp())
}

func TestSwappedVolumes(t *testing.T) {
	report := func(movedTo ...string) []Reported {
		return new(Caller).Report(linkedCluster("23", func(a []Answer, _ []*pb.Member) {
			for i, url := range movedTo {
				a[i+1].Page.Move = &protocol.Move{URL: url}
			}
		})).Problems
	}

	const update = "dolmen ctl --endpoints=http://a member update "
	found := report("http://peer3", "http://peer2")
	require.Len(t, found, 1)
	require.Equal(t, Warning, found[0].Severity)
	require.Equal(t, update+"3 --peer-urls=unix://moved-3:0 && "+update+"2 --peer-urls=http://peer3 && "+
		update+"3 --peer-urls=http://peer2", found[0].Command)

	require.NotContains(t, report("http://peer3")[0].Command, "update", "member 3 would lose its address")
	require.Equal(t, Warning, report("http://new")[0].Severity, "the others cannot reach it")
}

func TestLowResources(t *testing.T) {
	for _, name := range []string{
		machine.SystemMemory, machine.AddressSpace, machine.Threads, machine.SystemFiles,
		machine.FileSize, machine.CPUTime,
	} {
		c := testCluster(func(a []Answer, _ []*pb.Member) {
			a[0].Metrics["dolmen_resource_used_ratio"] = series("x", 0.85, "resource", name)["x"]
			a[1].Metrics["dolmen_resource_used_ratio"] = series("x", 0.95, "resource", name)["x"]
		})
		require.Len(t, c.Diagnose(), 1)
		require.Contains(t, commandsOf(c), "low-"+name)
	}
}

// TestBuildAfterTimeout: a member whose metrics were cut off is not taken for etcd.
func TestBuildAfterTimeout(t *testing.T) {
	c := testCluster(func(a []Answer, _ []*pb.Member) {
		a[2].Build, a[2].Error, a[2].Hangs = "", NoResponse, true
		a[2].Metrics["etcd_server_version"] = series("x", 1, "server_version", "3.7.5")["x"]
	})
	require.Empty(t, c.Members[2].Build)
	require.NotContains(t, commandsOf(c), "upgrade")
}

func TestDifferentRulesAtStandby(t *testing.T) {
	require.Equal(t, []string{`--prefix-limits is not set at the standby, and "/a/=1M" at its source`},
		protocol.TakeOverRisks(protocol.SiteLimits{},
			protocol.SiteLimits{PrefixLimits: "sum", PrefixRules: "/a/=1M"}, 0))
}

// TestLastCopy: b has lost its files and lags, and a does not answer.
func TestLastCopy(t *testing.T) {
	found := new(Caller).Report(linkedCluster("", func(a []Answer, _ []*pb.Member) {
		a[0] = Answer{Address: a[0].Address, Error: "connection refused"}
		loseFiles(&a[1])
		for i, applied := range map[int]float64{1: 10, 2: 60} {
			a[i].Metrics["etcd_server_proposals_applied_total"] = series("x", applied)["x"]
			a[i].Metrics["etcd_server_proposals_committed_total"] = series("x", applied)["x"]
		}
	})).Problems
	require.Contains(t, found[0].Command, "--endpoints=http://c snapshot save")
	require.Contains(t, found[0].Advice, "Do not restore the snapshot yet")
	require.Contains(t, found[0].Advice, "First start member a,")
	for _, p := range found {
		require.Empty(t, p.IfLost)
	}
}

// TestSwappedLeader: member 2 runs at the addresses of member 3 and has taken its name.
func TestSwappedLeader(t *testing.T) {
	c := linkedCluster("", func(a []Answer, list []*pb.Member) {
		a[1].Page.Move = &protocol.Move{URL: "http://peer3"}
		a[2], list[1].Name = a[1], "c"
		a[0].Metrics["etcd_network_active_peers"] = series("x", 1, "Remote", "2")["x"]
		a[1].Metrics["etcd_network_active_peers"] = series("x", 1, "Remote", "1")["x"]
	})
	require.Equal(t, []string{"3 does not answer"}, c.Tolerance().Limits)
	require.NotContains(t, commandsOf(c), "member-down")
	require.Contains(t, c.Diagnose()[0].Advice, "all machines")
}
