package diff

import (
	"bytes"
	"cmp"
	"encoding/json"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

const (
	// maxDepth and maxItems bound the objects and lists that are taken apart: their nesting, and
	// the number of fields and items in both values. Further ones are compared as text.
	maxDepth, maxItems = 32, 400_000
	// maxName is how many bytes of a name a path has.
	maxName = 100
	// shortValue is the size up to which an added or removed object or list is shown in one line.
	shortValue = 80

	rootPath          = "."
	managedFieldsPath = ".metadata.managedFields"
)

// joinField returns the path of a field of the object at a path.
func joinField(path, name string) string {
	if name = quoteName(name); name[0] == '"' {
		return path + "[" + name + "]"
	}
	return strings.TrimSuffix(path, rootPath) + "." + name
}

// joinItem returns the path of an item of the list at a path. label is its name or its index.
func joinItem(path, label string) string { return path + "[" + quoteName(label) + "]" }

// quoteName returns a name for a path, in quotes unless it is a simple word.
func quoteName(name string) string {
	name = cutEnd(name, maxName)
	if name == "" || strings.ContainsFunc(name, func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && r != '_' && r != '-'
	}) {
		return strconv.Quote(name)
	}
	return name
}

// decode returns an object of Kubernetes, or an object or a list in JSON, as JSON without spaces.
// It returns "" for other values.
func decode(value []byte) (document string, isKubernetes bool) {
	value = bytes.TrimPrefix(value, []byte("\ufeff"))
	if decoded, err := kubernetes.Decode(value); err == nil {
		value, isKubernetes = decoded, true
	}
	var compact bytes.Buffer
	if !utf8.Valid(value) || json.Compact(&compact, value) != nil || !isContainer(compact.String()) {
		return "", false
	}
	return compact.String(), isKubernetes
}

// compareDocuments compares two values field by field. It writes nothing if one of them is neither
// empty nor has fields.
func (w *writer) compareDocuments(before, after []byte) {
	a, isObjectA := decode(before)
	b, isObjectB := decode(after)
	if a == "" && len(before) > 0 || b == "" && len(after) > 0 {
		return
	}

	c := fieldComparison{writer: w, itemsLeft: maxItems, omitsManaged: isObjectA || isObjectB}
	if c.compare(field{}, a, b); len(w.Lines) == 0 && c.omitsManaged {
		c.omitsManaged = false
		c.compare(field{}, a, b)
	}
}

// fieldComparison compares two documents. All its values are valid JSON without spaces, or "" for a
// field that does not exist.
type fieldComparison struct {
	*writer
	itemsLeft int // how many more fields and items may be taken apart

	// omitsManaged hides changes of .metadata.managedFields, the bookkeeping of Kubernetes. It is
	// set for objects of Kubernetes. If nothing else differs, they are compared again without it.
	omitsManaged bool
}

// field is the position of a value in a document. The zero value is the document itself.
type field struct {
	parent string // the path of the object or list that has the value
	name   string // the name of a field, or the label of an item
	isItem bool
	depth  int
}

func (f field) path() string {
	switch {
	case f.depth == 0:
		return rootPath
	case f.isItem:
		return joinItem(f.parent, f.name)
	}
	return joinField(f.parent, f.name)
}

// locate returns the path above the line of a value, and the text with which the line begins.
func (f field) locate() (path, label string) {
	switch {
	case f.depth == 0:
		return rootPath, ""
	case f.isItem:
		return f.parent, joinItem("", f.name) + ": "
	}
	return f.parent, quoteName(f.name) + ": "
}

// compare writes the difference between two values of a field. "" means that the field is missing.
func (c *fieldComparison) compare(f field, a, b string) {
	if a == b {
		return
	}
	// managedFieldsPath has depth 2. Testing the depth first avoids building the path of most
	// other fields.
	if c.omitsManaged && f.depth == 2 && f.path() == managedFieldsPath {
		return
	}
	// Objects, lists and texts with several lines are compared in parts. All other values are
	// written whole, below.
	if c.compareContainers(f, a, b) || c.compareTexts(f, a, b) {
		return
	}

	path, label := f.locate()
	switch {
	case b == "":
		c.writeWhole(path, Removed, label, a)
	case a == "":
		c.writeWhole(path, Added, label, b)
	default:
		c.writePair(pair{path: path, label: label, before: a, after: b, maxBytes: maxLineBytes})
	}
}

// compareContainers compares two objects field by field, or two lists item by item. One of the two
// may be missing (""). If the values have to be compared as a whole, it writes nothing and returns
// false. The first byte of a value tells its type, because the JSON has no spaces.
func (c *fieldComparison) compareContainers(f field, a, b string) bool {
	isOneMissing := a == "" || b == ""
	present := cmp.Or(a, b) // the first value that exists
	switch {
	case !isContainer(present) || f.depth >= maxDepth:
		return false
	case !isOneMissing && a[0] != b[0]: // the values are not both objects or both lists
		return false
	case isOneMissing && f.depth > 0 && len(present) <= shortValue:
		// A short value that was added or removed is shown in one line. The document itself, at
		// depth 0, is taken apart even if it is short.
		return false
	}

	// The whole comparison may split off only maxItems fields and items, which bounds its work.
	itemsA, fits := splitItems(a, c.itemsLeft)
	if !fits {
		return false
	}
	itemsB, fits := splitItems(b, c.itemsLeft-len(itemsA))
	if !fits {
		return false
	}
	c.itemsLeft -= len(itemsA) + len(itemsB)

	// inner describes a child of f, but has no name yet. Objects are compared by the names of their
	// fields. Lists are compared by the names of their items, if nameItems finds such names.
	inner := field{parent: f.path(), isItem: present[0] == '[', depth: f.depth + 1}
	if !inner.isItem {
		c.compareNamed(inner, splitFields(itemsA), splitFields(itemsB))
	} else if namedA, namedB, ok := nameItems(itemsA, itemsB); ok {
		c.compareNamed(inner, namedA, namedB)
	} else {
		c.compareLists(inner, itemsA, itemsB)
	}
	return true
}

// named is a field of an object, or an item of a list that has a name.
type named struct{ name, value string }

// compareNamed compares the values that have the same name. If a name occurs several times, its
// values are compared in their order. f is the position of the values, except for their name.
func (c *fieldComparison) compareNamed(f field, a, b []named) {
	// unmatched has for each name the positions in b that have no partner in a yet.
	unmatched := make(map[string][]int, len(b))
	for j, item := range b {
		unmatched[item.name] = append(unmatched[item.name], j)
	}

	isMatched := make([]bool, len(b))
	for _, item := range a {
		other := "" // stays empty if b lacks the name
		if queue := unmatched[item.name]; len(queue) > 0 {
			other, unmatched[item.name] = b[queue[0]].value, queue[1:]
			isMatched[queue[0]] = true
		}
		f.name = item.name
		c.compare(f, item.value, other)
	}

	for j, item := range b {
		if !isMatched[j] {
			f.name = item.name
			c.compare(f, "", item.value)
		}
	}
}

// compareLists compares two lists by the positions of their items.
func (c *fieldComparison) compareLists(f field, a, b []string) {
	c.align(a, b, func(i, j int) {
		var before, after string
		if i >= 0 {
			before, f.name = a[i], strconv.Itoa(i)
		}
		if j >= 0 {
			after, f.name = b[j], strconv.Itoa(j)
		}
		c.compare(f, before, after)
	})
}

// compareTexts compares two strings line by line, such as the files in a ConfigMap. One of them may
// be missing. It returns false for other values, and if neither has several lines.
func (c *fieldComparison) compareTexts(f field, a, b string) bool {
	x, isTextA := unquote(a)
	y, isTextB := unquote(b)
	if !isTextA && a != "" || !isTextB && b != "" || x == y || !strings.Contains(x+y, "\n") {
		return false
	}
	c.compareText(x, y, f.path())
	return true
}

// nameItems returns the items of two lists with their names, so that the lists can be compared by
// name, like the containers of a Pod. ok is false if:
//   - an item is not an object, has no field "name" or an empty one, or exceeds maxNamedFields
//   - b repeats a name, or a repeats a name that b has too
//   - the shared names come in another order, which a comparison by name would not show
func nameItems(a, b []string) (namedA, namedB []named, ok bool) {
	if namedA, ok = findNames(a); !ok {
		return nil, nil, false
	}
	if namedB, ok = findNames(b); !ok {
		return nil, nil, false
	}

	positionsInB := make(map[string]int, len(namedB))
	for j, item := range namedB {
		positionsInB[item.name] = j
	}
	if len(positionsInB) < len(namedB) { // b repeats a name
		return nil, nil, false
	}

	// Going through a, the positions of the shared names in b must rise. A lower position means
	// another order, and an equal one means that a repeats the name.
	previous := -1
	for _, item := range namedA {
		if j, isShared := positionsInB[item.name]; isShared {
			if j <= previous {
				return nil, nil, false
			}
			previous = j
		}
	}
	return namedA, namedB, true
}

// maxNamedFields bounds the size of the objects in which findNames looks for a name.
const maxNamedFields = 100

// findNames pairs each item of a list with the value of its field "name". ok is false unless each
// item is an object with a name that is not empty, and with at most maxNamedFields fields.
func findNames(items []string) (all []named, ok bool) {
	for _, item := range items {
		if item[0] != '{' {
			return nil, false
		}
		fields, _ := splitItems(item, maxNamedFields) // nil for a larger object, whose name is not used
		name := ""
		for _, f := range fields {
			if value, isName := strings.CutPrefix(f, `"name":`); isName {
				name, _ = unquote(value)
			}
		}
		if name == "" {
			return nil, false
		}
		all = append(all, named{name, item})
	}
	return all, true
}

func isContainer(value string) bool { return value != "" && (value[0] == '{' || value[0] == '[') }

// unquote returns the text of a string, and false for other values.
func unquote(value string) (text string, ok bool) {
	switch {
	case value == "" || value[0] != '"':
		return "", false
	case !strings.Contains(value, `\`):
		return value[1 : len(value)-1], true
	}
	err := json.Unmarshal([]byte(value), &text)
	return text, err == nil
}

// splitItems returns the items of a list, or the fields of an object in the form "name":value. It
// returns false if their number exceeds limit. container is valid JSON without spaces, or "" for a
// missing value, which has no items.
func splitItems(container string, limit int) (items []string, ok bool) {
	if len(container) <= len("{}") {
		return nil, true
	}
	// The loop begins after the opening bracket. An item ends at a comma outside of strings and
	// nested containers, or at the closing bracket, which is the last byte.
	start, depth := 1, 0
	for i := 1; i < len(container); i++ {
		switch c := container[i]; {
		case c == '"':
			i = findStringEnd(container, i)
		case c == '{' || c == '[':
			depth++
		case depth > 0 && (c == '}' || c == ']'):
			depth--
		case depth == 0 && (c == ',' || i == len(container)-1):
			if len(items) >= limit {
				return nil, false
			}
			items, start = append(items, container[start:i]), i+1
		}
	}
	return items, true
}

// splitFields separates the names of an object's fields from their values.
func splitFields(items []string) []named {
	fields := make([]named, len(items))
	for i, item := range items {
		colon := findStringEnd(item, 0) + 1
		fields[i].name, _ = unquote(item[:colon])
		fields[i].value = item[colon+1:]
	}
	return fields
}

// findStringEnd returns the index of the quote that ends the string that begins at start.
func findStringEnd(text string, start int) int {
	i := start + 1
	for ; text[i] != '"'; i++ {
		if text[i] == '\\' {
			i++
		}
	}
	return i
}
