package harness

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// CheckOut returns a directory with the source of a commit. It is a worktree of git, and is removed
// when the test ends.
func CheckOut(tb testing.TB, commit string) (dir string) {
	tb.Helper()
	dir = filepath.Join(tb.TempDir(), "source")
	worktree := func(args ...string) {
		cmd := exec.Command("git", append([]string{"worktree"}, args...)...)
		cmd.Dir = ModuleDir()
		if out, err := cmd.CombinedOutput(); err != nil {
			tb.Fatalf("%v: %v\n%s", cmd.Args, err, out)
		}
	}
	worktree("add", "--detach", dir, commit)
	tb.Cleanup(func() { worktree("remove", "--force", dir) })
	return dir
}

// Overlay maps paths of source files to the texts that the go command reads in their place. The
// files need not exist.
type Overlay map[string]string

// EditLibrary replaces a part of a file of Go's standard library, and returns the path of the file.
// The file must have the part once.
func (o Overlay) EditLibrary(tb testing.TB, file, old, edited string) (path string) {
	tb.Helper()
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		tb.Fatal(err)
	}
	path = filepath.Join(strings.TrimSpace(string(root)), "src", file)
	text, err := os.ReadFile(path)
	if err != nil {
		tb.Fatal(err)
	}
	if n := strings.Count(string(text), old); n != 1 {
		tb.Fatalf("%s of this version of Go has %d times %q", path, n, old)
	}
	o[path] = strings.Replace(string(text), old, edited, 1)
	return path
}

// Flag returns the flag with which the go command uses the overlay until the test ends.
func (o Overlay) Flag(tb testing.TB) string {
	tb.Helper()
	dir, files := tb.TempDir(), map[string]string{}
	write := func(name string, content []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			tb.Fatal(err)
		}
		return path
	}
	for path, text := range o {
		files[path] = write(fmt.Sprint(len(files), ".go"), []byte(text))
	}
	list, err := json.Marshal(map[string]any{"Replace": files})
	if err != nil {
		tb.Fatal(err)
	}
	return "-overlay=" + write("overlay.json", list)
}
