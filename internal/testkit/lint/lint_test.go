package lint

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// loadModule parses this module once for all tests.
var loadModule = sync.OnceValues(func() ([]*File, error) { return Load("../../..") })

// TestModule holds this module to the rules.
func TestModule(t *testing.T) {
	root := filepath.Join("..", "..", "..")
	files, err := loadModule()
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, finding := range Check(files) {
		t.Error(finding)
	}
	for name, reason := range exceptions() {
		require.NotEmpty(t, reason, name)
		file, _, _ := strings.Cut(name, ":")
		_, ours := os.Stat(filepath.Join(root, file))
		_, tests := os.Stat(filepath.Join(root, "tests", file))
		_, bench := os.Stat(filepath.Join(root, "bench", file))
		require.True(t, ours == nil || tests == nil || bench == nil, "an exception for nothing: %s", name)
	}
}

// listDependencies returns the packages that one is linked with.
func listDependencies(t *testing.T, name string) []string {
	cmd := exec.CommandContext(t.Context(), "go", "list", "-deps", name)
	cmd.Dir = filepath.Join("..", "..", "..")
	out, err := cmd.Output()
	require.NoError(t, err)
	return strings.Fields(string(out))
}

// TestOfflineToolsRunNoMember: the commands on the files of a stopped member, and what they use,
// have no part that runs one.
func TestOfflineToolsRunNoMember(t *testing.T) {
	linked := listDependencies(t, "./internal/tools/command/offline")
	for _, used := range []string{"datadir", "etcdfile"} {
		require.Contains(t, linked, module+"/internal/"+used)
	}
	for _, running := range []string{"server", "rpc", "consensus"} {
		require.NotContains(t, linked, module+"/internal/"+running)
	}
}

// TestNothingOfEtcdsServerIsLinked looks at what the program consists of, also through libraries.
func TestNothingOfEtcdsServerIsLinked(t *testing.T) {
	linked := listDependencies(t, "./cmd/dolmen")
	require.Contains(t, linked, "go.etcd.io/etcd/etcdctl/v3/ctlv3/command")
	const server = "go.etcd.io/etcd/server/v3/"
	for _, path := range linked {
		name, ofServer := strings.CutPrefix(path, server)
		if ofServer && !strings.HasPrefix(name, "etcdserver/api/") &&
			!slices.Contains([]string{"lease/leasepb", "storage/wal/walpb"}, name) {
			t.Errorf("%s is linked: it is a part of etcd that this project replaces", path)
		}
	}
}

// TestOtherModules holds the modules that compare with etcd to the rules for tests.
func TestOtherModules(t *testing.T) {
	for _, module := range []string{"tests", "tests/harness/proc", "bench"} {
		files, err := Load(filepath.Join("..", "..", "..", module))
		require.NoError(t, err)
		require.NotEmpty(t, files)
		for _, finding := range CheckTests(files) {
			t.Error(module, finding)
		}
	}
}

func TestCheckTests(t *testing.T) {
	f, err := Parse("harness/a.go", []byte("package harness\nfunc f() { time.Sleep(1) }\n"))
	require.NoError(t, err)
	require.Equal(t, []Finding{
		{Path: "harness", Text: "package has no comment that begins \"Package harness \""},
		{
			Path: "harness/a.go",
			Line: 2,
			Text: "no time.Sleep in a test: wait for the condition, or use testing/synctest",
		},
	}, CheckTests([]*File{f}))
}

// source is a file as given to Parse.
type source struct{ path, text string }

func check(t *testing.T, sources ...source) []string {
	var files []*File
	for _, s := range sources {
		f, err := Parse(s.path, []byte(s.text))
		require.NoError(t, err)
		files = append(files, f)
	}
	all := []string{}
	for _, finding := range Check(files) {
		all = append(all, finding.String())
	}
	return all
}

const mvccDoc = "// Package mvcc is documented.\npackage mvcc\n"

func TestDocs(t *testing.T) {
	require.Empty(t, check(t, source{"internal/state/mvcc/a.go", mvccDoc},
		source{"internal/state/mvcc/b.go", "package mvcc"}))
	require.Empty(t, check(t, source{"cmd/dolmen/main.go", "// Command dolmen runs.\npackage main"}))
	for _, bad := range []string{
		"package mvcc", "// Something else.\npackage mvcc", "// Package mvcc\n\npackage mvcc",
	} {
		require.Equal(t, []string{`internal/state/mvcc: package has no comment that begins "Package mvcc "`},
			check(t, source{"internal/state/mvcc/a.go", bad}))
	}
}

func TestForbidden(t *testing.T) {
	require.Equal(t, []string{"internal/state/mvcc/a.go:3: no init functions: what a package needs is handed to it"},
		check(t, source{"internal/state/mvcc/a.go", mvccDoc + "func init() {}\nfunc (t T) init() {}\n"}))

	require.Equal(t, []string{"internal/state/mvcc/a_test.go:3: call slowtest.Skip in the test itself, where make finds it"},
		check(t, source{
			"internal/state/mvcc/a_test.go", mvccDoc + "func f() { slowtest.Skip(t) }\nfunc TestA() { slowtest.Skip(t) }\n",
		}))

	bad := mvccDoc + "func f() {\n t.Skip()\n time.Sleep(1)\n tb.Skipf(\"\")\n w.b.SkipNow()\n}\n"
	require.Equal(t, []string{
		"internal/state/mvcc/a_test.go:4: a skipped test must say why it cannot run here",
		"internal/state/mvcc/a_test.go:5: no time.Sleep in a test: wait for the condition, or use testing/synctest",
		"internal/state/mvcc/a_test.go:6: a skipped test must say why it cannot run here",
		"internal/state/mvcc/a_test.go:7: a skipped test must say why it cannot run here",
	}, check(t, source{"internal/state/mvcc/a_test.go", bad}))
	good := mvccDoc + "func f() {\n t.Skip(\"needs root\")\n w.tb.Skipf(\"%v\", err)\n t.Skip(err)\n reader.Skip()\n}\n"
	require.Empty(t, check(t, source{"internal/state/mvcc/a_test.go", good}))
	require.Empty(t, check(t, source{"internal/state/mvcc/a_test.go",
		mvccDoc + "import \"testing/synctest\"\nfunc f() { time.Sleep(1) }\n"}))
}

func TestTimerWaits(t *testing.T) {
	waits := mvccDoc + "func f() {\n select {\n case <-time.After(1):\n <-time.After(2)\n }\n <-time.After(3)\n}\n"
	require.Equal(t, []string{
		"internal/state/mvcc/a_test.go:6: no time.Sleep in a test: wait for the condition, or use testing/synctest",
		"internal/state/mvcc/a_test.go:8: no time.Sleep in a test: wait for the condition, or use testing/synctest",
	}, check(t, source{"internal/state/mvcc/a_test.go", waits}))
}

func TestDeadlineSleep(t *testing.T) {
	f, err := Parse("harness/a.go", []byte("package harness\nfunc f() {\n"+
		"for !done() { deadline.Sleep(ctx, 1) }\ndeadline.Sleep(ctx, 1)\n}\n"))
	require.NoError(t, err)
	require.Len(t, forbiddenCalls(f), 1)
}

func TestLoad(t *testing.T) {
	root := t.TempDir()
	for name, text := range map[string]string{
		"internal/state/mvcc/a.go":          mvccDoc,
		"internal/state/mvcc/pb.go":         "// Code generated by x. DO NOT EDIT.\npackage mvcc\n",
		"internal/state/mvcc/readme.md":     "text",
		"internal/state/mvcc/testdata/b.go": "not go",
		".hidden/c.go":                      "not go",
		"tests/go.mod":                      "module x",
		"tests/d.go":                        "not go",
	} {
		full := filepath.Join(root, filepath.FromSlash(name))
		require.NoError(t, os.MkdirAll(filepath.Dir(full), 0o700))
		require.NoError(t, os.WriteFile(full, []byte(text), 0o600))
	}
	files, err := Load(root)
	require.NoError(t, err)
	require.Len(t, files, 1)
	require.Equal(t, "internal/state/mvcc/a.go", files[0].Path)

	require.NoError(t, os.WriteFile(filepath.Join(root, "broken.go"), []byte("not go"), 0o600))
	_, err = Load(root)
	require.ErrorContains(t, err, "broken.go")
	_, err = Load(filepath.Join(root, "absent"))
	require.Error(t, err)
}

var (
	codeSpan = regexp.MustCompile("`[^`]+`")
	number   = regexp.MustCompile(`[0-9][0-9.,]*[0-9]k?|[0-9]`)
	linkTo   = regexp.MustCompile(`\]\(([^)]+)\)`)
)

// TestChineseReadme: the README in Chinese has the commands, figures and links of README.md.
func TestChineseReadme(t *testing.T) {
	read := func(name, other string) (commands, spans, numbers, links []string) {
		file, err := os.ReadFile("../../../" + name)
		require.NoError(t, err)
		text, found := strings.CutSuffix(string(file), "]("+other+")\n")
		require.True(t, found, "%s does not end with a link to %s", name, other)
		for line := range strings.Lines(text) {
			if strings.HasPrefix(line, "    ") {
				commands = append(commands, line)
			}
		}
		text = strings.ReplaceAll(text, "\n", " ")
		for _, link := range linkTo.FindAllStringSubmatch(text, -1) {
			// The chart and the README's own headings are translated.
			if !strings.HasPrefix(link[1], "#") {
				links = append(links, strings.Replace(link[1], ".zh-CN.svg", ".svg", 1))
			}
		}
		spans, numbers = codeSpan.FindAllString(text, -1), number.FindAllString(text, -1)
		for _, unordered := range [][]string{spans, numbers, links} { // a translation may have another order
			slices.Sort(unordered)
		}
		return commands, spans, numbers, links
	}
	commands, spans, numbers, links := read("README.md", "README.zh-CN.md")
	require.Greater(t, len(commands), 3)
	require.Greater(t, len(numbers), 12)
	ownCommands, ownSpans, ownNumbers, ownLinks := read("README.zh-CN.md", "README.md")
	require.Equal(t, commands, ownCommands)
	require.Equal(t, spans, ownSpans)
	require.Equal(t, numbers, ownNumbers)
	require.Equal(t, links, ownLinks)
}
