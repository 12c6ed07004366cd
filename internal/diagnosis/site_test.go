package diagnosis

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// siteCluster gives the members a, b and c the pages in turn. Member b leads.
func siteCluster(pages ...*protocol.SitePage) *Cluster {
	return testCluster(func(a []Answer, _ []*pb.Member) {
		for i := range a {
			a[i].Page = &protocol.StatusPage{Member: a[i].ID, Site: pages[i%len(pages)]}
			a[i].Serves = !a[i].Site().AwaitsFirstCopy()
		}
		a[1].Metrics["etcd_server_is_leader"] = series("x", 1)["x"]
	})
}

// otherSite returns a site with a role. Without one, it has been silent for a minute.
func otherSite(role site.Role) *protocol.OtherSite {
	o := &protocol.OtherSite{Cluster: "9f3a", Endpoints: []string{"far1:2379", "far2:2379"}, Role: role, SilentSeconds: 0.2}
	if role == "" {
		o.SilentSeconds, o.Error = 60, "far1:2379 refuses"
	}
	return o
}

func standbyOf(source site.Role, s protocol.StandbyState) *protocol.SitePage {
	return &protocol.SitePage{Role: site.Standby, Other: otherSite(source), Standby: &s}
}

func sourceOf(silence float64, s protocol.StandbyState) *protocol.SitePage {
	return &protocol.SitePage{Role: site.Primary, Standbys: []protocol.KnownStandby{
		{Cluster: "9f3a", Endpoints: otherSite("").Endpoints, SilentSeconds: silence, StandbyState: s},
	}}
}

func reportSite(pages ...*protocol.SitePage) []Reported {
	caller := Caller{Endpoints: []string{"b"}, Flags: " --cacert=ca", StatusCommand: "dolmen status"}
	return caller.Report(siteCluster(pages...)).Problems
}

func TestSiteProblems(t *testing.T) {
	type state = protocol.StandbyState
	const here, there = " --endpoints=http://b --cacert=ca", " --endpoints=far1:2379,far2:2379 --cacert=ca"
	parted := func(role site.Role, other *protocol.OtherSite, fork int64) *protocol.SitePage {
		return &protocol.SitePage{Role: role, Other: other, Fork: fork, Aside: "/far/old.db"}
	}
	etcd := otherSite(site.Fenced)
	etcd.IsEtcd = true
	lostAfterSwitch := sourceOf(60, state{Stopped: "outdated"})
	lostAfterSwitch.Other = otherSite("")
	refused := standbyOf("", state{IsRootOnly: true})
	refused.Other.RefusesLogin = true
	replaced, replacedEtcd := standbyOf("", state{}), standbyOf(site.Fenced, state{Error: "far"})
	replaced.Successor = &protocol.OtherSite{Cluster: "c1", Endpoints: []string{"far3"}}
	replacedEtcd.Successor = &protocol.OtherSite{}
	missed := parted(site.Primary, etcd, 7)
	missed.Missed = &protocol.MissedDeletions{Count: 2, Keys: []string{"/far\n"}, HasGap: true}

	for _, test := range []struct {
		page                 *protocol.SitePage
		key, reason, command string
	}{
		{standbyOf("", state{NeedsCopy: true, IsEmpty: true}), "first-copy", "refuses", "status"},
		{standbyOf("", state{LagSeconds: 60, Error: "far"}), "source-silent", "refuses",
			"cluster take-over --accept-data-loss" + here},
		{standbyOf("", state{Stopped: "far back"}), "standby-stopped", "far back", "cluster follow" + here},
		{sourceOf(6, state{Stopped: "far back"}), "standby-stopped", "9f3a: far", "cluster follow" + there},
		{standbyOf(site.Primary, state{Error: "/far is full"}), "standby-fails", "full", "status" + here},
		{sourceOf(0, state{NeedsCopy: true, LagSeconds: 60}), "standby-copies", "9f3a", "status" + there},
		{sourceOf(0, state{Behind: 1, LagSeconds: 60}), "standby-behind", "1 revision and", "status" + there},
		{standbyOf(site.Primary, state{IsRootOnly: true}), "standby-root-only", "", "status" + here},
		{sourceOf(0, state{GatewayError: "far: 404"}), "standby-without-deadline", "404", "status" + there},
		{sourceOf(0, state{Risks: []string{"far", "b"}}), "standby-settings", "far; b", "status" + there},
		{sourceOf(0, state{LockOuts: []string{"far"}}), "standby-certificates", "far", "status" + there},
		{standbyOf(site.Standby, state{IsSwitching: true}), "switch-unfinished", "", "cluster take-over" + here},
		{standbyOf(site.Standby, state{IsSwitching: true, HasYielded: true}), "switch-unfinished", "9f3a",
			"cluster take-over" + there},
		{parted(site.Drill, otherSite(""), 7), "site-drill", "", "cluster follow" + here},
		{parted(site.Fenced, otherSite(""), 7), "site-fenced", "",
			"cluster lost-writes --export lost-" + timestamp + ".json" + here + " && dolmen cluster follow" + here},
		{parted(site.Fenced, otherSite(""), 0), "site-fenced", "", "cluster follow" + here},
		{parted(site.Primary, otherSite(site.Fenced), 7), "old-site-fenced", "9f3a",
			"cluster lost-writes --export lost-" + timestamp + ".json" + there + " && dolmen cluster follow" + there},
		{parted(site.Primary, etcd, 7), "old-site-fenced", "9f3a", "cluster lost-writes --after=7" + there},
		{parted(site.Primary, etcd, 0), "old-site-fenced", "9f3a", "cluster forget 9f3a" + here},
		{parted(site.Primary, otherSite(site.Primary), 7), "two-primaries", "9f3a", "cluster fence" + here},
		{parted(site.Primary, otherSite(""), 7), "old-site-silent", "refuses", "cluster forget 9f3a" + here},
		{parted(site.Primary, &protocol.OtherSite{
			Cluster: "9f3a", Endpoints: otherSite("").Endpoints, Role: site.Standby, Error: "it follows c1",
		}, 7), "third-site", "follows c1", "status" + there},
		{standbyOf(site.Fenced, state{IsSwitching: true, IsCanceled: true}), "switch-unfinished", "",
			"cluster take-over --cancel" + here},
		{refused, "source-refuses-login", "refuses", "status"},
		{replaced, "source-replaced", "cluster c1", "cluster follow far3" + here},
		{replacedEtcd, "source-replaced", "fence", "status"},
		{missed, "deletions-missed", `2 or more, such as "/far\n"`, "cluster lost-writes --after=7" + there},
		{&protocol.SitePage{Role: site.Primary, EtcdPassedFork: true}, "watches-missed", "", "status"},
		{lostAfterSwitch, "standby-lost", "far1", "cluster forget 9f3a" + here},
	} {
		t.Run(test.key, func(t *testing.T) {
			found := reportSite(test.page)
			require.Len(t, found, 1)
			require.Equal(t, test.key, found[0].Problem)
			require.Contains(t, found[0].Sentence, test.reason)
			require.Equal(t, "dolmen "+test.command, found[0].Command)
			if test.page.AwaitsFirstCopy() { // it has no users
				return
			}

			// An anonymous client learns of the problem, but gets no address, path or error.
			text, err := json.Marshal(test.page.Redacted())
			require.NoError(t, err)
			require.NotContains(t, string(text), "far")
			found = reportSite(test.page.Redacted())
			require.Len(t, found, 1)
			require.Equal(t, test.key, found[0].Problem)
			require.Equal(t, "dolmen status --endpoints=b --cacert=ca --user=root", found[0].Command)
		})
	}
}

func TestMergeSites(t *testing.T) {
	require.Nil(t, siteCluster(nil).Site)

	// The standby has turned from member a to c, and has never asked the leader.
	c := siteCluster(sourceOf(600, protocol.StandbyState{Behind: 9}), nil,
		sourceOf(0.1, protocol.StandbyState{Behind: 2}))
	require.Empty(t, c.Diagnose())
	require.Equal(t, []string{
		"This site is the primary.",
		"Its standby is cluster 9f3a: 2 revisions and 0 ms behind; last contact 100 ms ago.",
	}, DescribeSites(c.Site))

	// Only the leader knows the progress.
	c = siteCluster(standbyOf(site.Primary, protocol.StandbyState{NeedsCopy: true}),
		standbyOf(site.Primary, protocol.StandbyState{NeedsCopy: true, Copying: "1 MiB of 2 MiB"}))
	require.Contains(t, DescribeSites(c.Site)[0], "fetching a copy (1 MiB of 2 MiB)")

	// A source that other members reach is no reason to take over.
	found := reportSite(standbyOf(site.Primary, protocol.StandbyState{}), standbyOf("", protocol.StandbyState{}))
	require.Len(t, found, 1)
	require.Equal(t, "member-without-source", found[0].Problem)
	require.Equal(t, "b", found[0].Member)
}

func TestSiteSummary(t *testing.T) {
	page := standbyOf(site.Primary, protocol.StandbyState{Behind: 12, LagSeconds: 0.04})
	page.Aside = "/old.db on member a"
	require.Empty(t, reportSite(page))
	require.Equal(t, []string{
		"This site is the standby of cluster 9f3a: 12 revisions and 40 ms behind; last contact 200 ms ago.",
		"This site's earlier data was saved as /old.db on member a.",
	}, DescribeSites(page))

	page = &protocol.SitePage{Role: site.Primary, Other: otherSite("")}
	require.Contains(t, DescribeSites(page), "The old site is cluster 9f3a: no answer; no contact for 60 s.")
}

// The placeholder for the password must not become the setting of a new member.
func TestStandbyUser(t *testing.T) {
	c := testCluster(nil)
	require.False(t, c.HasStandbyUser())
	for _, m := range c.Members {
		m.settings["standby-user"] = "***"
	}
	require.True(t, c.HasStandbyUser())
	settings, _ := c.SettingsFor("d", nil)
	require.Empty(t, settings)
}

// Disarming a fence as if it were the quota's alarm would give two writable sites.
func TestFenceIsNoFullQuota(t *testing.T) {
	c := &Cluster{alarms: []alarmOf{{"6d6972726f72", "NOSPACE"}, {"a1", "NOSPACE"}}}
	var found []string
	for _, p := range dataProblems() {
		if p.found(c, &Member{}) {
			found = append(found, p.Key)
		}
	}
	require.Equal(t, []string{"cut-over"}, found)
}
