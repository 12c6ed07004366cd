package online

import (
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// parseState parses the value of a flag like "--to 14:03". It also records the exact value, for
// command lines that errors suggest.
func (a *pastArchive) parseState(name, text string) (past.Query, error) {
	f, err := a.parseStateAt(name, text, time.Now())
	if exact := exactText(f); exact != text {
		a.typed = append(a.typed, typedValue{name, exact})
	}
	return f, err
}

// parseOptionalState is like parseState, but returns nil for a flag without a value.
func (a *pastArchive) parseOptionalState(name, text string) (*past.Query, error) {
	if text == "" {
		return nil, nil
	}
	q, err := a.parseState(name, text)
	return &q, err
}

// parseStates parses the value of a flag that names two states, like "--changed-between
// 14:00,14:05". If the first is a time and the second has no date, the second falls into the 24
// hours from the first. So "23:50,00:10" spans midnight. If the second time is still to come, it
// names the current state.
//
// Like parseState, parseStates records the exact value in a.typed, for command lines that errors
// suggest.
func (a *pastArchive) parseStates(name, text string) ([]past.Query, error) {
	texts, now := strings.Split(text, ","), time.Now()
	if len(texts) != 2 {
		return nil, fmt.Errorf("--%s takes two times or revisions with a comma between them, as in --%[1]s 14:00,14:05",
			name)
	}
	begin, err := a.parseStateAt(name, strings.TrimSpace(texts[0]), now)
	if err != nil {
		return nil, err
	}
	endText, notAfter := strings.TrimSpace(texts[1]), now
	if !begin.When.Time.IsZero() && command.IsClockTime(endText) {
		// For a time without a date, parseStateAt chooses its last occurrence up to notAfter. So
		// the end falls into the 24 hours from the beginning.
		notAfter = begin.When.Time.Add(24*time.Hour - time.Nanosecond)
	}
	end, err := a.parseStateAt(name, endText, notAfter)
	if err != nil {
		return nil, err
	}

	// Check the order of two revisions, or of two times. A revision and a time cannot be compared
	// here. Neither condition holds for such a pair, because the unused field of a When is zero.
	first, last := begin.When, end.When
	revisionsOutOfOrder := last.Revision > 0 && first.Revision >= last.Revision
	timesOutOfOrder := !last.Time.IsZero() && !first.Time.Before(last.Time)
	if revisionsOutOfOrder || timesOutOfOrder {
		return nil, fmt.Errorf("--%s: %s is not before %s", name, exactText(begin), exactText(end))
	}
	end.IsCurrent = end.IsCurrent || end.When.Time.After(now) // a time that is still to come means the present state

	// Errors suggest command lines with the whole value of the flag. So each state keeps the text
	// of the other one.
	begin.TextAfter = "," + exactText(end)
	end.TextBefore = exactText(begin) + ","
	a.typed = append(a.typed, typedValue{name, exactText(begin) + begin.TextAfter})
	return []past.Query{begin, end}, nil
}

// parseStateAt parses a state that the flag name has. A time of day without a date is the last one
// that is not after now.
func (a *pastArchive) parseStateAt(name, text string, now time.Time) (past.Query, error) {
	w, err := when.Parse(text, now)
	if err == nil && w.Point != "" {
		if _, err = archive.ParsePointID(w.Point); err == nil && a.url == "" {
			err = fmt.Errorf(
				"%s is a point in an archive, not in the live history; name the archive with --backup, or give a time or a revision", w.Point)
		}
	}
	if err != nil {
		return past.Query{}, fmt.Errorf("--%s: %w", name, err)
	}
	return past.Query{Flag: name, Text: text, When: w, IsCurrent: w == when.When{} || w.Time.Equal(now),
		ParsedAt: now}, nil
}

// exactText returns the state with the date and the seconds of its time, so that it means the same
// when it is typed later.
func exactText(f past.Query) string {
	if f.IsCurrent || f.When.Time.IsZero() {
		return f.Text
	}
	return f.When.String()
}
