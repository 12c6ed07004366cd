package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// The limits of "dolmen status" for two sites, in seconds.
const (
	// maxSiteSilence covers an election at the other site, which each member asks twice a second.
	maxSiteSilence = 5
	maxStandbyLag  = 10
)

// lacksSource reports whether the site is a standby that waits for a silent source. p may be nil.
func lacksSource(p *protocol.SitePage) bool {
	return p != nil && p.Standby != nil && p.Standby.Stopped == "" &&
		p.Other != nil && p.Other.SilentSeconds > maxSiteSilence
}

// mergeSites combines the members' views. It returns nil if the cluster has no second site.
func mergeSites(members []*Member) *protocol.SitePage {
	members = slices.DeleteFunc(slices.Clone(members), func(m *Member) bool { return m.Site() == nil })
	if len(members) == 0 {
		return nil
	}

	// The leader has the current role, and only it knows how following goes. A leader that serves
	// no reads may have been deposed.
	merged := *slices.MaxFunc(members, func(a, b *Member) int {
		return cmp.Or(compareBool(a.Serves, b.Serves), compareBool(!a.Site().IsRedacted, !b.Site().IsRedacted),
			compareBool(a.Role == LeaderRole, b.Role == LeaderRole), cmp.Compare(b.Lag, a.Lag))
	}).Site()

	// Each member has its own contact with the other site, and the newest one counts.
	newest := map[string]protocol.KnownStandby{}
	for _, m := range members {
		p := m.Site()
		if p.Role != merged.Role || !p.Since.Equal(merged.Since) || p.IsRedacted != merged.IsRedacted {
			continue
		}
		if p.Other != nil && merged.Other != nil && p.Other.Role != "" &&
			p.Other.SilentSeconds < merged.Other.SilentSeconds {
			merged.Other = p.Other
		}
		for _, s := range p.Standbys {
			if known, found := newest[s.Cluster]; !found || s.SilentSeconds < known.SilentSeconds {
				newest[s.Cluster] = s
			}
		}
	}
	merged.Standbys = slices.SortedFunc(maps.Values(newest), func(a, b protocol.KnownStandby) int {
		return cmp.Compare(a.Cluster, b.Cluster)
	})
	return &merged
}

// DescribeSites describes the role of the site and the state of the other ones, in sentences.
func DescribeSites(p *protocol.SitePage) (lines []string) {
	say := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }

	switch other := cmp.Or(p.Other, &protocol.OtherSite{}); {
	case p.Standby != nil:
		say("This site is the standby of %s: %s; %s.", nameSite(other), describeProgress(p.Standby), describeContact(other))
	case p.Role == site.Fenced:
		say("This site is fenced: %s has taken over.", nameSite(other))
	case p.IsClosed:
		say("This site is in a drill, and serves no keys, because %s has turned authentication on.", nameSite(other))
	case p.Role == site.Drill:
		say("This site is in a drill, and does not follow %s.", nameSite(other))
	default:
		say("This site is the %s.", p.Role)
	}

	if old := p.OldSite(); old != nil {
		say("The old site is %s: %s; %s.", nameSite(old), cmp.Or(old.Role, "no answer"), describeContact(old))
	}
	for _, s := range p.Standbys {
		say("Its standby is cluster %s: %s; last contact %s ago.", s.Cluster, describeProgress(&s.StandbyState),
			formatSeconds(s.SilentSeconds))
	}
	if len(p.Siblings) > 0 {
		say("Other sites that may take over: cluster %s.", strings.Join(p.Siblings, ", cluster "))
	}
	if p.Aside != "" {
		say("This site's earlier data was saved as %s.", p.Aside)
	}
	return lines
}

func nameSite(o *protocol.OtherSite) string {
	if o.Cluster == "" {
		return strings.Join(o.Endpoints, ",")
	}
	return "cluster " + o.Cluster
}

// describeContact says how long the site has been silent. It may never have answered.
func describeContact(o *protocol.OtherSite) string {
	if o.Role == "" {
		return "no contact for " + formatSeconds(o.SilentSeconds)
	}
	return "last contact " + formatSeconds(o.SilentSeconds) + " ago"
}

func describeProgress(s *protocol.StandbyState) string {
	switch {
	case s.Stopped != "":
		return "stopped"
	case s.NeedsCopy && s.Copying == "":
		return "waiting for a copy"
	case s.NeedsCopy:
		return "fetching a copy (" + s.Copying + ")"
	case s.Copying != "":
		return describeLag(s) + ", fetching a copy (" + s.Copying + ")"
	}
	return describeLag(s)
}

func describeLag(s *protocol.StandbyState) string {
	unit := english.PluralWord(int(s.Behind), "revision", "")
	return fmt.Sprintf("%d %s and %s behind", s.Behind, unit, formatSeconds(s.LagSeconds))
}

// formatSeconds is units.FormatAge with milliseconds as the smallest unit.
func formatSeconds(seconds float64) string {
	if seconds < 2 {
		return fmt.Sprintf("%.0f ms", 1000*seconds)
	}
	return units.FormatAge(time.Duration(seconds) * time.Second)
}
