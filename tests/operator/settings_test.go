package operator

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// option is a row of the program's table of options.
type option struct {
	// flag, variable and key are its names. A name is empty if the option cannot be given in that
	// way.
	flag, variable, key string
	form, byDefault     string
}

// options has all options by their flags, or by their keys if they have no flag.
type options map[string]option

// readOptions returns the table of options. It reads the reference, which is generated from that
// table.
func readOptions(t *testing.T) options {
	page, err := os.ReadFile("../../docs/configuration.md")
	require.NoError(t, err)

	all := options{}
	var heading []string
	for line := range strings.Lines(strings.ReplaceAll(string(page), "`", "")) {
		cells := strings.Split(line, " |")
		if len(cells) > 1 && cells[1] == " type" {
			heading = cells
			continue
		}
		if len(cells) != len(heading) || len(cells) < 3 {
			continue
		}
		cell := func(i int) string { return strings.Trim(cells[i], "| ") }

		o := option{form: cell(1), byDefault: cell(2)}
		if flag, isFlag := strings.CutPrefix(cell(0), "--"); !isFlag {
			o.key = cell(0)
		} else if o.flag, o.variable = flag, cell(4); cell(5) != "none" {
			o.key = cmp.Or(cell(5), flag)
		}
		all[cmp.Or(o.flag, o.key)] = o
	}
	require.Greater(t, len(all), 150, "the reference has another form")
	return all
}

// The slips that can happen to a setting.
const (
	dropped    = "drop"
	misspelled = "misspell"
	givenTwice = "twice"
)

var slipKinds = []string{dropped, misspelled, givenTwice}

// misspell leaves out the last letter but one.
func misspell(name string) string { return name[:len(name)-2] + name[len(name)-1:] }

// writeFile returns a configuration file with values by the names of their options. Unless kind is
// empty, the option with a name has that slip, and typed is the key that shows it.
func (all options) writeFile(values map[string]string, kind, name string) (text, typed string) {
	// The keys of a section begin with the section's name and a dot.
	keys, second := map[string]string{}, map[string]string{}
	for name, value := range values {
		keys[all[name].key] = value
	}

	key := all[name].key
	section, _, isNested := strings.Cut(key, ".")
	switch typed = key; {
	case kind == givenTwice && isNested: // the section comes again, without the setting
		second, typed = maps.Clone(keys), section
		maps.DeleteFunc(second, func(k, _ string) bool { return k == key || !strings.HasPrefix(k, section+".") })
		if len(second) == 0 {
			return asYAML(keys) + section + ":\n", typed
		}
	case kind == givenTwice:
		second[key] = all[name].otherThan(keys[key])
	case kind == misspelled:
		typed = misspell(key)
		keys[typed] = keys[key]
		delete(keys, key)
	case kind == dropped:
		delete(keys, key)
	}
	return asYAML(keys) + asYAML(second), typed
}

// otherThan returns a value that differs from the given one, and is the default if possible.
func (o option) otherThan(value string) string {
	// A default with a space or a variable is a description.
	if o.byDefault != value && !strings.ContainsAny(o.byDefault, " $") && !strings.HasPrefix(o.byDefault, "--") {
		return o.byDefault
	}

	var candidates []string
	switch o.form {
	case "true or false":
		candidates = []string{"true", "false"}
	case "number":
		candidates = []string{cmp.Or(strings.TrimLeft(o.byDefault+"0", "0"), "7"), "8"}
	case "duration":
		candidates = []string{"2h", "3h"}
	case "size":
		candidates = []string{"64M", "128M"}
	case "URLs":
		candidates = []string{"https://127.0.0.1:2381", "https://127.0.0.1:2382"}
	case "text", "list": // as a path, it has a missing directory
		candidates = []string{"some/value", "other/value"}
	default: // the choices
		candidates = strings.Split(o.form, ", ")
	}
	return candidates[slices.IndexFunc(candidates, func(c string) bool { return c != value })]
}

// asYAML returns the lines of a configuration file.
func asYAML(keys map[string]string) string {
	var text strings.Builder
	var open []string // the sections around the last key
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		path := strings.Split(key, ".")
		last := len(path) - 1
		for depth := range last {
			if depth >= len(open) || !slices.Equal(open[:depth+1], path[:depth+1]) {
				fmt.Fprintf(&text, "%*s%s:\n", 2*depth, "", path[depth])
			}
		}
		open = path[:last]
		fmt.Fprintf(&text, "%*s%s: %q\n", 2*last, "", path[last], keys[key])
	}
	return text.String()
}

// verdict is the result of check-config.
type verdict struct {
	status int
	output string
}

// accepts reports whether the member would start. The statuses above 3 add only a warning.
func (v verdict) accepts() bool { return v.status == 0 || v.status > 3 }

// compare returns an error if a start, of which log is the output, has contradicted the verdict.
func (v verdict) compare(hasServed, hasRefused bool, log string) error {
	switch {
	case hasServed && !v.accepts():
		return fmt.Errorf("the member starts, but check-config has refused: %s", v.output)
	case hasRefused && v.accepts():
		return fmt.Errorf("check-config has accepted, but the member refuses to start: %s",
			cmp.Or(lastMatch(errorPattern, log), log))
	}
	return nil
}

// requireNotice returns an error unless check-config has failed for a slip, or has named it. Only a
// dropped setting can be meant.
func (v verdict) requireNotice(kind, typed string) error {
	if kind != dropped && v.status == 0 && !strings.Contains(v.output, typed) {
		return fmt.Errorf("check-config says nothing of a slip in %s: %s", typed, v.output)
	}
	return nil
}

const (
	// readyLine is in the log of a member that has started.
	readyLine = "ready to serve client requests"
	// errorPattern finds the messages and errors in a log.
	errorPattern = `"(?:error|msg)":"((?:[^"\\]|\\.)*)"`
)

// lastMatch returns the first group of the last match of a pattern, or "" if there is none.
func lastMatch(pattern, text string) string {
	matches := regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1)
	if len(matches) == 0 {
		return ""
	}
	return matches[len(matches)-1][1]
}
