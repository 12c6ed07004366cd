// Package release tells which version of Dolmen the running program is.
package release

import (
	"regexp"
	"runtime/debug"
	"strings"

	etcdversion "go.etcd.io/etcd/api/v3/version"
)

// Number is the version of Dolmen. tools/version.sh reads it for the files of a release, and
// `make docs` copies it into the Helm chart.
const Number = "1.7.0"

// PreviousMinor is the minor version of the last release. Its members can share a cluster with this
// program, in a rolling upgrade and on the way back.
const PreviousMinor = 6

// modulePath is the path of this Go module. A program that embeds a member has this module among
// its dependencies.
const modulePath = "github.com/dolmen-io/dolmen"

// gitSHANotSet is the value of etcd's GitSHA if the linker did not set the commit.
const gitSHANotSet = "Not provided (use ./build instead of go build)"

// unknownCommit stands for a commit that the build has not recorded.
const unknownCommit = "unknown"

// Version returns Number with the commit, as in "1.0.0+3a88635", and with ".dirty" if files had
// been changed since. It is only Number if the commit is unknown.
func Version() string { return readSource().version() }

// Commit returns the abbreviated commit from which the program was built. If only the tag of a
// release is known, it returns the tag, and without either, "unknown".
func Commit() string { return readSource().commit }

// source identifies the files from which a program was built.
type source struct {
	commit     string // see Commit
	isModified bool
}

func (s source) version() string {
	if isTag := strings.HasPrefix(s.commit, "v"); isTag || s.commit == unknownCommit {
		return Number
	}
	if s.isModified {
		return Number + "+" + s.commit + ".dirty"
	}
	return Number + "+" + s.commit
}

// readSource returns the source of the running program. A build script can set the commit with the
// linker, in etcd's variable GitSHA.
func readSource() source {
	s := source{commit: unknownCommit}
	if info, ok := debug.ReadBuildInfo(); ok {
		s = findSource(info)
	}
	if etcdversion.GitSHA != gitSHANotSet {
		s.commit = etcdversion.GitSHA
	}
	return s
}

// commitDigits is as many as etcd prints.
const commitDigits = 7

// pseudoVersion matches the end of a Go pseudo-version, which names a commit without a tag.
var pseudoVersion = regexp.MustCompile(`[-.]\d{14}-([0-9a-f]{12})(\+dirty)?$`)

// findSource returns the source of this module in a program's build information.
func findSource(info *debug.BuildInfo) source {
	// The settings describe the main module. That is another repository if the program only embeds
	// a member.
	if commit := findSetting(info, "vcs.revision"); commit != "" && info.Main.Path == modulePath {
		return source{commit[:min(commitDigits, len(commit))], findSetting(info, "vcs.modified") == "true"}
	}

	for _, m := range append(info.Deps, &info.Main) {
		if m.Path != modulePath || m.Version == "" || m.Version == "(devel)" {
			continue
		}
		if match := pseudoVersion.FindStringSubmatch(m.Version); match != nil {
			return source{commit: match[1][:commitDigits]}
		}
		return source{commit: m.Version} // the tag of a release, which git accepts instead of a commit
	}
	return source{commit: unknownCommit}
}

func findSetting(info *debug.BuildInfo, key string) string {
	for _, setting := range info.Settings {
		if setting.Key == key {
			return setting.Value
		}
	}
	return ""
}
