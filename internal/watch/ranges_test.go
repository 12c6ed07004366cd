package watch

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRanges(t *testing.T) {
	st := New(newHistory(), Options{}).NewStream()
	defer st.Close()
	want := []Range{{Key: []byte("a")}, {Key: []byte("a"), End: []byte("b")}, {Key: []byte("c"), End: []byte{0}}}
	require.NoError(t, st.Create(t.Context(), CreateRequest{Key: []byte("canceled")}))
	for _, r := range want {
		require.NoError(t, st.Create(t.Context(), CreateRequest{Key: r.Key, End: r.End}))
	}
	require.NoError(t, st.Cancel(t.Context(), 0))
	require.Equal(t, want, st.Ranges())
}
