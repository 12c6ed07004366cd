package config

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

func readText(t *testing.T, text string) *Config {
	cfg, _, err := FromFile(File{"a.yaml", text}, engines.DescribeAll())
	require.NoError(t, err, text)
	return cfg
}

func TestSlips(t *testing.T) {
	const (
		clients = "client-transport-security:\n"
		peers   = "peer-transport-security:\n"
		files   = "  cert-file: c\n  key-file: k\n"
	)
	for name, test := range map[string]struct {
		text, slip string
		isRefused  bool // by a start
	}{
		"another value":          {"prefix-limits: /a/=1GiB\nprefix-limits: /b/=1GiB", "prefix-limits is given twice", true},
		"another directory":      {"data-dir: a\ndata-dir: b", "data-dir is given twice", true},
		"another case":           {"name: a\nName: b", "name is given twice", true},
		"in JSON":                {`{"backup-keep": "9d", "backup-keep": "1d"}`, "backup-keep is given twice", true},
		"in a value":             {"prefix-limits: {/a/: 1GiB, /a/: 2GiB}", "/a/ is given twice", true},
		"a section loses a key":  {clients + files + clients + "  cert-file: c", "security is given twice", true},
		"an empty section after": {"name: a\n" + clients + files + clients, "security is given twice", true},

		"a setting of etcd": {"force-new-cluster: false\nforce-new-cluster: true", "cluster is given twice", false},
		"in a section":      {clients + files + "  key-file: other", "key-file is given twice", false},
		"a section loses a default": {
			clients + "  auto-tls: false\n  cert-file: old\n" + clients + files, "security is given twice", false,
		},
		"an empty section before": {clients + clients + files, "security is given twice", false},
		"an equal value":          {"host-whitelist: [a, b]\nhost-whitelist: 'a,b'", "whitelist is given twice", false},
		"a larger section":        {clients + "  cert-file: c\n" + clients + files, "security is given twice", false},
		"an unknown key":          {"snapshot-cuont: 5", "did you mean snapshot-count", false},
		"a lost indentation":      {"prefix-limits:\n/a/: 1GiB", "the key /a/ is unknown", false},

		"prefixes in two cases": {text: "prefix-limits: {/a/: 1GiB, /A/: 2GiB}"},
		"a merge key":           {text: "client-transport-security: &tls\n" + files + peers + "  <<: *tls\n  key-file: p"},
		"a template":            {text: "x-tls: &tls\n" + files + clients + "  <<: *tls\n" + peers + "  <<: [*tls]"},
		"etcd's former keys":    {text: "debug: false\nenable-v2: true\ndiscovery-fallback: proxy"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := readText(t, test.text)
			_, _, _, reloadErr := readText(t, "log-level: info").MergeFile(cfg)
			if test.slip == "" {
				require.Empty(t, cfg.Slips())
				require.NoError(t, reloadErr)
				return
			}

			require.Len(t, cfg.Slips(), 1)
			require.Contains(t, cfg.Slips()[0], test.slip)
			if test.isRefused {
				require.ErrorIs(t, cfg.CheckProtections(), ErrDuplicateKey)
				require.ErrorIs(t, reloadErr, ErrDuplicateKey)
				return
			}
			require.NoError(t, cfg.CheckProtections())
			require.ErrorIs(t, reloadErr, ErrSlip)

			// A member that has started with the slip can still change other settings.
			next, _, _, err := cfg.MergeFile(readText(t, "max-txn-ops: 5\n"+test.text))
			require.NoError(t, err)
			require.EqualValues(t, 5, next.MaxTxnOps)
		})
	}
}

func TestLastLineCounts(t *testing.T) {
	cfg := readText(t, "log-level: debug\nforce-new-cluster: false\nlog-level: warn\nforce-new-cluster: true")
	require.NoError(t, cfg.CheckProtections())
	require.True(t, cfg.ForceNewCluster)
	require.Equal(t, "warn", cfg.Log.Level)

	// The operator takes the appended line away while the member runs.
	next, _, _, err := cfg.MergeFile(readText(t, "log-level: debug\nforce-new-cluster: false\nlog-level: warn"))
	require.NoError(t, err)
	require.False(t, next.ForceNewCluster)
}

func TestRootPasswordVariables(t *testing.T) {
	cfg, _, err := parseWords("DOLMEN_ROOT_PASSWORD=sesame")
	require.NoError(t, err)
	require.Equal(t, RootPassword{Initial: "sesame", WasIgnored: true}, cfg.RootPassword)

	cfg, _, err = parseWords(inBitnami + "DOLMEN_ROOT_PASSWORD_FILE=" + mountFile(t, "password", "sesame\n"))
	require.NoError(t, err)
	require.Equal(t, RootPassword{Initial: "sesame", WasIgnored: true}, cfg.RootPassword)

	_, _, err = parseWords("DOLMEN_ROOT_PASSWORD=sesame ETCD_ROOT_PASSWORD=other")
	require.ErrorContains(t, err, "different values")
	require.NotContains(t, err.Error(), "sesame")
}

// FuzzSlips: any file that the parser accepts has an outline or an error, and reloading it over
// itself adds no slip.
func FuzzSlips(f *testing.F) {
	f.Add("x: &a {name: a, <<: {b: [1, 2]}}\nx: *a\nname: a\n? [a]\n: b")
	f.Add("client-transport-security: &a\n  cert-file: c\nclient-transport-security: {<<: *a}")
	f.Fuzz(func(t *testing.T, text string) {
		if cfg, _, err := FromFile(File{"a.yaml", text}, nil); err == nil {
			require.NoError(t, cfg.checkNoNewSlips(cfg))
		}
	})
}
