package command_test

import (
	"bytes"
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// TestWindow: what is drawn stays in the window, and q quits.
func TestWindow(t *testing.T) {
	require.Nil(t, command.WindowOf(&bytes.Buffer{}))
	term := commandtest.OpenTerminal(t, 10, 2)
	w := command.WindowOf(term.TTY)
	width, height := w.Size()
	require.Equal(t, []int{10, 2}, []int{width, height})
	command.RedrawLine(term.TTY, "1234567890")
	require.Equal(t, "\r123456789\x1b[K", term.WaitFor("\x1b[K"))

	ctx, quit := context.WithCancel(t.Context())
	restore, err := command.QuitByKey(term.TTY, quit)
	require.NoError(t, err)
	require.NoError(t, w.Draw("a\nb\nc\n", height))
	require.Contains(t, term.WaitFor("\x1b[?7h"), "\x1b[H\x1b[?7la\x1b[K\r\nb\x1b[K\x1b[J\x1b[?7h")
	term.SendKeys("xq")
	<-ctx.Done()
	restore()
}

// TestWindowWithoutHeight: the width counts even if the terminal does not know its height.
func TestWindowWithoutHeight(t *testing.T) {
	width, height := command.WindowOf(commandtest.OpenTerminal(t, 50, 0).TTY).Size()
	require.Equal(t, []int{50, 24}, []int{width, height})
}
