package diagnosis

import (
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

func TestRemediesForEtcd(t *testing.T) {
	const (
		ctl     = "dolmen ctl --endpoints=http://a "
		defrag  = "dolmen ctl --endpoints=http://a,http://b,http://c defrag --command-timeout=10m"
		replace = ctl + "member remove 3 && " + ctl + "member add c --peer-urls=http://c:2380"
	)
	set := func(a *Answer, values map[string]float64) { maps.Copy(a.Metrics, NewMetrics(values)) }
	fill := func(a *Answer, used float64) {
		set(a, map[string]float64{
			"etcd_server_quota_backend_bytes": 100, "etcd_mvcc_db_total_size_in_bytes": 98, bytesInUse: used,
		})
	}
	gone := func(a *Answer) { *a = Answer{Address: a.Address, Error: "refused"} }

	for _, test := range []struct {
		key, advice, command string
		change               func([]Answer, []*pb.Member)
	}{
		{"quota", "free pages", defrag, func(a []Answer, _ []*pb.Member) { fill(&a[1], 10) }},
		{"quota", "Delete keys", defrag, func(a []Answer, _ []*pb.Member) { fill(&a[1], 90) }},
		{"nospace", "defragment", defrag + " && " + ctl + "alarm disarm", func(a []Answer, _ []*pb.Member) {
			a[0].Metrics.AddAlarms([]string{"etcdserver: no leader", "memberID:2 alarm:NOSPACE "})
		}},
		{"member-down", "empty data directory", replace, func(a []Answer, _ []*pb.Member) { gone(&a[2]) }},
		{"corrupt", "empty data directory", "disarm && " + replace, func(a []Answer, _ []*pb.Member) {
			a[0].Metrics.AddAlarms([]string{"memberID:3 alarm:CORRUPT "})
		}},
		{AnyAlarm, "member 0", "hashkv", func(a []Answer, _ []*pb.Member) {
			a[0].Metrics.AddAlarms([]string{"alarm:CORRUPT "})
		}},
		{"quorum-lost", "remove the flag", "status", func(a []Answer, _ []*pb.Member) {
			gone(&a[1])
			gone(&a[2])
			a[0].Serves = false
		}},
		{NoLeader, "member update", "status", func(a []Answer, _ []*pb.Member) {
			set(&a[2], map[string]float64{"etcd_server_has_leader": 0})
			a[2].Serves = false
		}},
		{ApplyLag, "slow disk", "status", func(a []Answer, _ []*pb.Member) {
			set(&a[2], map[string]float64{"etcd_server_proposals_committed_total": 2 * maxUnapplied})
		}},
		{"learner", "Give it one", "promote", func(_ []Answer, l []*pb.Member) { l[2].IsLearner = true }},
		{"upgrade", "same version", "status", func(a []Answer, _ []*pb.Member) { a[2].Build = "etcd 3.7.5" }},
		{SettingsDiffer, "https URLs", "status", func(_ []Answer, l []*pb.Member) {
			l[0].ClientURLs = []string{"https://a"}
		}},
	} {
		t.Run(test.key, func(t *testing.T) {
			cluster := testCluster(func(a []Answer, list []*pb.Member) {
				for i := range a {
					a[i].Build, list[i].PeerURLs = "etcd 3.6.5", []string{a[i].Address + ":2380"}
				}
				test.change(a, list)
			})
			all := (&Caller{StatusCommand: "dolmen status"}).Report(cluster).ForScripts()
			for _, p := range all {
				require.NotRegexp(t, `Dolmen|DOLMEN|/etc/dolmen|--join|cluster replace|dolmen top`, p.Advice+p.Command)
			}

			i := slices.IndexFunc(all, func(p Reported) bool { return p.Problem == test.key })
			require.GreaterOrEqual(t, i, 0, all)
			require.Contains(t, all[i].Advice, test.advice)
			require.Contains(t, all[i].Command, test.command)
		})
	}
}

func TestOnlyOldEtcdLacksAlarms(t *testing.T) {
	for version, want := range map[string]bool{"3.4.23": true, "3.5.21": true, "3.6.5": false} {
		require.Equal(t, want, series("etcd_server_version", 1, "server_version", version).LacksAlarms(), version)
	}
}

func TestOpenStandbyIsCritical(t *testing.T) {
	closed, open := standbyOf(site.Primary, protocol.StandbyState{}), standbyOf(site.Primary, protocol.StandbyState{})
	open.Opening = "no lock"
	for _, page := range []*protocol.SitePage{open, open.Redacted()} {
		all := reportSite(closed, closed, page)
		require.Len(t, all, 1)
		p := all[0]
		require.Equal(t, []string{"standby-open", Critical, "c"}, []string{p.Problem, p.Severity, p.Member})
		require.Contains(t, p.Sentence, page.Opening)
	}
	require.NotContains(t, open.Redacted().Opening, "lock")
}
