package console

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// formatYAML returns a JSON value as YAML. It omits the field at a path, if one is given. It
// returns "" if the value is no JSON, or if the text would exceed maxText.
//
// sigs.k8s.io/yaml would sort fields, round large numbers and fold long lines, so the page would
// differ from the stored value.
func formatYAML(value []byte, omitted ...string) string {
	if !json.Valid(value) { // this also bounds the nesting
		return ""
	}
	w := yamlWriter{tokens: json.NewDecoder(bytes.NewReader(value))}
	w.tokens.UseNumber()
	if w.writeValue(0, false, omitted) != nil || w.text.Len() > maxText {
		return ""
	}
	return w.text.String()
}

// yamlWriter converts the tokens of JSON to YAML.
type yamlWriter struct {
	tokens *json.Decoder
	text   strings.Builder
}

// writeValue reads the next JSON value and writes it as YAML, including its final line break. The
// value continues the current line. If afterKey is set, that line ends with "key:". Otherwise it
// ends with the "- " of a list item, or is empty for the outermost value.
//
// depth is the number of indents before the value's further lines. omitted is the path of a field
// to leave out, relative to this value. It is empty if all fields are written.
//
// After an error, w.text is incomplete and must be discarded.
func (w *yamlWriter) writeValue(depth int, afterKey bool, omitted []string) error {
	token, err := w.tokens.Token()
	if err != nil {
		return err
	}
	opening, isNested := token.(json.Delim)
	if isNested && w.tokens.More() { // a list or an object with at least one item
		isList := opening == '['
		return w.writeItems(isList, depth, afterKey, omitted)
	}
	if afterKey {
		w.text.WriteByte(' ')
	}
	switch token := token.(type) {
	case json.Delim: // an empty list or object
		closing, err := w.tokens.Token()
		fmt.Fprintf(&w.text, "%v%v\n", token, closing)
		return err
	case string:
		// A string with several lines needs an indent, even as the outermost value (depth 0).
		return w.writeString(token, max(depth, 1))
	case nil:
		w.text.WriteString("null\n")
	default:
		fmt.Fprintln(&w.text, token)
	}
	return nil
}

// writeItems writes the items of a list or the fields of an object, which must not be empty. The
// caller has read the opening bracket. depth, afterKey and omitted are as in writeValue.
func (w *yamlWriter) writeItems(isList bool, depth int, afterKey bool, omitted []string) error {
	if afterKey {
		w.text.WriteByte('\n')
		if isList { // as in kubectl, the dashes of a list have the same indent as its key
			depth--
		}
	}

	// beginsLine says that the item needs an indent. The first item needs one only after a key.
	// Otherwise it follows a dash on the same line, or begins the whole text.
	beginsLine := afterKey
	for w.tokens.More() {
		lead := "- "               // the text before the item's value; in an object it is "key:"
		var omittedInside []string // the rest of the omitted path, if it leads through this item
		if !isList {
			key, err := w.tokens.Token()
			if err != nil {
				return err
			}
			name, _ := key.(string) // keys are strings
			lead = quoteYAML(name) + ":"
			if len(omitted) > 0 && name == omitted[0] {
				omittedInside = omitted[1:]
				if len(omittedInside) == 0 { // this is the omitted field, so its value is skipped
					if err := w.tokens.Decode(new(json.RawMessage)); err != nil {
						return err
					}
					continue
				}
			}
		}
		if beginsLine {
			w.text.WriteString(strings.Repeat(indent, depth))
		}
		w.text.WriteString(lead)
		// Check the size before each descent, because the total size of the indents grows with the
		// square of the depth.
		if w.text.Len() > maxText {
			return bytes.ErrTooLarge
		}
		leadIsKey := !isList
		if err := w.writeValue(depth+1, leadIsKey, omittedInside); err != nil {
			return err
		}
		beginsLine = true
	}
	_, err := w.tokens.Token() // the closing bracket
	return err
}

// writeString writes a string. A text with several lines becomes a literal block ("|"), unless it
// has unprintable characters, begins or ends with blanks or empty lines, or has a line that ends in
// a space. All other strings become a scalar on one line.
//
// depth is the number of indents before each line of a block. If a block makes w.text longer than
// maxText, writeString stops and returns bytes.ErrTooLarge.
func (w *yamlWriter) writeString(s string, depth int) error {
	body, endsLine := strings.CutSuffix(s, "\n")
	isUnprintable := func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }
	fitsBlock := strings.Contains(body, "\n") &&
		strings.Trim(body, " \n") == body &&
		!strings.Contains(body, " \n") &&
		!strings.ContainsFunc(body, isUnprintable)
	if !fitsBlock {
		w.text.WriteString(quoteYAML(s) + "\n")
		return nil
	}
	w.text.WriteByte('|')
	if !endsLine {
		w.text.WriteByte('-') // "|-" is a block without a final line break
	}
	for line := range strings.SplitSeq(body, "\n") {
		w.text.WriteByte('\n')
		if line != "" {
			w.text.WriteString(strings.Repeat(indent, depth) + line)
		}
		if w.text.Len() > maxText {
			return bytes.ErrTooLarge
		}
	}
	w.text.WriteByte('\n')
	return nil
}

// quoteYAML returns a text as a scalar. It omits the quotes only if every version of YAML reads the
// text as a string.
func quoteYAML(s string) string {
	isPlain := strings.IndexFunc(s, func(r rune) bool { return unicode.IsLetter(r) || r == '/' }) == 0 &&
		!strings.ContainsFunc(s, func(r rune) bool {
			return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune(" -_./:@=+,()", r)
		}) &&
		!strings.Contains(s+" ", ": ") && !strings.HasSuffix(s, " ") &&
		!slices.ContainsFunc([]string{"y", "n", "yes", "no", "on", "off", "true", "false", "null"},
			func(word string) bool { return strings.EqualFold(word, s) })
	if isPlain {
		return s
	}
	return strconv.Quote(s) // YAML has all escape sequences of Go
}
