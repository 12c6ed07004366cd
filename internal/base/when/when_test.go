package when

import (
	"errors"
	"testing"
	"time"
	_ "time/tzdata" // for machines without zones

	"github.com/stretchr/testify/require"
)

// berlin is a zone with summer time. It is 2026-12-20 14:38:10.5 there.
func berlin(t testing.TB) time.Time {
	zone, err := time.LoadLocation("Europe/Berlin")
	require.NoError(t, err)
	return time.Date(2026, 12, 20, 14, 38, 10, 500_000_000, zone)
}

func TestParseTimes(t *testing.T) {
	now := berlin(t)
	for text, want := range map[string]string{
		"now":                             "2026-12-20T14:38:10.5+01:00",
		" NOW ":                           "2026-12-20T14:38:10.5+01:00",
		"14:03":                           "2026-12-20T14:03:00+01:00",
		"14:38:10":                        "2026-12-20T14:38:10+01:00",
		"14:39":                           "2026-12-19T14:39:00+01:00",
		"9:05":                            "2026-12-20T09:05:00+01:00",
		"14:03 UTC":                       "2026-12-19T14:03:00Z",
		"13:03z":                          "2026-12-20T13:03:00Z",
		"02:00 +14:00":                    "2026-12-21T02:00:00+14:00",
		"2:03 pm":                         "2026-12-20T14:03:00+01:00",
		"2PM":                             "2026-12-20T14:00:00+01:00",
		"12:10 am":                        "2026-12-20T00:10:00+01:00",
		"today 14:03":                     "2026-12-20T14:03:00+01:00",
		"today 15:00":                     "2026-12-20T15:00:00+01:00",
		"Yesterday  14:03":                "2026-12-19T14:03:00+01:00",
		"yesterday, at 14:03":             "2026-12-19T14:03:00+01:00",
		"14:03 yesterday":                 "2026-12-19T14:03:00+01:00",
		"2026-12-19 14:03":                "2026-12-19T14:03:00+01:00",
		"2026-12-19\u00a014:03":           "2026-12-19T14:03:00+01:00",
		"2026-7-1 14:03":                  "2026-07-01T14:03:00+02:00",
		"2026/12/19 14:03:05":             "2026-12-19T14:03:05+01:00",
		"2026-12-19 14:03:05,123":         "2026-12-19T14:03:05.123+01:00",
		"2026-12-19T14:03:05Z":            "2026-12-19T14:03:05Z",
		"2026-12-19t14:03:05.25z":         "2026-12-19T14:03:05.25Z",
		"2026-12-19T14:03:05-08:00":       "2026-12-19T14:03:05-08:00",
		"2026-12-19 14:03 -0800":          "2026-12-19T14:03:00-08:00",
		"2026-12-19 14:03 cet":            "2026-12-19T14:03:00+01:00",
		"2026-12-19 14:03 GMT":            "2026-12-19T14:03:00Z",
		"19 Dec 2026 14:03":               "2026-12-19T14:03:00+01:00",
		"Dec 19, 2026 2:03 PM":            "2026-12-19T14:03:00+01:00",
		"Sat Dec 19 14:03:05 CET 2026":    "2026-12-19T14:03:05+01:00",
		"Sat Dec  5 02:03:05 PM UTC 2026": "2026-12-05T14:03:05Z",
		"Dec 20 14:03:05":                 "2026-12-20T14:03:05+01:00",
		"Dec  5 14:03:05":                 "2026-12-05T14:03:05+01:00",
		"Dec 20 14:39":                    "2026-12-20T14:39:00+01:00",
		"Dec 25 14:03":                    "2025-12-25T14:03:00+01:00",
		"19 dec 2:03 pm":                  "2026-12-19T14:03:00+01:00",
		"Dec 20 13:03:05 UTC":             "2026-12-20T13:03:05Z",
		"20261219T140305Z":                "2026-12-19T14:03:05Z",
		"2027-01-01 00:00":                "2027-01-01T00:00:00+01:00",
		"10m":                             "2026-12-20T14:28:10.5+01:00",
		"10M ago":                         "2026-12-20T14:28:10.5+01:00",
		"-10m":                            "2026-12-20T14:28:10.5+01:00",
		"10 minutes ago":                  "2026-12-20T14:28:10.5+01:00",
		"1h30m":                           "2026-12-20T13:08:10.5+01:00",
		"1 hour, 30 min":                  "2026-12-20T13:08:10.5+01:00",
		"1.5h":                            "2026-12-20T13:08:10.5+01:00",
		"2d":                              "2026-12-18T14:38:10.5+01:00",
		"1 week ago":                      "2026-12-13T14:38:10.5+01:00",
		"0s":                              "2026-12-20T14:38:10.5+01:00",
	} {
		got, err := Parse(text, now)
		require.NoError(t, err, text)
		require.Zero(t, got.Revision, text)
		require.Empty(t, got.Point, text)
		wanted, err := time.Parse(time.RFC3339, want)
		require.NoError(t, err)
		require.Truef(t, got.Time.Equal(wanted), "%s is %s, not %s", text, got.Time, want)
	}
}

// TestParseOtherDay: the last 03:00 in a zone may be on a day that has not begun here.
func TestParseOtherDay(t *testing.T) {
	now := time.Date(2026, 12, 20, 23, 0, 0, 0, time.FixedZone("EST", -5*3600))
	got, err := Parse("03:00 UTC", now)
	require.NoError(t, err)
	require.Equal(t, "2026-12-21 03:00:00 UTC", got.String())
}

func TestParseOthers(t *testing.T) {
	for text, want := range map[string]When{
		"42":                             {Revision: 42},
		" 42\n":                          {Revision: 42},
		"revision 42":                    {Revision: 42},
		"Rev42":                          {Revision: 42},
		"latest":                         {},
		"2026":                           {Revision: 2026},
		"20261220t143000z-9f3a1c02.1f.0": {Point: "20261220t143000z-9f3a1c02.1f.0"},
		"20261220T143000Z-9F3A1C02/2A+7": {Point: "20261220t143000z-9f3a1c02/2a+7"},
	} {
		got, err := Parse(text, berlin(t))
		require.NoError(t, err, text)
		require.Equal(t, want, got, text)
	}
}

func TestParseErrors(t *testing.T) {
	for text, want := range map[string]string{
		"":                           `the time or revision is empty; give "2026-12-19 14:03"`,
		" \t":                        "the time or revision is empty",
		"0":                          "0 is not a revision; revisions begin at 1",
		"99999999999999999999":       "99999999999999999999 is not a revision",
		"-5":                         `"-5" is neither a time nor a revision; give "2026-12-19 14:03", "14:03"`,
		"ago":                        "is neither a time nor a revision",
		"noon":                       "is neither a time nor a revision",
		"24:00":                      "is neither a time nor a revision",
		"10 months":                  "is neither a time nor a revision",
		"12/19/2026 14:03":           "is neither a time nor a revision",
		"2026-02-30 14:03":           "is neither a time nor a revision",
		"yesterday 2026-12-19 14:03": "is neither a time nor a revision",
		"2026-12-19 14:03 PST":       `has a zone other than UTC and this machine's; give its offset instead, as in "14:03 +01:00"`,
		"14:03 Europe/Berlin":        "give its offset instead",
		"today 2026-12-19 14:03":     "is neither a time nor a revision",
		"yesterday":                  `"yesterday" has no time of day; give one too, as in "yesterday 14:03"`,
		"2026-12-19":                 `"2026-12-19" has no time of day; give one too, as in "2026-12-19 14:03"`,
		"Dec 19":                     `"Dec 19" has no time of day; give one too, as in "dec 19 14:03"`,
		"Feb 30 14:03":               "is neither a time nor a revision",
		"1969-12-31 14:03":           `"1969-12-31 14:03" is before 1970`,
		"0001-01-01T00:00:00Z":       "is before 1970",
		"99999999999999999999w":      "is before 1970",
		"\x1b[2J":                    `"\x1b[2J" is neither a time nor a revision`,
	} {
		_, err := Parse(text, berlin(t))
		require.ErrorContains(t, err, want, "%q", text)
	}
}

// TestExplainDay: only a time of day that was taken for yesterday's is explained.
func TestExplainDay(t *testing.T) {
	early := errors.New("too early")
	for text, want := range map[string]string{
		"14:39":            `too early; "14:39" today is still to come`,
		"3 pm":             `too early; "3 pm" today is still to come`,
		"14:39 UTC":        `too early; "14:39 UTC" today is still to come`,
		"14:38":            "too early",
		"yesterday 14:39":  "too early",
		"today 14:39":      "too early",
		"2026-12-19 14:39": "too early",
		"10m":              "too early",
		"42":               "too early",
		"now":              "too early",
		"latest":           "too early",
		"noon":             "too early",
	} {
		err := ExplainDay(early, text, berlin(t))
		require.EqualError(t, err, want, text)
		require.ErrorIs(t, err, early)
	}
	require.NoError(t, ExplainDay(nil, "14:39", berlin(t)))
}

// FuzzParse: a parsed text is one of the four kinds, and its own text means the same.
func FuzzParse(f *testing.F) {
	for _, text := range []string{
		"now", "14:03", "10m ago", "42", "yesterday 2pm", "20261220t143000z-9f3a1c02.1", "2026-12-19T14:03:05+01:00",
		"1h 3 s", "latest",
	} {
		f.Add(text)
	}
	now := berlin(f)
	f.Fuzz(func(t *testing.T, text string) {
		w, err := Parse(text, now)
		if err != nil {
			require.Equal(t, When{}, w)
			return
		}
		again, err := Parse(w.String(), now)
		require.NoError(t, err, "%q", w)
		require.Equal(t, w.Revision, again.Revision)
		require.Equal(t, w.Point, again.Point)
		require.Equal(t, w.Time.IsZero(), again.Time.IsZero())
		require.Less(t, w.Time.Sub(again.Time).Abs(), time.Millisecond, "%q is %s", text, w)
	})
}
