//go:build chart

package chart

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const (
	// root is the root of the repository.
	root     = "../../"
	chartDir = root + "deploy/helm/dolmen"

	// patience limits each wait. It suits a machine that is very busy.
	patience       = 3 * time.Minute
	requestTimeout = 2 * time.Second
)

// The programs in bin/programs.
const (
	helm4    = "kubernetes/bin/helm"
	helm3    = "helm3/bin/helm"
	kubectl  = "kubernetes/bin/kubectl"
	promtool = "prometheus/usr/bin/promtool"
)

// program returns the absolute path of a program in bin/programs.
func program(t *testing.T, name string) string {
	path, err := filepath.Abs(root + "bin/programs/" + name)
	require.NoError(t, err)
	require.FileExists(t, path, ".ci/chart-programs installs it")
	return path
}

func readText(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// await calls check until it succeeds.
func await(t *testing.T, what string, check func() error) {
	t.Helper()
	for began := time.Now(); ; deadline.Sleep(t.Context(), 300*time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		if time.Since(began) > patience {
			require.NoError(t, err, "waiting for %s", what)
		}
	}
}

// The pages whose commands the tests run.
const (
	chartPage   = "docs/kubernetes.md"
	restorePage = "docs/kubernetes-restore.md"
	gitOpsPage  = "docs/kubernetes-gitops.md"
	storePage   = "docs/kubernetes-datastore.md"
	undoPage    = "docs/kubernetes-undo.md"
)

// readCommand returns the words of a section's nth block of commands in storePage or undoPage.
func readCommand(t *testing.T, section string, n int) []string {
	blocks := readBlocks(t, storePage, undoPage)[section]
	require.Greater(t, len(blocks), n, section)
	return strings.Fields(strings.ReplaceAll(blocks[n], "\\\n", ""))
}

// readBlocks returns the blocks of commands in pages, by the heading of their section.
func readBlocks(t *testing.T, pages ...string) map[string][]string {
	var text strings.Builder
	for _, page := range pages {
		text.WriteString(readText(t, root+page))
	}

	blocks, heading := map[string][]string{}, ""
	parts := regexp.MustCompile("(?ms)^#+ ([^\n]+)$|^```sh\n(.*?)^```$")
	for _, found := range parts.FindAllStringSubmatch(text.String(), -1) {
		if found[1] != "" {
			heading = found[1]
		} else {
			blocks[heading] = append(blocks[heading], found[2])
		}
	}
	return blocks
}

// logBuffer collects output. Any goroutine may use it.
type logBuffer struct {
	proc.Output
	file *os.File // gets a copy; may be nil
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.file.Write(p)
	return b.Output.Write(p)
}
