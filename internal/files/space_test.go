package files

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestSpaceLevels: what is left decides, except for a copy that is removed soon.
func TestSpaceLevels(t *testing.T) {
	for _, tc := range []struct {
		space     Space
		low, full bool
	}{
		{Space{Free: 100}, false, false},
		{Space{Free: 99}, true, false},
		{Space{Free: 50}, true, false},
		{Space{Free: 49}, true, true},
		{Space{Free: 50, ExportBytes: 60}, false, false},
		{Space{Free: 49, ExportBytes: 200}, true, true},
	} {
		tc.space.Reserve = 100
		require.Equal(t, tc.low, tc.space.IsLow(), "%+v", tc.space)
		require.Equal(t, tc.full, tc.space.IsFull(), "%+v", tc.space)
	}
}
