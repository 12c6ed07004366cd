package display

import (
	"fmt"
	"regexp"
	"strings"
)

// unquotedWord matches the words that a shell passes on unchanged. zsh expands a leading =.
var unquotedWord = regexp.MustCompile(`^[\w@%+:,./-][\w@%+=:,./-]*$`)

// ShellLine joins the words of a command that a message prints, and quotes them so that a shell
// passes on the same bytes. It hides nothing. The line has only printable characters: other bytes
// are written in the form $'\x1b' of bash, zsh and POSIX 2024. No program can receive a zero byte.
func ShellLine(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		switch {
		case unquotedWord.MatchString(word):
			quoted[i] = word
		case QuoteUnprintable(word) == word:
			quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		default:
			quoted[i] = quoteBytes(word)
		}
	}
	return strings.Join(quoted, " ")
}

// quoteBytes quotes a word with escape sequences for all bytes that are not printable ASCII.
func quoteBytes(word string) string {
	var b strings.Builder
	for _, char := range []byte(word) {
		// Some shells take ! as a reference to their history even in these quotes.
		if char < ' ' || char > '~' || strings.IndexByte(`'\!`, char) >= 0 {
			fmt.Fprintf(&b, `\x%02x`, char)
		} else {
			b.WriteByte(char)
		}
	}
	return "$'" + b.String() + "'"
}
