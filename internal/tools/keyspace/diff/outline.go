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

// findPath returns the path of the field or item that contains a line. It reads the text only
// forwards, so line must not be smaller than in the previous call.
func (o *outline) findPath(line int) string {
	for ; o.next <= line; o.next++ {
		o.read(o.next)
	}

	path := rootPath
	for _, l := range o.open {
		switch {
		case l.line == line: // a level that begins at the line does not contain it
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

// read updates o.open for a line: it closes the levels that end before the line, and opens those
// that the line begins. Empty lines, comments and lines in a block of text change nothing. A line
// that lies within maxDepth or more levels opens none, which limits the length of paths.
func (o *outline) read(line int) {
	indent, text := splitIndent(o.lines[line])
	if text == "" || text[0] == '#' {
		return
	}
	if last := len(o.open) - 1; last >= 0 && o.open[last].isBlock && indent > o.open[last].indent {
		return // the line is part of a block of text
	}

	isItem := isListItem(text)
	index := o.closeLevels(indent, isItem) // the position in its list, if the line is an item
	if len(o.open) >= maxDepth {
		return
	}

	// A dash begins an item only below a field. Elsewhere it may be a bullet in plain text.
	if isItem && len(o.open) > 0 {
		o.open = append(o.open, level{indent: indent, line: line, isItem: true, index: index, name: o.findName(line)})

		// A field may follow the dash. Its indent is the column in which its name begins.
		spaces, afterDash := splitIndent(text[len("-"):])
		o.openField(line, indent+len("-")+spaces, afterDash)
		return
	}
	o.openField(line, indent, text)
}

// closeLevels closes the levels that end before a new line, innermost first. indent is the line's
// indent, and isItem says that the line begins an item of a list. The result is the index that an
// item on this line has in its list: one more than that of a closed item with the same indent, or 0
// if there is no such item.
func (o *outline) closeLevels(indent int, isItem bool) (index int) {
	for last := len(o.open) - 1; last >= 0; last-- {
		l := o.open[last]
		// A level contains the line if the line is indented further. A field also contains items at
		// its own indent, because YAML does not require a list to be indented.
		isFieldOfItem := l.indent == indent && isItem && !l.isItem
		if l.indent < indent || isFieldOfItem {
			break
		}
		if l.isItem && l.indent == indent {
			index = l.index + 1
		}
		o.open = o.open[:last]
	}
	return index
}

// openField opens a level if the text of a line begins a field whose value is on the following
// lines, as "spec:" and "script: |" do.
func (o *outline) openField(line, indent int, text string) {
	name, value, isField := strings.Cut(text+" ", ": ") // the added space matches a colon at the end
	value, _, _ = strings.Cut(value, "#")
	value = strings.TrimSpace(value)

	// In YAML, a block of text begins with | or >, which + or - may follow.
	isBlock := value != "" && strings.Trim(value, "|>+-") == "" && value != "-"
	valueFollows := value == "" || isBlock
	if isField && valueFollows && !strings.Contains(name, " ") {
		o.open = append(o.open, level{indent: indent, line: line, name: strings.Trim(name, `"'`), isBlock: isBlock})
	}
}

// nameDistance is how many lines of an item are searched for its name.
const nameDistance = 50

// findName returns the value of the field "name" of the list item that begins at a line. It returns
// "" if that field is neither on this line nor on the next nameDistance lines of the item.
func (o *outline) findName(line int) string {
	// The first field of the item follows the dash.
	dashIndent, item := splitIndent(o.lines[line])
	spaces, firstField := splitIndent(item[1:])
	if name, isName := parseNameField(firstField); isName {
		return name
	}

	// Its other fields begin in the same column. Lines with a larger indent are nested in them.
	fieldIndent := dashIndent + 1 + spaces
	following := o.lines[line+1:]
	for _, next := range following[:min(len(following), nameDistance)] {
		indent, text := splitIndent(next)
		if text != "" && indent <= dashIndent { // the item has ended
			break
		}
		if name, isName := parseNameField(text); isName && indent == fieldIndent {
			return name
		}
	}
	return ""
}

// parseNameField returns the value without its quotes if a text has the form "name: value".
func parseNameField(text string) (name string, isName bool) {
	value, isName := strings.CutPrefix(text, "name: ")
	if !isName {
		return "", false
	}
	return strings.Trim(value, `"' `), true
}

func isListItem(text string) bool { return text == "-" || strings.HasPrefix(text, "- ") }

// splitIndent returns the number of spaces with which a line begins, and its text.
func splitIndent(line string) (indent int, text string) {
	text = strings.TrimLeft(line, " ")
	return len(line) - len(text), strings.TrimRight(text, " \r\n")
}
