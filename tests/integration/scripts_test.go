package integration

import (
	"debug/buildinfo"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// runReleaseScript runs a script in tools with further variables, and returns its output and its
// exit status.
func runReleaseScript(t *testing.T, environ []string, name string, args ...string) (string, int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), repository+"/tools/"+name, args...)
	cmd.Env = append(os.Environ(), environ...)
	out, err := cmd.CombinedOutput()
	require.NotNil(t, cmd.ProcessState, "%v", err)
	return string(out), cmd.ProcessState.ExitCode()
}

// TestLicenses: the file has a licence for each part of a program, or the script fails.
// `make test-packages` runs the tests in this file that need -packages.
func TestLicenses(t *testing.T) {
	if !*withPackages {
		return
	}
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	info, err := buildinfo.ReadFile(program)
	require.NoError(t, err)

	text, status := runReleaseScript(t, nil, "licenses.sh", program, "libc6=2.0")
	require.Zero(t, status, text[max(0, len(text)-500):])
	wanted := []string{
		readText(t, repository+"/LICENSE"), "======== Go's standard library, " + info.GoVersion,
		"/NOTICE\n", "/internal/snapref/LICENSE\n", // of code that a module has copied
		readText(t, "/usr/share/doc/libc6/copyright"), readText(t, "/usr/share/common-licenses/LGPL-2.1"),
	}
	require.Greater(t, len(info.Deps), 50)
	for _, module := range info.Deps {
		wanted = append(wanted, "\n======== "+module.Path+"@"+module.Version+"/")
	}
	for _, want := range wanted {
		require.True(t, strings.Contains(text, want), "the licences lack %.80q", want)
	}

	cache := t.TempDir()
	text, status = runReleaseScript(t, []string{"GOMODCACHE=" + cache}, "licenses.sh", program)
	require.Equal(t, 1, status)
	require.Contains(t, text, "the module cache lacks")

	for _, module := range info.Deps {
		path := strings.ToLower(regexp.MustCompile("[A-Z]").ReplaceAllString(module.Path+"@"+module.Version, "!$0"))
		require.NoError(t, os.MkdirAll(filepath.Join(cache, path), 0o755))
	}
	text, status = runReleaseScript(t, []string{"GOMODCACHE=" + cache}, "licenses.sh", program)
	require.Equal(t, 1, status)
	require.Contains(t, text, "has no licence file")
}

// TestOldGo: a release warns of a Go that is older than etcd's, and of no other.
func TestOldGo(t *testing.T) {
	if !*withPackages {
		return
	}
	actual, err := exec.LookPath("go")
	require.NoError(t, err)
	dir := t.TempDir()
	wrapper := fmt.Appendf(nil, "#!/bin/sh\n[ \"$*\" = 'env GOVERSION' ] && echo \"$CLAIMED\" || exec %q \"$@\"", actual)
	require.NoError(t, os.WriteFile(dir+"/go", wrapper, 0o755))
	check := func(version string) string {
		out, status := runReleaseScript(t, []string{"PATH=" + dir + ":" + os.Getenv("PATH"), "CLAIMED=" + version},
			"check-go.sh")
		require.Zero(t, status, out)
		return out
	}

	_, etcds, isWarned := strings.Cut(strings.TrimSpace(check("go1.26.9")), "GOTOOLCHAIN=")
	require.True(t, isWarned)
	for _, version := range []string{etcds, etcds + "-X:nodwarf5", "go1.100.0"} {
		require.Empty(t, check(version), version)
	}
}

// TestNewGo runs make with the build tag of a later Go, which stands in for its compiler. To save
// minutes, a small program with the critical dependency is built in the place of Dolmen.
func TestNewGo(t *testing.T) {
	const tag, newer = "untested_go_version", "TAGS=go1.28"
	dir := t.TempDir()
	wrapper := `#!/usr/bin/env bash
		[ "$1" != "$FAILING" ] || exit 1
		exec go "${@/#.\/cmd\/dolmen/tools/_mapcheck/main.go}"`
	require.NoError(t, os.WriteFile(dir+"/go", []byte(wrapper), 0o755))
	runMake := func(args ...string) (string, error) {
		require.NoError(t, os.RemoveAll(dir+"/bin"))
		args = append([]string{"-C", repository, "GO=" + dir + "/go", "OUT=" + dir + "/bin"}, args...)
		out, err := exec.CommandContext(t.Context(), "make", args...).CombinedOutput()
		return string(out), err
	}

	for variable, needsTag := range map[string]bool{"TAGS=": false, newer: true} {
		out, err := runMake("run", variable)
		require.NoError(t, err, out)
		info, err := buildinfo.ReadFile(dir + "/bin/dolmen")
		require.NoError(t, err)
		require.Equal(t, needsTag, strings.Contains(info.String(), tag), variable)
	}

	// The check of the maps must be compiled for this machine, or it cannot run.
	foreign := exec.CommandContext(t.Context(), "tools/new-go.sh", "list", "errors")
	foreign.Dir, foreign.Env = repository, append(os.Environ(), newer, "GOOS=freebsd", "GOARCH=arm64")
	listed, err := foreign.CombinedOutput()
	require.NoError(t, err, "%s", listed)

	for _, args := range [][]string{{"run", "FAILING=run"}, {"run", "FAILING=build"}, {"static"}} {
		out, err := runMake(append(args, newer)...)
		require.Error(t, err, out)
		require.Contains(t, out, "GOTOOLCHAIN=")
		require.NoDirExists(t, dir+"/bin")
	}
}

// TestVulncheck uses only databases of its own.
func TestVulncheck(t *testing.T) {
	if !*withPackages {
		return
	}
	withEntry := func(symbol string) string {
		dir := t.TempDir()
		entry := fmt.Appendf(nil, `{"id": "GO-2000-0001", "modified": "2026-01-01T00:00:00Z", "database_specific": {},
			"affected": [{"package": {"name": "stdlib", "ecosystem": "Go"},
			"ranges": [{"type": "SEMVER", "events": [{"introduced": "0"}]}],
			"ecosystem_specific": {"imports": [{"path": "strings", "symbols": [%q]}]}}]}`, symbol)
		require.NoError(t, os.WriteFile(dir+"/GO-2000-0001.json", entry, 0o644))
		return "file://" + dir
	}
	closed := httptest.NewServer(http.NotFoundHandler())
	closed.Close()

	for name, test := range map[string]struct {
		database, want string
		status         int
	}{
		"unreachable": {closed.URL, "NOT CHECKED", 1},
		"empty":       {"file://" + t.TempDir(), "NOT CHECKED", 1},
		"not called":  {withEntry("ToTitleSpecial"), "No vulnerabilities found", 0},
		"called":      {withEntry("HasPrefix"), "GO-2000-0001", 3},
	} {
		t.Run(name, func(t *testing.T) {
			out, status := runReleaseScript(t, []string{"VULNDB=" + test.database}, "vulncheck.sh",
				"./internal/base/release")
			require.Contains(t, out, test.want)
			require.Equal(t, test.status, status, out)
		})
	}
}
