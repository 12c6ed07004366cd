package console

import (
	_ "embed" // for chinese.txt
	"fmt"
	"net/http"
	"net/url"
	"path"
	"strconv"
	"strings"
	"sync"
)

// language is the tag of a language, as in the attribute lang of HTML.
type language string

const (
	english language = "en"
	chinese language = "zh-Hans"
)

// languageParameter chooses a language in the address of any page. languageCookie then keeps the
// choice.
const languageParameter, languageCookie = "language", "dolmen-language"

// chineseTable has a line for each text: the English text, " => ", and its translation.
//
//go:embed chinese.txt
var chineseTable string

var loadChinese = sync.OnceValue(func() map[string]string {
	texts := map[string]string{}
	for line := range strings.Lines(chineseTable) {
		if text, translation, found := strings.Cut(strings.TrimSpace(line), " => "); found {
			texts[text] = translation
		}
	}
	return texts
})

// say translates an English text, and formats it like fmt.Sprintf if there are values. A text
// without a translation, such as an error of the cluster, stays English.
func (l language) say(text string, values ...any) string {
	if l == chinese {
		if translation, found := loadChinese()[text]; found {
			text = translation
		}
	}
	if len(values) == 0 {
		return text
	}
	return fmt.Sprintf(text, values...)
}

// parseLanguage returns the language for a tag such as zh-CN, or "" if the console does not have
// it.
func parseLanguage(tag string) language {
	primary, _, _ := strings.Cut(strings.ToLower(strings.TrimSpace(tag)), "-")
	return map[string]language{"en": english, "zh": chinese}[primary]
}

// chooseLanguage returns the language for the response to r: the user's choice in the URL or in the
// cookie, or else the supported language that the browser prefers. The default is English.
func chooseLanguage(r *http.Request) language {
	if l := parseLanguage(r.URL.Query().Get(languageParameter)); l != "" {
		return l
	}
	if cookie, err := r.Cookie(languageCookie); err == nil && parseLanguage(cookie.Value) != "" {
		return parseLanguage(cookie.Value)
	}

	// The header looks like "zh-CN,en;q=0.8". The language with the highest weight q wins.
	best, bestWeight := english, 0.0
	for accepted := range strings.SplitSeq(r.Header.Get("Accept-Language"), ",") {
		tag, quality, hasQuality := strings.Cut(accepted, ";")
		weight := 1.0
		if hasQuality {
			// A malformed number gives the weight 0, with which the language is never chosen.
			weight, _ = strconv.ParseFloat(strings.TrimPrefix(strings.TrimSpace(quality), "q="), 64)
		}
		if l := parseLanguage(tag); l != "" && weight > bestWeight {
			best, bestWeight = l, weight
		}
	}
	return best
}

// rememberLanguage sets the cookie if the address of a request chooses a language.
func rememberLanguage(w http.ResponseWriter, r *http.Request) {
	const year = 365 * 24 * 60 * 60
	if l := parseLanguage(r.URL.Query().Get(languageParameter)); l != "" {
		w.Header().Add("Set-Cookie", (&http.Cookie{
			Name:     languageCookie,
			Value:    string(l),
			MaxAge:   year,
			HttpOnly: true,
			SameSite: http.SameSiteStrictMode,
		}).String())
	}
}

// linkOther returns the link to the requested page in the other language.
func (l language) linkOther(r *http.Request) link {
	other, name := chinese, "Chinese 中文" // readable without a Chinese font
	if l == chinese {
		other, name = english, "English"
	}
	page, rawQuery, _ := strings.Cut(ownAddress(r), "?")
	if path.Base(r.URL.Path) == "sign-in" {
		page = "sign-in"
	}
	query, _ := url.ParseQuery(rawQuery) // without the parameters that are malformed
	query.Set(languageParameter, string(other))
	return link{Text: name, Address: page + "?" + query.Encode()}
}
