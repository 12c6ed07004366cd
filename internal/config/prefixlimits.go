package config

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/prefix"
)

// prefixLimitsValue is the value of --prefix-limits. It keeps the rules in their usual form, so
// that members can compare them as texts.
type prefixLimitsValue struct{ p *string }

// Set implements flag.Value.
func (v prefixLimitsValue) Set(text string) error {
	rules, err := ParsePrefixLimits(text)
	if err == nil {
		*v.p = rules.String()
	}
	return err
}

func (v prefixLimitsValue) String() string { return textValue(v).String() }

// ParsePrefixLimits parses rules of the form prefix=limit:limit, with commas or line ends between
// them.
func ParsePrefixLimits(text string) (*prefix.Rules, error) {
	text = trimQuotes(strings.TrimPrefix(text, "\ufeff"))

	var list []prefix.Rule
	for entry := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ',' || r == '\n' || r == '\r' }) {
		if entry = trimQuotes(entry); entry == "" {
			continue
		}
		rule, err := parsePrefixRule(entry)
		if err != nil {
			return nil, fmt.Errorf("rule %q: %w", entry, err)
		}
		list = append(list, rule)
	}
	return prefix.NewRules(list)
}

func parsePrefixRule(text string) (rule prefix.Rule, err error) {
	pattern, limits, found := strings.Cut(text, "=")
	switch {
	case !found:
		return rule, errors.New("want prefix=limit, as in /a/=1GiB:100000keys:500/s; commas separate only rules")
	case strings.Contains(limits, "="):
		return rule, errors.New(`it has more than one =; put commas between rules, and write \x3d for = in a prefix`)
	}

	if rule.Pattern, err = prefix.CleanPattern(trimQuotes(pattern)); err != nil {
		return rule, err
	}
	if limits = trimQuotes(limits); strings.EqualFold(limits, prefix.Unlimited) {
		return rule, nil
	}
	for one := range strings.SplitSeq(limits, ":") {
		if err := addPrefixLimit(&rule.Limit, one); err != nil {
			return rule, fmt.Errorf("limit %q: %w", strings.TrimSpace(one), err)
		}
	}
	return rule, nil
}

// countWithUnit matches a limit on keys or writes, in upper case. Its groups are the number, a
// letter for thousands or millions, and the unit if it is that of keys.
var countWithUnit = regexp.MustCompile(`^([0-9]+(?:\.[0-9]+)?) ?([KM]?) ?(?:(KEYS?)|(?:WRITES?)? ?/ ?S(?:EC(?:OND)?)?)$`)

var errPrefixLimit = errors.New("give a size (1GiB), keys (100000keys) or writes (500/s), with colons between them, or only unlimited")

// addPrefixLimit parses one limit of a rule, and sets its field in l.
func addPrefixLimit(l *prefix.Limit, text string) error {
	text = strings.ToUpper(strings.Join(strings.Fields(strings.ReplaceAll(text, "_", "")), " "))

	var n int64
	field := &l.Bytes
	if parts := countWithUnit.FindStringSubmatch(text); parts != nil {
		if field = &l.Rate; parts[3] != "" {
			field = &l.Keys
		}
		count, err := strconv.ParseFloat(parts[1]+map[string]string{"K": "e3", "M": "e6"}[parts[2]], 64)
		if err != nil || count > math.MaxUint32 {
			return errRange
		}
		// In 100.000keys, the dot may separate thousands.
		if n = int64(count); float64(n) != count || parts[2] == "" && strings.Contains(parts[1], ".") {
			return errNumber
		}
	} else {
		// A number without a unit is refused, because it may mean keys as well as bytes.
		var err error
		if n, err = parseSize(text); errors.Is(err, errRange) {
			return err
		} else if err != nil || !strings.ContainsAny(text, byteUnits+"B") {
			return errPrefixLimit
		}
	}

	switch {
	case n == 0:
		return errors.New("the least is 1; for no limit, leave it out or write unlimited")
	case *field != 0:
		return errors.New("the rule already has a limit of this kind")
	}
	*field = n
	return nil
}
