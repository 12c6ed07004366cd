package protocol

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/release"
)

func TestProgram(t *testing.T) {
	etcd, old := Program{}, Program{Dolmen: "1.3.0+dd16c71"}
	require.ErrorIs(t, etcd.CheckDolmen(), ErrRunsEtcd)
	require.NoError(t, etcd.CheckUpgrade(), "a cluster moves from etcd to any version")

	require.False(t, old.IsDolmen())
	require.EqualError(t, old.CheckUpgrade(), "runs Dolmen 1.3.0+dd16c71; install 1.6 there first")
	require.False(t, Program{Dolmen: "v0.0.0-20261221103844-69d9d9ba0000"}.IsDolmen())

	for _, version := range []string{"1.6.0", "1.6.0+b9e980f.dirty", "1.10.2", release.Version()} {
		require.NoError(t, Program{Dolmen: version}.CheckUpgrade(), version)
		require.True(t, Program{Dolmen: version}.IsDolmen(), version)
	}
}
