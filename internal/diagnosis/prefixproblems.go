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
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// The texts in this file contain prefixes, which clients choose. prefix.Escape has replaced the
// characters of placeholders and of shells in them.

const (
	prefixPage   = "limits.md#when-a-prefix-is-full"
	sizePage     = "limits.md#how-large-a-prefix-can-get"
	showPrefixes = "dolmen top --prefixes --once --endpoints={url}{flags}{user}"

	// maxNamedPrefixes is the number of prefixes that one sentence names.
	maxNamedPrefixes = 3

	// minCompactedShare is the share of a limit that a compaction must free to be advised.
	minCompactedShare = 0.1
)

// prefixProblems returns the definitions of the problems that concern --prefix-limits.
func prefixProblems() []Problem {
	isFull := func(u PrefixUsage) bool { return u.Full }
	isNear := func(u PrefixUsage) bool { return !u.Full && u.Share() >= PrefixWarningShare }
	isShared := func(u PrefixUsage) bool { return u.Shared }
	const makeRoom = "Stop the writer, delete unneeded keys, and compact. Or raise the limit in --prefix-limits on all members"

	return []Problem{{
		Key: "prefix-full", Severity: Warning, Page: prefixPage, OfCluster: true,
		Sentence: "a prefix is at its limit, so new keys there are refused",
		Advice:   makeRoom,
		found:    func(c *Cluster, _ *Member) bool { return len(c.selectPrefixes(isFull)) > 0 },
		refine:   func(c *Cluster, _ *Member, p *Problem) { c.refineFullest(p, isFull) },
	}, {
		Key: "prefix-fills", Severity: Warning, Alert: "DolmenPrefixSoonFull", Page: prefixPage, OfCluster: true,
		Sentence: "a prefix has used 80% of its limit or more",
		Advice:   makeRoom,
		found: func(c *Cluster, m *Member) bool {
			if len(c.selectPrefixes(isNear)) > 0 {
				return true
			}
			// If the operator may not see the prefixes, the metric still tells the highest share.
			return c.Prefixes() == nil && m.Metrics.Value(PrefixShareMetric) >= PrefixWarningShare
		},
		refine: func(c *Cluster, _ *Member, p *Problem) {
			if c.Prefixes() == nil {
				p.Advice, p.Command = "Only administrators may see which. Name one with --user", showAsUser
				return
			}
			c.refineFullest(p, isNear)
		},
	}, {
		Key: "prefix-shared", Severity: Warning, Page: "limits.md#how-many-prefixes", OfCluster: true,
		Sentence: "a rule matches too many or too long prefixes, so some of them share one limit",
		Advice:   "Delete the keys of unused prefixes and compact, or use a rule with fewer * in --prefix-limits",
		Command:  showPrefixes,
		found:    func(c *Cluster, _ *Member) bool { return len(c.selectPrefixes(isShared)) > 0 },
		refine: func(c *Cluster, _ *Member, p *Problem) {
			p.Sentence = strings.Replace(p.Sentence, "a rule", "the rule for "+c.selectPrefixes(isShared)[0].Prefix, 1)
		},
	}, {
		Key: "prefix-limit-dropped", Severity: Note, Page: "limits.md#a-narrower-rule", OfCluster: true,
		Sentence: "a narrower rule in --prefix-limits drops a limit of a wider one",
		Advice: "Repeat the limit in the narrower rule. If you want no such limit there, add unlimited-bytes, " +
			"unlimited-keys or unlimited-rate to it",
		found:  func(_ *Cluster, m *Member) bool { return len(m.droppedLimits()) > 0 },
		refine: func(_ *Cluster, m *Member, p *Problem) { p.listDrops(m.Page.Prefixes) },
	}, {
		Key: "prefix-limit-high", Severity: Warning, Page: sizePage, OfCluster: true,
		Sentence: "one prefix can use up the quota, because old revisions and deletions can take it to four times its limit",
		Advice:   "Lower its limit in --prefix-limits to a quarter of --quota-backend-bytes or less, or raise the quota, on all members",
		found:    func(_ *Cluster, m *Member) bool { return m.excessiveRule() != nil },
		refine: func(_ *Cluster, m *Member, p *Problem) {
			rule := m.excessiveRule()
			if rule.Limit.Bytes < m.quota()-m.quota()/2 { // most full prefixes stay near twice their limit
				p.Severity = Note
			}
			p.Sentence += fmt.Sprintf(": the rule is %s, and the quota %s", rule, units.FormatBytes(m.quota()))
		},
	}, {
		Key: "prefix-unenforced", Severity: Warning, Page: sizePage,
		Sentence: "{member} runs etcd or an older Dolmen, so --prefix-limits does not apply to its clients",
		Advice:   "Install the newest version of Dolmen there. Until then, let clients use the other members",
		found: func(c *Cluster, m *Member) bool {
			// The problem exists if some member has rules, and m does not support --prefix-limits.
			hasRules := func(other *Member) bool { return other.Metrics.Value(PrefixRulesMetric) > 0 }

			// A member that supports the flag reports PrefixRulesMetric even without rules. But a
			// missing metric proves nothing if the metrics of m could not be read.
			hasToldMetrics := m.Metrics != nil && m.Unread == ""
			lacksFeature := hasToldMetrics && !m.Metrics.Value(PrefixRulesMetric).IsKnown()
			return lacksFeature && slices.ContainsFunc(c.own(), hasRules)
		},
	}}
}

// selectPrefixes returns the known prefixes that meet a condition, the fullest first.
func (c *Cluster) selectPrefixes(condition func(PrefixUsage) bool) []PrefixUsage {
	page := c.Prefixes()
	if page == nil {
		return nil
	}
	selected := slices.DeleteFunc(page.Prefixes, func(u PrefixUsage) bool { return !condition(u) })
	slices.SortStableFunc(selected, byShare)
	return selected
}

// hidesPrefixes reports whether a prefix is near its limit, but the operator may not see which.
func (c *Cluster) hidesPrefixes() bool {
	return c.Prefixes() == nil && slices.ContainsFunc(c.own(), func(m *Member) bool {
		return m.Metrics.Value(PrefixShareMetric) >= PrefixWarningShare
	})
}

// refineFullest adapts p to the prefixes that meet a condition. The sentence names up to
// maxNamedPrefixes of them, the fullest first. The advice says how to make room in one of them, and
// how to raise the limits of all of them instead. At least one prefix must meet the condition, and
// each prefix that meets it must have a limit.
func (c *Cluster) refineFullest(p *Problem, condition func(PrefixUsage) bool) {
	selected := c.selectPrefixes(condition)
	p.listPrefixes(selected)
	c.adviseOnRoom(p, selected)
}

// listPrefixes appends the selected prefixes and their usage to p.Sentence, at most
// maxNamedPrefixes of them. It also makes the sentence say which of them refuse updates. Each
// prefix must have a limit.
func (p *Problem) listPrefixes(selected []PrefixUsage) {
	// The sentence already says that "new keys" are refused if the prefixes are full. A prefix
	// whose old revisions alone exceed its limit refuses updates too. Say this once if it is true
	// of all selected prefixes, and otherwise after each such prefix.
	allRefuseUpdates := !slices.ContainsFunc(selected, func(u PrefixUsage) bool { return !u.refusesUpdates() })
	if allRefuseUpdates {
		p.Sentence = strings.Replace(p.Sentence, "new keys", "new keys and updates", 1)
	}
	var named []string
	for _, u := range selected[:min(len(selected), maxNamedPrefixes)] {
		text := u.describe()
		if u.refusesUpdates() && !allRefuseUpdates {
			text += ", and refuses updates too"
		}
		named = append(named, text)
	}
	if len(selected) > maxNamedPrefixes {
		named = append(named, "and more")
	}
	p.Sentence += ": " + strings.Join(named, "; ")
}

// adviseOnRoom sets the advice of p: how to make room in one of the selected prefixes, and how to
// raise the limits of all of them instead. If it advises a compaction, it also sets p.Command.
// selected begins with the fullest prefix, and must not be empty. Each prefix must have a limit.
func (c *Cluster) adviseOnRoom(p *Problem, selected []PrefixUsage) {
	// raise is the last part of either advice below. It has the complete new value of
	// --prefix-limits: the current rules, and a higher limit for each selected prefix.
	rules := c.Prefixes().Rules
	for _, u := range selected {
		rules = prefix.Add(rules, u.raisedRule())
	}
	raise := "To raise the limit instead, " + describeRules(rules)
	if len(selected) > 1 {
		raise = "To raise the limits of all these prefixes instead, " + describeRules(rules)
	}

	// Contact is not nil here: at least the member that reported the prefixes has answered.
	metric := c.Contact().Metrics.Value

	// Advise a compaction if it helps one of the prefixes, and the cluster has old revisions left.
	isCompacted := metric("etcd_debugging_mvcc_compact_revision") >= metric("etcd_debugging_mvcc_current_revision")
	if at := slices.IndexFunc(selected, PrefixUsage.GainsByCompaction); at >= 0 && !isCompacted {
		u := selected[at]
		p.Advice = fmt.Sprintf("Old revisions take %s of %s. Stop its writer if that runs away. The command saves "+
			"a snapshot, and removes the old revisions of all keys. %s", units.FormatBytes(u.OldBytes), u.Prefix, raise)
		p.Command = "{ctl} snapshot save before-" + timestamp + ".db && {ctl} compact --physical {revision}"
		return
	}

	// Otherwise advise to delete keys in the fullest prefix. That is enough for a limit on keys.
	// For a limit on bytes, a deleted key counts until it is compacted.
	u, steps := selected[0], "stop its writer, and delete keys there"
	if shareOf(u.Bytes, u.Limit.Bytes) >= PrefixWarningShare {
		steps = "stop its writer, delete keys there, and compact"
	}
	p.Advice = fmt.Sprintf("If %s should not grow, %s. %s", u.Prefix, steps, raise)
}

func (u PrefixUsage) refusesUpdates() bool { return u.Limit.Bytes > 0 && u.OldBytes > u.Limit.Bytes }

// GainsByCompaction reports whether a compaction is worth the history that it destroys. That is so
// if it lets updates pass again, or frees much of the limit and takes the prefix below the share
// for a warning. Both "dolmen status" and refusals advise by this rule. The prefix must have a
// limit.
func (u PrefixUsage) GainsByCompaction() bool {
	compacted := u
	compacted.Bytes -= u.OldBytes
	freesMuch := shareOf(u.OldBytes, u.Limit.Bytes) >= minCompactedShare
	return u.refusesUpdates() || freesMuch && compacted.Share() < PrefixWarningShare
}

// droppedLimits returns the drops among the rules of a member, none if these are unknown.
func (m *Member) droppedLimits() []prefix.Drop {
	if m.Page == nil || m.Page.Prefixes == nil {
		return nil
	}
	return m.Page.Prefixes.Drops()
}

// listDrops makes p name each drop among the rules of a page, and the rules that end them.
func (p *Problem) listDrops(page *PrefixPage) {
	var lost []string
	var waiving []prefix.Rule
	keeping := slices.Clone(page.Rules)
	for _, d := range page.Drops() {
		lost = append(lost, fmt.Sprintf("%s drops %s", d.Rule, d.DescribeLost()))
		waiving = append(waiving, d.Waiving())
		keeping[slices.Index(keeping, d.Rule)] = d.Keeping()
	}

	p.Sentence += ": " + strings.Join(lost, "; ")
	p.Advice = fmt.Sprintf("Only the narrowest rule applies to a key. To keep the limit, %s. If that is meant, write %s",
		describeRules(keeping), prefix.Join(waiving))
}

// refineDifferentRules shows the rules of a member if they differ from those of the others.
func (c *Cluster) refineDifferentRules(m *Member, p *Problem) {
	const flag = "prefix-limits"
	corrections := c.Corrections(m)
	if !slices.ContainsFunc(corrections, func(s Setting) bool { return s.Flag == flag }) {
		return
	}
	p.Sentence += fmt.Sprintf(`: its --%s is "%s"`, flag, telemetry.ReplaceUnprintable(m.settings[flag]))
	if len(corrections) == 1 {
		p.Advice += ". If it has a configuration file, change " + flag + " there instead, which needs no restart"
	}
}

// describe says how much of its nearest limit a prefix uses.
func (u PrefixUsage) describe() string {
	if shareOf(u.Keys, u.Limit.Keys) > shareOf(u.Bytes, u.Limit.Bytes) {
		return fmt.Sprintf("%s has %d of %d keys", u.Label(), u.Keys, u.Limit.Keys)
	}
	return fmt.Sprintf("%s has %s of %s", u.Label(), units.FormatBytes(u.Bytes), prefix.Limit{Bytes: u.Limit.Bytes})
}

// raisedRule returns a rule for the prefix alone, which doubles its limits until they are not near.
func (u PrefixUsage) raisedRule() prefix.Rule {
	limit := *u.Limit
	for shareOf(u.Bytes, limit.Bytes) >= PrefixWarningShare {
		limit.Bytes *= 2
	}
	for shareOf(u.Keys, limit.Keys) >= PrefixWarningShare {
		limit.Keys *= 2
	}
	return prefix.Rule{Pattern: u.Prefix, Limit: limit}
}

// describeRules says how to set rules, as a part of a sentence.
func describeRules(rules []prefix.Rule) string {
	setting := NewSetting("prefix-limits", prefix.Join(rules))
	return "set " + setting.Line() + " on all members (prefix-limits in a configuration file needs no restart)"
}

// quota returns the quota of a member in bytes, 0 if it is unknown or there is none.
func (m *Member) quota() int64 {
	if quota := m.Metrics.Value("etcd_server_quota_backend_bytes"); quota > 0 {
		return int64(quota)
	}
	return 0
}

// excessiveRule returns the member's rule with the most bytes if it lets one prefix use up the
// quota, and otherwise nil.
func (m *Member) excessiveRule() (highest *prefix.Rule) {
	if m.Page == nil || m.Page.Prefixes == nil || m.quota() == 0 {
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

// adviseOnGrowth adds to the advice of p, a problem of member m that concerns its quota. It names
// the prefix that has grown most, or else the largest one. If a rule would stop the growth of that
// prefix, it adds the rule. It does nothing if the prefixes or the quota are unknown.
func (c *Cluster) adviseOnGrowth(m *Member, p *Problem) {
	page := c.Prefixes()
	if page == nil || len(page.Prefixes) == 0 || m.quota() == 0 {
		return
	}

	// GrownBytes covers at most the last hour. If no prefix has grown by a hundredth of the quota
	// in that time, the quota was filled earlier. Then the advice names the largest prefix, which
	// is the first of the page.
	u := slices.MinFunc(page.Prefixes, byGrowth) // byGrowth puts the highest growth first
	if u.GrownBytes > m.quota()/100 {
		p.Advice += fmt.Sprintf(". %s has grown most, by %s to %s", namePrefix(u), units.FormatBytes(u.GrownBytes),
			units.FormatBytes(u.Bytes))
	} else {
		u = page.Prefixes[0]
		p.Advice += fmt.Sprintf(". %s is the largest, with %s", namePrefix(u), units.FormatBytes(u.Bytes))
	}

	if rule, found := u.stoppingRule(m.quota()); found {
		p.Advice += ". To stop its growth, " + describeRules(prefix.Add(page.Rules, rule))
	}
}

func namePrefix(u PrefixUsage) string {
	if u.Prefix == "" {
		return "The group of keys without a tracked prefix"
	}
	return "The prefix " + u.Label()
}

// stoppingRule returns a rule that stops the growth of the prefix, by a limit on bytes below its
// present size. The rule makes members refuse new keys, and also updates if the prefix has mostly
// old revisions. found is false if the prefix must not be limited, or already has a limit that is
// at least as strict.
func (u PrefixUsage) stoppingRule(quota int64) (rule prefix.Rule, found bool) {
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
