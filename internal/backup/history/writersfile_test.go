package history

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestSaveWritesChanges: a day with a put a second, by two users in turns.
func TestSaveWritesChanges(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "WRITERS")
	x := &WriterIndex{Limit: MaxSpans}
	var written, before int64
	for revision := range int64(24 * 3600) {
		x.Add(revision+2, protocol.Writer{User: strconv.FormatInt(revision%2, 10)})
		if revision%600 != 0 {
			continue
		}
		require.NoError(t, x.Save(files.OS(), path))
		if x.fileBytes == x.firstLineBytes {
			before = 0
		}
		info, err := os.Stat(path)
		require.NoError(t, err)
		written, before = written+info.Size()-before, info.Size()
	}
	require.Less(t, written, int64(10<<20))
}

// TestSavedLinesAgree: the file knows each writer that the index knows, and never a wrong one, also
// with a torn last line.
func TestSavedLinesAgree(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "WRITERS")
	rng := rand.New(rand.NewPCG(1, 2))
	x, all := &WriterIndex{Limit: 16}, &WriterIndex{}
	for range 200 {
		for range rng.IntN(20) {
			revision := max(x.Last()+rng.Int64N(6)-1, 2) // some again, and some not at all
			w := protocol.Writer{User: strconv.Itoa(rng.IntN(2))}
			x.Add(revision, w)
			all.Add(revision, w)
		}
		require.NoError(t, x.Save(files.OS(), path))

		var loaded WriterIndex
		require.NoError(t, loaded.Load(files.OS(), path))
		for revision := max(x.Last()-200, 0); revision <= x.Last()+1; revision++ {
			if got := loaded.Find(revision); got != nil || x.Find(revision) != nil {
				require.Equal(t, all.Find(revision), got, "revision %d", revision)
			}
		}
	}

	x.Add(x.Last()+1, protocol.Writer{User: "last"})
	require.NoError(t, x.Save(files.OS(), path))
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Greater(t, bytes.Count(content, []byte("\n")), 1)
	require.NoError(t, os.WriteFile(path, content[:len(content)-5], 0o600))
	var torn WriterIndex
	require.NoError(t, torn.Load(files.OS(), path))
	require.Equal(t, x.Last()-1, torn.Last())
}
