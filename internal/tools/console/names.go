package console

import (
	"net/url"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// quoteName returns a name as printable text. It quotes the name in Go's syntax if it has
// unprintable characters or spaces that are easy to miss, or if it looks quoted itself.
func quoteName(name string) string {
	if strings.Trim(name, " ") != name || strings.Contains(name, "  ") || unquoteName(name) != name {
		return strconv.Quote(name)
	}
	return display.QuoteUnprintable(name)
}

// unquoteName is the inverse of quoteName.
func unquoteName(text string) string {
	if name, err := strconv.Unquote(text); err == nil && strings.HasPrefix(text, `"`) {
		return name
	}
	return text
}

// unquoteFields restores the names in a form that has the template "quoted". Such a form has its
// names from quoteName, because a browser changes line breaks and invalid UTF-8 in a field.
func unquoteFields(form url.Values) {
	if !form.Has("quoted") {
		return
	}
	form.Del("quoted")
	for _, field := range []string{"key", "prefix", "from", "separator"} {
		for i, text := range form[field] {
			form[field][i] = unquoteName(text)
		}
	}
}
