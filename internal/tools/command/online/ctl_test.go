package online

import (
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestCtlNamesItself: no text tells a user of dolmen to call another program.
func TestCtlNamesItself(t *testing.T) {
	stray := regexp.MustCompile(`(^|[^/\w])etcdctl (\w|--)`)
	var check func(cmd *cobra.Command)
	check = func(cmd *cobra.Command) {
		for _, text := range []string{cmd.Short, cmd.Long, cmd.Example} {
			require.NotRegexp(t, stray, text, cmd.CommandPath())
		}
		for _, child := range cmd.Commands() {
			check(child)
		}
	}
	root := ctlRoot(&command.Process{}, nil)
	check(root)
	require.Contains(t, root.UsageString(), "dolmen ctl [command]")
}

func TestCtlProposes(t *testing.T) {
	root := ctlRoot(&command.Process{}, nil)
	words, directive := completeArgs(root, []string{"member", "a"})
	require.Equal(t, []string{"add\tAdds a member into the cluster"}, words)
	require.Equal(t, cobra.ShellCompDirectiveNoFileComp, directive)
	words, _ = completeArgs(root, []string{"get", "--write-out", ""})
	require.Equal(t, []string{"fields", "json", "protobuf", "simple", "table"}, words)
}

func TestFindCtl(t *testing.T) {
	cmd, rest := FindCtlCommand(&command.Process{}, []string{"lease", "grant", "60"})
	require.Equal(t, "grant", cmd.Name())
	require.Equal(t, []string{"60"}, rest)
	cmd, _ = FindCtlCommand(&command.Process{}, []string{"chek"})
	require.Nil(t, cmd)
}

// TestScripts: each shell gets the script of the program that the command belongs to.
func TestScripts(t *testing.T) {
	for shell, want := range map[string]string{
		"bash":       "complete -o default -F __start_dolmen dolmen",
		"zsh":        "#compdef dolmen\n",
		"fish":       "complete -c dolmen",
		"powershell": "Register-ArgumentCompleter -CommandName 'dolmen'",
	} {
		c := commandtest.New(t, "dolmen", "completion", shell)
		require.Equal(t, command.Outcome{}, c.Run(CompletionCommand()), c.Errs.String())
		require.Contains(t, c.Out.String(), want)
	}
}

// TestProposals: a member's flags are completed with one dash and with two, and so are their
// values.
func TestProposals(t *testing.T) {
	require.True(t, IsMemberCompletion([]string{cobra.ShellCompRequestCmd, "--na"}))
	require.False(t, IsMemberCompletion([]string{cobra.ShellCompRequestCmd, "check", "--data"}))
	for _, tc := range []struct{ args, want string }{
		{"--storage-e", "--storage-engine\t"},
		{"-storage-e", "-storage-engine\t"},
		{"--storage-engine peb", "pebble\n"},
		{"--data-dir x", ":16\n"}, // directories
		{"--name x", ":4\n"},      // nothing
		{"--cert-file x", ":0\n"}, // files
	} {
		var out strings.Builder
		CompleteMemberFlags(&out, strings.Fields(tc.args))
		require.Contains(t, out.String(), tc.want, tc.args)
	}
	_, directive := completeArgs(&cobra.Command{Use: "x"}, nil)
	require.Equal(t, cobra.ShellCompDirectiveError, directive)
}
