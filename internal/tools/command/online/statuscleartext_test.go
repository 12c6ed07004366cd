package online

import (
	"regexp"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/embed"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestSecuritySeesClearText turns encryption on for an archive, and then follows the advice.
func TestSecuritySeesClearText(t *testing.T) {
	slowtest.Skip(t)
	identity, err := age.GenerateX25519Identity()
	require.NoError(t, err)
	cfg, first, key := embed.NewConfig(), t.TempDir(), identity.Recipient().String()
	cfg.DataDir = t.TempDir()

	for _, step := range []struct{ target, recipients, want string }{
		{first, "none", `backup-encryption +open .*\nbackup-clear-text +closed`},
		{first, key, `backup-encryption +closed .*\nbackup-clear-text +open`},
		{t.TempDir(), key, `backup-encryption +closed .*\nbackup-clear-text +closed`},
	} {
		cfg.Flags = []string{"--backup-to=" + step.target, "--backup-recipients=" + step.recipients}
		m, err := embed.Start(t.Context(), cfg)
		require.NoError(t, err)
		require.Eventually(t, func() bool {
			status, _, _ := call(t, m.Endpoints()[0], "backup", "now")
			_, out, _ := call(t, m.Endpoints()[0], "status", "--security")
			return status == command.StatusOK && regexp.MustCompile(step.want).MatchString(out)
		}, time.Minute, 50*time.Millisecond, step.want)
		require.NoError(t, m.Close(t.Context()))
	}
}
