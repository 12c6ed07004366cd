package display

import (
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// ReplaceUnprintable replaces the characters of a name that could move a terminal's cursor, color
// its screen or begin a new column. This is necessary because clients choose the names.
func ReplaceUnprintable(name string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsGraphic(r) {
			return unicode.ReplacementChar
		}
		return r
	}, name)
}

// QuoteUnprintable returns a name in quotes, with escape sequences, if it has characters that are
// not printable. Otherwise it returns the name.
func QuoteUnprintable(name string) string {
	for _, r := range name {
		if r == unicode.ReplacementChar || !unicode.IsPrint(r) {
			return strconv.Quote(name)
		}
	}
	return name
}

// TruncateName shortens a name to a number of characters, and marks the cut with dots.
func TruncateName(name string, length int) string {
	name = ReplaceUnprintable(name)
	if runes := []rune(name); len(runes) > length {
		return string(runes[:length]) + "..."
	}
	return name
}

// CutText returns a text that has at most this many characters.
func CutText(text string, most int) string {
	if utf8.RuneCountInString(text) <= most {
		return text
	}
	return TruncateName(text, most-len("..."))
}
