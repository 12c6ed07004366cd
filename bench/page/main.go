// Command page writes the figures of the reports in bench/reports into bench/REPORT.md, the page on
// performance and both READMEs. The figures must not be edited by hand; a test compares them with
// the reports.
//
// A table is inserted between two marks:
//
//	<!-- figures: kubernetes -->
//	<!-- end of figures -->
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// pages are the files with figures, and their languages.
var pages = map[string]language{
	"docs/performance.md": english,
	"bench/REPORT.md":     english,
	"README.md":           english,
	"README.zh-CN.md":     chinese,
}

func main() {
	root := flag.String("root", "..", "the root of the repository")
	flag.Parse()
	if err := run(*root); err != nil {
		fmt.Fprintln(os.Stderr, "page:", err)
		os.Exit(1)
	}
}

// run regenerates the pages.
func run(root string) error {
	files, err := generatePages(root)
	if err != nil {
		return err
	}
	for path, text := range files {
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// generatePages returns the contents of the pages, by path.
func generatePages(root string) (map[string]string, error) {
	all, err := readReports(filepath.Join(root, "bench", "reports"))
	if err != nil {
		return nil, err
	}

	files := map[string]string{}
	for name, lang := range pages {
		path := filepath.Join(root, name)
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		if files[path], err = insertFigures(string(text), all, lang); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}
	return files, nil
}

// readReports reads the reports in a directory, and titles each with the name of its file. They must
// be from quiet machines of one size, and from one version of etcd.
func readReports(dir string) (all reports, err error) {
	paths, err := filepath.Glob(filepath.Join(dir, "*.json"))
	if err != nil || len(paths) == 0 {
		return nil, errors.Join(err, errors.New(dir+" has no report: run make bench-pages"))
	}
	for _, path := range paths {
		r, err := measure.ReadReport(path)
		if err != nil {
			return nil, err
		}
		if err := r.Machine.CheckQuiet(); err != nil {
			return nil, fmt.Errorf("%s is not published: %w", path, err)
		}
		r.Title = strings.TrimSuffix(filepath.Base(path), ".json")
		if all = append(all, r); describeSetup(r) != describeSetup(all[0]) {
			return nil, fmt.Errorf("%s and %s differ in their machine or version of etcd: run make bench-pages",
				paths[0], path)
		}
	}
	return all, nil
}

// The marks around the figures in a page.
const (
	beginMark = "<!-- figures: "
	markEnd   = " -->\n"
	endMark   = "<!-- end of figures -->\n"
)

// insertFigures returns a page with new contents between its marks.
func insertFigures(page string, all reports, lang language) (string, error) {
	parts := strings.Split(page, beginMark)
	if len(parts) == 1 {
		return "", errors.New("the page has no mark for figures")
	}
	for i := 1; i < len(parts); i++ {
		name, rest, named := strings.Cut(parts[i], markEnd)
		_, rest, ended := strings.Cut(rest, endMark)
		if !named || !ended {
			return "", errors.New("a mark for figures has no end")
		}
		inside, err := all.render(name, lang)
		if err != nil {
			return "", err
		}
		parts[i] = name + markEnd + inside + endMark + rest
	}
	return strings.Join(parts, beginMark), nil
}
