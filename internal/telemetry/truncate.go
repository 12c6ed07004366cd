package telemetry

import (
	"unicode/utf8"
)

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
