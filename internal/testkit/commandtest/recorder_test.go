package commandtest

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// TestRecorder: what a Recorder has archived is one range up to its last entry, and the state
// changes on the way.
func TestRecorder(t *testing.T) {
	r := NewRecorder(t, NewMemory(), 1)
	r.Record(200)
	c, err := archive.ReadCatalog(t.Context(), r.Target)
	require.NoError(t, err)
	require.Len(t, c.Timelines, 1)
	l := c.Timelines[0]
	require.Equal(t, []archive.Range{{From: r.Fulls[0].Position, To: r.Now().Position}}, l.Ranges())
	require.Equal(t, [][]archive.Check{r.Checks}, [][]archive.Check{l.Checks})
	require.Len(t, l.Segments, len(r.Segments))
	states := map[uint32]bool{}
	for _, truth := range r.Truths {
		states[truth.Hash] = true
	}
	require.Greater(t, len(states), 60)
	require.ErrorIs(t, r.Target.Create(t.Context(), l.Fulls[0].Name(), strings.NewReader("x")), archive.ErrExists)
	require.NoError(t, r.Target.Remove(t.Context(), l.Fulls[0].Name()))
	_, err = r.Target.Open(t.Context(), l.Fulls[0].Name())
	require.ErrorIs(t, err, archive.ErrNotFound)
}
