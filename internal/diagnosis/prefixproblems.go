package diagnosis

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// The texts in this file contain prefixes, which clients choose. prefix.Escape has replaced the
// characters of placeholders and of shells in them.

const (
	prefixPage   = "client-limits.md#when-a-prefix-is-full"
	sizePage     = "internals/storage.md#how-large-a-prefix-can-get"
	showPrefixes = "dolmen top --prefixes --once --endpoints={url}{flags}{user}"

	// maxNamedPrefixes is the number of prefixes that one sentence names.
	maxNamedPrefixes = 3
)

// prefixProblems returns the definitions of the problems that concern --prefix-limits.
func prefixProblems() []Problem {
	isFull := func(u protocol.PrefixUsage) bool { return u.Full }
	isNear := func(u protocol.PrefixUsage) bool { return !u.Full && u.Share() >= protocol.PrefixWarningShare }
	isShared := func(u protocol.PrefixUsage) bool { return u.Shared }
	const fills = "a prefix has used 80% of its limit or more"

	all := []Problem{{
		Key: "prefix-full", Severity: Warning, Page: prefixPage, OfCluster: true,
		found: func(c *Cluster, _ *Member) bool { return len(c.selectPrefixes(isFull)) > 0 },
		explain: func(c *Cluster, _ *Member) Text {
			full, refused := c.selectPrefixes(isFull), "new keys"
			if allRefuseUpdates(full) {
				refused = "new keys and updates"
			}
			return c.explainFullest("a prefix is at its limit, so "+refused+" there are refused", full)
		},
	}, {
		Key: "prefix-fills", Severity: Warning, Alert: "DolmenPrefixSoonFull", Page: prefixPage, OfCluster: true,
		Sentence: fills,
		found: func(c *Cluster, m *Member) bool {
			if len(c.selectPrefixes(isNear)) > 0 {
				return true
			}
			// If the operator may not see the prefixes, the metric still tells the highest share.
			return c.Prefixes() == nil && m.Metrics.Value(protocol.PrefixShareMetric) >= protocol.PrefixWarningShare
		},
		explain: func(c *Cluster, _ *Member) Text {
			if c.Prefixes() == nil {
				return Text{Advice: "Only administrators may see which. Name one with --user", Command: showAsUser}
			}
			return c.explainFullest(fills, c.selectPrefixes(isNear))
		},
	}, {
		Key: "prefix-shared", Severity: Warning, Page: "internals/storage.md#how-many-prefixes", OfCluster: true,
		Advice:  "Delete the keys of unused prefixes and compact, or use a rule with fewer * in --prefix-limits",
		Command: showPrefixes,
		found:   func(c *Cluster, _ *Member) bool { return len(c.selectPrefixes(isShared)) > 0 },
		explain: func(c *Cluster, _ *Member) Text {
			return Text{Sentence: "the rule for " + c.selectPrefixes(isShared)[0].Prefix +
				" matches too many or too long prefixes, so some of them share one limit"}
		},
	}, {
		Key: "prefix-limit-dropped", Severity: Note, Page: "client-limits.md#a-narrower-rule", OfCluster: true,
		found:   func(_ *Cluster, m *Member) bool { return len(m.droppedLimits()) > 0 },
		explain: explainDrops,
	}, {
		Key: "prefix-limit-high", Severity: Warning, Page: sizePage, OfCluster: true,
		Advice: "Lower its limit in --prefix-limits to a quarter of --quota-backend-bytes or less, or raise the quota, on all members",
		found:  func(_ *Cluster, m *Member) bool { return m.excessiveRule() != nil },
		exempt: (*Member).LacksVote, // only the quotas of voters limit writes
		explain: func(_ *Cluster, m *Member) Text {
			rule := m.excessiveRule()
			return Text{
				// Most full prefixes stay near twice their limit.
				Severity: severityIf(rule.Limit.Bytes < m.quota()-m.quota()/2, Note),
				Sentence: fmt.Sprintf("one prefix can use up the quota, because old revisions and deletions can take "+
					"it to four times its limit: the rule is %s, and the quota %s", rule, units.FormatBytes(m.quota())),
			}
		},
	}, {
		Key: "prefix-unenforced", Severity: Warning, Page: sizePage,
		Sentence: "{member} runs etcd or an older Dolmen, so --prefix-limits does not apply to its clients",
		Advice:   "Install the newest version of Dolmen there. Until then, let clients use the other members",
		found: func(c *Cluster, m *Member) bool {
			// The problem exists if some member has rules, and m does not support --prefix-limits.
			hasRules := func(other *Member) bool { return other.Metrics.Value(protocol.PrefixRulesMetric) > 0 }

			// A member that supports the flag reports PrefixRulesMetric even without rules. But a
			// missing metric proves nothing if the metrics of m could not be read.
			hasToldMetrics := m.Metrics != nil && m.Unread == ""
			lacksFeature := hasToldMetrics && !m.Metrics.Value(protocol.PrefixRulesMetric).IsKnown()
			return lacksFeature && slices.ContainsFunc(c.own(), hasRules)
		},
	}}

	for i := range all {
		all[i].isPrivate = true
	}
	return all
}

// explainFullest returns the text for some prefixes near their limits, which begins with claim. The
// sentence names up to maxNamedPrefixes of them. selected begins with the fullest prefix, and must
// not be empty. Each prefix must have a limit.
func (c *Cluster) explainFullest(claim string, selected []protocol.PrefixUsage) Text {
	var named []string
	for _, u := range selected[:min(len(selected), maxNamedPrefixes)] {
		text := describeUsage(u)
		if u.RefusesUpdates() && !allRefuseUpdates(selected) {
			text += ", and refuses updates too"
		}
		named = append(named, text)
	}
	if len(selected) > maxNamedPrefixes {
		named = append(named, "and more")
	}

	advice, command := c.adviseOnRoom(selected)
	return Text{Sentence: claim + ": " + strings.Join(named, "; "), Advice: advice, Command: command}
}

func allRefuseUpdates(prefixes []protocol.PrefixUsage) bool {
	return !slices.ContainsFunc(prefixes, func(u protocol.PrefixUsage) bool { return !u.RefusesUpdates() })
}

// adviseOnRoom says how to make room in one of the prefixes of explainFullest, and how to raise the
// limits of all of them instead. It returns a command if it advises a compaction.
func (c *Cluster) adviseOnRoom(selected []protocol.PrefixUsage) (advice, command string) {
	// raise is the last part of either advice below. It has the complete new value of
	// --prefix-limits: the current rules, and a higher limit for each selected prefix.
	rules := c.Prefixes().Rules
	for _, u := range selected {
		rules = prefix.Add(rules, raisedRule(u))
	}
	raise := "To raise the limit instead, " + describeRules(rules)
	if len(selected) > 1 {
		raise = "To raise the limits of all these prefixes instead, " + describeRules(rules)
	}

	// Advise a compaction if it helps one of the prefixes, and the cluster has old revisions left.
	if at := slices.IndexFunc(selected, protocol.PrefixUsage.GainsByCompaction); at >= 0 && !c.isCompacted() {
		u := selected[at]
		advice = fmt.Sprintf("Old revisions take %s of %s. Stop its writer if that runs away. The command saves "+
			"a snapshot, and removes the old revisions of all keys. %s", units.FormatBytes(u.OldBytes), u.Prefix, raise)
		return advice, "{ctl} snapshot save before-" + timestamp + ".db && {ctl} compact --physical {revision}"
	}

	// Otherwise advise to delete keys in the fullest prefix. That is enough for a limit on keys.
	// For a limit on bytes, a deleted key counts until it is compacted.
	u, steps := selected[0], "stop its writer, and delete keys there"
	if protocol.ShareOf(u.Bytes, u.Limit.Bytes) >= protocol.PrefixWarningShare {
		steps = "stop its writer, delete keys there, and compact"
	}
	return fmt.Sprintf("If %s should not grow, %s. %s", u.Prefix, steps, raise), ""
}

// explainDrops names each drop among the rules of a member, and the rules that end them.
func explainDrops(_ *Cluster, m *Member) Text {
	page := m.Page.Prefixes
	var lost []string
	var waiving []prefix.Rule
	keeping := slices.Clone(page.Rules)
	for _, d := range page.Drops() {
		lost = append(lost, fmt.Sprintf("%s drops %s", d.Rule, d.DescribeLost()))
		waiving = append(waiving, d.Waiving())
		keeping[slices.Index(keeping, d.Rule)] = d.Keeping()
	}

	return Text{
		Sentence: "a narrower rule in --prefix-limits drops a limit of a wider one: " + strings.Join(lost, "; "),
		Advice: fmt.Sprintf("Only the narrowest rule applies to a key. To keep the limit, %s. If that is meant, write %s",
			describeRules(keeping), prefix.Join(waiving)),
	}
}

// describeUsage says how much of its nearest limit a prefix uses.
func describeUsage(u protocol.PrefixUsage) string {
	if protocol.ShareOf(u.Keys, u.Limit.Keys) > protocol.ShareOf(u.Bytes, u.Limit.Bytes) {
		return fmt.Sprintf("%s has %d of %d keys", u.Label(), u.Keys, u.Limit.Keys)
	}
	return fmt.Sprintf("%s has %s of %s", u.Label(), units.FormatBytes(u.Bytes), prefix.Limit{Bytes: u.Limit.Bytes})
}

// raisedRule returns a rule for the prefix alone, which doubles its limits until they are not near.
func raisedRule(u protocol.PrefixUsage) prefix.Rule {
	limit := *u.Limit
	for protocol.ShareOf(u.Bytes, limit.Bytes) >= protocol.PrefixWarningShare {
		limit.Bytes *= 2
	}
	for protocol.ShareOf(u.Keys, limit.Keys) >= protocol.PrefixWarningShare {
		limit.Keys *= 2
	}
	return prefix.Rule{Pattern: u.Prefix, Limit: limit}
}

// describeRules says how to set rules, as a part of a sentence.
func describeRules(rules []prefix.Rule) string {
	setting := NewSetting("prefix-limits", prefix.Join(rules))
	return "set " + setting.Line() + " on all members (prefix-limits in a configuration file needs no restart)"
}

// adviseOnGrowth is for a member near its quota. It names the prefix that has grown most, or else
// the largest one. If a rule would stop the growth of that prefix, it gives the rule. It returns ""
// if the prefixes or the quota are unknown.
func (c *Cluster) adviseOnGrowth(m *Member) string {
	page := c.Prefixes()
	if page == nil || len(page.Prefixes) == 0 || m.quota() == 0 {
		return ""
	}

	// GrownBytes covers at most the last hour. If no prefix has grown by a hundredth of the quota
	// in that time, the quota was filled earlier. Then the advice names the largest prefix, which
	// is the first of the page.
	var culprit, stop string
	u := slices.MinFunc(page.Prefixes, protocol.ByGrowth) // ByGrowth puts the highest growth first
	if u.GrownBytes > m.quota()/100 {
		culprit = fmt.Sprintf("%s has grown most, by %s to %s", namePrefix(u), units.FormatBytes(u.GrownBytes),
			units.FormatBytes(u.Bytes))
	} else {
		u = page.Prefixes[0]
		culprit = fmt.Sprintf("%s is the largest, with %s", namePrefix(u), units.FormatBytes(u.Bytes))
	}

	if rule, found := stoppingRule(u, m.quota()); found {
		stop = "To stop its growth, " + describeRules(prefix.Add(page.Rules, rule))
	}
	return joinSentences(culprit, stop)
}

func namePrefix(u protocol.PrefixUsage) string {
	if u.Prefix == "" {
		return "The group of keys without a tracked prefix"
	}
	return "The prefix " + u.Label()
}

// stoppingRule returns a rule that stops the growth of the prefix, by a limit on bytes below its
// present size. The rule makes members refuse new keys, and also updates if the prefix has mostly
// old revisions. found is false if the prefix must not be limited, or already has a limit that is
// at least as strict.
func stoppingRule(u protocol.PrefixUsage, quota int64) (rule prefix.Rule, found bool) {
	// Three kinds of prefixes must not be limited:
	//   - the empty one, which only stands for the keys in no other prefix;
	//   - one that the operator has exempted with a rule that says "unlimited";
	//   - one with heartbeats or leader elections of Kubernetes, which refused puts would break.
	isOtherKeys := u.Prefix == ""
	isExempt := u.Limit != nil && *u.Limit == (prefix.Limit{})
	if isOtherKeys || isExempt || kubernetes.HasHeartbeats(u.Prefix) {
		return rule, false
	}

	// The prefix consists of current data and old revisions. The limit must be below the larger of
	// the two parts:
	//   - If that is the current data, new keys caused the growth. Members refuse them while the
	//     prefix exceeds the limit, which it then still does after a compaction.
	//   - If that is the old revisions, updates caused the growth. Members refuse them only while
	//     the old revisions alone exceed the limit.
	largerPart := max(u.OldBytes, u.Bytes-u.OldBytes)

	// A larger part of the quota would cause the problem "prefix-limit-high".
	// The limit is at least 1, because 0 means no limit.
	ceiling := max(min(largerPart-1, quota/prefix.Multiple), 1)

	// Round down to a power of two, so that the operator gets a round number such as 512MiB.
	lowered := int64(1) << (bits.Len64(uint64(ceiling)) - 1)

	// Start from the prefix's present limits, if it has any, so that those on keys and on the rate
	// stay.
	limit := *cmp.Or(u.Limit, &prefix.Limit{})
	if limit.Bytes > 0 && limit.Bytes <= lowered {
		return rule, false
	}
	limit.Bytes = lowered
	return prefix.Rule{Pattern: u.Prefix, Limit: limit}, true
}
