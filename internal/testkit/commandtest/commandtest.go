// Package commandtest runs commands in tests.
package commandtest

import (
	"bytes"
	"io"
	"os"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// Call is one run of the program in an empty directory. It keeps the output.
type Call struct {
	command.Process
	Out, Errs bytes.Buffer
}

// New returns a call that receives no signals.
func New(t *testing.T, name string, args ...string) *Call {
	t.Chdir(t.TempDir())
	c := &Call{}
	c.Process = command.Process{
		Name:        name,
		Args:        args,
		Stdout:      &c.Out,
		Stderr:      &c.Errs,
		StopSignals: func() <-chan os.Signal { return nil },
	}
	return c
}

// Run runs the command that the arguments name.
func (c *Call) Run(commands ...*cobra.Command) command.Outcome {
	root := c.NewRootCommand()
	root.AddCommand(commands...)
	return c.Process.Run(root, c.Args)
}

// WaitFor reads from r until a line contains text.
func WaitFor(t *testing.T, r io.Reader, text string) {
	var seen []byte
	buffer := make([]byte, 4096)
	for !bytes.Contains(seen, []byte(text)) {
		n, err := r.Read(buffer)
		require.NoError(t, err)
		seen = append(seen, buffer[:n]...)
	}
}
