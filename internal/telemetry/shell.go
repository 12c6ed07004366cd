package telemetry

import (
	"regexp"
	"strings"
)

// unquotedWord matches the words that a shell passes on unchanged.
var unquotedWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// ShellLine joins the words of a command that a message prints, and quotes them for a shell.
func ShellLine(words ...string) string {
	quoted := make([]string, 0, len(words))
	for _, word := range words {
		if !unquotedWord.MatchString(word) {
			word = "'" + strings.ReplaceAll(ReplaceUnprintable(word), "'", `'\''`) + "'"
		}
		quoted = append(quoted, word)
	}
	return strings.Join(quoted, " ")
}
