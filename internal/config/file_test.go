package config

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// TestUnquotedTexts: a text that YAML reads as a number or a boolean keeps the value that it has
// always had, and a notice gives the form with quotes.
func TestUnquotedTexts(t *testing.T) {
	for _, tc := range []struct{ file, value, quoted string }{
		{"initial-cluster-token: 0123", "83", `initial-cluster-token: "83"`},
		{"initial-cluster-token: 0x1F # comment", "31", `initial-cluster-token: "31"`},
		{"initial-cluster-token: 12e5", "1200000", `initial-cluster-token: "1200000"`},
		{"initial-cluster-token: 1.10", "1.1", `initial-cluster-token: "1.1"`},
		{"initial-cluster-token: yes", "true", `initial-cluster-token: "true"`},
		{"initial-cluster-token: 1_000", "1000", `initial-cluster-token: "1000"`},
		{`{"Initial-Cluster-Token": 0123}`, "83", `initial-cluster-token: "83"`},
		{"initial-cluster-token: 123", "123", ""},
		{"initial-cluster-token: true", "true", ""},
		{"initial-cluster-token: 2026-12-21", "2026-12-21", ""},
		{`initial-cluster-token: "0123"`, "0123", ""},
		{"initial-cluster-token: 12:30", "12:30", ""},
		{"name: 010", "", `name: "8"`},
		{"data-dir: 010", "", `data-dir: "8"`},
		{"auto-compaction-retention: 5", "", ""},
		{"client-transport-security: {allowed-cn: [010, a]}", "", `- "8"`},
		{"client-transport-security:\n  cert-file: 010\n  key-file: a", "", `cert-file: "8"`},
		{"discovery-config: {client: {auth: {password: 010}}}", "", `password: "***"`},
	} {
		cfg, notices, err := FromFile(File{Path: "a.yaml", Text: tc.file}, engines.DescribeAll())
		if !strings.Contains(tc.file, "cert-file") { // there are no certificates
			require.NoError(t, err, tc.file)
		}
		if tc.value != "" {
			require.Equal(t, tc.value, cfg.InitialClusterToken, tc.file)
		}
		quoted := ""
		for _, n := range notices {
			if strings.Contains(n.Message, "unquoted") {
				quoted = n.Fields[1].String
			}
		}
		require.Equal(t, tc.quoted, quoted, tc.file)
	}
}

// TestAdopt reloads configuration files: lines of the first one begin with "was ", of the second
// with "now ".
func TestAdopt(t *testing.T) {
	datadriven.RunTest(t, filepath.Join("testdata", "adopt", "adopt"),
		func(t *testing.T, d *datadriven.TestData) string {
			var was, now strings.Builder
			for line := range strings.Lines(d.Input + "\n") {
				if rest, ok := strings.CutPrefix(line, "was "); ok {
					was.WriteString(rest)
				} else {
					now.WriteString(strings.TrimPrefix(line, "now "))
				}
			}
			running, _, err := FromFile(File{"conf.yml", was.String()}, engines.DescribeAll())
			require.NoError(t, err)
			before := differences(running)
			file, notices, err := FromFile(File{"conf.yml", now.String()}, engines.DescribeAll())
			var b strings.Builder
			for _, n := range notices {
				fmt.Fprintf(&b, "%s: %s%s\n", n.Level, n.Message, fieldsText(n.Fields))
			}
			if err != nil {
				fmt.Fprintf(&b, "bad file: %v\n", err)
				return b.String()
			}
			next, changed, waiting, err := running.MergeFile(file)
			require.Equal(t, before, differences(running), "the running configuration is not touched")
			if err != nil {
				fmt.Fprintf(&b, "refused: %v\n", err)
				return b.String()
			}
			for _, c := range changed {
				weaker := ""
				if c.ReducesProtection {
					weaker = " (weaker)"
				}
				fmt.Fprintf(&b, "changed%s: %v\n", weaker, c)
			}
			for _, c := range waiting {
				fmt.Fprintf(&b, "needs a restart: %v\n", c)
			}
			_, again, left, err := next.MergeFile(file)
			require.NoError(t, err)
			require.Empty(t, again)
			require.Equal(t, waiting, left)
			return b.String()
		})
}

// TestLiveOptions holds the marks of the options against LiveSettings: what is marked is there, and
// what is not marked is not.
func TestLiveOptions(t *testing.T) {
	before, err := Default().LiveSettings()
	require.NoError(t, err)
	for _, o := range newOptionTable(Default()).options {
		if o.hidden || o.group == "Other" || o.Name == "log-level" || o.Name == "no-backup" ||
			o.Name == "removed-settings" {
			continue // the program applies the first, and server.Member.Reload the others
		}
		cfg := defaultWith(engines.DescribeAll())
		require.NoError(t, newOptionTable(cfg).flags.Set(o.Name, anotherValue(o)), o.Name)
		after, err := cfg.LiveSettings()
		require.NoError(t, err)
		require.Equal(t, o.reloadable, !assert.ObjectsAreEqual(before, after), "--%s", o.Name)
	}
}

// TestOffInFile: the choice "off" needs no quotes, although YAML reads it as a boolean.
func TestOffInFile(t *testing.T) {
	for text, want := range map[string]string{"console: off": ConsoleOff, "console: Write": ConsoleWrite} {
		c := Default()
		c.Console, c.File.Text = ConsoleRead, text
		_, err := c.readFile(new(Notices))
		require.NoError(t, err)
		require.Equal(t, want, c.Console)
	}
}
