package harness

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// rocksDB is the name of the engine that needs a program of its own, and its build tag.
const rocksDB = "rocksdb"

var (
	dolmenBinary    = buildOnce("DOLMEN_BINARY", proc.Dolmen("", raceEnabled))
	rocksDBBinary   = buildOnce("DOLMEN_BINARY", proc.Dolmen(rocksDB, raceEnabled))
	etcdBinary      = buildEtcdOnce("etcd", "tests", proc.EtcdPackage)
	etcd35Binary    = buildEtcdOnce("etcd35", "tests/etcd35", proc.EtcdPackage)
	etcd36Binary    = buildEtcdOnce("etcd36", "tests/etcd36", proc.EtcdPackage)
	etcd365Binary   = buildEtcdOnce("etcd365", "tests/etcd365", proc.EtcdPackage)
	etcdutl35Binary = buildEtcdOnce("etcdutl35", "tests/etcd35", "go.etcd.io/etcd/etcdutl/v3")
	etcdctlBinary   = buildEtcdOnce("etcdctl", "tests", "go.etcd.io/etcd/etcdctl/v3")
	etcdutlBinary   = buildEtcdOnce("etcdutl", "tests", "go.etcd.io/etcd/etcdutl/v3")
)

// buildOnce returns a function that builds a program at its first call, unless an environment
// variable then names a ready one.
func buildOnce(variable string, p proc.Program) func() (path string, err error) {
	return sync.OnceValues(func() (string, error) { return p.BuildUnless(context.Background(), os.Getenv(variable)) })
}

// buildEtcdOnce is buildOnce for a program of etcd, whose variable is NAME_BINARY.
func buildEtcdOnce(name, module, pkg string) func() (path string, err error) {
	return buildOnce(strings.ToUpper(name)+"_BINARY", proc.Program{Path: name, Module: module, Package: pkg})
}

// EtcdPath returns the path of the real etcd 3.7.5.
func EtcdPath() (string, error) { return etcdBinary() }

// Etcd35Path returns the path of the real etcd 3.5. Its first build takes minutes.
func Etcd35Path() (string, error) { return etcd35Binary() }

// Etcd36Path returns the path of the real etcd 3.6. Its first build takes minutes.
func Etcd36Path() (string, error) { return etcd36Binary() }

// Etcd365Path returns the path of the real etcd 3.6.5, which checks fewer permissions than later
// releases. Its first build takes minutes.
func Etcd365Path() (string, error) { return etcd365Binary() }

// Etcdutl35Path returns the path of the official etcdutl 3.5.
func Etcdutl35Path() (string, error) { return etcdutl35Binary() }

// EtcdctlPath returns the path of the official etcdctl 3.7.5.
func EtcdctlPath() (string, error) { return etcdctlBinary() }

// QuickExit is an environment variable. Without it, a program with the race detector waits for a
// second before it exits.
const QuickExit = "GORACE=atexit_sleep_ms=0"

// DolmenPath returns the path of our own program, which is also a client: dolmen ctl.
// Give it QuickExit in its environment.
func DolmenPath() (string, error) { return DolmenPathFor("") }

// DolmenPathFor returns the path of the program that is released for an engine. An empty engine is
// that of DOLMEN_TEST_ENGINE.
func DolmenPathFor(engine string) (string, error) {
	if cmp.Or(engine, os.Getenv("DOLMEN_TEST_ENGINE")) == rocksDB {
		return rocksDBBinary()
	}
	return dolmenBinary()
}

// EtcdutlPath returns the path of the official etcdutl 3.7.5.
func EtcdutlPath() (string, error) { return etcdutlBinary() }

// RaceDetectorOn reports whether our program, and the tests, run under the race detector, which
// takes several times the memory.
func RaceDetectorOn() bool { return raceEnabled }

// Engines returns the engines of every program, and those that DOLMEN_TEST_TAGS adds.
func Engines() (names []string) {
	tags := strings.Split(os.Getenv("DOLMEN_TEST_TAGS"), ",")
	for _, e := range engines.DescribeAll() {
		if e.BuildTag == "" || slices.Contains(tags, e.BuildTag) {
			names = append(names, e.Name)
		}
	}
	return names
}

// BuildDolmen builds our program from a source directory, such as that of CheckOut, with flags of
// go build. It returns the absolute form of path, see proc.Program.
func BuildDolmen(tb testing.TB, source, path string, flags ...string) string {
	tb.Helper()
	source, err := filepath.Abs(source)
	require.NoError(tb, err)
	path, err = proc.Program{Path: path, Module: source, Package: proc.DolmenPackage, Flags: flags}.Build(tb.Context())
	require.NoError(tb, err)
	return path
}

// ModuleDir returns the directory of the tests' module.
func ModuleDir() string {
	root, err := proc.Root()
	if err != nil {
		panic(err)
	}
	return filepath.Join(root, "tests")
}
