package integration

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestToolsLogIn: every command for a running member logs in as "ctl" does, also with a certificate
// that names another user, and whether or not the member has a JSON gateway.
func TestToolsLogIn(t *testing.T) {
	t.Parallel()
	for _, gateway := range []bool{true, false} {
		t.Run(fmt.Sprintf("gateway %v", gateway), func(t *testing.T) {
			t.Parallel()
			files := harness.NewTLSFiles(t)
			certificate, key := files.Authority.Issue("somebody", nil).WriteFiles(files.Dir, "client")
			s := harness.Start(t, harness.Dolmen, harness.Options{
				NoFsync: true,
				TLS:     files.Authority.ClientConfig(files.Authority.Issue("somebody", nil)),
				Args: append(files.ArgsWithClients(), "--bcrypt-cost=4", "--backup-to="+t.TempDir(),
					fmt.Sprintf("--enable-grpc-gateway=%v", gateway)),
			})
			run := func(args ...string) {
				t.Helper()
				out, code := runTool(t, append(args, "--endpoints="+s.URL(), "--cacert="+files.CAFile,
					"--cert="+certificate, "--key="+key)...)
				require.Zero(t, code, "%v: %s", args, out)
			}
			run("ctl", "put", "key", "value")
			run("ctl", "user", "add", "root:secret")
			run("ctl", "user", "grant-role", "root", "root")
			run("ctl", "auth", "enable")
			for _, tool := range [][]string{
				{"ctl", "member", "list"},
				{"top", "--once"},
				{"backup", "now"},
				{"backup", "status"},
				{"history", "key"},
			} {
				run(slices.Concat(tool, []string{"--user=root:secret"})...)
			}
		})
	}
}
