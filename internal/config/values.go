package config

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// Flags accept every form of a value that has only one meaning. These errors are for all other
// forms and say which ones are valid.
var (
	errRange    = errors.New("value out of range")
	errNumber   = errors.New("give a whole number")
	errBoolean  = errors.New("give true or false")
	errDuration = errors.New(
		"give a duration such as 100ms, 10s or 1h30m, or a number: seconds, from 1,000,000 on nanoseconds")
	errSize = errors.New("give bytes, or a number with a unit as in 512M, 512Mi or 1.5GiB")
)

// trimQuotes removes the spaces around a value, and one pair of quotes. Such quotes come from
// NAME="value" in a file of variables, if a container runtime reads the file, or from
// --name="value" in the list of arguments of a Kubernetes pod.
func trimQuotes(text string) string {
	text = strings.TrimSpace(text)
	if n := len(text); n >= 2 && (text[0] == '"' || text[0] == '\'') && strings.IndexByte(text[1:], text[0]) == n-2 {
		return strings.TrimSpace(text[1 : n-1])
	}
	return text
}

// boolValue is true or false.
type boolValue struct{ p *bool }

// IsBoolFlag returns true, so that package flag accepts the flag without a value.
func (boolValue) IsBoolFlag() bool { return true }

// Set implements flag.Value.
func (v boolValue) Set(text string) error {
	on, err := parseBoolean(text)
	if err == nil {
		*v.p = on
	}
	return err
}

func (v boolValue) String() string { return strconv.FormatBool(v.p != nil && *v.p) }

// parseBoolean parses true or false, also as yes, no, on, off, 1 or 0.
func parseBoolean(text string) (bool, error) {
	switch text = strings.ToLower(trimQuotes(text)); text {
	case "yes", "on":
		return true, nil
	case "no", "off":
		return false, nil
	}
	on, err := strconv.ParseBool(text)
	if err != nil {
		return false, errBoolean
	}
	return on, nil
}

// intValue is a count.
type intValue[T int | int64 | uint | uint32 | uint64] struct{ p *T }

// Set implements flag.Value.
func (v intValue[T]) Set(text string) error {
	n, err := parseInteger[T](trimQuotes(text))
	if err == nil {
		*v.p = n
	}
	return err
}

// String implements flag.Value. Package flag also calls it for a zero intValue, without p.
func (v intValue[T]) String() string {
	switch {
	case v.p == nil:
		return ""
	case *v.p < 0:
		return strconv.FormatInt(int64(*v.p), 10)
	}
	return strconv.FormatUint(uint64(*v.p), 10)
}

// parseInteger parses a number in Go's notation, such as 10 or 0x1f. The error is errRange if the
// number does not fit into T. It is errNumber if text is no integer, or has a sign although T is
// unsigned.
func parseInteger[T int | int64 | uint | uint32 | uint64](text string) (n T, err error) {
	// The text is parsed into 64 bits. The number fits if the conversion to T preserves it.
	var fits bool
	var zero T
	if isUnsigned := zero-1 > 0; isUnsigned { // 0-1 wraps around only in unsigned types
		var wide uint64
		wide, err = strconv.ParseUint(text, 0, 64)
		n = T(wide)
		fits = uint64(n) == wide
	} else {
		var wide int64
		wide, err = strconv.ParseInt(text, 0, 64)
		n = T(wide)
		fits = int64(n) == wide
	}

	switch {
	case errors.Is(err, strconv.ErrRange), err == nil && !fits:
		return 0, errRange
	case err != nil:
		return 0, errNumber
	}
	return n, nil
}

// durationValue is a duration in one of the forms of parseDuration.
type durationValue struct{ p *time.Duration }

// Set implements flag.Value.
func (v durationValue) Set(text string) error {
	d, err := parseDuration(text)
	if err == nil {
		*v.p = d
	}
	return err
}

func (v durationValue) String() string {
	if v.p == nil {
		return ""
	}
	return v.p.String()
}

// keepValue is the value of --backup-keep. Numbers without a unit mean days or hours in related
// settings. So one that would keep less than a day keeps all, and the member asks for a unit. The
// same holds for any period below an hour, because 1m may mean a month.
type keepValue struct{ p *live.Backup }

// Set implements flag.Value.
func (v keepValue) Set(text string) error {
	d, err := parseDuration(text)
	if err != nil {
		return err
	}
	v.p.Keep, v.p.KeepWithoutUnit = d, ""

	number := trimQuotes(text)
	if _, err := strconv.ParseFloat(number, 64); err == nil && 0 < d && d < 24*time.Hour {
		v.p.Keep, v.p.KeepWithoutUnit = 0, number
	} else if 0 < d && d < time.Hour {
		v.p.Keep, v.p.KeepWithoutUnit = 0, d.String()
	}
	return nil
}

// ParseReportedKeep returns the retention period for the --backup-keep that another member reports,
// which is empty for the default. It returns 0, which keeps everything, for an unknown form.
func ParseReportedKeep(text string) time.Duration {
	b := Default().Backup
	if text != "" && (keepValue{&b}).Set(text) != nil {
		return 0
	}
	return b.Keep
}

func (v keepValue) String() string {
	if v.p == nil {
		return ""
	}
	return cmp.Or(v.p.KeepWithoutUnit, v.p.Keep.String())
}

// pauseValue is a duration of which operators need very short values. A number without a unit is in
// nanoseconds, as in etcd's configuration files. There, 0 selects the default, so operators write 1
// for no pause.
type pauseValue struct{ p *time.Duration }

// Set implements flag.Value.
func (v pauseValue) Set(text string) error {
	n, err := parseInteger[int64](trimQuotes(text))
	if err != nil {
		return durationValue(v).Set(text)
	}
	*v.p = time.Duration(n)
	return nil
}

func (v pauseValue) String() string { return durationValue(v).String() }

// minNanoseconds is the smallest number without a unit that means nanoseconds. In etcd's
// configuration files all integers are nanoseconds. But no setting except pauseValue has a use for
// less than a millisecond, so smaller numbers mean seconds.
const minNanoseconds = 1_000_000

// parseDuration parses a duration with units, or a number without a unit. Such a number means
// seconds if it is below minNanoseconds, and otherwise nanoseconds.
func parseDuration(text string) (time.Duration, error) {
	text = trimQuotes(text)
	number, err := strconv.ParseFloat(text, 64)
	switch {
	case err != nil: // the text is no plain number
		return parseLooseDuration(text)
	case math.Abs(number) < minNanoseconds:
		return time.Duration(math.Round(number * float64(time.Second))), nil
	}

	// A larger number means nanoseconds, and must be an integer.
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, errDuration
	}
	return time.Duration(n), nil
}

// parseLooseDuration parses a duration in Go's form, or with days and words: "1d12h", "10 min", "2
// hours".
func parseLooseDuration(text string) (time.Duration, error) {
	if d, err := time.ParseDuration(text); err == nil {
		return d, nil
	}
	d, ok := when.ParseDuration(text)
	if !ok || d == math.MaxInt64 {
		return 0, errDuration
	}
	return d, nil
}

// millisValue is a whole number of milliseconds, or a duration with a unit.
type millisValue struct{ p *time.Duration }

// Set implements flag.Value.
func (v millisValue) Set(text string) error {
	n, err := parseUnitCount(text, time.Millisecond)
	if err == nil {
		*v.p = time.Duration(n) * time.Millisecond
	}
	return err
}

func (v millisValue) String() string {
	if v.p == nil {
		return ""
	}
	return strconv.FormatInt(v.p.Milliseconds(), 10)
}

// secondsValue is a whole number of seconds, or a duration with a unit.
type secondsValue struct{ p *uint }

// Set implements flag.Value.
func (v secondsValue) Set(text string) error {
	n, err := parseUnitCount(text, time.Second)
	if err == nil {
		*v.p = uint(n)
	}
	return err
}

func (v secondsValue) String() string { return intValue[uint](v).String() }

// parseUnitCount parses a length of time, and returns it as a whole number of units. unit is
// time.Millisecond or time.Second. With milliseconds, both "5000" and "5s" give 5000.
func parseUnitCount(text string, unit time.Duration) (uint64, error) {
	n, err := parseInteger[uint64](trimQuotes(text))
	if errors.Is(err, errNumber) { // the text is no plain number, so try it as a duration
		d, err := parseLooseDuration(trimQuotes(text))
		if err != nil || d < 0 || d%unit != 0 {
			unitName := map[time.Duration]string{time.Millisecond: "milliseconds", time.Second: "seconds"}[unit]
			return 0, errors.New("give a whole number of " + unitName + ", or a duration with a unit such as 5s")
		}
		return uint64(d / unit), nil
	}
	if err != nil {
		return 0, err
	}

	// The time must fit into a time.Duration.
	if n > math.MaxInt64/uint64(unit) {
		return 0, errRange
	}
	return n, nil
}

// sizeValue is a size in bytes, which may be written with a unit: "1073741824", "1024M", "512Mi",
// "1.5GiB", "2 gb".
type sizeValue struct{ p *int64 }

// byteUnits has the letters of the units. Each unit is 1024 times the one before, also if it is
// written as MB.
const byteUnits = "KMGT"

var sizeWithUnit = regexp.MustCompile(`^([0-9]+(?:\.[0-9]+)?) ?(?:([KMGT])I?)?B?$`)

// Set implements flag.Value. text is a number of bytes, or a size with a unit. It must not be
// negative.
func (v sizeValue) Set(text string) error {
	text = trimQuotes(text)
	n, err := parseInteger[int64](text)
	if errors.Is(err, errNumber) { // the text is no plain integer, so it may have a unit
		n, err = parseSize(strings.ToUpper(text))
	}
	switch {
	case err != nil:
		return err
	case n < 0:
		return errSize
	}
	*v.p = n
	return nil
}

// parseSize returns the number of bytes in a size such as "512B", "64M" or "1.5 GIB". text must be
// in upper case. Units are powers of 1024, with or without the "I".
func parseSize(text string) (int64, error) {
	parts := sizeWithUnit.FindStringSubmatch(text)
	if parts == nil {
		return 0, errSize
	}
	digits, unit := parts[1], parts[2] // unit is a letter of byteUnits, or empty for bytes

	// A fraction needs a unit larger than a byte.
	if unit == "" && strings.Contains(digits, ".") {
		return 0, errSize
	}

	number, err := strconv.ParseFloat(digits, 64)
	if err != nil {
		return 0, errSize
	}
	if unit != "" {
		powerOf1024 := 1 + strings.Index(byteUnits, unit) // 1 for K, 2 for M, and so on
		number = math.Ldexp(number, 10*powerOf1024)
	}
	if number >= math.MaxInt64 {
		return 0, errRange
	}
	return int64(number), nil
}

func (v sizeValue) String() string {
	if v.p == nil {
		return ""
	}
	return formatBytes(*v.p)
}

// formatBytes formats a number of bytes in the largest unit of which it is a multiple.
func formatBytes(n int64) string {
	unit := 0
	for unit < len(byteUnits) && n != 0 && n%1024 == 0 {
		n, unit = n/1024, unit+1
	}
	text := strconv.FormatInt(n, 10)
	if unit > 0 {
		text += byteUnits[unit-1 : unit]
	}
	return text
}

// etcdSizeValue is a size in bytes for settings that etcd has too. Unlike sizeValue it is shown as
// a plain number, as in etcd, and may be negative if T is signed.
type etcdSizeValue[T int64 | uint] struct{ p *T }

// Set accepts a plain number of type T, which may be negative, or a size with a unit as sizeValue
// does.
func (v etcdSizeValue[T]) Set(text string) error {
	n, err := parseInteger[T](trimQuotes(text))
	if errors.Is(err, errNumber) {
		var size int64
		err = sizeValue{&size}.Set(text)
		n = T(size)
	}
	if err == nil {
		*v.p = n
	}
	return err
}

func (v etcdSizeValue[T]) String() string { return intValue[T](v).String() }

// textValue is a text: a name, a path or an address.
type textValue struct{ p *string }

// Set removes quotes around the text. It keeps them if a file or data directory exists whose name
// includes the quotes: etcd does not remove quotes from names, so it may have stored data there.
func (v textValue) Set(text string) error {
	if plain := trimQuotes(text); plain != text && !pathExists(text) && !pathExists(text+".etcd") {
		text = plain
	}
	*v.p = text
	return nil
}

func pathExists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

func (v textValue) String() string {
	if v.p == nil {
		return ""
	}
	return *v.p
}

// listValue is a comma-separated list of words in the given order.
type listValue struct{ p *[]string }

// Set implements flag.Value. It removes quotes around the list and around each word.
func (v listValue) Set(text string) error {
	*v.p = strings.Split(trimQuotes(text), ",")
	for i, word := range *v.p {
		(*v.p)[i] = trimQuotes(word)
	}
	return nil
}

func (v listValue) String() string {
	if v.p == nil {
		return ""
	}
	return strings.Join(*v.p, ",")
}

// sortedListValue is a comma-separated list of words, sorted and without repetitions.
type sortedListValue struct{ p *[]string }

// Set implements flag.Value.
func (v sortedListValue) Set(text string) error {
	if err := listValue(v).Set(text); err != nil {
		return err
	}
	slices.Sort(*v.p)
	*v.p = slices.Compact(*v.p)
	return nil
}

func (v sortedListValue) String() string { return listValue(v).String() }

// hostListValue is a comma-separated list of host names. "*" and an empty text stand for all hosts.
type hostListValue struct{ p *[]string }

func (v hostListValue) Set(text string) error {
	if trimQuotes(text) == "" {
		text = "*"
	}
	return sortedListValue(v).Set(text)
}

func (v hostListValue) String() string { return listValue(v).String() }

// choiceValue is one of a few words. Letter case does not matter.
type choiceValue struct {
	p       *string
	choices []string
}

// Set implements flag.Value.
func (v choiceValue) Set(text string) error {
	for _, choice := range v.choices {
		// YAML reads off as false
		if strings.EqualFold(choice, trimQuotes(text)) || choice == "off" && text == "false" {
			*v.p = choice
			return nil
		}
	}
	return fmt.Errorf("must be one of %s", strings.Join(v.choices, ", "))
}

func (v choiceValue) String() string { return textValue{v.p}.String() }

// ignoredValue is the value of a flag that older versions of etcd had. The flag is accepted and has
// no effect.
type ignoredValue struct{}

func (ignoredValue) IsBoolFlag() bool { return true }
func (ignoredValue) Set(string) error { return nil }
func (ignoredValue) String() string   { return "" }

// v2StagesValue is the value of --v2-deprecation, a comma-separated list of stages. It has no
// effect, because etcd 3.7 always uses the default.
type v2StagesValue struct{}

// Set returns an error for an unknown stage, as etcd does.
func (v2StagesValue) Set(text string) error {
	for stage := range strings.SplitSeq(trimQuotes(text), ",") {
		switch stage {
		case "not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone":
			// the first is the default of etcd 3.5
		default:
			return fmt.Errorf("invalid value %q", stage)
		}
	}
	return nil
}

func (v2StagesValue) String() string { return "" }
