package console

import (
	"encoding/json"
	"runtime"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"
)

func TestShowValue(t *testing.T) {
	deep := strings.Repeat(`{"a":`, 9000) + "1" + strings.Repeat("}", 9000)
	for _, c := range []struct{ value, view, shown, text, note string }{
		{"a\r\nb", "", viewText, "a\r\nb", ""},
		{"", "", viewText, "", ""},
		{"\u4f60\u3000\u597d", "", viewText, "\u4f60\u3000\u597d", ""},
		{`{"a":1}`, "", viewJSON, "{\n  \"a\": 1\n}", ""},
		{`{"a":1}`, viewYAML, viewYAML, "a: 1\n", ""},
		{`{"a":1}`, viewText, viewText, `{"a":1}`, ""},
		{"\xff\u202ea", "", viewHex, "00000000  ff e2 80 ae 61                                    |....a|\n", ""},
		{"\xff\u202ea", viewText, viewText, "\uFFFD\uFFFDa", "replaced"},
		{"{", viewJSON, viewText, "{", ""},
		{deep, viewJSON, viewJSON, deep, "too large"},
		{deep, viewYAML, viewYAML, deep, "too large"},
		{strings.Repeat("\xff", maxHex+1), viewHex, viewHex, "", "first 65536 of 65537 bytes"},
		{strings.Repeat("a", maxText+1), viewText, viewText, strings.Repeat("a", maxText), "first"},
	} {
		v := newReader(nil, nil, english).show(storedValue{bytes: []byte(c.value)}, c.view)
		require.Equal(t, c.shown, v.View, "%.20q as %q", c.value, c.view)
		if c.text != "" {
			require.Equal(t, c.text, v.Text)
		}
		require.Equal(t, c.note == "", v.Notes == nil)
		require.Contains(t, strings.Join(v.Notes, ""), c.note)
	}
}

func TestFormatYAML(t *testing.T) {
	const value = `{"z":123456789012345678901234567890,"metadata":{"managedFields":[{}],"name":"no"},"list":[{"a":[],"b":null},[1,true]],"text":"a\n\n b\n","managedFields":"\u202e"}`
	require.Equal(t, `z: 123456789012345678901234567890
metadata:
  name: "no"
list:
- a: []
  b: null
- - 1
  - true
text: |
  a

   b
managedFields: "\u202e"
`, formatYAML([]byte(value), "metadata", "managedFields"))
}

// TestDeepYAML: the indents of a small value that is deeply nested would need 100 MB.
func TestDeepYAML(t *testing.T) {
	deep := []byte(strings.Repeat(`{"a":`, 9999) + "1" + strings.Repeat("}", 9999))
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	require.Empty(t, formatYAML(deep))
	runtime.ReadMemStats(&after)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(20*maxText))
}

// FuzzFormatYAML: a parser of YAML reads each text as the JSON has it.
func FuzzFormatYAML(f *testing.F) {
	for _, text := range []string{
		"", "a b", "a: b", "a:", "a ", "No", "1e3", "~", "<<", "- a", "a #b", "a\nb", "a\nb\n", "a\n\n", " a\nb",
		"a\n\tb", "a\n \nb", "\x00\u0085", "键/值",
	} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		key := "k" + text[:min(len(text), 100)] // YAML limits the length of keys
		value, err := json.Marshal([]any{text, map[string]any{key: text, "list": []any{[]any{text}}}})
		require.NoError(t, err)
		parsed, err := yaml.YAMLToJSON([]byte(formatYAML(value)))
		require.NoError(t, err)
		require.JSONEq(t, string(value), string(parsed))
	})
}

func TestFlatten(t *testing.T) {
	text := []byte("你\n好吗")
	require.Equal(t, " 好", flatten(text, 1, 9))
	for to := range len(text) + 2 {
		require.NotContains(t, flatten(text, -1, to), string(utf8.RuneError))
	}
}
