package commandtest

import (
	"os/exec"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestCall(t *testing.T) {
	c := New(t, "dolmen", "say", "hello")
	say := &cobra.Command{Use: "say", RunE: func(cmd *cobra.Command, args []string) error {
		cmd.Println(args[0])
		return command.NewExitError(3, nil)
	}}
	require.Equal(t, command.Outcome{Status: 3}, c.Run(say))
	require.Equal(t, "hello\n", c.Out.String())
	require.Nil(t, c.StopSignals())
	WaitFor(t, &c.Out, "ello")
}

func TestTerminal(t *testing.T) {
	term := OpenTerminal(t, 80, 25)
	term.Start(exec.Command("sh", "-c", "read answer; echo got $answer"))
	term.SendKeys("this\n")
	require.Contains(t, term.WaitFor("got this"), "got this")
}
