package input

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReadText(t *testing.T) {
	path := filepath.Join(t.TempDir(), "text")
	_, err := ReadText(path)
	require.ErrorIs(t, err, fs.ErrNotExist)
	read := func(content string) (string, error) {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		return ReadText(path)
	}

	for content, want := range map[string]string{
		"": "", "aä": "aä", "\ufeffaä": "aä", "\xff\xfea\x00\xe4\x00": "aä", "\xfe\xff\x00a\x00\xe4": "aä",
		"\ufeff\xe4\ufffd": "\xe4\ufffd", "a\x00b\x00": "a\x00b\x00",
		"\xff\xfe" + strings.Repeat("\x3d\xd8\x00\xde", 9000): strings.Repeat("😀", 9000),
	} {
		text, err := read(content)
		require.NoError(t, err)
		require.Equal(t, want, text)
	}
	for _, damaged := range []string{"\xff\xfe\x00\xd8a\x00", "\xff\xfea\x00b"} {
		_, err := read(damaged)
		require.ErrorIs(t, err, ErrDamaged)
	}
}

func TestPipeIsReadOnce(t *testing.T) {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	_, err = w.WriteString("name: a")
	require.NoError(t, err)
	require.NoError(t, w.Close())

	path := fmt.Sprint("/dev/fd/", r.Fd())
	defer pipes.Delete(path)
	for range 2 {
		text, err := ReadText(path)
		require.NoError(t, err)
		require.Equal(t, "name: a", text)
	}
}

func TestEditDistance(t *testing.T) {
	require.Equal(t, 3, EditDistance("kitten", "sitting"))
	require.Equal(t, 4, EditDistance("", "name"))
}
