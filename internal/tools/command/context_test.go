package command

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

func TestUseContext(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	dir := filepath.Join(home, ".config/dolmen/contexts")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	write := func(name string, mode fs.FileMode, text string) {
		path := filepath.Join(dir, name+".env")
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		require.NoError(t, os.Chmod(path, mode))
	}
	use := func(variable string, args ...string) ([]string, error) {
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		AddContextFlag(flags)
		flags.String("user", "", "")
		flags.String("endpoints", "", "")
		flags.Bool("check", false, "")
		require.NoError(t, flags.Parse(args))
		p := &Process{Environ: []string{"HOME=" + home, "ETCDCTL_WRITE_OUT=json", "DOLMEN_CONTEXT=" + variable,
			"ETCDCTL_ENDPOINTS=other", "ETCDCTL_USER=root:x", "ETCD_CLUSTER_KEY=k", "ETCDCTL_DISCOVERY_SRV=d"}}
		err := p.UseContext(flags)
		return p.Environ, err
	}
	const endpoints = "ETCDCTL_ENDPOINTS=a:1\n"

	t.Run("it replaces the exported variables", func(t *testing.T) {
		write("prod", 0o644, "# production\nexport "+endpoints+"ETCDCTL_CACERT=ca.crt\nETCDCTL_KEY='~/a b'\n")
		want := []string{"HOME=" + home, "ETCDCTL_WRITE_OUT=json", "DOLMEN_CONTEXT=prod", "ETCDCTL_ENDPOINTS=a:1",
			"ETCDCTL_CACERT=" + dir + "/ca.crt", "ETCDCTL_KEY=" + home + "/a b"}

		got, err := use("prod")
		require.NoError(t, err)
		require.ElementsMatch(t, want, got)

		got, err = use("staging", "--context=prod")
		require.NoError(t, err)
		require.ElementsMatch(t, want, got)
	})

	t.Run("another user does not get its password", func(t *testing.T) {
		write("team", 0o600, endpoints+"ETCDCTL_API=3\nETCDCTL_USER=a\nETCDCTL_PASSWORD=secret")
		for user, getsIt := range map[string]bool{"a": true, "root": false, "root:other": false} {
			got, err := use("team", "--user="+user)
			require.NoError(t, err)
			require.Equal(t, getsIt, Getenv(got, "ETCDCTL_PASSWORD") != "", user)
		}
	})

	t.Run("a check of files needs none", func(t *testing.T) {
		_, err := use("", "--check")
		require.NoError(t, err)
	})

	t.Run("a slip selects no cluster", func(t *testing.T) {
		write("open", 0o640, endpoints+"ETCDCTL_USER=a:secret")
		write("writable", 0o606, endpoints)
		write("typo", 0o600, endpoints+"ETCDCTL_CACRET=x")
		write("empty", 0o600, "")
		write("two", 0o600, endpoints+"export ETCDCTL_ENDPOINTS=b:1")

		for name, want := range map[string]string{
			"open": "can read", "writable": "can change", "typo": "CACRET is unknown", "empty": "ENDPOINTS is missing",
			"prdo": "your contexts: empty, open, ", "": "give a name", "../contexts/typo": "give a name",
			"two": "is there twice",
		} {
			_, err := use("", "--context="+name)
			require.ErrorContains(t, err, want, name)
		}
	})

	t.Run("an empty variable needs a flag that names the cluster", func(t *testing.T) {
		_, err := use("")
		require.ErrorIs(t, err, errEmptyContext)

		write("same", 0o600, endpoints+"#ETCDCTL_ENDPOINTS=b:1\n"+endpoints)
		for _, flag := range []string{"--endpoints=a:1", "--context=same"} {
			_, err = use("", flag)
			require.NoError(t, err, flag)
		}
	})
}
