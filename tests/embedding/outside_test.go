package embedding

import (
	"bytes"
	"encoding/json"
	"flag"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

var outside = flag.Bool("outside", false, "download, build and run modules outside the checkout")

const (
	dolmen    = "github.com/dolmen-io/dolmen"
	apiserver = "k8s.io/apiserver@v0.37.4"
)

func TestKubernetesStorage(t *testing.T) {
	m := newModule(t)
	require.NoError(t, os.CopyFS(m.dir, os.DirFS(m.download(apiserver))))
	m.requireDolmen()
	m.compareTests("./pkg/storage/etcd3")
}

func TestEtcdsOwn(t *testing.T) {
	// The go.mod of etcd's tests works only inside etcd's repository.
	m := newModule(t)
	m.initialize()
	source := m.download("go.etcd.io/etcd/tests/v3")
	for _, dir := range []string{"integration/embed", "fixtures"} {
		require.NoError(t, os.CopyFS(filepath.Join(m.dir, dir), os.DirFS(filepath.Join(source, dir))))
	}
	m.compareTests("./integration/embed")
}

// TestThereAndBack runs one program on one directory: with etcd's imports, with ours, and with
// etcd's again. Each run checks what the earlier ones have written.
func TestThereAndBack(t *testing.T) {
	m := newModule(t)
	m.initialize()
	require.NoError(t, os.CopyFS(m.dir, os.DirFS("testdata")))
	m.run("go", "build", "-mod=mod", "-o", "with-etcd", "./program")
	m.switchImports("./program")
	m.run("go", "build", "-mod=mod", "-o", "with-dolmen", "./program")
	m.run("go", "build", "-mod=mod", "-o", "migrate-back", "./back")

	identity := m.run("./with-etcd", "data", "0")
	require.NotEmpty(t, identity)
	require.Equal(t, identity, m.run("./with-dolmen", "data", "1"))
	require.Equal(t, "needs etcd 3.7\n", m.run("./migrate-back", "data"))
	require.Equal(t, identity, m.run("./with-etcd", "data", "2"))
	require.Equal(t, identity, m.run("./with-dolmen", "data", "3"))
}

// module is a Go module in a temporary directory.
type module struct {
	t   *testing.T
	dir string
}

func newModule(t *testing.T) module {
	if !*outside {
		t.Skip("it downloads and compiles for minutes; run make test-embedding")
	}
	return module{t, t.TempDir()}
}

// initialize gives the module the dependencies of these tests, so that they share compiled code.
func (m module) initialize() {
	for _, name := range []string{"go.mod", "go.sum"} {
		text, err := os.ReadFile(filepath.Join(harness.ModuleDir(), name))
		require.NoError(m.t, err)
		require.NoError(m.t, os.WriteFile(filepath.Join(m.dir, name), text, 0o600))
	}
	const helpers = dolmen + "/tests/harness/proc"
	m.run("go", "mod", "edit", "-module=example.com/outside", "-droprequire="+helpers, "-dropreplace="+helpers)
	m.requireDolmen()
}

func (m module) requireDolmen() {
	m.run("go", "mod", "edit", "-require="+dolmen+"@v0.0.0", "-replace="+dolmen+"="+filepath.Dir(harness.ModuleDir()))
}

// download returns the directory of another module in the module cache.
func (m module) download(name string) string {
	var found struct{ Dir string }
	require.NoError(m.t, json.Unmarshal([]byte(m.run("go", "mod", "download", "-json", name)), &found))
	return found.Dir
}

// switchImports replaces etcd's two import paths in all Go files below pkg.
func (m module) switchImports(pkg string) {
	imports := strings.NewReplacer(
		`"go.etcd.io/etcd/server/v3/embed"`, `"`+dolmen+`/etcd/embed"`,
		`"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"`, `"`+dolmen+`/etcd/v3client"`)
	require.NoError(m.t, filepath.WalkDir(filepath.Join(m.dir, pkg), func(path string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".go" {
			return err
		}
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		return os.WriteFile(path, []byte(imports.Replace(string(text))), 0o600)
	}))
	require.Contains(m.t, m.run("go", "list", "-mod=mod", "-deps", "-test", pkg), dolmen+"/etcd/embed\n")
}

// compareTests runs the tests of pkg on etcd and on Dolmen. The same tests must pass and skip.
func (m module) compareTests(pkg string) {
	onEtcd := m.runTests("etcd", pkg)
	m.switchImports(pkg)
	require.Equal(m.t, onEtcd, m.runTests("Dolmen", pkg))
}

// runTests returns the result of each test of pkg, by name.
func (m module) runTests(store, pkg string) map[string]string {
	events, stderr, err := m.execute("go", "test", "-mod=mod", "-vet=off", "-count=1", "-json", pkg)

	results, output, counts := map[string]string{}, map[string]string{}, map[string]int{}
	for line := range strings.Lines(events) {
		var e struct{ Action, Test, Output string }
		require.NoError(m.t, json.Unmarshal([]byte(line), &e), line)
		output[e.Test] += e.Output
		switch {
		case e.Action == "fail":
			m.t.Errorf("on %s:\n%s", store, output[e.Test])
		case e.Test != "" && (e.Action == "pass" || e.Action == "skip"):
			results[e.Test] = e.Action
			counts[e.Action]++
		}
	}

	assert.NoError(m.t, err, stderr)
	require.NotZero(m.t, counts["pass"])
	m.t.Logf("on %s, %d tests pass and %d skip", store, counts["pass"], counts["skip"])
	return results
}

// run is execute for a program that must succeed.
func (m module) run(program string, args ...string) string {
	m.t.Helper()
	stdout, stderr, err := m.execute(program, args...)
	require.NoError(m.t, err, "%s %s:\n%s%s", program, args, stdout, stderr)
	return stdout
}

// execute runs a program in the module's directory.
func (m module) execute(program string, args ...string) (stdout, stderr string, err error) {
	var messages bytes.Buffer
	cmd := exec.CommandContext(m.t.Context(), program, args...)
	cmd.Dir, cmd.Stderr = m.dir, &messages
	// Without -trimpath, each temporary directory would be compiled anew.
	cmd.Env = append(cmd.Environ(), "GOWORK=off", "GOFLAGS="+os.Getenv("GOFLAGS")+" -trimpath")
	proc.EndWithParent(cmd)
	out, err := cmd.Output()
	return string(out), messages.String(), err
}
