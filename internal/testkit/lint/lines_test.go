package lint

import (
	"flag"
	"fmt"
	"go/ast"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var updateDocs = flag.Bool("update-docs", false, "write docs/logs.md anew")

const logPage = "../../../docs/logs.md"

// TestLogPage compares the table of log lines with the source, and demands advice for each line.
// The advice is written by hand into the page, and -update-docs keeps it.
func TestLogPage(t *testing.T) {
	files, err := Load("../../..")
	require.NoError(t, err)
	page, err := os.ReadFile(logPage)
	require.NoError(t, err)

	const head = "| line | level | do |\n|---|---|---|\n"
	top, table, found := strings.Cut(string(page), head)
	require.True(t, found)
	advice := map[string]string{}
	for row := range strings.Lines(table) {
		cells := strings.Split(strings.TrimSuffix(row, " |\n"), " | ")
		require.Len(t, cells, 3, row)
		advice[strings.TrimPrefix(cells[0], "| ")] = cells[2]
	}

	var b strings.Builder
	b.WriteString(top + head)
	for _, l := range LogLines(files) {
		text := strings.ReplaceAll(l.Text, "|", "\\|")
		fmt.Fprintf(&b, "| %s | %s | %s |\n", text, l.Level, advice[text])
		assert.NotEmpty(t, advice[text], "run make docs, and write into docs/logs.md what to do about %q", l.Text)
	}

	if *updateDocs {
		require.NoError(t, os.WriteFile(logPage, []byte(b.String()), 0o644))
		return
	}
	require.Equal(t, b.String(), string(page), "make docs writes the page anew")
}

func TestLogLines(t *testing.T) {
	f, err := Parse("internal/x/x.go", []byte(`package x
const unusable = "cannot " + "use it"
func summarizeFailure() string { return unusable }
func f() string {
	lg.Info("moved it")
	lg.Warn("failed", zap.Error(err))
	lg.Warn("failed", zap.Duration("took", d))
	lg.Error("ignoring " + role)
	lg.Warn(text)
	logFatal(lg, "stopped")
	return "no line"
}`))
	require.NoError(t, err)
	require.Equal(t, []LogLine{
		{"fatal", "cannot use it"}, {"fatal", "stopped"}, {"error", "ignoring ..."}, {"warn", "failed"},
	}, LogLines([]*File{f}))
}

// TestMetricsPage finds the names of metrics in the source. TestMonitoring, which writes the page,
// sees only the metrics that its members have at that moment.
func TestMetricsPage(t *testing.T) {
	files, err := Load("../../..")
	require.NoError(t, err)
	page, err := os.ReadFile("../../../docs/metrics.md")
	require.NoError(t, err)

	name := regexp.MustCompile(`^"((?:dolmen|etcd)_[a-z]+_[a-z_]+)"$`)
	for _, f := range files {
		if f.IsTest() {
			continue
		}
		for n := range ast.Preorder(f.Syntax) {
			literal, ok := n.(*ast.BasicLit)
			if !ok {
				continue
			}
			if found := name.FindStringSubmatch(literal.Value); found != nil {
				isListed := strings.Contains(string(page), "| `"+found[1])
				assert.True(t, isListed, "%s: docs/metrics.md lacks %s", f.Path, found[1])
			}
		}
	}
}
