// Package server builds Dolmen and etcd, runs them as processes with the same flags, and fills them
// with keys.
package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// Programs holds the paths of the two programs.
type Programs struct{ Dolmen, Etcd string }

// Build builds the programs that have no path yet, in the module of the benchmarks: Dolmen with
// build tags, and etcd from the version that this module requires.
func (p *Programs) Build(ctx context.Context, tags string) error {
	module, err := findModule()
	if err != nil && (p.Dolmen == "" || p.Etcd == "") {
		return err
	}
	for _, b := range []struct {
		path             *string
		name, pkg, where string
	}{
		{&p.Dolmen, "dolmen", "./cmd/dolmen", filepath.Dir(module)},
		{&p.Etcd, "etcd", "go.etcd.io/etcd/server/v3", module},
	} {
		if *b.path != "" {
			if _, err := os.Stat(*b.path); err != nil {
				return err
			}
			continue
		}
		out := filepath.Join(module, "out", b.name+tags)
		if err := buildOnce(ctx, out, b.where, "-tags", tags, "-o", out, b.pkg); err != nil {
			return fmt.Errorf("build %s: %w", b.pkg, err)
		}
		*b.path = out
	}
	return nil
}

// findModule returns the directory of the benchmarks' module, which is below the working directory
// or above it. The names of source files would not tell it in a build with -trimpath.
func findModule() (string, error) {
	dir, err := os.Getwd()
	for ; err == nil; dir = filepath.Dir(dir) {
		module := filepath.Join(dir, "bench")
		if _, err := os.Stat(filepath.Join(module, "go.mod")); err == nil {
			return module, nil
		}
		if dir == filepath.Dir(dir) {
			return "", errors.New("run the benchmark in the repository, or name the programs by its flags")
		}
	}
	return "", err
}

// buildOnce builds a program. A lock file keeps other processes from building the same program
// meanwhile, because packages are tested in parallel. go build leaves a program that is up to date
// unchanged.
func buildOnce(ctx context.Context, out, where string, args ...string) (err error) {
	if err := os.MkdirAll(filepath.Dir(out), 0o755); err != nil {
		return err
	}
	lock, err := os.Create(out + ".lock")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	if err := lockFile(lock); err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "go", append([]string{"build"}, args...)...)
	cmd.Dir = where
	if text, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, text)
	}
	return nil
}
