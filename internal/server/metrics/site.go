package metrics

import (
	"cmp"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// addSeries adds a series with the values of its labels to a metric.
type addSeries = func(value float64, labels ...string)

// addSite adds the metrics of two sites. A cluster without a second site has only its role.
func (m *metricSet) addSite(page func() *protocol.SitePage) {
	gauge := func(name, help string, series func(*protocol.SitePage, addSeries), labels ...string) {
		m.add(seriesCollector{prometheus.NewDesc(name, help, labels, nil), func(add addSeries) {
			series(cmp.Or(page(), &protocol.SitePage{Role: site.Primary}), add)
		}})
	}

	gauge("dolmen_site_role",
		"1 for the role of this site (cluster) in disaster recovery, 0 for the other roles. The roles are "+
			"primary, standby, fenced (a former primary, now read-only) and drill (a standby made writable for a "+
			"test).",
		func(p *protocol.SitePage, add addSeries) { addRoles(p.Role, add) }, "role")
	gauge("dolmen_site_other_role",
		"1 for the role of the other site. For a standby, the other site is its primary. After a failover, the other "+
			"site is the former primary. All series are 0 without contact.",
		func(p *protocol.SitePage, add addSeries) {
			if p.Other != nil {
				addRoles(p.Other.Role, add)
			}
		}, "role")
	gauge("dolmen_site_silent_seconds",
		"Time since the other site last answered this member. Ignore the value if this site's role is fenced or "+
			"drill, because it then does not poll the other site.",
		func(p *protocol.SitePage, add addSeries) {
			if p.Other != nil {
				add(p.Other.SilentSeconds, p.Other.Cluster)
			}
		}, "site")
	gauge("dolmen_site_missed_deletions",
		"After a switchover from etcd, clients can still delete keys in etcd. Those deletions are not replicated. The "+
			"metric counts the keys that were deleted in etcd, but still exist in this cluster.",
		func(p *protocol.SitePage, add addSeries) {
			count := 0
			if p.Missed != nil {
				count = max(p.Missed.Count, 1) // 0 after a gap in etcd's history
			}
			add(float64(count))
		})

	gauge("dolmen_standby_silent_seconds",
		"Time since a standby last polled this member. The standby may be polling another member instead, so use "+
			"the minimum over all members.",
		func(p *protocol.SitePage, add addSeries) {
			for _, s := range p.Standbys {
				add(s.SilentSeconds, s.Cluster)
			}
		}, "site")
	gauge("dolmen_standby_lag_seconds",
		"Time since a standby last had all changes of its primary. The standby reports it with site=self. One member "+
			"of the primary reports it too, with the standby's cluster ID in that label.",
		func(p *protocol.SitePage, add addSeries) {
			for name, s := range currentStandbys(p) {
				add(s.LagSeconds, name)
			}
		}, "site")
	gauge("dolmen_standby_behind_revisions", "Revisions by which a standby is known to be behind its primary.",
		func(p *protocol.SitePage, add addSeries) {
			for name, s := range currentStandbys(p) {
				add(float64(s.Behind), name)
			}
		}, "site")
	gauge("dolmen_standby_condition",
		"1 if a standby is in the condition that the label names. needs_copy: it needs a full copy of the primary's "+
			"data. failing: its leader reports a replication error. stopped: it has stopped following the primary. "+
			"root_only: it serves only root, because its copy of the user accounts may be outdated. switching: a "+
			"switchover is in progress. risky_settings: its settings would make clients fail after a failover.",
		addConditions, "site", "condition")
}

func addRoles(current site.Role, add addSeries) {
	for _, role := range []site.Role{site.Primary, site.Standby, site.Fenced, site.Drill} {
		add(boolValue(role == current), string(role))
	}
}

func addConditions(p *protocol.SitePage, add addSeries) {
	for name, s := range currentStandbys(p) {
		add(boolValue(s.NeedsCopy), name, "needs_copy")
		add(boolValue(s.Error != ""), name, "failing")
		add(boolValue(s.Stopped != ""), name, "stopped")
		add(boolValue(s.IsRootOnly), name, "root_only")
		add(boolValue(s.IsSwitching), name, "switching")
		add(boolValue(len(s.Risks)+len(s.LockOuts) > 0), name, "risky_settings")
	}
}

// currentStandbys returns the states of standbys by their label. It omits outdated reports, which
// would keep an alert firing after the standby has turned to another member.
func currentStandbys(p *protocol.SitePage) map[string]*protocol.StandbyState {
	all := map[string]*protocol.StandbyState{}
	if p.Standby != nil {
		all["self"] = p.Standby
	}
	for _, s := range p.Standbys {
		if !s.IsLost() {
			all[s.Cluster] = &s.StandbyState
		}
	}
	return all
}
