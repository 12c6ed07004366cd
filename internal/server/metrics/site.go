package metrics

import (
	"cmp"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// addSeries adds a series with the values of its labels to a metric.
type addSeries = func(value float64, labels ...string)

// addSite adds the metrics of two sites. A cluster without a second site has only its role.
func (m *metricSet) addSite(page func() *diagnosis.SitePage) {
	gauge := func(name, help string, series func(*diagnosis.SitePage, addSeries), labels ...string) {
		m.add(seriesCollector{prometheus.NewDesc(name, help, labels, nil), func(add addSeries) {
			series(cmp.Or(page(), &diagnosis.SitePage{Role: site.Primary}), add)
		}})
	}

	gauge("dolmen_site_role", "1 for the role of this site, otherwise 0: primary, standby, fenced or drill.",
		func(p *diagnosis.SitePage, add addSeries) { addRoles(p.Role, add) }, "role")
	gauge("dolmen_site_other_role", "1 for the role of the source or the old site. All are 0 without contact.",
		func(p *diagnosis.SitePage, add addSeries) {
			if p.Other != nil {
				addRoles(p.Other.Role, add)
			}
		}, "role")
	gauge("dolmen_site_silent_seconds",
		"Time since this member last heard the source or the old site. Fenced sites and drills do not ask.",
		func(p *diagnosis.SitePage, add addSeries) {
			if p.Other != nil {
				add(p.Other.SilentSeconds, p.Other.Cluster)
			}
		}, "site")
	gauge("dolmen_site_missed_deletions",
		"Keys that clients have deleted at the fenced etcd after a planned switch, and that this site still has.",
		func(p *diagnosis.SitePage, add addSeries) {
			count := 0
			if p.Missed != nil {
				count = max(p.Missed.Count, 1) // 0 after a gap in etcd's history
			}
			add(float64(count))
		})

	gauge("dolmen_standby_silent_seconds",
		"Time since a standby last asked this member. It may ask others, so use the minimum over all members.",
		func(p *diagnosis.SitePage, add addSeries) {
			for _, s := range p.Standbys {
				add(s.SilentSeconds, s.Cluster)
			}
		}, "site")
	gauge("dolmen_standby_lag_seconds",
		"Time since a standby last had all changes. The site is self, or the ID of a standby that is asking this member.",
		func(p *diagnosis.SitePage, add addSeries) {
			for name, s := range currentStandbys(p) {
				add(s.LagSeconds, name)
			}
		}, "site")
	gauge("dolmen_standby_behind_revisions", "Revisions of its source that a standby is known to lack.",
		func(p *diagnosis.SitePage, add addSeries) {
			for name, s := range currentStandbys(p) {
				add(float64(s.Behind), name)
			}
		}, "site")
	gauge("dolmen_standby_condition",
		"Whether a standby has a condition: needs_copy, failing (known only to its leader), stopped, root_only, switching or risky_settings.",
		addConditions, "site", "condition")
}

func addRoles(current site.Role, add addSeries) {
	for _, role := range []site.Role{site.Primary, site.Standby, site.Fenced, site.Drill} {
		add(boolValue(role == current), string(role))
	}
}

func addConditions(p *diagnosis.SitePage, add addSeries) {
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
func currentStandbys(p *diagnosis.SitePage) map[string]*diagnosis.StandbyState {
	all := map[string]*diagnosis.StandbyState{}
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
