package config

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.uber.org/zap"
	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// maxFileBytes is about thirty times the size of the example file, which explains every setting.
const maxFileBytes = 1 << 20

// ReadFile reads the configuration file at a path.
func ReadFile(path string) (File, error) {
	text, err := input.ReadShortText(path, maxFileBytes)
	return File{Path: path, Text: text}, err
}

// readFile sets the fields of c from the YAML or JSON in c.File. It returns the names of the
// options that the file sets. Like etcd, it ignores unknown keys, because etcd's sample file
// contains some; CheckProtections refuses those that matter.
//
// It adds notices for unknown keys, for lines that YAML does not read, and for values that may be
// read differently than the operator means them.
//
// After an error, c may be partly set, and the returned names may be incomplete.
func (c *Config) readFile(notices *Notices) (map[string]bool, error) {
	path := c.File.Path
	keys, err := flattenSettings([]byte(c.File.Text))
	if err != nil {
		return nil, fmt.Errorf("configuration file %s: %w", path, err)
	}

	given := map[string]bool{}
	options := allOptions(c)
	outline, err := readOutline(c.File.Text)
	if err != nil {
		notices.warn("cannot look for duplicate keys in the configuration file", zap.Error(err))
	}
	c.noteUnknown(keys, options, outline.templates, notices)
	c.duplicateKeys = outline.duplicates
	for _, d := range c.duplicateKeys {
		notices.warn("a key in the configuration file is given twice; only the second has an effect",
			zap.String("key", d.key), zap.Ints("lines", []int{d.firstLine, d.secondLine}))
	}
	if line := c.File.unreadLine(); line > 0 {
		notices.warn(
			"the configuration file is not read to its end, and the rest has no effect; begin all settings in the same column, and have no --- between them",
			zap.String("path", path), zap.Int("first-unread-line", line))
		c.recordUnread(line)
	}

	for _, o := range options {
		raw, found := keys[o.key]
		isFlagOnly := o.key == ""
		if isFlagOnly || !found || string(raw) == "null" {
			continue
		}

		if isFormer(o.Value) { // these options follow their replacements
			if setFormer(o, func(o *option) error { return o.setFromFile(raw) }, given, notices) {
				c.File.noteUnquoted(o, raw, notices)
				noteSeconds(o, raw, notices)
			}
			continue
		}

		given[o.Name] = true
		c.File.noteUnquoted(o, raw, notices)
		if err := o.setFromFile(raw); err != nil {
			if _, ok := errors.AsType[*FileURLError](err); ok {
				return given, err // its text already names the key
			}
			return given, fmt.Errorf("configuration file %s: %s: %w", path, o.key, err)
		}
		noteSeconds(o, raw, notices)
	}

	// An option of an older etcd also counts as the option that has replaced it.
	if err := replaceFormer(given); err != nil {
		return given, fmt.Errorf("configuration file %s: %w", path, err)
	}

	// In a file, a validity of 0 selects the default of one year.
	c.SelfSignedCertValidity = cmp.Or(c.SelfSignedCertValidity, 1)

	// Discovery and --join find the other members, and cannot be combined with InitialCluster.
	// Clear its default value, so that it is not taken for a conflicting setting.
	d := &c.Discovery
	findsMembers := d.SRVDomain != "" || len(d.Endpoints) > 0 || len(c.Join) > 0
	if findsMembers && c.InitialCluster == Default().InitialCluster {
		c.InitialCluster = ""
	}
	return given, nil
}

// unreadLine returns the number of the first line that the YAML parser does not read, 0 if it reads
// the whole file. The parser reads only the first document. A document ends at a line that begins
// further left than the first setting, or at "---".
func (f File) unreadLine() int {
	firstIndent := -1      // the indentation of the first setting, or -1 before that setting
	documentEnded := false // a separator has followed the first setting
	number := 0
	for line := range strings.Lines(f.Text) {
		number++
		content := strings.TrimSpace(line)
		if content == "" || content[0] == '#' {
			continue
		}
		indent := strings.Index(line, content)
		isSeparator := strings.HasPrefix(content, "---")

		if firstIndent < 0 {
			if content[0] == '{' {
				return 0 // the file is JSON, in which indentation has no meaning
			}
			// A directive such as %YAML, or a separator, may precede the first setting.
			if content[0] != '%' && !isSeparator {
				firstIndent = indent
			}
			continue
		}

		if documentEnded || indent < firstIndent {
			return number
		}
		documentEnded = indent == 0 && isSeparator
	}
	return 0
}

// noteUnknown adds a notice for each key that belongs to no option. It skips keys without a value,
// which YAML reads as null. It records the settings that were probably meant in c.misplacedKeys,
// and the keys in c.unknownKeys, except for templates and etcd's former keys.
func (c *Config) noteUnknown(keys map[string]json.RawMessage, options []*option, templates []string, notices *Notices) {
	known := listKeys(options)
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		if slices.Contains(known, key) || string(keys[key]) == "null" {
			continue
		}

		slip, fields := "the key "+key+" is unknown", []zap.Field{zap.String("key", key)}
		if meant := c.recordMisplaced("the key ", key, keys[key]); meant != "" {
			slip, fields = slip+" (did you mean "+meant+"?)", append(fields, zap.String("did-you-mean", meant))
		}
		switch {
		case slices.Contains(templates, key):
		case isFormerKey(key):
			notices.warn("the key is of an older version of etcd and has no effect; leave it out", fields...)
		default:
			notices.warn("unknown key in the configuration file; it has no effect", fields...)
			c.unknownKeys = append(c.unknownKeys, slip)
		}
	}
}

// noteSeconds adds a notice if a duration in the file is an integer without a unit. Dolmen reads a
// small number as seconds, but etcd reads it as nanoseconds.
func noteSeconds(o *option, raw json.RawMessage, notices *Notices) {
	value := o.Value
	if former, ok := value.(formerValue); ok {
		value = former.by
	}
	_, isDuration := value.(durationValue)
	if keep, ok := value.(keepValue); ok {
		isDuration = keep.p.KeepWithoutUnit == ""
	}
	n, err := strconv.ParseInt(string(raw), 10, 64)
	if isDuration && err == nil && n != 0 && -minNanoseconds < n && n < minNanoseconds {
		notices.warn(
			"a number without a unit in the configuration file is read as seconds, where etcd reads nanoseconds; give it a unit",
			zap.String("key", o.key), zap.Stringer("value", value))
	}
}

// isSection reports whether the value of a key is a section with further keys.
func isSection(key string) bool {
	switch key {
	case "client-transport-security", "peer-transport-security", "socket-options",
		"discovery-config", "discovery-config.client", "discovery-config.client.secure", "discovery-config.client.auth":
		return true
	}
	return false
}

// flattenSettings returns the settings in a configuration file by their path. A path contains the
// names of the sections, as in "discovery-config.client.secure".
func flattenSettings(content []byte) (map[string]json.RawMessage, error) {
	asJSON, err := yaml.YAMLToJSON(content)
	if err != nil && strings.Contains(err.Error(), "yaml: line ") {
		return nil, fmt.Errorf(
			"%w; look there for a line that begins with a space or a tab too much or too little, or for a missing quote", err)
	}
	if err != nil {
		return nil, err
	}
	flat := map[string]json.RawMessage{}
	return flat, flattenInto(flat, "", asJSON)
}

// flattenInto adds the settings of the section raw to flat. prefix is the path of the section with
// a dot at its end, or empty for the whole file. The paths in flat are in lower case.
func flattenInto(flat map[string]json.RawMessage, prefix string, raw json.RawMessage) error {
	if string(bytes.TrimSpace(raw)) == "null" {
		return nil // the section or the file is empty
	}

	var keys map[string]json.RawMessage
	if err := json.Unmarshal(raw, &keys); err != nil {
		if prefix == "" {
			return errors.New("want one setting a line, 'name: value'")
		}
		return fmt.Errorf("invalid %s", strings.TrimSuffix(prefix, "."))
	}

	for key, value := range keys {
		path := prefix + strings.ToLower(key)
		if !isSection(path) {
			flat[path] = value
			continue
		}
		if err := flattenInto(flat, path+".", value); err != nil {
			return err
		}
	}
	return nil
}

// setFromFile sets the option to its value in the configuration file. An invalid URL causes a
// *FileURLError.
func (o *option) setFromFile(raw json.RawMessage) error {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	var decoded any
	if err := decoder.Decode(&decoded); err != nil {
		return err
	}

	text, err := o.form.formatValue(decoded)
	if err != nil {
		return fmt.Errorf("%w, not %s", err, hidePassword(o.Name, string(raw)))
	}

	if text == "" && o.form.emptyIsUnset() {
		return nil
	}
	if o.Name == "initial-cluster-state" && text == "" {
		text = ClusterNew // an empty value selects the default, but Set accepts only the two states
	}
	if o.Name == "v2-deprecation" {
		return nil // the setting has no effect, and etcd accepts any text for it in a file
	}

	if err := o.Value.Set(text); err != nil {
		if o.form == formURLs {
			return &FileURLError{Key: o.key, Err: err}
		}
		return fmt.Errorf("invalid value %q: %w", hidePassword(o.Name, text), err)
	}
	return nil
}

// formatValue converts a value of the configuration file to the text that the flag would have. So
// the file accepts the same values as the flag.
func (f form) formatValue(decoded any) (string, error) {
	switch v := decoded.(type) {
	case []any:
		if f.isList() {
			return joinWords(v)
		}
	case map[string]any:
		if f == formWords { // such as the members of initial-cluster, or feature gates
			return joinPairs(v)
		}
	default:
		if text, ok := formatScalar(decoded); ok {
			return text, nil
		}
	}

	// The value does not have a shape that this form accepts.
	if f.isList() {
		return "", errList
	}
	return "", errors.New("want one value")
}

// emptyIsUnset reports whether an option of this form keeps its default if the value in the file is
// empty. "initial-cluster" (formWords) does not. Its default is a cluster of only this member. So
// each member whose file was made with an empty variable would found its own cluster.
func (f form) emptyIsUnset() bool {
	return f == formList || f == formURLs || f == formDuration || f == formBytes
}

func (f form) isList() bool { return f == formList || f == formWords || f == formURLs }

var errList = errors.New("want a list of words without commas")

// formatScalar returns a single value as text. The value may be a number although the option is a
// name, because YAML reads the name 12 as a number. formatScalar returns false for lists, sections
// and null.
func formatScalar(decoded any) (string, bool) {
	switch v := decoded.(type) {
	case string:
		return v, true
	case json.Number:
		return v.String(), true
	case bool:
		return strconv.FormatBool(v), true
	}
	return "", false
}

// joinWords converts a list to the form "word,word".
func joinWords(list []any) (string, error) {
	words := make([]string, 0, len(list))
	for _, v := range list {
		word, ok := formatScalar(v)
		if !ok || strings.Contains(word, ",") {
			return "", errList
		}
		words = append(words, word)
	}
	return strings.Join(words, ","), nil
}

// joinPairs converts a map of members or feature gates to the form "name=value,name=value".
func joinPairs(pairs map[string]any) (string, error) {
	words := make([]any, 0, len(pairs))
	for _, name := range slices.Sorted(maps.Keys(pairs)) {
		value, ok := formatScalar(pairs[name])
		if !ok {
			return "", errList
		}
		words = append(words, name+"="+value)
	}
	return joinWords(words)
}

// noteUnquoted adds a notice if the option o takes text, but YAML has read an unquoted value as a
// number or a boolean. That can change the text: 0123 becomes 83, and yes becomes true. A single
// value gets a notice only if its text has changed. In a list, each number and each boolean gets
// one. raw is the option's value as YAML has read it.
//
// etcd refuses such a file. Dolmen only warns and uses the changed text, as all its released
// versions do. With the original text, an upgraded member could get another cluster token, and the
// ID of a cluster depends on its token.
func (f File) noteUnquoted(o *option, raw json.RawMessage, notices *Notices) {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	var value any
	if err := decoder.Decode(&value); err != nil {
		return // setFromFile reports the error
	}
	if takesText := o.form == formText || o.form.isList(); !takesText {
		return
	}

	if list, ok := value.([]any); ok {
		for _, element := range list {
			o.noteIfNotText(element, "- ", notices)
		}
		return
	}

	text, _ := formatScalar(value)
	if isUnchanged := f.hasValue(o.key, text); !isUnchanged {
		o.noteIfNotText(value, lastSegment(o.key)+": ", notices)
	}
}

// noteIfNotText adds a notice if YAML has read a value of the option as a number or a boolean. The
// notice shows the line that the operator should write: linePrefix, and the value in quotes.
func (o *option) noteIfNotText(value any, linePrefix string, notices *Notices) {
	_, isText := value.(string)
	if text, isScalar := formatScalar(value); isScalar && !isText {
		notices.warn(
			"an unquoted text in the configuration file is read as a number or a boolean; write it in quotes, in the form that is in use now",
			zap.String("key", o.key), zap.String("quoted", linePrefix+`"`+hidePassword(o.Name, text)+`"`))
	}
}

// hasValue reports whether the file contains a line with this setting and this unquoted value. Then
// YAML has not changed the text.
func (f File) hasValue(key, value string) bool {
	line := `(?im)\b` + regexp.QuoteMeta(lastSegment(key)) + `["']?\s*:\s*` + regexp.QuoteMeta(value) + `\s*([,}#]|$)`
	return regexp.MustCompile(line).MatchString(f.Text)
}
