package surface

import (
	"flag"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var base = flag.String("base", harness.LatestRelease, "the commit whose users must find everything again")

// accepted has patterns of differences that are no loss, each with its reason.
var accepted = map[string]string{
	`\.slowest\[\]\.(user|key|end)\w* as string: gone$`: "chance decides which requests are the slowest, " +
		"and not all have these fields; the list of the largest has the same type",
	`(?i)high.revisions`:                       "it served only builds before 1.0, which were never published",
	`flag --grpc-transport: "" was`:            "the flag is still accepted, and has no effect",
	`^dolmen backup verify: flag --at: "" was`: "without --at, each current timeline is checked; the changelog has the step",
	`^dolmen ctl cluster\b`:                    "its only command, seal, gave nothing, and blocked the way back to etcd",
}

// TestReleased finds everything again that users of an earlier version depend on.
func TestReleased(t *testing.T) {
	if testing.Short() {
		t.Skip("too slow for -short: it compiles two versions")
	}
	source, err := filepath.Abs(filepath.Join("..", ".."))
	require.NoError(t, err)
	before, now := build(t, harness.CheckOut(t, *base)), build(t, source)
	settings, err := os.ReadFile(filepath.Join(before.source, "deploy", "dolmen.yaml"))
	require.NoError(t, err)
	for _, line := range before.observe(string(settings)) {
		t.Log("not compared, because it failed before: ", line)
	}
	assert.Empty(t, now.observe(string(settings)))
	losses := before.findLosses(now.surface)
	for _, name := range []string{"embed", "concurrency", "etcd/embed", "etcd/v3client"} {
		if _, err := os.Stat(filepath.Join(before.source, name)); os.IsNotExist(err) {
			continue // the package is newer than the base
		}
		losses = append(losses, findAPILosses(before.loadPackage(name), now.loadPackage(name))...)
	}
	manual := readManual(t, before.source)
	for _, loss := range losses {
		if !isAccepted(loss) && isShown(loss, manual) {
			t.Error(loss)
		}
	}
	t.Logf("compared %d names with %s", len(before.surface), *base)
}

// readManual returns the text of the pages for users.
func readManual(t *testing.T, source string) (text string) {
	pages, err := filepath.Glob(filepath.Join(source, "docs", "*.md"))
	require.NoError(t, err)
	internals, err := filepath.Glob(filepath.Join(source, "docs", "internals", "*.md"))
	require.NoError(t, err)
	for _, page := range append(append(pages, internals...), filepath.Join(source, "README.md")) {
		content, err := os.ReadFile(page)
		require.NoError(t, err)
		text += string(content)
	}
	return text
}

// fieldOrMetric finds the name in the loss of a JSON field or a metric.
var fieldOrMetric = regexp.MustCompile(`(?:^metric | prints \$\S*\.)(\w+)`)

// isShown reports whether users can know the name in a loss. --help shows all commands and flags.
func isShown(loss, manual string) bool {
	name := fieldOrMetric.FindStringSubmatch(loss)
	return name == nil || regexp.MustCompile(`\b`+name[1]+`\b`).MatchString(manual)
}

func isAccepted(loss string) bool {
	for pattern := range accepted {
		if regexp.MustCompile(pattern).MatchString(loss) {
			return true
		}
	}
	return false
}

// TestLosses loses one thing of each kind.
func TestLosses(t *testing.T) {
	observe := func(flags, program, metrics, source string) (surface, *types.Package) {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(filepath.Join(dir, "dolmen"), []byte("#!/bin/sh\n"+program), 0o700))
		v := &version{
			surface: surface{},
			t:       t,
			dir:     dir,
			env:     map[string]string{"PATH": dir + string(filepath.ListSeparator) + os.Getenv("PATH")},
		}
		require.True(t, v.addFlags(flags))
		require.Empty(t, v.play("dolmen check --json\n! dolmen nonsense"))
		require.NoError(t, v.addMetrics(strings.NewReader(metrics)))
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, "p.go", "package p\n"+source, 0)
		require.NoError(t, err)
		p, err := new(types.Config).Check("p", files, []*ast.File{file}, nil)
		require.NoError(t, err)
		return v.surface, p
	}
	before, api := observe(`"dolmen top: flag --interval" "2s"`+"\n"+`"dolmen top: flag --once" "false"`,
		`[ $1 = check ] || exit 2; echo '{"findings": [{"text": "x", "line": 1}]}'`,
		"a 1\nb{c=\"d\"} 1\n", "func F() {}; type T struct{ A, B int }")
	now, newAPI := observe(`"dolmen top: flag --interval" "5s"`,
		`[ $1 = check ] || exit 1; echo '{"findings": [{"text": "x", "line": "1"}], "more": 1}'`,
		"b 1\ne 1\n", "func G() {}; type T struct{ A, C int }")
	require.Equal(t, []string{
		`! dolmen nonsense has exit status: "1" was "2"`,
		`dolmen check --json prints $.findings[].line as float64: gone`,
		`dolmen top: flag --interval: "5s" was "2s"`,
		`dolmen top: flag --once: gone`,
		`metric a: gone`,
		`metric b with label c: gone`,
	}, before.findLosses(now))
	require.Equal(t, []string{"package p: F: removed", "package p: T.B: removed"}, findAPILosses(api, newAPI))
	require.Empty(t, before.findLosses(before))

	shown := slices.DeleteFunc(before.findLosses(now), func(loss string) bool { return !isShown(loss, "`a` lines") })
	require.Equal(t, []string{
		`! dolmen nonsense has exit status: "1" was "2"`, `dolmen top: flag --interval: "5s" was "2s"`,
		`dolmen top: flag --once: gone`, `metric a: gone`,
	}, shown)
}
