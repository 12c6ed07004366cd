package display

import (
	"math/rand/v2"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestShellGivesBackWords: a real shell passes on the bytes of random words.
func TestShellGivesBackWords(t *testing.T) {
	t.Parallel()
	pieces := []string{
		"/app/storage-secret-name", "--user=a:b", "键", "👩\u200d💻", "\ufffd", "\u00a0", "\u202e", "$(echo a)", "{a,b}", `\x41`,
		"a", "F", "0", "~", "=", "'",
	}
	for char := 1; char < 256; char++ {
		pieces = append(pieces, string([]byte{byte(char)}))
	}
	words := append([]string{""}, pieces...)
	random := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		word := ""
		for range 1 + random.IntN(5) { // from the first pieces, from ASCII, or from all
			word += pieces[random.IntN([]int{16, 16 + 126, len(pieces)}[len(words)%3])]
		}
		words = append(words, word)
	}

	line := ShellLine(words...)
	require.Equal(t, line, ReplaceUnprintable(line))
	for _, locale := range []string{"C", "C.UTF-8"} {
		shell := exec.Command("bash")
		shell.Env, shell.Stdin = []string{"LC_ALL=" + locale}, strings.NewReader(`printf '%s\0' `+line+"\n")
		out, err := shell.Output()
		require.NoError(t, err)
		require.Equal(t, words, strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00"))
	}
}

func TestIsText(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"a\r\n\tb", "\ufeffa", "👩\u200d💻", "می\u200cشود", "\u200fא", "\ue000", "\U0001fae9"} {
		require.True(t, IsText([]byte(text)), "%q", text)
	}
	for _, text := range []string{"\x00", "\xff", "\x1b", "\u009b", "\u202e", "\u2066", "\u2028"} {
		require.False(t, IsText([]byte(text)), "%q", text)
	}
}
