package diff

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

func render(before, after string) string {
	var lines []string
	for _, l := range Compare([]byte(before), []byte(after), 100).Lines {
		if l.Marked != "" {
			l.Marked = "«" + l.Marked + "»"
		}
		lines = append(lines, l.String())
	}
	return strings.Join(lines, "\n")
}

func message(number protowire.Number, parts ...string) string {
	tag := protowire.AppendTag(nil, number, protowire.BytesType)
	return string(protowire.AppendString(tag, strings.Join(parts, "")))
}

// deployment returns a Deployment as kube-apiserver stores it.
func deployment(image, manager string) string {
	containers := message(2, message(1, "log"), message(2, "tail:1")) + message(2, message(1, "web"), message(2, image))
	metadata := message(1, message(1, "front"), message(17, message(1, manager)))
	return "k8s\x00" + message(1, message(1, "apps/v1"), message(2, "Deployment")) +
		message(2, metadata, message(2, message(3, message(2, containers))))
}

func TestCompare(t *testing.T) {
	t.Parallel()
	pad, long := strings.Repeat("word ", 100), strings.Repeat("a", 100)
	const yaml = "spec:\n  containers:\n  - image: a\n    name: log\n  - image: b\n    limits: # of the pod\n      memory: %s\n" +
		"    name: web\n  ports:\n    - 1\n    - port: 2\n      open: %s\n  file: |\n    a:\n      b: %s\nlast: %s\n"
	for name, c := range map[string]struct{ before, after, want string }{
		"equal":         {"a", "a", ""},
		"created":       {"", "a\r\n\tb\n", "+a\n+\tb"},
		"deleted":       {"a", "", "-a"},
		"lines":         {"a\nb\nc\nd\n", "a\nc\nx\nd\n", "-b\n+x"},
		"CR LF":         {"a: 1\r\nb\r\n", "a: 2\r\nb\r\n", "-a: «1»\n+a: «2»"},
		"line ends":     {"a\r\nb", "a\nb\n", "-a«\\r»\\n\n+a\\n\n-b\n+b«\\n»"},
		"spaces":        {"a b\nc\n", "a\tb\nc \n", "-a« »b\n+a«\\t»b\n-c\n+c«\\x20»"},
		"escape":        {`a\t`, "a\t", `-a«"\\t"»` + "\n" + `+a«"\t"»`},
		"joiner":        {"می\u200cشود 1", "میشود 1", "-«می\\u200cشود» 1\n+«میشود» 1"},
		"mark of order": {"\ufefflimit: 100", "\ufefflimit: 999", "-\ufefflimit: «100»\n+\ufefflimit: «999»"},
		"controls":      {"", "\x1b[2J\u202e", `+\x1b[2J\u202e`},
		"words":         {"on: true, x", "on: false, x", "-on: «true», x\n+on: «false», x"},
		"longer word":   {"max 100 größe", "max 1000 größe", "-max «100» größe\n+max «1000» größe"},
		"accents":       {"größe", "grüße", "-«größe»\n+«grüße»"},
		"added word":    {"a cat", "a big cat", "-a cat\n+a «big »cat"},
		"Chinese":       {"今天下雨了", "今天下雪了", "-今天下«雨»了\n+今天下«雪»了"},
		"long word":     {long + "1", long + "2", "-" + long + "«1»\n+" + long + "«2»"},
		"binary": {
			"\xff" + pad + "limit: 100\x00", "\xff" + pad + "limit: 999\x00",
			"-…word word word word word limit: «100»\\x00\n+…word word word word word limit: «999»\\x00",
		},
		"binary created": {"", "\x00" + pad, `+\x00` + pad[:63] + "…"},
		"binary deleted": {"\xff\n", "", `-\xff\n`},
		"long line": {
			"1 " + pad + "2", "3 " + pad + "4",
			"-«1» " + pad[:31] + "…\n+«3» " + pad[:31] + "…\n-…" + pad[468:] + "«2»\n+…" + pad[468:] + "«4»",
		},
		"JSON": {
			`{"a":{"b.c":{"d":1,"e":"` + pad + `"}},"f":true,"g":[]}`, `{"a": {"b.c":{"d":2,"e":"` + pad + `"}},"g":{},"h":{"i":1}}`,
			"@ .a[\"b.c\"]\n-d: «1»\n+d: «2»\n@ .\n-f: true\n-g: «[]»\n+g: «{}»\n+h: {\"i\":1}",
		},
		"JSON created": {"", `{"a":1}`, "+a: 1"},
		"JSON empty":   {"", `{}`, "+{}"},
		"JSON layout":  {`{"a":1}`, `{"a": 1}`, "-{\"a\":1}\n+{\"a\":« »1}"},
		"JSON broken":  {`{"a":1}`, `{"a":1`, "-{\"a\":1«}»\n+{\"a\":1"},
		"list":         {`[1,2,{"a":1}]`, `[0,1,2,{"a":2}]`, "+[0]: 0\n@ .[3]\n-a: «1»\n+a: «2»"},
		"names": {
			`[{"name":"a"},{"name":"b","v":1}]`, `[{"name":"b","v":2},{"name":"c"}]`,
			"-[a]: {\"name\":\"a\"}\n@ .[b]\n-v: «1»\n+v: «2»\n@ .\n+[c]: {\"name\":\"c\"}",
		},
		"order of names": {
			`[{"name":"a"},{"name":"b"}]`, `[{"name":"b"},{"name":"a"}]`, "-[0]: {\"name\":\"a\"}\n+[1]: {\"name\":\"a\"}",
		},
		"file in a field": {`{"f":"a\nb=1\n"}`, `{"f":"a\nb=2\n"}`, "@ .f\n-b=«1»\n+b=«2»"},
		"Deployment": {
			deployment("nginx:1.27", "helm"), deployment("nginx:1.28", "kubectl"),
			"@ .spec.template.spec.containers[web]\n-image: \"nginx:1.«27»\"\n+image: \"nginx:1.«28»\"",
		},
		"managed fields": {
			deployment("a", "x"), deployment("a", "y"),
			"@ .metadata.managedFields[0]\n-manager: \"«x»\"\n+manager: \"«y»\"",
		},
		"YAML": {
			fmt.Sprintf(yaml, "1", "1", "1", "1"), fmt.Sprintf(yaml, "2", "2", "2", "2"),
			"@ .spec.containers[web].limits\n-      memory: «1»\n+      memory: «2»\n" +
				"@ .spec.ports[1]\n-      open: «1»\n+      open: «2»\n" +
				"@ .spec.file\n-      b: «1»\n+      b: «2»\n@ .\n-last: «1»\n+last: «2»",
		},
		"YAML created": {"", "a:\n  b: 1\n", "+a:\n+  b: 1"},
	} {
		require.Equal(t, c.want, render(c.before, c.after), name)
	}
}

// TestNearChangesAreShown: many changes in one line are not joined to a part that is then cut.
func TestNearChangesAreShown(t *testing.T) {
	t.Parallel()
	for _, start := range []string{"", "caf\xe9 "} {
		for _, gap := range []int{1, 5, 12, 20} {
			for _, changes := range []int{2, 40} {
				before, after := start, start
				for i := range changes {
					before += fmt.Sprintf("%d ", 100+i) + strings.Repeat("word ", gap)
					after += fmt.Sprintf("%d ", 900+i) + strings.Repeat("word ", gap)
				}
				shown := strings.NewReplacer("«", "", "»", "").Replace(render(before, after))
				for i := range changes {
					require.Contains(t, shown, fmt.Sprint(900+i), "%q with a gap of %d", start, gap)
				}
			}
		}
	}
}

// checkVisible fails unless the difference between two values shows that they differ.
func checkVisible(t *testing.T, before, after string) {
	d := Compare([]byte(before), []byte(after), 1000)
	require.Equal(t, before == after, len(d.Lines) == 0, "%q to %q", before, after)

	isVisible := before == after
	for i, l := range d.Lines {
		text := l.String()
		require.True(t, utf8.ValidString(text) && !strings.ContainsAny(text, "\r\n"), "%q", text)
		require.False(t, strings.ContainsFunc(text, display.IsHidden), "%q", text)
		if l.Sign == Removed && i+1 < len(d.Lines) && l.Marked+d.Lines[i+1].Marked != "" && d.Lines[i+1].Sign == Added {
			require.NotEqual(t, text[1:], d.Lines[i+1].String()[1:], "%q to %q", before, after)
		}
		isVisible = isVisible || l.Sign != Place
	}
	require.True(t, isVisible, "%q to %q", before, after)
}

// TestDifferentValuesDiffer edits values of each kind at random.
func TestDifferentValuesDiffer(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	long := strings.Repeat("some words, ", 150)
	values := []string{
		"", "a\n", "a:\r\n  - b: 1\r\n    c: |\r\n      d\r\n", long, "\xff\x00" + long, "\ufeff👩\u200d💻" + long,
		`{"a":[1,2,{"name":"x","b":"c\nd"}],"a":{"e":null},"f":[{"name":"y"},{"name":"z"}]}`,
		`["` + long + `"]`, deployment("nginx", "helm"),
	}
	pieces := []string{
		"", " ", "\t", "\n", "\r", "\r\n", "\x00", "\xff", "\xe2\x80", "\u200d", "\ufeff", "\ufe0f", "\ufffd", "…", `\`, `\n`,
		`\t`, `\x20`, `\u0061`, "a", "1", "1,", `"`, "- ", ":", "{}", `"a":1,`,
	}
	random := rand.New(rand.NewPCG(1, 2))
	edit := func(value string) string {
		for range random.IntN(3) {
			at := random.IntN(len(value) + 1)
			value = value[:at] + pieces[random.IntN(len(pieces))] + value[min(at+random.IntN(2), len(value)):]
		}
		return value
	}
	for i := range 4000 {
		checkVisible(t, edit(values[i%len(values)]), edit(values[i%len(values)]))
	}
	for _, a := range slices.Concat(pieces, values) {
		for _, b := range slices.Concat(pieces, values) {
			checkVisible(t, a, b)
		}
	}
}

func FuzzCompare(f *testing.F) {
	f.Add(`{"a":[{"name":"b"}]}`, `{"a":[{"name":"c"},1]}`)
	f.Add("a:\n- b: 1\n", deployment("a", "b"))
	f.Fuzz(checkVisible)
}

// TestHunksAreShortest compares the search with the textbook's table of common subsequences.
func TestHunksAreShortest(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(3, 4))
	sequence := func() (items []string) {
		for range random.IntN(12) {
			items = append(items, string(rune('a'+random.IntN(3))))
		}
		return items
	}
	for range 5000 {
		a, b := sequence(), sequence()
		var common [13][13]int
		for i := range a {
			for j := range b {
				if common[i+1][j+1] = max(common[i][j+1], common[i+1][j]); a[i] == b[j] {
					common[i+1][j+1] = common[i][j] + 1
				}
			}
		}

		var patched []string
		next, removed := 0, 0
		for _, h := range (&matcher{steps: maxSteps}).findHunks(a, b) {
			patched = slices.Concat(patched, a[next:h.fromA], b[h.fromB:h.toB])
			next, removed = h.toA, removed+h.toA-h.fromA
		}
		require.Equal(t, strings.Join(b, ""), strings.Join(append(patched, a[next:]...), ""))
		require.Equal(t, len(a)-common[len(a)][len(b)], removed, "%v to %v", a, b)
	}
}

// TestLargeValues: values of 1.5 MiB that are expensive to compare need little memory, and give a
// short result. The test is not parallel, because it counts the allocations of the process.
func TestLargeValues(t *testing.T) {
	slowtest.Skip(t)
	const size, maxLines = 1536 << 10, 200
	random := rand.New(rand.NewPCG(5, 6))
	fill := func(start, end string, pieces ...string) []byte {
		value := []byte(start)
		for len(value) < size {
			value = append(value, pieces[random.IntN(len(pieces))]...)
		}
		return append(value, end...)
	}
	for name, generate := range map[string]func() []byte{
		"lines":   func() []byte { return fill("", "", "\n", "a\n") },
		"words":   func() []byte { return fill("", "", " ", ",") },
		"binary":  func() []byte { return fill("", "", "\x00", "\xff", "\n") },
		"numbers": func() []byte { return fill("[", "0]", "0,", "1,") },
		"items":   func() []byte { return fill("[", "0]", `[1,2,3,4,5,6,7,8,9],`, `[9,8,7,6,5,4,3,2,1],`) },
		"fields":  func() []byte { return fill("{", `"":0}`, `"aaaa":0,`, `"bbbb":1,`) },
		"YAML":    func() []byte { return fill("a:\n", "", "- b\n", "  - c:\n") },
		"nesting": func() []byte { return fill(strings.Repeat("[", 9000)+`"`, `"`+strings.Repeat("]", 9000), "a", "b") },
	} {
		a, b := generate(), generate()
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		d := Compare(a, b, maxLines)
		runtime.ReadMemStats(&after)

		require.NotEmpty(t, d.Lines, name)
		require.LessOrEqual(t, len(d.Lines), maxLines+2, name)
		for _, l := range d.Lines {
			require.Less(t, len(l.String()), 2*maxLineBytes, name)
		}
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(160<<20), name)
	}
}

func TestMoreLines(t *testing.T) {
	t.Parallel()
	d := Compare([]byte("a\nb\nc\n"), []byte("1\n2\n3\n4\n"), 2)
	require.Len(t, d.Lines, 2)
	require.Equal(t, 5, d.More)
}
