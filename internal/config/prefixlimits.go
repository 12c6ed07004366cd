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
	text = trimQuotes(strings.TrimPrefix(text, "\ufeff")) // a text from a file may have a byte order mark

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

// parsePrefixRule parses one rule, such as /a/=1GiB:500/s or /a/=unlimited.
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
		return rule, nil // rule.Limit stays zero, which means no limit
	}
	for one := range strings.SplitSeq(limits, ":") {
		if addWaiver(&rule.Waived, one) {
			continue
		}
		if err := addPrefixLimit(&rule.Limit, one); err != nil {
			return rule, fmt.Errorf("limit %q: %w", strings.TrimSpace(one), err)
		}
	}
	if rule.IsContradictory() {
		return rule, errors.New("it has a limit of a kind that it also calls unlimited; remove one of them")
	}
	return rule, nil
}

// addWaiver adds the kind that a word such as unlimited-bytes waives. It returns false for other
// texts.
func addWaiver(waived *prefix.Kinds, text string) bool {
	words := strings.Fields(strings.NewReplacer("-", " ", "_", " ").Replace(strings.ToLower(text)))
	switch strings.Join(words, "-") {
	case prefix.UnlimitedBytes:
		waived.Bytes = true
	case prefix.UnlimitedKeys:
		waived.Keys = true
	case prefix.UnlimitedRate:
		waived.Rate = true
	default:
		return false
	}
	return true
}

// countWithUnit matches a limit on keys or writes, in upper case. Its groups are the number, a
// letter for thousands or millions, and the unit if it is that of keys.
var countWithUnit = regexp.MustCompile(`^([0-9]+(?:\.[0-9]+)?) ?([KM]?) ?(?:(KEYS?)|(?:WRITES?)? ?/ ?S(?:EC(?:OND)?)?)$`)

var errPrefixLimit = errors.New("give a size (1GiB), keys (100000keys) or writes (500/s), with colons between them, or only unlimited; to lift one kind of limit, add unlimited-bytes, unlimited-keys or unlimited-rate")

// addPrefixLimit parses one limit of a rule, and sets its field in l.
func addPrefixLimit(l *prefix.Limit, text string) error {
	// countWithUnit and parseSizeLimit expect upper case, single spaces, and no underscores (as in
	// 100_000keys).
	text = strings.ToUpper(strings.Join(strings.Fields(strings.ReplaceAll(text, "_", "")), " "))

	parts := countWithUnit.FindStringSubmatch(text)
	if parts == nil { // the limit is neither on keys nor on writes, so it must be a size
		size, err := parseSizeLimit(text)
		if err != nil {
			return err
		}
		return setLimitOnce(&l.Bytes, size)
	}

	number, multiplier, keysUnit := parts[1], parts[2], parts[3]
	count, err := parseCountLimit(number, multiplier)
	if err != nil {
		return err
	}
	if keysUnit != "" {
		return setLimitOnce(&l.Keys, count)
	}
	return setLimitOnce(&l.Rate, count)
}

// setLimitOnce sets a field of a prefix.Limit to n. It fails if n is 0, which would mean no limit,
// or if the field is already set.
func setLimitOnce(field *int64, n int64) error {
	switch {
	case n == 0:
		return errors.New("the least is 1; for no limit, leave it out or write unlimited")
	case *field != 0:
		return errors.New("the rule already has a limit of this kind")
	}
	*field = n
	return nil
}

// parseCountLimit parses a whole number of keys or writes. multiplier is "K", "M" or empty.
func parseCountLimit(number, multiplier string) (int64, error) {
	// The multiplier becomes a decimal exponent: 1.5K is parsed as 1.5e3. Unlike a multiplication
	// after parsing, this adds no rounding error to a whole number.
	exponent := map[string]string{"K": "e3", "M": "e6"}[multiplier]
	count, err := strconv.ParseFloat(number+exponent, 64)
	if err != nil || count > math.MaxUint32 {
		return 0, errRange
	}

	// The result must be a whole number. A dot is accepted only with a multiplier, as in 1.5K,
	// because the dot in 100.000keys may be meant to separate thousands.
	isAmbiguous := multiplier == "" && strings.Contains(number, ".")
	n := int64(count)
	if float64(n) != count || isAmbiguous {
		return 0, errNumber
	}
	return n, nil
}

// parseSizeLimit parses a size in upper case. It refuses a number without a unit, which may mean
// keys as well as bytes.
func parseSizeLimit(text string) (int64, error) {
	n, err := parseSize(text)
	hasUnit := strings.ContainsAny(text, byteUnits+"B")
	switch {
	case errors.Is(err, errRange):
		return 0, err
	case err != nil || !hasUnit:
		return 0, errPrefixLimit
	}
	return n, nil
}
