package online

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// CompletionCommand returns the command "completion", which prints the script for a shell.
func CompletionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "completion bash|zsh|fish|powershell",
		Short: "Print a script that completes commands and flags in a shell",
		Long: `Prints a completion script for a shell. Once the shell has loaded the script, the tab key completes
dolmen's commands and flags, including the flags of a member and of "dolmen ctl". Bash needs the
package bash-completion, and zsh needs "autoload -Uz compinit && compinit" before the script.

The tab key also completes contexts, keys and users. For keys and users, it asks the cluster that
the command line or the environment names, and gives up within a second.`,
		Example: "  source <(dolmen completion bash)                                         this bash\n" +
			"  echo 'source <(dolmen completion bash)' >> ~/.bashrc                     every bash\n" +
			"  echo 'source <(dolmen completion zsh)' >> ~/.zshrc                       every zsh\n" +
			"  dolmen completion fish > ~/.config/fish/completions/dolmen.fish          every fish\n" +
			"  dolmen completion powershell | Out-String | Invoke-Expression            this PowerShell",
		DisableFlagsInUseLine: true,
		ValidArgs:             shells(),
		Args:                  requireShell,
		RunE: func(cmd *cobra.Command, args []string) error {
			return command.Failure(writeScript(cmd.Root(), args[0]))
		},
	}
}

func shells() []string { return []string{"bash", "zsh", "fish", "powershell"} }

func requireShell(cmd *cobra.Command, args []string) error {
	if len(args) != 1 || cobra.OnlyValidArgs(cmd, args) != nil {
		return errors.New("name one of the shells bash, zsh, fish and powershell; type:\n  dolmen completion bash")
	}
	return nil
}

// writeScript writes the completion script for a shell to the output of root. shell is one of
// shells(). All scripts show a description beside each proposal.
func writeScript(root *cobra.Command, shell string) error {
	// For bash and fish, the argument true turns the descriptions on.
	switch shell {
	case "bash":
		return root.GenBashCompletionV2(root.OutOrStdout(), true)
	case "zsh":
		return root.GenZshCompletion(root.OutOrStdout())
	case "fish":
		return root.GenFishCompletion(root.OutOrStdout(), true)
	default: // powershell
		return root.GenPowerShellCompletionWithDesc(root.OutOrStdout())
	}
}

// completeArgs returns the completions of the last argument in a tree of commands. It runs the
// hidden command that cobra's scripts call for that.
func completeArgs(root *cobra.Command, args []string) ([]string, cobra.ShellCompDirective) {
	var out bytes.Buffer
	root.SetOut(&out)
	root.SetErr(&bytes.Buffer{})
	root.SetArgs(append([]string{cobra.ShellCompRequestCmd}, args...))
	if err := root.Execute(); err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	// The output has one proposal on each line. The last line is a colon and the directive, a
	// number that tells the shell how to use the proposals.
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	last := len(lines) - 1
	directive, err := strconv.Atoi(strings.TrimPrefix(lines[last], ":"))
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	return lines[:last], cobra.ShellCompDirective(directive)
}

// IsCompletion reports whether args are a shell's request for completions.
func IsCompletion(args []string) bool {
	return len(args) > 1 && (args[0] == cobra.ShellCompRequestCmd || args[0] == cobra.ShellCompNoDescRequestCmd)
}

// IsMemberCompletion reports whether args are a shell's request to complete the flags of a member.
func IsMemberCompletion(args []string) bool {
	return IsCompletion(args) && strings.HasPrefix(args[1], "-")
}

// CompleteMemberFlags writes the completions of the last argument of a command line that runs a
// member. It uses the format that cobra's scripts read: one proposal on each line, and then a colon
// and the cobra.ShellCompDirective.
func CompleteMemberFlags(out io.Writer, args []string) {
	// A member's flags may have one dash or two, but cobra completes only those with two.
	hasOneDash := func(arg string) bool { return len(arg) > 1 && arg[0] == '-' && arg[1] != '-' }
	withTwoDashes := make([]string, 0, len(args))
	for _, arg := range args {
		if hasOneDash(arg) {
			arg = "-" + arg
		}
		withTwoDashes = append(withTwoDashes, arg)
	}
	proposals, directive := completeArgs(memberCommand(), withTwoDashes)

	// The proposals replace the last argument, so they need as many dashes as the user has typed.
	lastHasOneDash := len(args) > 0 && hasOneDash(args[len(args)-1])
	for _, proposal := range proposals {
		if lastHasOneDash {
			proposal = strings.TrimPrefix(proposal, "-")
		}
		fmt.Fprintln(out, proposal)
	}
	fmt.Fprintf(out, ":%d\n", directive)
}

// The flags whose values are names of files and directories.
var (
	fileFlags      = regexp.MustCompile(`(-file|-cert|-cacert|-key|^audit-log|^audit-policy|^log-outputs)$`)
	directoryFlags = regexp.MustCompile(`-dir$`)
)

// memberCommand returns a command with the flags of a member. It serves completion only.
func memberCommand() *cobra.Command {
	// A member takes only flags. So cobra must propose neither file names as arguments, nor its
	// default subcommand "completion".
	cmd := &cobra.Command{
		Use: "dolmen", Run: func(*cobra.Command, []string) {}, ValidArgsFunction: cobra.NoFileCompletions,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
	}

	for _, f := range config.Flags(engines.DescribeAll()) {
		cmd.Flags().AddGoFlag(f.Flag)

		// Choose the proposals for the flag's value.
		var err error
		switch {
		case f.Choices != nil:
			err = cmd.RegisterFlagCompletionFunc(f.Name,
				cobra.FixedCompletions(f.Choices, cobra.ShellCompDirectiveNoFileComp))
		case directoryFlags.MatchString(f.Name):
			err = cmd.MarkFlagDirname(f.Name)
		case fileFlags.MatchString(f.Name): // file names are cobra's default completion
		default:
			err = cmd.RegisterFlagCompletionFunc(f.Name, cobra.NoFileCompletions)
		}
		if err != nil {
			panic(err) // cannot happen, because the flag was added above
		}
	}
	return cmd
}
