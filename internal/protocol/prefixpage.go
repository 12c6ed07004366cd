package protocol

import (
	"cmp"
	"slices"

	"github.com/dolmen-io/dolmen/internal/prefix"
)

// The metrics about prefixes that other packages know.
const (
	PrefixRulesMetric = "dolmen_prefix_rules"
	PrefixShareMetric = "dolmen_prefix_limit_used_ratio"
	PrefixBytesMetric = "dolmen_prefix_bytes"
	PrefixKeysMetric  = "dolmen_prefix_keys"
)

// PrefixWarningShare is the share of its limit from which on a prefix is reported.
const PrefixWarningShare = 0.8

// minCompactedShare is the share of a limit that a compaction must free to be advised.
const minCompactedShare = 0.1

// PrefixPage has the usage of the key prefixes, as one member has counted it. "dolmen status"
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
	// On a merged page, it is a sum over the members.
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
	return max(ShareOf(u.Bytes, u.Limit.Bytes), ShareOf(u.Keys, u.Limit.Keys))
}

// ShareOf returns the share of a limit that is used, or 0 without a limit.
func ShareOf(used, limit int64) float64 {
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

// RefusesUpdates reports whether the old revisions alone exceed the limit, which must exist.
func (u PrefixUsage) RefusesUpdates() bool { return u.Limit.Bytes > 0 && u.OldBytes > u.Limit.Bytes }

// GainsByCompaction reports whether a compaction is worth the history that it destroys. That is so
// if it lets updates pass again, or frees much of the limit and takes the prefix below the share
// for a warning. Both "dolmen status" and refusals advise by this rule. The prefix must have a
// limit.
func (u PrefixUsage) GainsByCompaction() bool {
	compacted := u
	compacted.Bytes -= u.OldBytes
	freesMuch := ShareOf(u.OldBytes, u.Limit.Bytes) >= minCompactedShare
	return u.RefusesUpdates() || freesMuch && compacted.Share() < PrefixWarningShare
}

// summaryRows is the number of prefixes that Summary keeps for each order.
const summaryRows = 20

// ByShare orders the prefix that is nearest to its limit first.
func ByShare(a, b PrefixUsage) int { return cmp.Compare(b.Share(), a.Share()) }

// ByGrowth orders the prefix that has grown most first.
func ByGrowth(a, b PrefixUsage) int { return cmp.Compare(b.GrownBytes, a.GrownBytes) }

// Summary returns a shallow copy of the page with fewer prefixes, in the same order. It keeps the
// largest, the fullest and the fastest growing prefixes, summaryRows of each kind. It also keeps
// each entry that is the sum of several prefixes (PrefixUsage.Shared).
func (p *PrefixPage) Summary() *PrefixPage {
	asListed := func(_, _ PrefixUsage) int { return 0 } // the page begins with the largest
	kept := map[string]bool{}
	for _, order := range []func(a, b PrefixUsage) int{asListed, ByShare, ByGrowth} {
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
