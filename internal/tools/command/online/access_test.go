package online

import (
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

// TestUserFlagWithVariable: --user takes the password in ETCDCTL_USER only for the same user, and
// only if there is no other one.
func TestUserFlagWithVariable(t *testing.T) {
	for _, tc := range []struct {
		args []string
		user string
	}{
		{[]string{"--user=root"}, "root:secret"},
		{[]string{"--user=other"}, "other"},
		{[]string{"--user=root:own"}, "root:own"},
		{[]string{"--user=root", "--password=own"}, "root"},
	} {
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		addAccessFlags(flags, accessFlags()...)
		require.NoError(t, flags.Parse(tc.args))

		a, err := readAccess(flags, []string{"ETCDCTL_USER=root:secret"})
		require.NoError(t, err)
		require.Equal(t, tc.user, a.User)
	}
}
