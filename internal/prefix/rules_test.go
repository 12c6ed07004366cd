package prefix

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// rulesOf returns rules with these patterns and a limit on keys.
func rulesOf(t *testing.T, keys int64, patterns ...string) *Rules {
	var list []Rule
	for _, pattern := range patterns {
		list = append(list, Rule{Pattern: pattern, Limit: Limit{Keys: keys}})
	}
	rules, err := NewRules(list)
	require.NoError(t, err)
	return rules
}

func TestMatch(t *testing.T) {
	t.Parallel()
	rules := rulesOf(t, 1, "/registry/*/", "/registry/*/*/", "/registry/leases/", "/registry/a.io/jobs/", "/*/logs/",
		"/", "*/", `/a\x20b/`)
	for key, want := range map[string]string{
		"/registry/pods/x":          "/registry/*/ /registry/pods/",
		"/registry/pods/space/x":    "/registry/*/*/ /registry/pods/space/",
		"/registry/leases/space/x":  "/registry/leases/ /registry/leases/",
		"/registry/leases/":         "/registry/leases/ /registry/leases/",
		"/registry/leases2/x":       "/registry/*/ /registry/leases2/",
		"/registry/a.io/jobs/x/y":   "/registry/a.io/jobs/ /registry/a.io/jobs/",
		"/registry/a.io/others/x/y": "/registry/*/*/ /registry/a.io/others/",
		"/registry/logs/x":          "/registry/*/ /registry/logs/",
		"/registry//x":              "/registry/*/ /registry//",
		"/registry/health":          "/ /",
		"/tenant/logs/x":            "/*/logs/ /tenant/logs/",
		"/a b/x":                    `/a\x20b/ /a b/`,
		"tenant/x":                  "*/ tenant/",
		"compact_rev_key":           "",
		"":                          "",
	} {
		got := ""
		if rule, length := rules.Match([]byte(key)); rule != NoRule {
			got = rules.List()[rule].Pattern + " " + key[:length]
		}
		require.Equal(t, want, got, key)
	}

	for _, rules := range []*Rules{rulesOf(t, 1, "*/"), rulesOf(t, 1)} {
		rule, _ := rules.Match([]byte("/a/b"))
		require.Equal(t, NoRule, rule)
	}
}

func TestRulesAsText(t *testing.T) {
	t.Parallel()
	all := Rule{Pattern: "/b/*/", Limit: Limit{Bytes: 3 << 29, Keys: 5, Rate: 7}}
	rules, err := NewRules([]Rule{all, {Pattern: "/a/"}, all, {Pattern: "/c/", Limit: Limit{Bytes: 1000}}})
	require.NoError(t, err)
	require.Equal(t, "/a/=unlimited,/b/*/=1536MiB:5keys:7/s,/c/=1000B", rules.String())
	require.True(t, all.HasWildcard())

	_, err = NewRules([]Rule{all, {Pattern: "/b/*/"}})
	require.ErrorContains(t, err, "are for the same prefix")
}

func TestPermitsMore(t *testing.T) {
	t.Parallel()
	before := rulesOf(t, 5, "/*/")
	exempting, err := NewRules(append([]Rule{{Pattern: "/a/"}}, before.List()...))
	require.NoError(t, err)

	for _, after := range []*Rules{nil, rulesOf(t, 6, "/*/"), rulesOf(t, 5, "/a/"), exempting} {
		require.True(t, after.PermitsMore(before), "%s", after)
	}
	for _, after := range []*Rules{before, rulesOf(t, 4, "/*/"), rulesOf(t, 5, "/*/", "/a/", "b/")} {
		require.False(t, after.PermitsMore(before), "%s", after)
	}
}

func TestCleanPattern(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"/a": "/a/", "/a/*": "/a/*/", "/": "/", "*": "*/", "/a b/ü": `/a\x20b/ü/`, `/\x41\x2A/`: `/A\x2a/`,
	} {
		got, err := CleanPattern(text)
		require.NoError(t, err, text)
		require.Equal(t, want, got)
	}
	for text, reason := range map[string]string{
		"": "missing", "/a-*/": "whole name", "/**": "whole name", "/a/ */": "whole name", "/a /": "space",
		`\a\`: "backslash", `"/a/`: "quote", `/a\x2fb/`: "write /", "/a//": "two slashes",
	} {
		_, err := CleanPattern(text)
		require.ErrorContains(t, err, reason, text)
	}
}

// FuzzEscape: the printed form of any prefix is harmless, and is a pattern for just this prefix.
func FuzzEscape(f *testing.F) {
	for _, name := range []string{"a", "*", "a,b=c", "\xff\x00", "{ctl} $(x) `y`", `\x41`, " ü\u202e\ufffd"} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		raw := "/" + strings.ReplaceAll(name, "/", "") + "x/"
		text := Escape(raw)
		require.Equal(t, raw, Unescape(text))
		require.Equal(t, text, strings.ToValidUTF8(text, "?"))
		require.False(t, strings.ContainsAny(text, "{}$`\"' \n*,="), text)

		pattern, err := CleanPattern(text)
		require.NoError(t, err)
		require.Equal(t, text, pattern)
		_, length := rulesOf(t, 1, pattern).Match([]byte(raw + "key"))
		require.Len(t, raw, length)
	})
}

// TestAdd: a new rule changes only the limit of its own prefix.
func TestAdd(t *testing.T) {
	t.Parallel()
	list := []Rule{
		{Pattern: "/*/", Limit: Limit{Keys: 1}}, {Pattern: "/*/locks/"},
		{Pattern: "/*/logs/*/", Limit: Limit{Keys: 2}},
		{Pattern: "/b/", Limit: Limit{Keys: 3}}, {Pattern: "/b/own/", Limit: Limit{Keys: 4}},
		{Pattern: "/c/locks/", Limit: Limit{Keys: 5}},
	}
	for pattern, added := range map[string]string{
		"/a/":       "/a/=9keys,/a/locks/=unlimited,/a/logs/*/=2keys",
		"/c/":       "/c/=9keys,/c/logs/*/=2keys",
		"/a/locks/": "/a/locks/=9keys",
	} {
		require.Equal(t, Join(list)+","+added, Join(Add(list, Rule{Pattern: pattern, Limit: Limit{Keys: 9}})))
	}

	// The old rule for /b/ has hidden those with wildcards already.
	require.Equal(t, strings.Replace(Join(list), "/b/=3keys,", "", 1)+",/b/=9keys",
		Join(Add(list, Rule{Pattern: "/b/", Limit: Limit{Keys: 9}})))
	require.Equal(t, "/a/=unlimited", Join(Add(nil, Rule{Pattern: "/a/"})))
}
