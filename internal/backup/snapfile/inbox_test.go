package snapfile

import (
	"bytes"
	"io"
	"os"
	"slices"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// testSnapshot returns a snapshot with one key, and its ID.
func testSnapshot(t *testing.T, value string) ([]byte, PointID) {
	r := commandtest.NewRecorder(t, commandtest.NewMemory(), 1)
	r.Apply(`put: {key: "k", value: "` + value + `"}`)
	return r.Snapshot(), PointID{Hash: r.Now().Hash, Revision: r.Now().Revision, Bump: 1000}
}

func requireFiles(t *testing.T, b Inbox, n int) {
	t.Helper()
	entries, err := os.ReadDir(b.Dir)
	require.NoError(t, err)
	require.Len(t, entries, n)
}

func TestParsePointID(t *testing.T) {
	point, ok := ParsePointID("file-0000000a.12.1000")
	require.True(t, ok)
	require.EqualValues(t, 1012, point.FirstRevision())

	for _, text := range []string{"", "backup.db", "file-a.12.1000", "file-0000000a.12.-1", "file-0000000a.12.1/x"} {
		_, ok := ParsePointID(text)
		require.False(t, ok, text)
	}
}

// TestReceiveRefuses: a bad transfer leaves no file, and does not harm the good one.
func TestReceiveRefuses(t *testing.T) {
	data, point := testSnapshot(t, "a")
	sameRevision, _ := testSnapshot(t, "b")
	flipped := slices.Clone(data)
	flipped[len(data)/2] ^= 1

	b := Inbox{Dir: t.TempDir()}
	size, err := b.Receive(t.Context(), point, bytes.NewReader(data))
	require.NoError(t, err)
	require.EqualValues(t, len(data), size)

	for want, input := range map[string]io.Reader{
		"the input is empty":   bytes.NewReader(nil),
		"a different snapshot": bytes.NewReader(sameRevision),
		"its SHA-256":          bytes.NewReader(flipped),
		"after 100 bytes":      io.MultiReader(bytes.NewReader(data[:100]), iotest.ErrReader(io.ErrUnexpectedEOF)),
	} {
		_, err := b.Receive(t.Context(), point, input)
		require.ErrorContains(t, err, want)
	}
	for _, n := range []int{1, 4096, 8192, 8192 + 32, len(data) - 4096, len(data) - 32, len(data) - 1} {
		_, err := b.Receive(t.Context(), point, bytes.NewReader(data[:n]))
		require.ErrorIs(t, err, etcdfile.ErrDamaged, n)
	}

	requireFiles(t, b, 1)
	require.NoError(t, Verify(t.Context(), b.Path(point), point))
}

// TestReceiveReplaces: the inbox keeps one snapshot, and a stalled transfer blocks no later one.
func TestReceiveReplaces(t *testing.T) {
	b := Inbox{Dir: t.TempDir()}
	foreign := servertest.WriteFile(t, b.Dir, namePrefix+"today.db", nil)
	stalled, sender := io.Pipe()
	result := make(chan error, 1)
	go func() {
		_, err := b.Receive(t.Context(), PointID{}, stalled)
		result <- err
	}()
	_, err := sender.Write([]byte("begun"))
	require.NoError(t, err)

	for _, value := range []string{"a", "b"} {
		data, point := testSnapshot(t, value)
		_, err := b.Receive(t.Context(), point, bytes.NewReader(data))
		require.NoError(t, err)
		point.Bump++
		require.True(t, b.Has(point))
		requireFiles(t, b, 2)
	}
	require.NoError(t, sender.Close())
	require.ErrorIs(t, <-result, errSuperseded)

	require.NoError(t, b.Clear())
	requireFiles(t, b, 1)
	require.FileExists(t, foreign)
}
