package lint

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	fencedBlock = regexp.MustCompile("(?s)```.*?```")
	headingLine = regexp.MustCompile(`(?m)^#+ (.*)$`)
	notInAnchor = regexp.MustCompile(`[^\pL\pN _-]`)
	namedPage   = regexp.MustCompile(`[\w/-]+\.md\b(#[\w-]+)?`)
)

// TestLinks: each file and heading that a page links to exists.
func TestLinks(t *testing.T) {
	repository := os.DirFS("../../..")
	for _, pattern := range []string{"*.md", "bench/*.md", "docs/*.md", "docs/*/*.md"} {
		pages, err := fs.Glob(repository, pattern)
		require.NoError(t, err)
		require.NotEmpty(t, pages, pattern)

		for _, page := range pages {
			for _, link := range linkTo.FindAllStringSubmatch(readProse(t, repository, page), -1) {
				switch target := link[1]; {
				case strings.HasPrefix(target, "#"):
					checkTarget(t, repository, page, page+target)
				case !strings.Contains(target, "://"):
					checkTarget(t, repository, page, path.Join(path.Dir(page), target))
				}
			}
		}
	}
}

// TestNamedPages: each page and heading exists that the program, a comment, an alert, the chart or
// a package names.
func TestNamedPages(t *testing.T) {
	repository := os.DirFS("../../..")
	checked := 0
	check := func(file string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || strings.HasSuffix(file, "_test.go") ||
			strings.Contains(file, "/testdata/") {
			return err
		}

		text, err := fs.ReadFile(repository, file)
		for line := range strings.Lines(string(text)) {
			if !strings.Contains(line, ".md") {
				continue
			}
			for _, name := range namedPage.FindAllString(line, -1) {
				if _, below, found := strings.Cut(name, "docs/"); found {
					name = below
				}
				if !strings.HasPrefix(name, "CHANGELOG.md") {
					name = "docs/" + name
				}
				checkTarget(t, repository, file, name)
				checked++
			}
		}
		return err
	}

	for _, dir := range []string{"cmd", "concurrency", "deploy", "embed", "etcd", "internal"} {
		require.NoError(t, fs.WalkDir(repository, dir, check))
	}
	require.Greater(t, checked, 50)
}

// checkTarget fails the test unless target, a path with an optional anchor, exists.
func checkTarget(t *testing.T, repository fs.FS, source, target string) {
	t.Helper()
	file, anchor, hasAnchor := strings.Cut(target, "#")
	if _, err := fs.Stat(repository, file); err != nil {
		t.Errorf("%s: %v", source, err)
		return
	}
	if !hasAnchor {
		return
	}

	for _, heading := range headingLine.FindAllStringSubmatch(readProse(t, repository, file), -1) {
		words := notInAnchor.ReplaceAllString(strings.ToLower(heading[1]), "")
		if strings.ReplaceAll(words, " ", "-") == anchor {
			return
		}
	}
	t.Errorf("%s: %s has no heading #%s", source, file, anchor)
}

// readProse returns a page without its code blocks, whose comments look like headings.
func readProse(t *testing.T, repository fs.FS, page string) string {
	t.Helper()
	text, err := fs.ReadFile(repository, page)
	require.NoError(t, err)
	return fencedBlock.ReplaceAllString(string(text), "")
}
