// Package diff shows people how two values of a key differ. It compares JSON and objects of
// Kubernetes field by field, other text line by line, and binary values byte by byte.
//
// Different values always give at least one line. Time and memory are linear in the size of the
// values: where the shortest difference would cost more, the result has more lines than necessary.
package diff

import (
	"bytes"
	"strings"
	"unicode/utf8"
)

// The signs of lines.
const (
	Removed = "-"
	Added   = "+"
	// Place is the sign of a line with the path of the lines below it, as in
	// .spec.containers[web].resources.
	Place = "@"
)

// Line is a line of a difference. Its text has escape sequences in place of characters that a
// terminal or a browser would not show, and a long line is cut.
type Line struct {
	Sign string
	// Marked is the part that differs from the other value's line, between Before and After. If the
	// other value has no such line, Before has the whole text.
	Before, Marked, After string
}

// String returns the line with its sign.
func (l Line) String() string {
	if l.Sign == Place {
		return Place + " " + l.Before
	}
	return l.Sign + l.Before + l.Marked + l.After
}

// Difference has the lines that differ between two values.
type Difference struct {
	Lines []Line
	More  int // how many further lines differ
}

// Compare returns the difference between two values. For a key that does not exist, the caller
// passes an empty value.
//
// maxLines limits the lines of the result, and must be positive. The last change may exceed the
// limit, because its path, its removed line and its added line stay together.
//
// As in kubectl, the managedFields of an object of Kubernetes are left out, unless no other field
// differs.
func Compare(before, after []byte, maxLines int) Difference {
	if bytes.Equal(before, after) {
		return Difference{}
	}

	// The writer puts a heading with the path above a change if that path differs from lastPath.
	// Starting with rootPath omits the heading if the first change is at the top level.
	w := &writer{maxLines: maxLines, lastPath: rootPath, matcher: matcher{steps: maxSteps}}

	// Compare field by field first.
	w.compareDocuments(before, after)
	if len(w.Lines) > 0 {
		return w.Difference
	}

	// One of the values has no fields, or they differ only in layout, order or encoding.
	if isBinary(before) || isBinary(after) {
		w.compareBinary(string(before), string(after))
	} else {
		w.compareText(string(before), string(after), "")
	}
	return w.Difference
}

func isBinary(value []byte) bool { return !utf8.Valid(value) || bytes.IndexByte(value, 0) >= 0 }

// writer collects the lines of a difference.
type writer struct {
	Difference
	matcher
	maxLines int
	lastPath string // the path of the last line
}

// begin prepares a change of some lines at a path. If the difference is full, begin only counts the
// lines, and returns false.
func (w *writer) begin(path string, lines int) bool {
	if w.isFull() {
		w.More += lines
		return false
	}
	if path != w.lastPath {
		w.lastPath = path
		w.Lines = append(w.Lines, Line{Sign: Place, Before: escape(cutEnd(path, maxLineBytes), false)})
	}
	return true
}

func (w *writer) isFull() bool { return len(w.Lines) >= w.maxLines }

// compareBinary compares two values without regard to line ends.
func (w *writer) compareBinary(before, after string) {
	switch {
	case before == "":
		w.writeWhole(rootPath, Added, "", cutEnd(after, maxBinaryBytes))
	case after == "":
		w.writeWhole(rootPath, Removed, "", cutEnd(before, maxBinaryBytes))
	default:
		w.writePair(pair{path: rootPath, before: before, after: after, maxBytes: maxBinaryBytes})
	}
}

// compareText compares two texts line by line. If the texts are the values of a field, path is the
// path of that field, and all changes are shown under it. If they are the whole values of a key,
// path is empty. The path of each change is then derived from the indentation, as in YAML.
func (w *writer) compareText(before, after, path string) {
	a, b := splitLines(before), splitLines(after)
	outlineA, outlineB := outline{lines: a}, outline{lines: b}

	// locate returns the path under which a changed line is shown.
	locate := func(o *outline, line int) string {
		switch {
		case path != "":
			return path
		case before == "" || after == "":
			// One text is empty, so the other is shown from its first line on. Its indentation
			// already shows where each line belongs.
			return rootPath
		case w.isFull(): // the line is only counted, and needs no path
			return rootPath
		}
		return o.findPath(line)
	}

	// align reports only the lines that differ. i is an index of a, and j of b.
	w.align(a, b, func(i, j int) {
		switch {
		case j < 0: // only a has the line
			w.writeWhole(locate(&outlineA, i), Removed, "", trimLineEnd(a[i]))
		case i < 0: // only b has the line
			w.writeWhole(locate(&outlineB, j), Added, "", trimLineEnd(b[j]))
		default: // b[j] has replaced a[i]
			p := pair{path: locate(&outlineB, j), before: a[i], after: b[j], maxBytes: maxLineBytes}
			// Line ends are shown only if they differ.
			textA, textB := trimLineEnd(a[i]), trimLineEnd(b[j])
			endA, endB := a[i][len(textA):], b[j][len(textB):]
			if endA == endB {
				p.before, p.after = textA, textB
			}
			w.writePair(p)
		}
	})
}

// splitLines returns the lines of a text with their ends.
func splitLines(text string) []string {
	lines := strings.SplitAfter(text, "\n")
	if last := len(lines) - 1; lines[last] == "" {
		return lines[:last]
	}
	return lines
}

// trimLineEnd returns a line without its LF or CR LF.
func trimLineEnd(line string) string {
	if text, hasEnd := strings.CutSuffix(line, "\n"); hasEnd {
		return strings.TrimSuffix(text, "\r")
	}
	return line
}
