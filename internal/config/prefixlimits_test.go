package config

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/prefix"
)

// typedPrefixLimits has rules as people type them, and their usual form.
var typedPrefixLimits = map[string]string{
	"": "",
	"/registry/*/=1GiB, /registry/leases/=unlimited, /registry/kyverno.io/=100000keys": "/registry/*/=1GiB,/registry/kyverno.io/=100000keys,/registry/leases/=unlimited",

	"/*/=2GiB:500/s":                         "/*/=2GiB:500/s",
	" /* = 500 / S : 2 gb ,":                 "/*/=2GiB:500/s",
	"\ufeff/b=1.5Mi\r\n/a=UNLIMITED\r\n":     "/a/=unlimited,/b/=1536KiB",
	`'/a/=1k, /b/=10b'`:                      "/a/=1KiB,/b/=10B",
	`"/a/=1key","/b/" = "100k Keys"`:         "/a/=1keys,/b/=100000keys",
	"/a/=1.1Mkeys:10k writes/sec,/b/=1_0/s":  "/a/=1100000keys:10000/s,/b/=10/s",
	"/a/=Unlimited Keys:5/s:unlimited_bytes": "/a/=5/s:unlimited-bytes:unlimited-keys",
	"/a/=1G:unlimited-rate":                  "/a/=1GiB:unlimited-rate",
	"/a/=1G,/a=1024M":                        "/a/=1GiB",
	"/a:b\\x3dc d/=1\u00a0T":                 `/a:b\x3dc\x20d/=1TiB`,
}

func TestPrefixLimits(t *testing.T) {
	t.Parallel()
	for typed, want := range typedPrefixLimits {
		cfg, _, err := Parse([]string{"--prefix-limits=" + typed}, nil, engines.DescribeAll())
		require.NoError(t, err, typed)
		require.Equal(t, want, cfg.PrefixLimits, typed)
	}

	for typed, reason := range map[string]string{
		"/a/":                    "want prefix=limit",
		"/a/=1GiB,500/s":         "commas separate only rules",
		"/a/=1G /b/=2G":          "put commas between rules",
		"/a/=1G;/b/=2G":          "put commas between rules",
		"=1G":                    "--quota-backend-bytes limits all keys",
		"/tenant-*/=1G":          "a * stands for a whole name",
		"/a/=":                   "give a size (1GiB)",
		"/a/=100000":             `limit "100000": give a size (1GiB), keys (100000keys) or writes (500/s)`,
		"/a/=100,000keys":        `limit "100": give a size`,
		"/a/=100.000keys":        "give a whole number",
		"/a/=0.5/s":              "give a whole number",
		"/a/=1MB/s":              "give a size",
		"/a/=500/m":              "give a size",
		"/a/=-1G":                "give a size",
		"/a/=1G 500/s":           "with colons between them",
		"/a/=unlimited:5/s":      "or only unlimited",
		"/a/=1G:unlimited-bytes": "also calls unlimited",
		"/a/=0keys":              "write unlimited",
		"/a/=1G:2G":              "already has a limit of this kind",
		"/a/=1G,/a/=5keys":       "/a/=1GiB and /a/=5keys are for the same prefix",
		"/a/=99999999999T":       "out of range",
		"/a/=99999999999keys":    "out of range",
	} {
		_, _, err := Parse([]string{"--prefix-limits=" + typed}, nil, engines.DescribeAll())
		require.ErrorContains(t, err, reason, typed)
	}
}

// TestPrefixLimitsInFile: the rules may be a text, a list or a map, and change without a restart.
func TestPrefixLimitsInFile(t *testing.T) {
	t.Parallel()
	read := func(text string) *Config {
		cfg, _, err := FromFile(File{Path: "dolmen.yaml", Text: "name: a\n" + text}, engines.DescribeAll())
		require.NoError(t, err, text)
		return cfg
	}

	for _, text := range []string{
		"prefix-limits: /b/=5keys, /*/=1G",
		"prefix-limits: [/b/=5keys, /*/=1G]",
		"prefix-limits:\n  - /b/=5keys\n  - /*/=1G",
		"prefix-limits:\n  /b/: 5keys\n  /*/: 1G",
		"prefix-limits: |\n  /b/=5keys\n  /*/=1G\n",
	} {
		limited := read(text)
		next, changed, waiting, err := read("").MergeFile(limited)
		require.NoError(t, err)
		require.Empty(t, waiting)
		require.Equal(t, []Change{{Key: "prefix-limits", To: "/*/=1GiB,/b/=5keys"}}, changed, text)
		settings, err := next.LiveSettings()
		require.NoError(t, err)
		require.Len(t, settings.PrefixLimits.List(), 2)

		_, changed, _, err = limited.MergeFile(read(""))
		require.NoError(t, err)
		require.True(t, changed[0].ReducesProtection)
	}
}

// FuzzPrefixLimits: the usual form of accepted rules is accepted, and means the same.
func FuzzPrefixLimits(f *testing.F) {
	for typed := range typedPrefixLimits {
		f.Add(typed)
	}
	f.Fuzz(func(t *testing.T, typed string) {
		rules, err := ParsePrefixLimits(typed)
		if err != nil {
			return
		}
		again, err := ParsePrefixLimits(rules.String())
		require.NoError(t, err, "%s", rules)
		require.Equal(t, rules.List(), again.List())
	})
}

// TestDroppedLimits has rules, and those that keep the limits which they drop.
func TestDroppedLimits(t *testing.T) {
	t.Parallel()
	for typed, want := range map[string]string{
		"/*/=1MiB, /noisy/=100/s":                 "/noisy/=1MiB:100/s",
		"/a/=1MiB:5keys:9/s, /a/b/=2MiB":          "/a/b/=2MiB:5keys:9/s",
		"/*/=1MiB, /a/=5/s, /a/b/=1/s":            "/a/=1MiB:5/s,/a/b/=1MiB:1/s",
		"/*/b/=1MiB, /a/*/=5/s":                   "/a/*/=1MiB:5/s",
		"/*/=1MiB:9/s, /a/=unlimited-bytes":       "/a/=9/s:unlimited-bytes",
		"/*/=1MiB, /a/=unlimited, /a/b/=5/s":      "",
		"/*/=1MiB, /a/=5/s:unlimited-bytes":       "",
		"/*/=1MiB, /a/=2MiB:5/s, /b/=1KiB":        "",
		`*/=1MiB, /a/=5/s, /\x2a/=1keys, /*/=1/s`: `/\x2a/=1keys:1/s`,
	} {
		rules, err := ParsePrefixLimits(typed)
		require.NoError(t, err)
		var keeping []prefix.Rule
		kept, waived := rules.String(), rules.String()
		for _, d := range rules.Drops() {
			keeping = append(keeping, d.Keeping())
			kept = strings.Replace(kept, d.Rule.String(), d.Keeping().String(), 1)
			waived = strings.Replace(waived, d.Rule.String(), d.Waiving().String(), 1)
		}
		require.Equal(t, want, prefix.Join(keeping), typed)

		for _, advised := range []string{kept, waived} {
			rules, err := ParsePrefixLimits(advised)
			require.NoError(t, err)
			require.Empty(t, rules.Drops(), advised)
		}
	}
}
