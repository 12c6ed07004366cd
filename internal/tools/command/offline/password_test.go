package offline

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// startWithRoot starts a member with authentication and with both alarms. reset runs
// "reset-password" for it, and returns the output.
func startWithRoot(
	t *testing.T, options *clientv3.UserAddOptions, flags ...string,
) (client *clientv3.Client, reset func(input string, args ...string) string) {
	dir := t.TempDir()
	m := embedtest.Start(t, append(flags, "--data-dir="+dir, "--bcrypt-cost=4")...)
	client, err := clientv3.New(clientv3.Config{Endpoints: m.Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })

	must := func(_ any, err error) { require.NoError(t, err) }
	for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		must(pb.NewMaintenanceClient(client.ActiveConnection()).Alarm(t.Context(),
			&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: alarm}))
	}
	must(client.UserAddWithOptions(t.Context(), "root", "lost", options))
	must(client.UserGrantRole(t.Context(), "root", "root"))
	must(client.AuthEnable(t.Context()))

	return client, func(input string, args ...string) string {
		c := commandtest.New(t, "dolmen", append([]string{"reset-password", "--bcrypt-cost=4"}, args...)...)
		c.Environ = []string{"DOLMEN_DATA_DIR=" + dir}
		cmd := ResetPasswordCommand(&c.Process)
		cmd.SetIn(strings.NewReader(input))
		status := c.Run(cmd).Status
		require.Equal(t, c.Out.Len() == 0, status != 0)
		return c.Out.String() + c.Errs.String()
	}
}

func TestResetPassword(t *testing.T) {
	slowtest.Skip(t)
	log := filepath.Join(t.TempDir(), "audit.log")
	client, reset := startWithRoot(t, &clientv3.UserAddOptions{},
		"--audit-level=write", "--audit-policy=block", "--audit-log="+log)
	require.Contains(t, reset("\n"), "is empty")
	require.Contains(t, reset("gr\xfcn"), "UTF-8")
	require.Contains(t, reset(strings.Repeat("a", 73)), "72 bytes")
	require.Contains(t, reset("a", "--bcrypt-cost=1"), "from 4 to 31")
	require.Contains(t, reset("a", "--data-dir=."), "is not the data directory")
	require.Contains(t, reset("a", "--timeout=0"), "has not answered")
	require.NotContains(t, reset("", "secret"), "secret")

	require.Regexp(t, "has set the new password.*\nWarning: the spaces", reset("\ufeffnew: one \r\n"))
	_, err := client.Authenticate(t.Context(), "root", "new: one ")
	require.NoError(t, err)

	lines, err := os.ReadFile(log)
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(lines), `"event":"reset-password"`))
	require.NotContains(t, string(lines), "$2a$")
}

func TestResetPasswordOfRootWithoutOne(t *testing.T) {
	slowtest.Skip(t)
	_, reset := startWithRoot(t, &clientv3.UserAddOptions{NoPassword: true})
	out := reset("new\r\n")
	require.Contains(t, out, "certificate with the common name root")
	require.NotContains(t, out, "Warning")
}
