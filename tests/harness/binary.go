package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
)

// program is a program that the tests build and run.
type program struct {
	name string // file name under bin/
	env  string // variable that names a ready binary
	pkg  string // package to build
	dir  string // module to build it in, relative to the tests' module
	ours bool   // built as the tests are: with the race detector or not, and with the same engines
}

var (
	dolmenProgram  = program{name: "dolmen", env: "DOLMEN_BINARY", pkg: "./cmd/dolmen", dir: "..", ours: true}
	etcdProgram    = program{name: "etcd", env: "ETCD_BINARY", pkg: "go.etcd.io/etcd/server/v3", dir: "."}
	etcd35Program  = program{name: "etcd35", env: "ETCD35_BINARY", pkg: "go.etcd.io/etcd/server/v3", dir: "etcd35"}
	etcd36Program  = program{name: "etcd36", env: "ETCD36_BINARY", pkg: "go.etcd.io/etcd/server/v3", dir: "etcd36"}
	etcdctlProgram = program{name: "etcdctl", env: "ETCDCTL_BINARY", pkg: "go.etcd.io/etcd/etcdctl/v3", dir: "."}
	etcdutlProgram = program{name: "etcdutl", env: "ETCDUTL_BINARY", pkg: "go.etcd.io/etcd/etcdutl/v3", dir: "."}
)

// Each binary is built at most once per test process; which file that is does not change while it
// runs.
var (
	dolmenBinary  = sync.OnceValues(dolmenProgram.build)
	etcdBinary    = sync.OnceValues(etcdProgram.build)
	etcd35Binary  = sync.OnceValues(etcd35Program.build)
	etcd36Binary  = sync.OnceValues(etcd36Program.build)
	etcdctlBinary = sync.OnceValues(etcdctlProgram.build)
	etcdutlBinary = sync.OnceValues(etcdutlProgram.build)
)

// EtcdPath returns the path of the real etcd 3.7.5.
func EtcdPath() (string, error) { return etcdBinary() }

// Etcd35Path returns the path of the real etcd 3.5. Its first build takes minutes.
func Etcd35Path() (string, error) { return etcd35Binary() }

// Etcd36Path returns the path of the real etcd 3.6. Its first build takes minutes.
func Etcd36Path() (string, error) { return etcd36Binary() }

// EtcdctlPath returns the path of the official etcdctl 3.7.5.
func EtcdctlPath() (string, error) { return etcdctlBinary() }

// QuickExit is an environment variable. Without it, a program with the race detector waits for a
// second before it exits.
const QuickExit = "GORACE=atexit_sleep_ms=0"

// DolmenPath returns the path of our own program, which is also a client: dolmen ctl.
// Give it QuickExit in its environment.
func DolmenPath() (string, error) { return dolmenBinary() }

// EtcdutlPath returns the path of the official etcdutl 3.7.5.
func EtcdutlPath() (string, error) { return etcdutlBinary() }

// RaceDetectorOn reports whether our program, and the tests, run under the race detector, which
// takes several times the memory.
func RaceDetectorOn() bool { return raceEnabled }

// Engines returns the engines that our program is built with: those that the tests themselves are.
func Engines() []string { return engines.DescribeAll().BuiltNames() }

func (p program) build() (string, error) {
	if ready := os.Getenv(p.env); ready != "" {
		if _, err := os.Stat(ready); err != nil {
			return "", fmt.Errorf("%s names no binary: %w", p.env, err)
		}
		return ready, nil
	}
	module := ModuleDir()
	bin := filepath.Join(module, "bin")
	if err := os.MkdirAll(bin, 0o755); err != nil {
		return "", fmt.Errorf("make the directory of test binaries: %w", err)
	}
	unlock, err := lockFile(filepath.Join(bin, p.name+".lock"))
	if err != nil {
		return "", err
	}
	defer unlock()

	out := filepath.Join(bin, p.name)
	args := []string{"build"}
	if p.ours && raceEnabled {
		out += "-race"
		args = append(args, "-race")
	}
	if tags := engines.DescribeAll().BuildTags(); p.ours && len(tags) > 0 {
		out += "-" + strings.Join(tags, "-")
		args = append(args, "-tags", strings.Join(tags, ","))
	}
	cmd := exec.Command("go", append(args, "-o", out, p.pkg)...)
	cmd.Dir = filepath.Join(module, p.dir)
	if text, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", p.pkg, err, text)
	}
	return out, nil
}

// workingDir is where the process was started: for a test the directory of its package.
var workingDir, errWorkingDir = os.Getwd()

// ModuleDir returns the directory of the tests' module, which the process was started in. The names
// of source files would not tell it where the tests are built with -trimpath.
func ModuleDir() string {
	if errWorkingDir != nil {
		panic(errWorkingDir)
	}
	for dir := workingDir; ; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir
		}
		if dir == filepath.Dir(dir) {
			panic("no directory above " + workingDir + " has a go.mod")
		}
	}
}

// lockFile serialises the builds of test packages that run at the same time.
func lockFile(path string) (unlock func(), err error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, fmt.Errorf("open build lock: %w", err)
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		return nil, fmt.Errorf("take build lock %s: %w", path, err)
	}
	return func() { f.Close() }, nil
}
