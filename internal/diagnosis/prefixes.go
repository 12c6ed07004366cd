package diagnosis

import (
	"cmp"
	"slices"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// Prefixes merges the members' summaries of key prefixes into one for the cluster. It takes the
// sizes and rules of one member, and adds the refused requests of members with the same rules. From
// members with other rules, it takes only the prefixes that are near their limits there.
//
// The result is nil if no member has sent a summary. Members send theirs only to administrators.
func (c *Cluster) Prefixes() *protocol.PrefixPage {
	// reporters are the members that have sent a summary of their prefixes.
	reporters := slices.DeleteFunc(c.own(), func(m *Member) bool { return m.page().Prefixes == nil })
	if len(reporters) == 0 {
		return nil
	}

	// The result begins as a copy of one member's summary. Sizes are equal on all members that are
	// up to date, but their rules may differ. Prefer a member that has finished counting, then one
	// that serves, then one with rules, and then the leader.
	best := slices.MaxFunc(reporters, func(a, b *Member) int {
		pa, pb := a.Page.Prefixes, b.Page.Prefixes
		return cmp.Or(compareBool(!pa.Counting, !pb.Counting), compareBool(a.Serves, b.Serves),
			compareBool(len(pa.Rules) > 0, len(pb.Rules) > 0), compareBool(a.Role == LeaderRole, b.Role == LeaderRole))
	})
	page := *best.Page.Prefixes
	page.Prefixes = slices.Clone(page.Prefixes)

	// Each member counts only its own refusals. Add those of the other members with the same rules.
	for _, m := range reporters {
		if m != best && slices.Equal(m.Page.Prefixes.Rules, page.Rules) {
			addRefusals(&page, m.Page.Prefixes.Prefixes)
		}
	}

	// A member with other rules can have lower limits, so add the prefixes that are near their
	// limits there. Skip a member that serves no reads while best does: its sizes may be outdated.
	for _, m := range reporters {
		isAsCurrent := m.Serves || !best.Serves
		if isAsCurrent && !slices.Equal(m.Page.Prefixes.Rules, page.Rules) {
			adoptFuller(&page, m.Page.Prefixes.Prefixes)
		}
	}
	return &page
}

// addRefusals adds the requests that another member has refused to the counts of the page, because
// each member counts only its own refusals. others are the prefixes of that member, which must have
// the same rules. A prefix that is full there may become Full on the page too. Prefixes that the
// page lacks are ignored.
func addRefusals(p *protocol.PrefixPage, others []protocol.PrefixUsage) {
	for _, theirs := range others {
		at := slices.IndexFunc(p.Prefixes, func(u protocol.PrefixUsage) bool { return u.Prefix == theirs.Prefix })
		if at < 0 {
			continue
		}
		u := &p.Prefixes[at]
		u.Refused += theirs.Refused

		// A prefix just below its limit counts as full only on a member that has refused new keys
		// for it. Take that over, unless the page shows that the prefix is not even near its limit.
		if theirs.Full && u.Share() >= protocol.PrefixWarningShare {
			u.Full = true
		}
	}
}

// adoptFuller merges the prefixes of a member with other rules into the page. It ignores those that
// are not near their limits on that member. If the page has a prefix already, it keeps the fuller
// of the two entries, with the refusals of both. Afterwards the page again begins with the largest
// prefix.
func adoptFuller(p *protocol.PrefixPage, others []protocol.PrefixUsage) {
	for _, theirs := range others {
		if theirs.Share() < protocol.PrefixWarningShare {
			continue
		}
		at := slices.IndexFunc(p.Prefixes, func(u protocol.PrefixUsage) bool { return u.Prefix == theirs.Prefix })
		if at < 0 {
			p.Prefixes = append(p.Prefixes, theirs)
			continue
		}

		u := &p.Prefixes[at]
		refused := u.Refused + theirs.Refused
		// A full entry wins over one that is not full. Otherwise the higher share of the limit
		// wins.
		theirsIsFuller := cmp.Or(compareBool(theirs.Full, u.Full), cmp.Compare(theirs.Share(), u.Share())) > 0
		if theirsIsFuller {
			*u = theirs
		}
		u.Refused = refused
	}
	slices.SortStableFunc(p.Prefixes, func(a, b protocol.PrefixUsage) int { return cmp.Compare(b.Bytes, a.Bytes) })
}

// selectPrefixes returns the known prefixes that meet a condition, the fullest first.
func (c *Cluster) selectPrefixes(condition func(protocol.PrefixUsage) bool) []protocol.PrefixUsage {
	page := c.Prefixes()
	if page == nil {
		return nil
	}
	selected := slices.DeleteFunc(page.Prefixes, func(u protocol.PrefixUsage) bool { return !condition(u) })
	slices.SortStableFunc(selected, protocol.ByShare)
	return selected
}

// hidesPrefixes reports whether a prefix is near its limit, but the operator may not see which.
func (c *Cluster) hidesPrefixes() bool {
	return c.Prefixes() == nil && slices.ContainsFunc(c.own(), func(m *Member) bool {
		return m.Metrics.Value(protocol.PrefixShareMetric) >= protocol.PrefixWarningShare
	})
}

// droppedLimits returns the drops among the rules of a member, none if these are unknown.
func (m *Member) droppedLimits() []prefix.Drop {
	if m.page().Prefixes == nil {
		return nil
	}
	return m.Page.Prefixes.Drops()
}

// excessiveRule returns the member's rule with the most bytes if it lets one prefix use up the
// quota, and otherwise nil.
func (m *Member) excessiveRule() (highest *prefix.Rule) {
	if m.page().Prefixes == nil || m.quota() == 0 {
		return nil
	}
	most := m.quota() / prefix.Multiple
	for _, rule := range m.Page.Prefixes.Rules {
		if rule.Limit.Bytes > most {
			highest, most = &rule, rule.Limit.Bytes
		}
	}
	return highest
}
