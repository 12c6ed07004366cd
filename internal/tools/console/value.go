package console

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/diff"
)

// storedValue is the value of a key, with its labels.
type storedValue struct {
	bytes []byte
	// Object has the kind and name of an object of Kubernetes, and Encryption the provider and key
	// with which Kubernetes has encrypted the value. They are empty for other values.
	Object, Encryption string
	// IsSecret says that pages contain the value only after the user has asked for it.
	IsSecret bool
}

// Size returns the size of the value in bytes.
func (v storedValue) Size() int { return len(v.bytes) }

// inspect classifies a value.
func (r *reader) inspect(key string, value []byte) storedValue {
	kind, label := r.cluster.IdentifyObject(value)
	return storedValue{
		bytes:      value,
		Object:     label,
		Encryption: kubernetes.FindEncryption(value),
		IsSecret:   kind == "Secret" || kubernetes.IsSecretKey(key),
	}
}

// isOfKubernetes reports whether the API server of Kubernetes has written the value.
func (v storedValue) isOfKubernetes() bool { return v.Object != "" || v.Encryption != "" }

// Exact returns the value in base64, for the button that copies it. The page's text may be
// formatted, and HTML changes line ends. It returns "" for a value that is no text, or is large.
func (v storedValue) Exact() string {
	if len(v.bytes) > maxEdit || !display.IsText(v.bytes) {
		return ""
	}
	return base64.StdEncoding.EncodeToString(v.bytes)
}

// isHidden reports whether a page must not contain a value.
func (r *reader) isHidden(v storedValue) bool { return v.IsSecret && !r.isRevealed }

// maxEdit is the size of the largest value that can be changed, in bytes.
const maxEdit = 256 << 10

// checkEditable returns an error if the console must not edit the value. It refuses objects of
// Kubernetes, which only its API server may write, values above maxEdit bytes, and values that a
// browser's form would damage.
func (v storedValue) checkEditable() error {
	const status = http.StatusUnprocessableEntity
	switch {
	case v.isOfKubernetes():
		return requestError{status, errors.New("the console does not change Kubernetes objects; use kubectl")}
	case len(v.bytes) > maxEdit:
		return requestError{status, errors.New("the console changes no value above 256 KiB")}
	case !display.IsText(v.bytes):
		return requestError{status, errors.New("the console does not change this value, because it is no plain text")}
	case hasMixedLineEnds(v.bytes):
		return requestError{
			status,
			errors.New(
				"the console does not change this value, because it has a carriage return, but not all its lines end in CR LF"),
		}
	}
	return nil
}

// crlf is the line end of Windows. Browsers send all line ends of a form like this.
const crlf = "\r\n"

// hasMixedLineEnds reports whether the line ends of a text are neither all LF nor all CR LF.
func hasMixedLineEnds(text []byte) bool {
	cr := bytes.Count(text, []byte("\r"))
	return cr > 0 && (cr != bytes.Count(text, []byte(crlf)) || cr != bytes.Count(text, []byte("\n")))
}

// The views of a value.
const (
	viewObject = "object"
	viewYAML   = "yaml"
	viewJSON   = "json"
	viewText   = "text"
	viewHex    = "hex"
)

// viewNames has the text of the link to each view.
var viewNames = map[string]string{
	viewObject: "Object",
	viewYAML:   "YAML",
	viewJSON:   "JSON",
	viewText:   "Text",
	viewHex:    "Hex",
}

const (
	// maxText and maxHex are how many bytes of a value a page shows.
	maxText, maxHex = 2 << 20, 64 << 10
	indent          = "  "
)

// isJSON reports whether a value is an object or a list in JSON.
func isJSON(value []byte) bool {
	value = bytes.TrimLeft(value, " \t\r\n")
	return len(value) > 0 && (value[0] == '{' || value[0] == '[') && utf8.Valid(value) && json.Valid(value)
}

// listViews returns the views that a value has, the best one first.
func (v storedValue) listViews() []string {
	switch {
	case v.Object != "":
		return []string{viewObject, viewYAML, viewJSON, viewText, viewHex}
	case isJSON(v.bytes):
		return []string{viewJSON, viewYAML, viewText, viewHex}
	case display.IsText(v.bytes):
		return []string{viewText, viewHex}
	}
	return []string{viewHex, viewText}
}

// shownValue is a value as a page shows it.
type shownValue struct {
	View, Text string
	Notes      []string // about the parts that the text omits or replaces
}

// show formats a value for display in a view, such as YAML, JSON or hex. If the view is not offered
// for this value, show uses the first one that is. Plain text and hex dumps are cut if they are too
// long. The notes of the result tell the user what was left out or replaced.
func (r *reader) show(v storedValue, view string) shownValue {
	if views := v.listViews(); !slices.Contains(views, view) {
		view = views[0]
	}
	shown := shownValue{View: view}

	if isStructured := view == viewObject || view == viewYAML || view == viewJSON; isStructured {
		if shown.Text = r.formatStructure(v, view); shown.Text != "" {
			if view == viewObject {
				shown.Notes = append(shown.Notes,
					r.say("As in kubectl, managedFields are left out. YAML and JSON have all fields."))
			}
			return shown
		}
		// The value is shown as plain text instead.
		shown.Notes = append(shown.Notes, r.say("The value is damaged, or too large to be formatted."))
	}

	maxBytes := maxText
	if view == viewHex {
		maxBytes = maxHex
		shown.Text = hex.Dump(v.bytes[:min(len(v.bytes), maxBytes)])
	} else {
		shown.Text = replaceHidden(v.bytes[:min(len(v.bytes), maxBytes)])
		if !display.IsText(v.bytes) {
			shown.Notes = append(shown.Notes, r.say("Characters that cannot be shown are replaced by \uFFFD."))
		}
	}
	if len(v.bytes) > maxBytes {
		shown.Notes = append(shown.Notes, r.say("These are the first %d of %d bytes.", maxBytes, len(v.bytes)))
	}
	return shown
}

// formatStructure returns a Kubernetes object or a JSON value as indented text. The text is YAML
// for viewYAML, YAML without metadata.managedFields for viewObject, and otherwise JSON. It returns
// "" if the value is damaged, or the text too long.
func (r *reader) formatStructure(v storedValue, view string) string {
	value := v.bytes
	if v.Object != "" { // a Kubernetes object, which is converted to JSON first
		var err error
		if value, err = r.cluster.DecodeObject(value); err != nil {
			return ""
		}
	}
	switch view {
	case viewObject:
		return formatYAML(value, "metadata", "managedFields")
	case viewYAML:
		return formatYAML(value)
	}
	return indentJSON(value)
}

// splitFields returns a value with a line for each field, so that a search finds a field as pages
// show it. Values without fields stay as they are.
func (r *reader) splitFields(v storedValue) []byte {
	if view := v.listViews()[0]; view == viewObject || view == viewJSON {
		if text := r.formatStructure(v, view); text != "" {
			return []byte(text)
		}
	}
	return v.bytes
}

// maxChanges is how many lines of a difference a page shows for each of several values.
const maxChanges = 200

// compareValues returns the difference between two values. The caller must not show it if one of
// them is hidden.
func compareValues(before, after []byte) diff.Difference {
	return diff.Compare(before, after, maxChanges)
}

// previewBytes is how many bytes of a value a row of a list shows.
const previewBytes = 100

// preview is a value in a row of a list.
type preview struct {
	storedValue
	Before, Match, After string // a part of the value in one line. It is empty for secrets
	Show                 string // the address of the whole value
}

// newPreview returns the preview of a key's value at a revision. Revision 0 means the current one.
// The caller sets the text (Before, Match and After).
func (r *reader) newPreview(key string, revision int64, v storedValue) preview {
	return preview{storedValue: v, Show: r.address("key", "key", key, "revision", formatNumber(revision))}
}

// previewStart returns the preview with the first previewBytes of a value, unless the value is
// secret, encrypted or an object of Kubernetes. The preview does not retain the value.
func (r *reader) previewStart(key string, revision int64, value []byte) preview {
	p := r.newPreview(key, revision, r.inspect(key, value))
	if !p.IsSecret && !p.isOfKubernetes() {
		p.After = flatten(value, 0, previewBytes) // there is no match to highlight
		if len(value) > previewBytes {
			p.After += "…"
		}
	}
	p.bytes = nil
	return p
}

var lineBreaks = strings.NewReplacer("\r", " ", "\n", " ")

// flatten returns a part of a text in one line. It leaves out a character that the part cuts.
func flatten(text []byte, from, to int) string {
	from, to = max(from, 0), min(to, len(text))
	for n := 1; n < utf8.UTFMax && from < to && !utf8.RuneStart(text[from]); n++ {
		from++
	}
	for n := 1; n < utf8.UTFMax && from < to && to < len(text) && !utf8.RuneStart(text[to]); n++ {
		to--
	}
	return lineBreaks.Replace(replaceHidden(text[from:to]))
}

// replaceHidden returns a text without characters that a browser would not show.
func replaceHidden(text []byte) string {
	return strings.Map(func(r rune) rune {
		if display.IsHidden(r) {
			return unicode.ReplacementChar
		}
		return r
	}, string(text))
}

// indentJSON returns a JSON value with line breaks. It returns "" if the value is no JSON, or if
// the estimated size of the result exceeds maxText: the indents of a small but deeply nested value
// may take gigabytes. Characters that cannot be shown are replaced.
func indentJSON(value []byte) string {
	// Estimate the size first: each bracket and comma outside a string adds a line with its indent.
	size, depth, inString := len(value), 0, false
	for i := 0; i < len(value) && size <= maxText; i++ {
		switch c := value[i]; {
		case inString && c == '\\':
			i++ // skip the escaped character, which may be a quote
		case c == '"':
			inString = !inString
		case inString:
		case c == '{' || c == '[':
			depth++
			size += 1 + depth*len(indent)
		case c == '}' || c == ']':
			depth--
			size += 1 + depth*len(indent)
		case c == ',':
			size += 1 + depth*len(indent)
		}
	}
	var b bytes.Buffer
	if size > maxText || json.Indent(&b, value, "", indent) != nil {
		return ""
	}
	return replaceHidden(b.Bytes())
}
