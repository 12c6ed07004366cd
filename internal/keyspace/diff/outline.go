package diff

import (
	"strconv"
	"strings"
)

// outline finds the paths of lines in YAML by their indents. It needs no valid YAML, because the
// value may be a template or have a mistake. In other text, all lines have the path of the root.
type outline struct {
	lines []string
	next  int     // the first line that has not been read
	open  []level // the fields and items that contain the last line, and the one that it begins
}

// level is a field without a value on its line, or an item of a list.
type level struct {
	indent, line int
	name         string // of the field, or the value of the item's field "name"
	isItem       bool
	index        int  // of an item
	isBlock      bool // the lines of the field are a text, whose indents mean nothing
}

// findPath returns the path of the field or item that contains a line. The lines of successive
// calls must not decrease.
func (o *outline) findPath(line int) string {
	for ; o.next <= line; o.next++ {
		o.read(o.next)
	}

	path := rootPath
	for _, l := range o.open {
		switch {
		case l.line == line:
		case !l.isItem:
			path = joinField(path, l.name)
		case l.name != "":
			path = joinItem(path, l.name)
		default:
			path = joinItem(path, strconv.Itoa(l.index))
		}
	}
	return path
}

// read closes the levels that end before a line, and opens those that it begins.
func (o *outline) read(line int) {
	indent, text := splitIndent(o.lines[line])
	if text == "" || text[0] == '#' {
		return
	}
	if last := len(o.open) - 1; last >= 0 && o.open[last].isBlock && indent > o.open[last].indent {
		return
	}

	// The items of a list may have the same indent as their field.
	isItem, index := isListItem(text), 0
	for last := len(o.open) - 1; last >= 0; last-- {
		l := o.open[last]
		if l.indent < indent || l.indent == indent && isItem && !l.isItem {
			break
		}
		if l.isItem && l.indent == indent {
			index = l.index + 1
		}
		o.open = o.open[:last]
	}
	if len(o.open) >= maxDepth {
		return
	}

	if isItem && len(o.open) > 0 { // without a field above it, the dash may be one of prose
		inner, rest := splitIndent(text[1:])
		o.open = append(o.open, level{indent: indent, line: line, isItem: true, index: index, name: o.findName(line)})
		indent, text = indent+1+inner, rest
	}
	name, value, isField := strings.Cut(text+" ", ": ")
	value, _, _ = strings.Cut(value, "#")
	value = strings.TrimSpace(value)
	isBlock := value != "" && strings.Trim(value, "|>+-") == "" && value != "-"
	if isField && (value == "" || isBlock) && !strings.Contains(name, " ") {
		o.open = append(o.open, level{indent: indent, line: line, name: strings.Trim(name, `"'`), isBlock: isBlock})
	}
}

// nameDistance is how many lines of an item are searched for its name.
const nameDistance = 50

// findName returns the field "name" of the item that begins at a line, "" if it has none.
func (o *outline) findName(line int) string {
	dash, text := splitIndent(o.lines[line])
	inner, text := splitIndent(text[1:])
	fields := dash + 1 + inner // the indent of the item's own fields
	indent := fields
	for next := line + 1; ; next++ {
		if name, isName := strings.CutPrefix(text, "name: "); isName && indent == fields {
			return strings.Trim(name, `"' `)
		}
		if next == len(o.lines) || next > line+nameDistance {
			return ""
		}
		if indent, text = splitIndent(o.lines[next]); text != "" && indent <= dash {
			return ""
		}
	}
}

func isListItem(text string) bool { return text == "-" || strings.HasPrefix(text, "- ") }

// splitIndent returns the number of spaces with which a line begins, and its text.
func splitIndent(line string) (indent int, text string) {
	text = strings.TrimLeft(line, " ")
	return len(line) - len(text), strings.TrimRight(text, " \r\n")
}
