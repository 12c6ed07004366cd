package command

import (
	"bytes"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPrintableLines(t *testing.T) {
	require.Equal(t, "a b\n�[2Jc", PrintableLines("a\tb\n\x1b[2Jc"))
	require.Equal(t, "\u4f60\u3000\u597d", PrintableLines("\u4f60\u3000\u597d"),
		"Chinese texts have a space of their own")
}

func TestProgressBar(t *testing.T) {
	var out bytes.Buffer
	b := &ProgressBar{Out: &out}
	require.Nil(t, b.ProgressFunc())
	b.Terminal = true
	b.ProgressFunc()("checking", 50, 100)
	b.ProgressFunc()("checking", 51, 100) // too soon
	require.Regexp(t, `^\rchecking \[#+\.+\]  50% of 100 B\x1b\[K$`, out.String())
	out.Reset()
	fmt.Fprintln(b, "a message")
	b.Clear()
	require.Equal(t, "\r\x1b[Ka message\n", out.String())

	b.last, b.Entries = time.Time{}, true
	b.ProgressFunc()("joining", 200, 100)
	require.Contains(t, out.String(), "] 100% of 100 entries")
}

// TestProgressLines: where there is no terminal, a line says now and then how far the command is.
func TestProgressLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		report := (&ProgressBar{Out: &out, Lines: true}).ProgressFunc()
		report("reading", 1, 100) // too soon
		time.Sleep(lineInterval)
		report("reading", 5, 100)
		report("reading", 6, 100)
		require.Equal(t, "reading: 5% of 100 B\n", out.String())
	})
}
