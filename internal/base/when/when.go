// Package when parses how operators name a past state of a cluster: by a time, an age, a revision,
// or the ID of a point in a backup archive. It also parses durations.
package when

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// When names a state of a cluster. At most one field is set. The zero value names the latest state.
type When struct {
	Revision int64
	Time     time.Time
	Point    string // the ID of a point in a backup archive; Parse checks only the beginning of the ID
}

// AmbiguousError is the error for a When that may mean several states. Its text lists them.
type AmbiguousError string

func (e AmbiguousError) Error() string { return string(e) }

// Examples lists the accepted forms, for help texts and errors.
const Examples = examplesOfPast + `, or "now"`

// ArchiveExamples is Examples for a state in a backup, whose newest state is called "latest".
const ArchiveExamples = examplesOfPast + `, or "latest"`

const examplesOfPast = `"2026-12-19 14:03", "14:03", "yesterday 14:03", "10m" (ago), ` +
	`an RFC 3339 time, a revision, a point ID`

var (
	revision = regexp.MustCompile(`^(?:rev(?:ision)? ?)?([0-9]+)$`)
	// pointID matches the ID of a point, in lower case. It begins with the name of a timeline,
	// which consists of the time at which the timeline began and of random bits.
	pointID = regexp.MustCompile(`^[0-9]{8}t[0-9]{6}z-[0-9a-f]{8}[!-~]*$`)
)

// Parse parses text as a time, an age, a revision or a point ID, see Examples. Letter case and
// additional spaces do not matter.
//
//   - A time without a zone is in the zone of the argument now. Only that zone and UTC can be
//     given by name.
//   - A time without a date is the last such time that is not after now.
//   - Times after now are accepted, because the clocks of a cluster may be ahead.
//   - Times before 1970 are refused.
//   - The text "now" gives the argument now. "latest" gives the zero When, which names the latest
//     state. The two differ if the backup archive lags behind.
func Parse(text string, now time.Time) (When, error) {
	// Normalize the text. A comma after a word is ignored, as in "Dec 19, 2026 2:03 PM".
	words := strings.Fields(strings.ToLower(text))
	for i, word := range words {
		words[i] = strings.TrimSuffix(word, ",")
	}
	clean := strings.Join(words, " ")

	switch {
	case clean == "":
		return When{}, fmt.Errorf("the time or revision is empty; give %s", Examples)
	case clean == "latest":
		return When{}, nil
	case clean == "now":
		return When{Time: now}, nil
	case pointID.MatchString(clean):
		return When{Point: clean}, nil
	}

	if match := revision.FindStringSubmatch(clean); match != nil {
		// The match consists of digits, so the only possible error is a number that is too large.
		number, err := strconv.ParseInt(match[1], 10, 64)
		if errors.Is(err, strconv.ErrRange) || number == 0 {
			return When{}, fmt.Errorf("%s is not a revision; revisions begin at 1 and have at most 19 digits", match[1])
		}
		return When{Revision: number}, nil
	}

	t, ok := parseAgeOrTime(words, now)
	if !ok {
		return When{}, explainInvalidTime(text, words, now)
	}

	if t.Unix() <= 0 {
		return When{}, fmt.Errorf("%q is before 1970", text)
	}
	return When{Time: t}, nil
}

// explainInvalidTime returns the error for a text that Parse does not understand. It names the
// probable mistake if it finds one. words are the words of text, in lower case.
func explainInvalidTime(text string, words []string, now time.Time) error {
	if _, isDate := parseTime(append(words, "00:00"), now); isDate {
		return fmt.Errorf(`%q has no time of day; give one too, as in "%s 14:03"`, text, strings.Join(words, " "))
	}
	if hasUnknownZone(words, now) {
		return fmt.Errorf(
			`%q has a zone other than UTC and this machine's; give its offset instead, as in "14:03 +01:00"`, text)
	}
	return fmt.Errorf("%q is neither a time nor a revision; give %s", text, Examples)
}

// ExplainDay extends err, an error about the time that Parse has returned for text. It is for a
// text without a date, such as "23:00". If this time is still to come today, Parse has chosen
// yesterday, which the operator may not expect. The returned error then says so. Otherwise
// ExplainDay returns err.
func ExplainDay(err error, text string, now time.Time) error {
	if err == nil {
		return nil
	}
	chosen, parseErr := Parse(text, now)
	today, todayErr := Parse("today "+text, now)
	if parseErr != nil || todayErr != nil || chosen.Time.IsZero() || !chosen.Time.Before(now) ||
		!today.Time.After(now) {
		return err
	}
	return fmt.Errorf("%w; %q today is still to come", err, text)
}

// String returns a text that Parse accepts. Times in it have milliseconds.
func (w When) String() string {
	switch {
	case w.Revision != 0:
		return fmt.Sprintf("revision %d", w.Revision)
	case w.Point != "":
		return w.Point
	case !w.Time.IsZero():
		return w.Time.Format("2006-01-02 15:04:05.999 MST")
	}
	return "latest"
}

// Format returns a time in the local zone, for a text that shows it beside a state. Parse reads it
// back to the millisecond, in which members and archives record their times. So it selects that
// state.
func Format(t time.Time) string { return When{Time: t.Local()}.String() }

// cutDayWords returns the words without "today", "yesterday" and "at". isNamed says that they name
// a day. day is then its offset from today.
func cutDayWords(words []string) (rest []string, day int, isNamed bool) {
	for _, word := range words {
		switch word {
		case "at": // as in "yesterday at 14:03"
		case "today":
			day, isNamed = 0, true
		case "yesterday":
			day, isNamed = -1, true
		default:
			rest = append(rest, word)
		}
	}
	return rest, day, isNamed
}

// parseAgeOrTime parses an age such as "10m", or a time. The words are in lower case.
func parseAgeOrTime(words []string, now time.Time) (time.Time, bool) {
	if age, ok := ParseAge(strings.Join(words, " ")); ok {
		return now.Add(-age), true
	}
	return parseTime(words, now)
}

// parseTime parses a time of day that stands alone, or with a date, "today" or "yesterday". The
// words are in lower case. A time without a zone is in the zone of now.
func parseTime(words []string, now time.Time) (time.Time, bool) {
	rest, namedDayOffset, namesDay := cutDayWords(words)
	text := strings.ToUpper(strings.Join(rest, " "))
	text = strings.NewReplacer(" AM", "AM", " PM", "PM").Replace(text) // parseDate expects "3PM", not "3 PM"

	// parseOnDay parses the text as a time of day. day is the offset of its date from today.
	parseOnDay := func(day int) (time.Time, bool) {
		return parseDate(now.AddDate(0, 0, day).Format("2006-01-02 ")+text, now.Location())
	}
	if namesDay { // "today" or "yesterday"
		return parseOnDay(namedDayOffset)
	}

	// A time of day alone means the latest such time that is not after now. Its date can be
	// tomorrow's if the text has another time zone, in which the next day has already begun.
	const tomorrow, today, yesterday = 1, 0, -1
	for _, day := range []int{tomorrow, today, yesterday} {
		if t, ok := parseOnDay(day); ok && !t.After(now) {
			return t, true
		}
	}

	// Otherwise the text must have its own date.
	if t, ok := parseDate(text, now.Location()); ok {
		return t, true
	}
	return parseDateWithoutYear(text, now)
}

// parseDateWithoutYear parses a date in the form of syslog, "DEC 20 18:46:55". The result is the
// latest such date that is at most one day after now, because other clocks and zones may be ahead.
func parseDateWithoutYear(text string, now time.Time) (time.Time, bool) {
	words := strings.Fields(text)
	if len(words) < 3 {
		return time.Time{}, false
	}
	for _, year := range []int{now.Year() + 1, now.Year(), now.Year() - 1} {
		dated := slices.Insert(slices.Clone(words), 2, strconv.Itoa(year))
		if t, ok := parseDate(strings.Join(dated, " "), now.Location()); ok && !t.After(now.AddDate(0, 0, 1)) {
			return t, true
		}
	}
	return time.Time{}, false
}

// parseDate parses a date with a time of day. text is in upper case. zone is the time zone if text
// has none.
func parseDate(text string, zone *time.Location) (time.Time, bool) {
	for _, date := range []string{"2006-1-2 ", "2006-1-2T", "2006/1/2 ", "2 Jan 2006 ", "Jan 2 2006 "} {
		for _, clock := range []string{"15:04", "15:04:05", "3:04PM", "3:04:05PM", "3PM"} {
			for _, offset := range []string{"", "Z07:00", "Z0700", "Z07", " Z07:00", " Z0700", " Z07", " MST"} {
				if t, ok := parseLayout(date+clock+offset, text, zone); ok {
					return t, true
				}
			}
		}
	}

	// The first two are the output of the command date, the last is the form of times in backup
	// archives.
	for _, layout := range []string{
		"Mon Jan 2 15:04:05 MST 2006", "Mon Jan 2 3:04:05PM MST 2006", "20060102T150405Z07:00",
	} {
		if t, ok := parseLayout(layout, text, zone); ok {
			return t, true
		}
	}
	return time.Time{}, false
}

// parseLayout parses text in one layout. It returns false if the text has an abbreviation of a time
// zone that does not belong to zone, because [time.ParseInLocation] would read such a time as UTC.
func parseLayout(layout, text string, zone *time.Location) (time.Time, bool) {
	t, err := time.ParseInLocation(layout, text, zone)
	if err != nil {
		return time.Time{}, false
	}
	// For an unknown abbreviation, the result has a new location with this name and the offset 0.
	// Only names such as GMT+3 get their real offset.
	if strings.Contains(layout, "MST") && t.Location() != zone && t.Location() != time.UTC &&
		!strings.HasPrefix(t.Location().String(), "GMT") {
		return time.Time{}, false
	}
	return t, true
}

// durationPart is a number with its unit at the beginning of a text.
var durationPart = regexp.MustCompile(`^([0-9]+(?:\.[0-9]+)?) ?([a-z]+),? ?`)

// ParseDuration parses numbers with units, in lower case: "1h30m", "1.5 days", "2 hours, 5 min",
// "4w". If the duration is too long for its type, the result is the longest one. ok is false for
// any other text.
func ParseDuration(text string) (d time.Duration, ok bool) {
	if text == "" {
		return 0, false
	}

	// The sum is a float, so that it can have fractions and cannot overflow.
	var total float64
	for text != "" {
		part := durationPart.FindStringSubmatch(text)
		if part == nil {
			return 0, false
		}
		number, err := strconv.ParseFloat(part[1], 64)
		unit := parseUnit(part[2])
		if err != nil || unit == 0 {
			return 0, false
		}
		total += number * float64(unit)
		text = text[len(part[0]):]
	}

	if total >= math.MaxInt64 {
		return math.MaxInt64, true
	}
	return time.Duration(total), true
}

// ParseAge parses an age: "10m", "-10m", "2 Hours 5 minutes ago". Letter case and additional spaces
// do not matter.
func ParseAge(text string) (age time.Duration, ok bool) {
	text = strings.Join(strings.Fields(strings.ToLower(text)), " ")
	return ParseDuration(strings.TrimSuffix(strings.TrimPrefix(text, "-"), " ago"))
}

// parseUnit returns the length of a unit of time, 0 if the unit is unknown. It does not know months
// and years, because their length varies.
func parseUnit(name string) time.Duration {
	switch name {
	case "ms", "msec", "millisecond", "milliseconds":
		return time.Millisecond
	case "s", "sec", "secs", "second", "seconds":
		return time.Second
	case "m", "min", "mins", "minute", "minutes":
		return time.Minute
	case "h", "hr", "hrs", "hour", "hours":
		return time.Hour
	case "d", "day", "days":
		return 24 * time.Hour
	case "w", "week", "weeks":
		return 7 * 24 * time.Hour
	}
	return 0
}

// zoneName matches the name of a time zone, which is an abbreviation like "cet" or a region like
// "europe/berlin".
var zoneName = regexp.MustCompile(`^(?:[a-z]{3,4}|[a-z]+(?:/[a-z0-9_+-]+)+)$`)

// hasUnknownZone reports whether a text is a valid time without a word that looks like a zone.
func hasUnknownZone(words []string, now time.Time) bool {
	for i, word := range words {
		if _, ok := parseTime(slices.Delete(slices.Clone(words), i, i+1), now); ok && zoneName.MatchString(word) {
			return true
		}
	}
	return false
}
