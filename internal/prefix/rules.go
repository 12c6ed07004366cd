// Package prefix has the rules of --prefix-limits: it finds the rule for a key, and writes
// prefixes and limits as text. Package config reads the flag, and member/prefixes enforces it.
package prefix

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Limit is what one prefix may use. A field that is 0 has no limit.
type Limit struct {
	Bytes int64 `json:"bytes,omitempty"` // of all revisions that are not compacted
	Keys  int64 `json:"keys,omitempty"`
	Rate  int64 `json:"writes_per_second,omitempty"` // through each member
}

// Multiple is the factor by which the bytes of a prefix can exceed its limit, besides the writes in
// flight. The current data can take 1.25 times the limit, the old revisions the limit again, and
// tombstones as much as the keys that they delete. member/prefixes has the checks.
const Multiple = 4

// Unlimited is the text of the zero Limit.
const Unlimited = "unlimited"

// String returns the limit as in a rule.
func (l Limit) String() string {
	var parts []string
	if l.Bytes > 0 {
		// Use the largest unit in which the size is a whole number.
		names := []string{"B", "KiB", "MiB", "GiB", "TiB"}
		n, unit := l.Bytes, 0
		for n%1024 == 0 && unit < len(names)-1 {
			n /= 1024
			unit++
		}
		parts = append(parts, strconv.FormatInt(n, 10)+names[unit])
	}
	if l.Keys > 0 {
		parts = append(parts, strconv.FormatInt(l.Keys, 10)+"keys")
	}
	if l.Rate > 0 {
		parts = append(parts, strconv.FormatInt(l.Rate, 10)+"/s")
	}

	if len(parts) == 0 {
		return Unlimited
	}
	return strings.Join(parts, ":")
}

// permitsMore reports whether l permits anything that other refuses.
func (l Limit) permitsMore(other Limit) bool {
	isHigher := func(a, b int64) bool { return b > 0 && (a == 0 || a > b) }
	return isHigher(l.Bytes, other.Bytes) || isHigher(l.Keys, other.Keys) || isHigher(l.Rate, other.Rate)
}

// Rule gives a limit to each prefix that matches a pattern.
type Rule struct {
	// Pattern is a result of CleanPattern. It ends with a slash, and a * stands for one name.
	Pattern string `json:"pattern"`
	Limit   Limit  `json:"limit"`

	// Waived has the kinds of limits that the rule lacks on purpose. It only prevents a Drop.
	Waived Kinds `json:"unlimited,omitzero"`
}

// String returns the rule as in the flag.
func (r Rule) String() string {
	parts := r.Waived.words()
	if r.Limit != (Limit{}) || len(parts) == 0 {
		parts = slices.Insert(parts, 0, r.Limit.String())
	}
	return r.Pattern + "=" + strings.Join(parts, ":")
}

// HasWildcard reports whether more than one prefix can match the rule.
func (r Rule) HasWildcard() bool { return strings.Contains(r.Pattern, wildcard) }

// Rules is a set of rules, which never changes. A nil *Rules is the empty set.
type Rules struct {
	list []Rule // sorted by pattern
	root node
}

// node is a node in the tree of patterns. Each edge is a name: the part of a pattern or key before
// the next slash. So /a/*/ leads from the root over the names "", "a" and "*".
type node struct {
	rule     int              // the position in Rules.list of the rule that ends here, or NoRule
	named    map[string]*node // the children, by their names as they appear in keys (unescaped)
	wildcard *node            // the child for *, or nil
}

// NoRule is the result of Match for a key without a rule.
const NoRule = -1

// NewRules returns a set of rules, nil if the list is empty. It returns an error if two rules give
// different limits to the same pattern.
func NewRules(list []Rule) (*Rules, error) {
	if len(list) == 0 {
		return nil, nil
	}

	// Sort the rules, and drop exact duplicates. Rules that still share a pattern differ in their
	// limits.
	r := &Rules{list: slices.Clone(list), root: node{rule: NoRule}}
	slices.SortStableFunc(r.list, func(a, b Rule) int { return strings.Compare(a.Pattern, b.Pattern) })
	r.list = slices.Compact(r.list)

	// Build the tree. Each rule is recorded in the node at which its pattern ends.
	for i, rule := range r.list {
		n := &r.root
		for name := range strings.SplitSeq(strings.TrimSuffix(rule.Pattern, "/"), "/") {
			n = n.child(name)
		}
		if n.rule != NoRule {
			return nil, fmt.Errorf("%s and %s are for the same prefix; give one rule, with colons between its limits",
				r.list[n.rule], rule)
		}
		n.rule = i
	}
	return r, nil
}

// child returns the node for the next name of a pattern, and adds it if necessary.
func (n *node) child(name string) *node {
	if name == wildcard {
		if n.wildcard == nil {
			n.wildcard = &node{rule: NoRule}
		}
		return n.wildcard
	}

	// Patterns are escaped, but match looks up the raw bytes of keys.
	name = Unescape(name)
	if n.named == nil {
		n.named = map[string]*node{}
	}
	if n.named[name] == nil {
		n.named[name] = &node{rule: NoRule}
	}
	return n.named[name]
}

// List returns the rules, sorted by pattern. The caller must not modify the result.
func (r *Rules) List() []Rule {
	if r == nil {
		return nil
	}
	return r.list
}

// String returns the value of the flag. Equal sets have equal texts.
func (r *Rules) String() string { return Join(r.List()) }

// Join returns rules as a value of the flag.
func Join(rules []Rule) string {
	texts := make([]string, len(rules))
	for i, rule := range rules {
		texts[i] = rule.String()
	}
	return strings.Join(texts, ",")
}

// Add returns a copy of list with rule added, in place of any rule with the same pattern. The
// pattern of rule must have no wildcard.
//
// Longer prefixes below the new one keep their limits. For example, a new rule for /a/ takes
// precedence over an old rule for /*/b/ (see Match), so /a/b/ would lose its limit. Add therefore
// also adds a rule for /a/b/, with the limit of /*/b/. A new rule waives what its predecessor did.
func Add(list []Rule, rule Rule) []Rule {
	// If the old rules contradict each other, oldRules is nil and matches no key.
	oldRules, _ := NewRules(list)
	if old, found := oldRules.ownRule(rule.Pattern); found {
		rule.Waived = old.Waived.without(rule.Limit.kinds())
	}
	result := slices.DeleteFunc(slices.Clone(list), func(r Rule) bool { return r.Pattern == rule.Pattern })
	result = append(result, rule)

	for _, other := range list {
		// below is a pattern below the new prefix that may lose its limit. In the example, rule is
		// for /a/, other is for /*/b/, and below is /a/b/.
		below, ok := replaceStart(other.Pattern, rule.Pattern)
		if !ok || slices.ContainsFunc(result, func(r Rule) bool { return r.Pattern == below }) {
			continue // other has fewer names than rule, or below already has a rule
		}

		// Add a rule only if the old rules gave below a limit of its own. They may instead have
		// given it no limit, or counted it towards the limit of a shorter prefix.
		if old, found := oldRules.ownRule(below); found {
			result = append(result, Rule{Pattern: below, Limit: old.Limit, Waived: old.Waived})
		}
	}
	return result
}

// replaceStart replaces the first names of a pattern with those of start: /*/b/ with the start /a/
// becomes /a/b/. ok is false if the pattern has fewer names than start.
func replaceStart(pattern, start string) (replaced string, ok bool) {
	depth := strings.Count(start, "/")
	parts := strings.SplitAfterN(pattern, "/", depth+1)
	if len(parts) <= depth {
		return "", false
	}
	return start + parts[depth], true
}

// ownRule returns the rule that gives each prefix of a pattern a limit for itself. found is false
// if these prefixes have no rule, or share the limit of a shorter prefix.
func (r *Rules) ownRule(pattern string) (own Rule, found bool) {
	// Match the pattern as a key. A * in this key is an ordinary name, which wildcards match.
	key := []byte(Unescape(pattern))
	rule, length := r.Match(key)
	if rule == NoRule || length != len(key) {
		return Rule{}, false
	}
	return r.list[rule], true
}

// Match returns the position in List of the most specific rule for a key, and the length of the
// key's prefix that it matches.
//
// Patterns are compared from the left: a name is more specific than a *, and both are more
// specific than the end of a pattern. So /registry/leases/ precedes /registry/*/*/, and /a/
// precedes /*/b/.
func (r *Rules) Match(key []byte) (rule, length int) {
	if r == nil {
		return NoRule, 0
	}
	return r.root.match(key, 0)
}

// match returns the most specific rule for key in the subtree of n, and the length of the key's
// prefix that the rule matches. The names in key[:matched] have led from the root to n. If no rule
// below n matches, the result is the rule of n itself, which may be NoRule.
func (n *node) match(key []byte, matched int) (rule, length int) {
	// The search ends at n if n has no children, or if the key has no further slash.
	if n.named == nil && n.wildcard == nil {
		return n.rule, matched
	}
	slash := bytes.IndexByte(key[matched:], '/')
	if slash < 0 {
		return n.rule, matched
	}
	nameEnd := matched + slash

	// Try the child for the key's next name first, because a name is more specific than a *.
	if next := n.named[string(key[matched:nameEnd])]; next != nil {
		if rule, length = next.match(key, nameEnd+1); rule != NoRule {
			return rule, length
		}
	}

	// A * does not match the empty name before the leading slash of a key.
	isLeadingSlash := nameEnd == 0
	if n.wildcard != nil && !isLeadingSlash {
		if rule, length = n.wildcard.match(key, nameEnd+1); rule != NoRule {
			return rule, length
		}
	}
	return n.rule, matched
}

// PermitsMore reports whether r has a higher limit than other for the pattern of one of their
// rules.
func (r *Rules) PermitsMore(other *Rules) bool {
	return slices.ContainsFunc(slices.Concat(r.List(), other.List()), func(rule Rule) bool {
		key := []byte(Unescape(rule.Pattern))
		return r.limitOf(key).permitsMore(other.limitOf(key))
	})
}

func (r *Rules) limitOf(key []byte) Limit {
	if rule, _ := r.Match(key); rule != NoRule {
		return r.list[rule].Limit
	}
	return Limit{}
}
