// Command page inserts the reports below docs/performance into a page, such as docs/performance.md,
// and draws their plots. The figures of the page must not be edited by hand; a test compares them
// with the reports.
//
// A report is inserted between two marks in the page:
//
//	<!-- report: performance/storage.json -->
//	<!-- end of report -->
package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/parts"
	"github.com/dolmen-io/dolmen/bench/plot"
)

func main() {
	page := flag.String("page", "docs/performance.md", "the page")
	flag.Parse()
	if err := run(*page); err != nil {
		fmt.Fprintln(os.Stderr, "page:", err)
		os.Exit(1)
	}
}

// run regenerates the page and its plots.
func run(page string) error {
	files, err := generatePage(page)
	if err != nil {
		return err
	}
	for path, text := range files {
		if err := os.WriteFile(path, text, 0o644); err != nil {
			return err
		}
	}
	return nil
}

// The marks around a report in the page.
const (
	beginMark = "<!-- report: "
	markEnd   = " -->\n"
	endMark   = "<!-- end of report -->\n"
)

// generatePage returns the contents of the page and of its plots, by path.
func generatePage(page string) (map[string][]byte, error) {
	text, err := os.ReadFile(page)
	if err != nil {
		return nil, err
	}
	files, conditions := map[string][]byte{}, map[string]bool{}
	var out bytes.Buffer
	rest := string(text)
	for {
		before, after, found := strings.Cut(rest, beginMark)
		out.WriteString(before)
		if !found {
			break
		}
		name, after, named := strings.Cut(after, markEnd)
		_, after, ended := strings.Cut(after, endMark)
		if !named || !ended {
			return nil, fmt.Errorf("%s: a report has no end", page)
		}
		rest = after
		inside, err := renderReport(filepath.Dir(page), name, conditions, files)
		if err != nil {
			return nil, err
		}
		out.WriteString(beginMark + name + markEnd + inside + endMark)
	}
	if len(files) == 0 {
		return nil, errors.New(page + " has no report")
	}
	files[page] = out.Bytes()
	return files, nil
}

// profilesFile is the file name of the report on processor time, which package parts reads. It has
// no plot.
const profilesFile = "profiles.json"

// checkPublishable returns an error if the machine was busy when the run began.
func checkPublishable(name string, m measure.Machine) error {
	if err := m.CheckQuiet(); err != nil {
		return fmt.Errorf("%s is not published: %w", name, err)
	}
	return nil
}

// renderReport returns the text of a report for the page, and adds the report's plot to files.
// Conditions that an earlier report of the page has stated are omitted; those of this one are added
// to them.
func renderReport(dir, name string, stated map[string]bool, files map[string][]byte) (string, error) {
	if filepath.Base(name) == profilesFile {
		report, err := parts.ReadReport(filepath.Join(dir, name))
		if err == nil {
			err = checkPublishable(name, report.Machine)
		}
		if err != nil {
			return "", err
		}
		return report.Markdown(), nil
	}
	report, err := measure.ReadReport(filepath.Join(dir, name))
	if err == nil {
		err = checkPublishable(name, report.Machine)
	}
	if err != nil {
		return "", err
	}
	report.Conditions = slices.DeleteFunc(report.Conditions, func(c string) bool { return stated[c] })
	for _, c := range report.Conditions {
		stated[c] = true
	}
	picture := strings.TrimSuffix(name, ".json") + ".svg"
	files[filepath.Join(dir, picture)] = []byte(plot.DrawRatios(report))
	return fmt.Sprintf("%s\n![%s, ratios](%s)\n", report.Markdown(), report.Title, picture), nil
}
