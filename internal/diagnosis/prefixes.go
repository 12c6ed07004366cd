package diagnosis

import (
	"cmp"
	"slices"

	"github.com/dolmen-io/dolmen/internal/prefix"
)

// The metrics about prefixes that other packages know.
const (
	PrefixRulesMetric = "dolmen_prefix_rules"
	PrefixShareMetric = "dolmen_prefix_limit_used_ratio"
)

// PrefixWarningShare is the share of its limit from which on a prefix is reported.
const PrefixWarningShare = 0.8

// PrefixPage has the usage of the key prefixes, as one member has counted it. Cluster.Prefixes
// merges the pages of several members into one.
type PrefixPage struct {
	Member string `json:"member"`
	// Counting says that the member has not yet counted all keys by Rules. Prefixes is then empty,
	// or by the rules before.
	Counting bool          `json:"counting"`
	Rules    []prefix.Rule `json:"rules"`
	// Unmatched has the patterns of the rules that apply to no stored key, often because of a typo.
	Unmatched []string `json:"unmatched,omitempty"`
	// Tracked is the number of prefixes, including those that Summary has left out.
	Tracked int `json:"tracked"`
	// Prefixes begins with the largest. On a member's complete page, each key is in exactly one of
	// them. Summary leaves some prefixes out.
	Prefixes []PrefixUsage `json:"prefixes"`
}

// Drops returns the rules of the page that drop a limit of a wider rule.
func (p *PrefixPage) Drops() []prefix.Drop {
	rules, _ := prefix.NewRules(p.Rules) // a member sends no rules that contradict each other
	return rules.Drops()
}

// PrefixUsage is the usage of one prefix, without the longer prefixes that are listed themselves.
type PrefixUsage struct {
	// Prefix is a result of prefix.Escape. It is empty for the keys that are in no other prefix.
	Prefix string `json:"prefix"`
	// Shared says that this is the sum of those prefixes of a rule that are not tracked singly.
	// They share one limit, and Prefix is the pattern of the rule.
	Shared bool `json:"shared,omitempty"`

	// Bytes includes OldBytes, which a compaction frees. GrownBytes is the change of Bytes in the
	// last 30 to 60 minutes, or since the member has counted the keys.
	Bytes      int64 `json:"bytes"`
	OldBytes   int64 `json:"old_bytes"`
	GrownBytes int64 `json:"grown_bytes"`
	Keys       int64 `json:"keys"`

	// WritesPerSecond is the rate of applied requests with puts, through all members.
	WritesPerSecond float64 `json:"writes_per_second"`
	// Refused is the number of requests that the member has refused since it has counted the keys.
	// In the result of Cluster.Prefixes, it is a sum over the members.
	Refused int64 `json:"refused"`

	// Limit is nil if no rule matches. Full says that new keys are refused.
	Limit *prefix.Limit `json:"limit"`
	Full  bool          `json:"full"`
}

// Share returns the share of its limit on bytes or keys that the prefix uses, whichever is higher.
// It is 0 without such a limit.
func (u PrefixUsage) Share() float64 {
	if u.Limit == nil {
		return 0
	}
	return max(shareOf(u.Bytes, u.Limit.Bytes), shareOf(u.Keys, u.Limit.Keys))
}

func shareOf(used, limit int64) float64 {
	if limit == 0 {
		return 0
	}
	return float64(used) / float64(limit)
}

// Label returns the name of the prefix for a table.
func (u PrefixUsage) Label() string {
	switch {
	case u.Shared:
		return u.Prefix + " (further prefixes)"
	case u.Prefix == "":
		return "(other keys)"
	}
	return u.Prefix
}

// summaryRows is the number of prefixes that Summary keeps for each order.
const summaryRows = 20

func byShare(a, b PrefixUsage) int { return cmp.Compare(b.Share(), a.Share()) }

func byGrowth(a, b PrefixUsage) int { return cmp.Compare(b.GrownBytes, a.GrownBytes) }

// Summary returns a shallow copy of the page with fewer prefixes, in the same order. It keeps the
// largest, the fullest and the fastest growing prefixes, summaryRows of each kind. It also keeps
// each entry that is the sum of several prefixes (PrefixUsage.Shared).
func (p *PrefixPage) Summary() *PrefixPage {
	asListed := func(_, _ PrefixUsage) int { return 0 } // the page begins with the largest
	kept := map[string]bool{}
	for _, order := range []func(a, b PrefixUsage) int{asListed, byShare, byGrowth} {
		sorted := slices.SortedStableFunc(slices.Values(p.Prefixes), order)
		for _, u := range sorted[:min(len(sorted), summaryRows)] {
			kept[u.Prefix] = true
		}
	}

	summary := *p
	summary.Prefixes = slices.DeleteFunc(slices.Clone(p.Prefixes), func(u PrefixUsage) bool {
		return !kept[u.Prefix] && !u.Shared
	})
	return &summary
}

// Prefixes merges the members' summaries of key prefixes into one for the cluster. It takes the
// sizes and rules of one member, and adds the refused requests of members with the same rules. From
// members with other rules, it takes only the prefixes that are near their limits there.
//
// The result is nil if no member has sent a summary. Members send theirs only to administrators.
func (c *Cluster) Prefixes() *PrefixPage {
	// reporters are the members that have sent a summary of their prefixes.
	reporters := slices.DeleteFunc(c.own(), func(m *Member) bool { return m.Page == nil || m.Page.Prefixes == nil })
	if len(reporters) == 0 {
		return nil
	}

	// The result begins as a copy of one member's summary. Sizes are equal on all members that are
	// up to date, but their rules may differ. Prefer a member that has finished counting, then one
	// that serves, then one with rules, and then the leader.
	best := slices.MaxFunc(reporters, func(a, b *Member) int {
		pa, pb := a.Page.Prefixes, b.Page.Prefixes
		return cmp.Or(compareBool(!pa.Counting, !pb.Counting), compareBool(a.Serves, b.Serves),
			compareBool(len(pa.Rules) > 0, len(pb.Rules) > 0), compareBool(a.Role == "leader", b.Role == "leader"))
	})
	page := *best.Page.Prefixes
	page.Prefixes = slices.Clone(page.Prefixes)

	// Each member counts only its own refusals. Add those of the other members with the same rules.
	for _, m := range reporters {
		if m != best && slices.Equal(m.Page.Prefixes.Rules, page.Rules) {
			page.addRefusals(m.Page.Prefixes.Prefixes)
		}
	}

	// A member with other rules can have lower limits, so add the prefixes that are near their
	// limits there. Skip a member that serves no reads while best does: its sizes may be outdated.
	for _, m := range reporters {
		isAsCurrent := m.Serves || !best.Serves
		if isAsCurrent && !slices.Equal(m.Page.Prefixes.Rules, page.Rules) {
			page.adoptFuller(m.Page.Prefixes.Prefixes)
		}
	}
	return &page
}

// addRefusals adds the requests that another member has refused to the counts of the page, because
// each member counts only its own refusals. others are the prefixes of that member, which must have
// the same rules. A prefix that is full there may become Full on the page too. Prefixes that the
// page lacks are ignored.
func (p *PrefixPage) addRefusals(others []PrefixUsage) {
	for _, theirs := range others {
		at := slices.IndexFunc(p.Prefixes, func(u PrefixUsage) bool { return u.Prefix == theirs.Prefix })
		if at < 0 {
			continue
		}
		u := &p.Prefixes[at]
		u.Refused += theirs.Refused

		// A prefix just below its limit counts as full only on a member that has refused new keys
		// for it. Take that over, unless the page shows that the prefix is not even near its limit.
		if theirs.Full && u.Share() >= PrefixWarningShare {
			u.Full = true
		}
	}
}

// adoptFuller merges the prefixes of a member with other rules into the page. It ignores those that
// are not near their limits on that member. If the page has a prefix already, it keeps the fuller
// of the two entries, with the refusals of both. Afterwards the page again begins with the largest
// prefix.
func (p *PrefixPage) adoptFuller(others []PrefixUsage) {
	for _, theirs := range others {
		if theirs.Share() < PrefixWarningShare {
			continue
		}
		at := slices.IndexFunc(p.Prefixes, func(u PrefixUsage) bool { return u.Prefix == theirs.Prefix })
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
	slices.SortStableFunc(p.Prefixes, func(a, b PrefixUsage) int { return cmp.Compare(b.Bytes, a.Bytes) })
}
