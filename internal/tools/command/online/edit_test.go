package online

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// runAnswering runs one command with an input, and returns its status and all its output.
func runAnswering(
	t *testing.T, newCommand func(*command.Process) *cobra.Command, environ []string, in io.Reader, args ...string,
) (status int, output string) {
	c := commandtest.New(t, "dolmen", args...)
	c.Environ = environ
	cmd := newCommand(&c.Process)
	cmd.SetIn(in)
	status = c.Run(cmd).Status
	return status, c.Out.String() + c.Errs.String()
}

func TestEdit(t *testing.T) {
	m, client := startMember(t)
	at, config := m.Endpoints()[0], t.TempDir()
	require.NoError(t, os.MkdirAll(config+"/dolmen/contexts", 0o700))
	servertest.WriteFile(t, config+"/dolmen/contexts", "prod.env", []byte("ETCDCTL_ENDPOINTS="+at))
	var lease clientv3.LeaseID
	const saves = "echo new >"

	for name, tc := range map[string]struct {
		old, editor, answer string
		meanwhile           func()
		fails, keepsText    bool
		says, want          string
	}{
		"it writes": {old: "old", editor: saves, answer: "y", want: "new",
			says: "-old\n    +new\n\nApply these changes to the cluster at " + at + " (context prod)? [y/N] Wrote"},
		"a line break stays": {old: "old\n", editor: saves, answer: "y", want: "new\n"},
		"a byte order mark":  {old: "old", editor: `printf '\357\273\277new' >`, answer: "y", want: "new"},
		"the terminal closes": {old: "old", editor: saves + ` "$1"; kill -HUP $PPID; :`, fails: true, want: "old",
			meanwhile: func() { <-t.Context().Done() }},
		"no change":          {old: "new", editor: saves, says: "unchanged", want: "new"},
		"broken JSON":        {old: "{}", editor: saves, fails: true, keepsText: true, says: "valid JSON", want: "{}"},
		"an empty file":      {old: "old", editor: ": >", answer: "y", fails: true, says: "is empty", want: "old"},
		"a binary value":     {old: "\x00", editor: saves, answer: "y", fails: true, says: "binary", want: "\x00"},
		"there is no editor": {old: "old", editor: "false", answer: "y", fails: true, says: "has failed", want: "old"},
		"the editor gives up": {old: "old", editor: saves + ` "$1"; false`, answer: "y", fails: true,
			keepsText: true, want: "old"},
		"another write": {old: "old", editor: saves, fails: true, keepsText: true, says: "another client",
			want:      "other",
			meanwhile: func() { _, _ = client.Put(t.Context(), "k", "other", clientv3.WithLease(lease)) }},
		"the lease ends": {old: "old", editor: saves, fails: true, keepsText: true, says: "lease has ended",
			meanwhile: func() { _, _ = client.Revoke(t.Context(), lease) }},
	} {
		t.Run(name, func(t *testing.T) {
			drafts := t.TempDir()
			t.Setenv("TMPDIR", drafts)
			granted, err := client.Grant(t.Context(), 1000)
			require.NoError(t, err)
			lease = granted.ID
			_, err = client.Put(t.Context(), "k", tc.old, clientv3.WithLease(lease))
			require.NoError(t, err)

			environ := []string{"XDG_CONFIG_HOME=" + config, "VISUAL=" + tc.editor, "ETCDCTL_USER=lacks-password"}
			var answer io.Reader = strings.NewReader(tc.answer)
			if tc.meanwhile != nil {
				answer = lateAnswer(tc.meanwhile)
			}
			status, output := runAnswering(t, EditCommand, environ, answer, "edit", "k", "--context=prod")

			require.Equal(t, tc.fails, status != command.StatusOK, output)
			require.Contains(t, output, tc.says)
			require.Equal(t, tc.want, readValues(t, client, "k")["k"])
			if res, err := client.Get(t.Context(), "k"); tc.want != "" {
				require.NoError(t, err)
				require.EqualValues(t, lease, res.Kvs[0].Lease)
			}

			left, err := filepath.Glob(drafts + "/dolmen-edit-*/*")
			require.NoError(t, err)
			require.Equal(t, tc.keepsText, len(left) > 0)
			for _, file := range left {
				text, err := os.ReadFile(file)
				require.NoError(t, err)
				require.Equal(t, "new", strings.TrimSpace(string(text)))
				require.Contains(t, output, file)
			}
		})
	}
}

// TestEditOutlastsCtrlC: the terminal sends the signal to the command, its shell and the editor.
func TestEditOutlastsCtrlC(t *testing.T) {
	m, client := startMember(t)
	change(t, client, "k", "old")
	c := commandtest.New(t, "dolmen", "edit", "k", "--yes", "--endpoints="+m.Endpoints()[0])
	require.NoError(t, syscall.Mkfifo("gate", 0o600))
	c.Environ = []string{`VISUAL=kill -INT $$; cat gate >`}

	// Opening the pipe waits for the editor. The second signal shows that the first was handled.
	signals := make(chan os.Signal)
	c.StopSignals = func() <-chan os.Signal { return signals }
	go func() {
		gate, _ := os.OpenFile("gate", os.O_WRONLY, 0) // the test fails without the text
		defer gate.Close()
		signals <- os.Interrupt
		signals <- os.Interrupt
		gate.WriteString("new")
	}()

	require.Zero(t, c.Run(EditCommand(&c.Process)).Status, c.Errs.String())
	require.Equal(t, "new", readValues(t, client, "k")["k"])
}
