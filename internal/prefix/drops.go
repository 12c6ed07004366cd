package prefix

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Kinds is a set of kinds of limits.
type Kinds struct {
	Bytes bool `json:"bytes,omitempty"`
	Keys  bool `json:"keys,omitempty"`
	Rate  bool `json:"writes_per_second,omitempty"`
}

// The words with which a rule waives a kind of limit.
const (
	UnlimitedBytes = "unlimited-bytes"
	UnlimitedKeys  = "unlimited-keys"
	UnlimitedRate  = "unlimited-rate"
)

// words returns the words that waive the kinds.
func (k Kinds) words() (words []string) {
	if k.Bytes {
		words = append(words, UnlimitedBytes)
	}
	if k.Keys {
		words = append(words, UnlimitedKeys)
	}
	if k.Rate {
		words = append(words, UnlimitedRate)
	}
	return words
}

func (k Kinds) with(other Kinds) Kinds {
	return Kinds{Bytes: k.Bytes || other.Bytes, Keys: k.Keys || other.Keys, Rate: k.Rate || other.Rate}
}

func (k Kinds) without(other Kinds) Kinds {
	return Kinds{Bytes: k.Bytes && !other.Bytes, Keys: k.Keys && !other.Keys, Rate: k.Rate && !other.Rate}
}

// kinds returns the kinds that l limits.
func (l Limit) kinds() Kinds { return Kinds{Bytes: l.Bytes > 0, Keys: l.Keys > 0, Rate: l.Rate > 0} }

// without returns l without the limits of some kinds.
func (l Limit) without(k Kinds) Limit {
	if k.Bytes {
		l.Bytes = 0
	}
	if k.Keys {
		l.Keys = 0
	}
	if k.Rate {
		l.Rate = 0
	}
	return l
}

// fill returns l with the limits of other for the kinds that l lacks.
func (l Limit) fill(other Limit) Limit {
	return Limit{
		Bytes: cmp.Or(l.Bytes, other.Bytes), Keys: cmp.Or(l.Keys, other.Keys), Rate: cmp.Or(l.Rate, other.Rate),
	}
}

// IsContradictory reports whether the rule waives a kind of limit that it has.
func (r Rule) IsContradictory() bool { return r.Waived.without(r.Limit.kinds()) != r.Waived }

// isExemption reports whether the rule says only "unlimited".
func (r Rule) isExemption() bool { return r.Limit == (Limit{}) && r.Waived == (Kinds{}) }

// Drop describes a rule that takes keys from wider rules, and lacks some of their limits. Only one
// rule applies to a key, so these keys lose the limits. For example, /a/=100/s drops the limit on
// bytes of /*/=1MiB.
type Drop struct {
	Rule Rule
	Lost Limit
	From []string // the patterns of the wider rules
}

// DescribeLost names the lost limits and their rules, as in "1MiB of /*/".
func (d Drop) DescribeLost() string {
	return fmt.Sprintf("%s of %s", d.Lost, strings.Join(d.From, " and "))
}

// Keeping returns the rule with the lost limits.
func (d Drop) Keeping() Rule {
	d.Rule.Limit = d.Rule.Limit.fill(d.Lost)
	return d.Rule
}

// Waiving returns the rule with the words that waive the lost limits.
func (d Drop) Waiving() Rule {
	d.Rule.Waived = d.Rule.Waived.with(d.Lost.kinds())
	return d.Rule
}

// String describes the drop, and both ways to end it.
func (d Drop) String() string {
	return fmt.Sprintf("%s drops the limit %s. To keep it, write %s. If that is meant, write %s",
		d.Rule, d.DescribeLost(), d.Keeping(), d.Waiving())
}

// Drops returns the rules that drop a limit without waiving it, sorted by pattern. An exemption
// waives all limits. No drop remains if each of the rules is replaced by Drop.Keeping.
func (r *Rules) Drops() []Drop {
	list := r.List()
	drops, names := make([]Drop, len(list)), make([][]string, len(list))
	for i, rule := range list {
		drops[i].Rule, names[i] = rule, strings.Split(strings.TrimSuffix(rule.Pattern, "/"), "/")
	}

	// A limit that a rule should keep is also lost to the rules that are narrower still. So repeat
	// the search until it finds nothing new.
	for isChanged := true; isChanged; {
		isChanged = false
		for narrow := range drops {
			d := &drops[narrow]
			for wide := range drops {
				settled := d.Keeping().Limit.kinds().with(d.Rule.Waived)
				lost := drops[wide].Keeping().Limit.without(settled)
				if lost == (Limit{}) || d.Rule.isExemption() || !r.displaces(narrow, wide, names) {
					continue
				}
				d.Lost, isChanged = d.Lost.fill(lost), true
				if !slices.Contains(d.From, list[wide].Pattern) {
					d.From = append(d.From, list[wide].Pattern)
				}
			}
		}
	}
	return slices.DeleteFunc(drops, func(d Drop) bool { return len(d.From) == 0 })
}

// displaces reports whether the rule narrow applies to keys to which the rule wide would apply
// otherwise. Both are positions in the list, and names has the names of each pattern.
func (r *Rules) displaces(narrow, wide int, names [][]string) bool {
	common, overlap := intersect(names[narrow], names[wide])
	if !overlap {
		return false
	}
	matching := r.root.appendMatching(nil, common)
	return len(matching) > 1 && matching[0] == narrow && matching[1] == wide
}

// intersect returns the names of the pattern for the keys that match two patterns. overlap is false
// if their names contradict each other.
func intersect(a, b []string) (common []string, overlap bool) {
	if len(a) < len(b) {
		a, b = b, a
	}
	for i, name := range b {
		if name != a[i] && name != wildcard && a[i] != wildcard {
			return nil, false
		}
	}

	common = slices.Clone(a)
	for i, name := range b {
		if name != wildcard {
			common[i] = name
		}
	}
	return common, true
}

// appendMatching appends the rules in the subtree of n that match all keys of a pattern, in the
// order of their precedence. names are the names of the pattern that remain at n.
func (n *node) appendMatching(rules []int, names []string) []int {
	if len(names) > 0 {
		if next := n.named[Unescape(names[0])]; next != nil && names[0] != wildcard {
			rules = next.appendMatching(rules, names[1:])
		}
		if n.wildcard != nil && names[0] != "" { // as in match, a * does not match a leading slash
			rules = n.wildcard.appendMatching(rules, names[1:])
		}
	}
	if n.rule != NoRule {
		rules = append(rules, n.rule)
	}
	return rules
}
