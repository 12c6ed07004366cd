//go:build publish

package publish

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

const (
	root = "../../"

	// version is that of a clone. It differs from Dolmen's, so the tests notice if it is not read.
	version = "1.99.2"
)

// clone is a Git repository with Dolmen's tools and chart, and a program that does nothing.
type clone struct {
	dir string
	env []string
}

func newClone(t *testing.T) *clone {
	programs, err := filepath.Abs(root + "bin/programs/kubernetes/bin")
	require.NoError(t, err)
	source, err := filepath.Abs(root)
	require.NoError(t, err)

	// The programs find only the logins of the test, and none of the person who runs it.
	home := t.TempDir()
	servertest.WriteFile(t, home, "config.json", []byte("{}"))
	c := &clone{dir: t.TempDir(), env: append(os.Environ(),
		"SOURCE="+source, "VERSION="+version, "HELM="+programs+"/helm",
		"DOCKER_CONFIG="+home, "REGISTRY_AUTH_FILE="+home+"/config.json", "HELM_REGISTRY_CONFIG="+home+"/config.json",
		"HELM_CACHE_HOME="+home, "GIT_CONFIG_GLOBAL=/dev/null", "CGO_ENABLED=0",
		"MAKEFLAGS=", "REGISTRY=", "RELEASE=", "TAG=",
	)}

	c.run(t, `(cd "$SOURCE" && tar -c .gitignore LICENSE Makefile deploy tools) | tar -x
		mkdir -p internal/base/release
		printf 'package release\n\nconst Number = "%s"\n' $VERSION >internal/base/release/release.go
		sed -i "s/^version: .*/version: $VERSION/" deploy/helm/dolmen/Chart.yaml
		printf 'module example.com/program\n\ngo 1.26\n' >go.mod
		printf 'package main\n\nfunc main() {}\n' >main.go
		git init -q
		git config user.name test
		git config user.email test@example.com
		git add -A
		git commit -qm first`)
	return c
}

// copy returns a clone with the same commits and files, which a test may change.
func (c *clone) copy(t *testing.T) *clone {
	copied := &clone{dir: t.TempDir(), env: c.env}
	c.run(t, "cp -a . "+copied.dir)
	return copied
}

// release writes the images and their checksums as tools/release.sh does.
func (c *clone) release(t *testing.T) {
	c.run(t, `rm -rf bin/release
		mkdir -p bin/release
		for arch in amd64 arm64; do
			GOOS=linux GOARCH=$arch go build -buildvcs=true -o bin/dolmen-$arch .
			tools/images.sh bin/dolmen-$arch $arch $VERSION bin/release/dolmen-$VERSION-linux-$arch
		done
		cd bin/release
		sha256sum -- dolmen-* >SHA256SUMS`)
}

// try runs a shell script in the clone, and returns all that it prints.
func (c *clone) try(t *testing.T, script string) (string, error) {
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir, cmd.Env = c.dir, c.env
	output, err := cmd.CombinedOutput()
	return string(output), err
}

func (c *clone) run(t *testing.T, script string) string {
	t.Helper()
	output, err := c.try(t, script)
	require.NoError(t, err, "%s\n%s", script, output)
	return output
}

func (c *clone) fail(t *testing.T, script string) string {
	t.Helper()
	output, err := c.try(t, script)
	require.Error(t, err, "%s\n%s", script, output)
	return output
}
