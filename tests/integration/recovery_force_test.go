//go:build outages

package integration

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRecoveryForceAfterAKill kills all members as soon as a few writes are acknowledged, and makes
// one of them the whole cluster. No log may say yet that the last write is committed. An etcd loses
// it, see docs/recover.md.
func TestRecoveryForceAfterAKill(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Dolmen, 3, harness.ClusterOptions{})
	writeKeys(t, clientOf(t, c.Members[0].Endpoint()), "k", 5)
	for _, m := range c.Members {
		requireKeys(t, clientOf(t, m.Endpoint()), "k", 5) // each member has them
	}
	for _, m := range c.Members {
		m.Kill()
	}
	for _, m := range c.Members {
		forced := harness.Start(t, harness.Dolmen,
			harness.Options{DataDir: m.DataDir, Args: []string{"--force-new-cluster"}})
		requireKeys(t, clientOf(t, forced.Endpoint()), "k", 5)
		forced.Kill()
	}
}

// TestRecoveryForceAsRoot types --force-new-cluster as root on the directory of a service, and
// kills the member. The user of the service owns all files then, and can start on them.
func TestRecoveryForceAsRoot(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		home, service := t.TempDir(), os.Geteuid()
		if service == 0 {
			service = 4000000
		}
		s := harness.Start(t, kind, harness.Options{DataDir: filepath.Join(home, "data")})
		writeKeys(t, clientOf(t, s.Endpoint()), "k", 5)
		s.Kill()
		require.NoError(t, filepath.WalkDir(home, func(path string, _ fs.DirEntry, err error) error {
			return errors.Join(err, os.Chown(path, service, service))
		}))
		forced := harness.Start(t, kind, harness.Options{DataDir: s.DataDir, Args: []string{"--force-new-cluster"}})
		writeKeys(t, clientOf(t, forced.Endpoint()), "l", 5)
		forced.Kill()
		require.NoError(t, filepath.WalkDir(s.DataDir, func(path string, e fs.DirEntry, err error) error {
			require.NoError(t, err)
			info, err := e.Info()
			require.NoError(t, err)
			require.EqualValues(t, service, info.Sys().(*syscall.Stat_t).Uid, path)
			return nil
		}))
	})
}
