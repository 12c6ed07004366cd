package proc

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// The main packages of the two servers.
const (
	DolmenPackage = "./cmd/dolmen"
	EtcdPackage   = "go.etcd.io/etcd/server/v3"
)

// Program is a program that is built from source.
type Program struct {
	Path    string   // of the result; a relative one starts at tests/bin
	Module  string   // the directory in which it is built; a relative one starts at Root
	Package string   // the main package
	Flags   []string // of go build
	Env     []string // further environment of go build
}

// Dolmen returns our program with build tags, which commas separate. All suites and benchmarks that
// ask for the same program share one file.
func Dolmen(tags string, race bool) Program {
	p := Program{Path: "dolmen", Package: DolmenPackage}
	if race {
		p.Path += "-race"
		p.Flags = append(p.Flags, "-race")
	}
	if tags != "" {
		p.Path += "-" + strings.ReplaceAll(tags, ",", "-")
		p.Flags = append(p.Flags, "-tags", tags)
	}
	return p
}

// Build builds the program and returns its absolute path. Processes that build the same path take
// turns. Only the first one links, because go build leaves a file that is up to date unchanged.
func (p Program) Build(ctx context.Context) (path string, err error) {
	root, err := Root()
	if err != nil {
		return "", fmt.Errorf("build %s: %w", p.Package, err)
	}
	path = resolve(filepath.Join(root, "tests", "bin"), p.Path)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return "", err
	}

	lock, err := os.Create(path + ".lock")
	if err != nil {
		return "", err
	}
	defer func() { _ = lock.Close() }()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		return "", fmt.Errorf("lock %s: %w", lock.Name(), err)
	}

	args := slices.Concat([]string{"build", "-o", path}, p.Flags, []string{p.Package})
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = resolve(root, p.Module)
	cmd.Env = slices.Concat(cmd.Environ(), []string{p.cgoSetting()}, p.Env)
	if text, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", p.Package, err, text)
	}
	return path, nil
}

// cgoSetting returns the variable that turns cgo off, as in the releases of Dolmen and of etcd,
// unless the race detector or RocksDB needs it.
func (p Program) cgoSetting() string {
	needsCgo := func(flag string) bool { return flag == "-race" || strings.Contains(flag, "rocksdb") }
	if slices.ContainsFunc(p.Flags, needsCgo) {
		return "CGO_ENABLED=1"
	}
	return "CGO_ENABLED=0"
}

// BuildUnless is Build if ready is empty. Otherwise it returns that path, which must exist.
func (p Program) BuildUnless(ctx context.Context, ready string) (path string, err error) {
	if ready == "" {
		return p.Build(ctx)
	}
	if _, err := os.Stat(ready); err != nil {
		return "", fmt.Errorf("the program that is given for %s: %w", filepath.Base(p.Path), err)
	}
	return ready, nil
}

func resolve(base, path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(base, path)
}

// workingDir is where the process was started: for a test the directory of its package.
var workingDir, errWorkingDir = os.Getwd()

// Root returns the directory of the repository in which this process was started. The names of
// source files would not tell it in a build with -trimpath.
func Root() (string, error) {
	if errWorkingDir != nil {
		return "", errWorkingDir
	}
	for dir := workingDir; ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "tests", "go.mod")); err == nil {
			return dir, nil
		}
		if dir == filepath.Dir(dir) {
			return "", fmt.Errorf("%s is not in the repository: run this there, or name ready programs", workingDir)
		}
	}
}
