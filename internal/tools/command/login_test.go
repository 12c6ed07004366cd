package command

import (
	"io/fs"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/remote"
)

func TestExplainLogin(t *testing.T) {
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	require.Equal(t, rpctypes.ErrUserEmpty, ExplainLogin(flags, rpctypes.ErrUserEmpty), "there is no flag to name")

	flags.String("to-user", "root:secret", "")
	for err, advice := range map[error]string{
		rpctypes.ErrUserEmpty:            "name a user with --to-user",
		rpctypes.ErrGRPCPermissionDenied: "has the permission with --to-user",
		rpctypes.ErrGRPCAuthFailed:       "dolmen reset-password",
	} {
		require.True(t, remote.NeedsOtherLogin(err))
		require.ErrorContains(t, ExplainLogin(flags, err), advice)
	}
	for _, err := range []error{fs.ErrPermission, rpctypes.ErrInvalidAuthToken} {
		require.False(t, remote.NeedsOtherLogin(err))
		require.Equal(t, err, ExplainLogin(flags, err))
	}
}
