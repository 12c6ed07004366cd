//go:build chart

package chart

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// releasedImage stands for the program of the last release.
const releasedImage = "dolmen:" + harness.LatestRelease

var (
	releasedProgram = flag.String("released-program", "", "the program of the last release; it is built if this is empty")
	logDir          = flag.String("logs", "", "a directory that gets the output of all pods")
)

// TestCluster runs releases side by side in one Kubernetes cluster. With -short, it only installs
// and upgrades.
func TestCluster(t *testing.T) {
	t.Parallel()
	dolmen, err := harness.DolmenPath()
	require.NoError(t, err)
	if !site.IsInside() {
		reenter(t, dolmen)
		return
	}

	plane := startControlPlane(t, dolmen)
	startObjectStore(t)
	n := startNode(t, plane, map[string]string{"": dolmen, releasedImage: *releasedProgram})
	run := func(name string, w way, scenario func(*release)) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			scenario(newRelease(t, n, w))
		})
	}

	run("upgrade-helm4", way{helm: helm4}, installAndUpgrade)
	run("upgrade-apply-tls", way{helm: helm4, applies: true, tls: true}, installAndUpgrade)
	if testing.Short() {
		return
	}

	run("life-helm4", way{helm: helm4}, live)
	run("life-helm3-tls", way{helm: helm3, tls: true}, live)
	run("life-apply", way{helm: helm4, applies: true}, live)
	run("life-apply-tls", way{helm: helm4, applies: true, tls: true}, live)
	run("page", way{helm: helm4}, followPage)
	run("key-helm3", way{helm: helm3}, useClusterKey)
	run("users-helm4", way{helm: helm4}, installWithUsers)
	run("key-standby-apply", way{helm: helm4, applies: true}, followWithClusterKey)
	run("parent-helm3", way{helm: helm3}, liveInParent)
	run("parent-existing-helm4", way{helm: helm4}, keepNamesInParent)
	run("released-helm4-tls", way{helm: helm4, tls: true}, upgradeReleasedChart)
	run("released-helm3", way{helm: helm3}, upgradeReleasedChart)
	run("released-apply", way{helm: helm4, applies: true}, upgradeReleasedChart)
	run("restores", way{helm: helm4, tls: true}, restoreRunningCluster)
	run("missed-restore", way{helm: helm4}, missRestore)
	run("snapshot-page", way{helm: helm4}, startFromSnapshot)
	run("snapshot-users-tls", way{helm: helm4, tls: true}, restoreSnapshotWithUsers)
	run("no-job-helm4-tls", way{helm: helm4, tls: true}, scaleDownWithoutJob)
	run("slow-hook", way{helm: helm4}, scaleDownBehindSlowHook)
	run("refusals", way{helm: helm3}, refuseUnsafeChanges)
}

// reenter runs TestCluster in namespaces of its own. Programs are built before, because these have
// no network.
func reenter(t *testing.T, dolmen string) {
	released := *releasedProgram
	if released == "" && !testing.Short() {
		released = harness.BuildLatestRelease(t)
	}

	_, scenarios, _ := strings.Cut(flag.Lookup("test.run").Value.String(), "/")
	cmd := site.Reenter(t, "-test.run=^TestCluster$/"+scenarios, "-released-program="+released,
		fmt.Sprint("-test.short=", testing.Short()), fmt.Sprint("-test.v=", testing.Verbose()),
		"-logs="+*logDir, "-test.parallel="+flag.Lookup("test.parallel").Value.String())
	cmd.Env = append(cmd.Env, "DOLMEN_BINARY="+dolmen, "TMPDIR="+t.TempDir())
	if !testing.Short() {
		etcd, err := harness.EtcdPath()
		require.NoError(t, err)
		cmd.Env = append(cmd.Env, "ETCD_BINARY="+etcd)
	}
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	require.NoError(t, cmd.Run())
}
