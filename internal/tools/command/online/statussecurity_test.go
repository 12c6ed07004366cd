package online

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestStatusSecurity has the exit statuses. Tests with TLS and with etcd are in tests/integration.
func TestStatusSecurity(t *testing.T) {
	member := embedtest.Start(t, "--strict-security", "--audit-level=write", "--audit-policy=block",
		"--audit-log="+t.TempDir()+"/audit").Endpoints()[0]
	const accept = "--accept=Client-TLS, peer-tls,peer-certificates,authentication,debug-paths"

	for _, test := range []struct {
		args   []string
		status int
		prints string
	}{
		{[]string{"--security"}, command.StatusFailed, "\nclient-tls: clients can connect without TLS"},
		{[]string{"--security", "--json"}, command.StatusFailed, `{"state":"open","checks":[{"check":"client-tls",`},
		{[]string{"--security", accept}, command.StatusOK, "\nAll members have passed.\n"},
		{
			[]string{"--security", accept, "--endpoints=" + servertest.Address(t)},
			statusUnchecked,
			"was not fully checked: it does not answer",
		},
		{[]string{"--security", "--cacert=/missing"}, statusUnchecked, ""},
		{[]string{"--security", "--accept=tls"}, command.StatusUsage, ""},
		{[]string{"--security", "--watch"}, command.StatusUsage, ""},
		{[]string{accept}, command.StatusUsage, ""},
	} {
		c := commandtest.New(t, "dolmen", append([]string{"status", "--endpoints=" + member}, test.args...)...)
		require.Equal(t, test.status, c.Run(StatusCommand(&c.Process)).Status, "%s: %s", test.args, c.Out.String())
		require.Contains(t, c.Out.String(), test.prints)
	}
}
