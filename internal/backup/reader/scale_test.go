package reader

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExplainScale(t *testing.T) {
	for _, tc := range []struct {
		first                      int64
		mayHideHigh                bool
		warnsOfLua, suggestsRemedy bool
	}{
		{3e12, false, false, false},
		{3e12, true, false, true},
		{2e14, false, true, false},
		{2e14, true, true, true},
		{2e15, true, true, false},
	} {
		text := ExplainScale(tc.first, tc.mayHideHigh, "the remedy")
		require.Equal(t, tc.warnsOfLua, strings.Contains(text, "Lua"), tc)
		require.Equal(t, tc.suggestsRemedy, strings.HasSuffix(text, "the remedy"), tc)
		require.Equal(t, tc.warnsOfLua || tc.suggestsRemedy, text != "", tc)
	}
}
