package console

import (
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// FuzzLanguage: any request gets a language that the console has.
func FuzzLanguage(f *testing.F) {
	f.Add("", "", "zh-CN,en;q=0.8")
	f.Add(languageParameter+"=zh", languageCookie+"=en", "de;q=NaN,;,zh;q=")

	f.Fuzz(func(t *testing.T, query, cookie, accepted string) {
		r := &http.Request{
			URL: &url.URL{RawQuery: query}, Header: http.Header{"Cookie": {cookie}, "Accept-Language": {accepted}},
		}
		require.Contains(t, []language{english, chinese}, chooseLanguage(r))
	})
}
