package prefix

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// wildcard is the name in a pattern that matches each name.
const wildcard = "*"

// reserved has the printable characters that have a meaning in rules, in the texts of problems, or
// between quotes in a shell.
const reserved = " *,;=|\\{}\"'`$"

// Escape returns a prefix as a pattern that matches only this prefix. Reserved and unprintable
// characters become \xNN. So the result is safe in messages, commands and labels of metrics,
// although clients choose the prefixes.
func Escape(prefix string) string {
	var b strings.Builder
	for len(prefix) > 0 {
		r, size := utf8.DecodeRuneInString(prefix)
		if r != utf8.RuneError && unicode.IsPrint(r) && !strings.ContainsRune(reserved, r) {
			b.WriteString(prefix[:size])
		} else {
			for _, c := range []byte(prefix[:size]) {
				fmt.Fprintf(&b, `\x%02x`, c)
			}
		}
		prefix = prefix[size:]
	}
	return b.String()
}

var escapedByte = regexp.MustCompile(`\\x[0-9a-fA-F]{2}`)

// Unescape is the inverse of Escape.
func Unescape(text string) string {
	return escapedByte.ReplaceAllStringFunc(text, func(escape string) string {
		c, _ := strconv.ParseUint(escape[2:], 16, 8) // it has two hexadecimal digits
		return string([]byte{byte(c)})
	})
}

// CleanPattern validates a pattern that an operator has typed, and returns its canonical form. That
// form ends with a slash, and has exactly the escapes that Escape would write.
func CleanPattern(text string) (string, error) {
	if text == "" {
		return "", errors.New("the prefix is missing; --quota-backend-bytes limits all keys together")
	}

	names := strings.Split(strings.TrimSuffix(text, "/"), "/")
	for i, name := range names {
		switch {
		case name == wildcard:
			continue
		case strings.Contains(name, wildcard):
			return "", errors.New(`a * stands for a whole name between two slashes, as in /registry/*/; write \x2a for the character`)
		case name != strings.TrimSpace(name):
			return "", errors.New(`there is a space beside a slash; remove it, or write \x20 if the keys have it`)
		case strings.ContainsAny(escapedByte.ReplaceAllString(name, ""), `\"'`):
			return "", errors.New(`the prefix has a quote or a backslash; remove it, or write it in hexadecimal, as in \x5c`)
		case strings.Contains(Unescape(name), "/"):
			return "", errors.New(`write / instead of \x2f`)
		case name == "" && i > 0: // the first name is empty if the pattern begins with a slash
			return "", errors.New("the prefix has two slashes in a row")
		}

		// Unescape first, so that different spellings of a name, such as a and \x61, become equal.
		names[i] = Escape(Unescape(name))
	}
	return strings.Join(names, "/") + "/", nil
}
