package online

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func runAudit(t *testing.T, status int, args ...string) (output string) {
	t.Helper()
	c := commandtest.New(t, "dolmen", append([]string{"audit"}, args...)...)
	require.Equal(t, status, c.Run(AuditCommand(&c.Process)).Status, "%v: %s%s", args, &c.Out, &c.Errs)
	return c.Out.String() + c.Errs.String()
}

func TestAuditVerify(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "audit.log")
	m, client := startMember(t, "--audit-level=write", "--audit-policy=block", "--audit-log="+path, "--bcrypt-cost=4")
	endpoint := "--endpoints=" + m.Endpoints()[0]
	_, err := client.UserAdd(t.Context(), "root", "secret")
	require.NoError(t, err)
	_, err = client.UserGrantRole(t.Context(), "root", "root")
	require.NoError(t, err)

	head := runAudit(t, command.StatusOK, "head", endpoint)
	require.Contains(t, runAudit(t, command.StatusOK, "verify", path, path), "the end is not checked")
	out := runAudit(t, command.StatusOK, "verify", endpoint, path)
	require.Contains(t, out, "  head: "+head)
	require.Contains(t, out, "The audit log is sound.\n")

	// A copy lacks its last line.
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	lines := slices.Collect(strings.Lines(string(content)))
	short := servertest.WriteFile(t, dir, "short", []byte(strings.Join(lines[:len(lines)-1], "")))
	runAudit(t, command.StatusOK, "verify", short)
	out = runAudit(t, command.StatusFailed, "verify", endpoint, short)
	require.Regexp(t, `Fault: .*short:\d+: the end is cut off`, out)

	var report audit.Report
	out = runAudit(t, command.StatusFailed, "verify", "--json", "--head="+strings.TrimSpace(head), short)
	require.NoError(t, json.Unmarshal([]byte(out), &report))
	require.Equal(t, "missing-end", report.Findings[0].Kind)

	// Each line of a file with heads counts. A failed "audit head" leaves an empty file.
	other := "0123456789abcdef:1:" + strings.Repeat("0", 64)
	for _, heads := range []string{head + other, "\ufeff" + other + "\r\n" + head, other + ", " + head} {
		out = runAudit(t, command.StatusFailed, "verify", "--head="+heads, path)
		require.Contains(t, out, "equals the expected head")
		require.Contains(t, out, "no line of chain 0123456789abcdef")
	}
	require.Contains(t, runAudit(t, command.StatusUsage, "verify", "--head=", short), "--head is empty")

	_, err = client.AuthEnable(t.Context())
	require.NoError(t, err)
	require.Contains(t, runAudit(t, statusUnverified, "verify", endpoint, path), "name one with --user")
	runAudit(t, command.StatusOK, "verify", endpoint, "--user=root:secret", path)

	require.Contains(t, runAudit(t, statusUnverified, "verify", dir), "dolmen audit verify "+dir+"/*")
	require.Contains(t, runAudit(t, statusUnverified, "verify", path+".not"), "no such file")
	require.Contains(t, runAudit(t, statusUnverified, "verify", os.DevNull), "no line with a sequence number")
	require.Contains(t, runAudit(t, command.StatusUsage, "verify", "--head=7", path), "CHAIN:SEQUENCE:HASH")
	require.Contains(t, runAudit(t, command.StatusUsage, "verify"), "the files are missing")
	require.Contains(t, runAudit(t, command.StatusUsage), "verify or head")

	m, _ = startMember(t)
	require.Contains(t, runAudit(t, command.StatusFailed, "head", "--endpoints="+m.Endpoints()[0]), "--audit-level")
}
