package release

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
	etcdversion "go.etcd.io/etcd/api/v3/version"
)

// TestFindSource has the forms in which the Go tool records a build.
func TestFindSource(t *testing.T) {
	clone := func(modified string) []debug.BuildSetting {
		return []debug.BuildSetting{
			{Key: "vcs.revision", Value: "3a886353a886353a886353a886353a886353a886"},
			{Key: "vcs.modified", Value: modified},
		}
	}
	own := func(version string) debug.Module { return debug.Module{Path: modulePath, Version: version} }
	embedding := debug.Module{Path: "example.com/program", Version: "v7.0.0"}
	dependencies := []*debug.Module{new(own("v1.2.4-0.20261220070000-5967ee0aabbc"))}

	for how, tc := range map[string]struct {
		commit, suffix string
		info           debug.BuildInfo
	}{
		"in a clone": {"3a88635", "+3a88635", debug.BuildInfo{Main: own("(devel)"), Settings: clone("false")}},
		"with changed files": {
			"3a88635", "+3a88635.dirty", debug.BuildInfo{Main: own("(devel)"), Settings: clone("true")},
		},
		"without the repository": {"unknown", "", debug.BuildInfo{Main: own("(devel)")}},
		"go install of a commit": {
			"5967ee0", "+5967ee0", debug.BuildInfo{Main: own("v0.0.0-20261220070000-5967ee0aabbc")},
		},
		"go install of a release": {"v1.2.3", "", debug.BuildInfo{Main: own("v1.2.3")}},
		"embedded": {
			"5967ee0", "+5967ee0", debug.BuildInfo{Main: embedding, Deps: dependencies, Settings: clone("true")},
		},
	} {
		s := findSource(&tc.info)
		require.Equal(t, tc.commit, s.commit, how)
		require.Equal(t, Number+tc.suffix, s.version(), how)
	}
}

func TestCommitOfLinker(t *testing.T) {
	require.Equal(t, gitSHANotSet, etcdversion.GitSHA)
	t.Cleanup(func() { etcdversion.GitSHA = gitSHANotSet })
	etcdversion.GitSHA = "1edaadf"
	require.Equal(t, "1edaadf", Commit())
	require.Contains(t, Version(), Number+"+1edaadf")
}

func TestNumber(t *testing.T) { require.Regexp(t, `^\d+\.\d+\.\d+$`, Number) }
