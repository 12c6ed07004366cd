// Package display makes names and values from users safe to show in a terminal, a log or a command
// line.
package display

import (
	"bytes"
	"unicode"
	"unicode/utf8"
)

// IsText reports whether a value is text that a terminal and a browser can show as it is.
func IsText(value []byte) bool {
	for len(value) > 0 && value[0] >= ' ' && value[0] <= '~' { // many times faster than IsHidden
		value = value[1:]
	}
	return utf8.Valid(value) && !bytes.ContainsFunc(value, IsHidden)
}

// IsHidden reports whether a character of a value controls a terminal, or hides or reorders the
// text around it. Line ends, tabs, and the invisible characters of ordinary text do not count.
func IsHidden(r rune) bool {
	if r < utf8.RuneSelf { // the tables are slow
		return unicode.IsControl(r) && r != '\n' && r != '\r' && r != '\t'
	}
	return unicode.In(r, unicode.Cc, unicode.Cf, unicode.Zl, unicode.Zp) &&
		!unicode.In(r, ordinaryFormats, unicode.Prepended_Concatenation_Mark)
}

// ordinaryFormats has the format characters that editors and languages put into text.
var ordinaryFormats = &unicode.RangeTable{
	R16: []unicode.Range16{
		{Lo: 0x00ad, Hi: 0x00ad, Stride: 1}, // soft hyphen
		{Lo: 0x061c, Hi: 0x061c, Stride: 1}, // Arabic letter mark
		{Lo: 0x180e, Hi: 0x180e, Stride: 1}, // Mongolian vowel separator
		{Lo: 0x200b, Hi: 0x200f, Stride: 1}, // zero width space, joiners, marks of direction
		{Lo: 0x2060, Hi: 0x2060, Stride: 1}, // word joiner
		{Lo: 0xfeff, Hi: 0xfeff, Stride: 1}, // byte order mark
	},
	R32:         []unicode.Range32{{Lo: 0xe0020, Hi: 0xe007f, Stride: 1}}, // tags, in the emoji of flags
	LatinOffset: 1,
}
