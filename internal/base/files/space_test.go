package files

import (
	"errors"
	"math"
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

func TestMeasureVolume(t *testing.T) {
	for _, tc := range []struct {
		unit, blocks, available uint64
		size, free              int64
		err                     error
	}{
		{512, 4, 1, 2048, 512, nil},
		{512, 4, 0, 2048, 0, nil},
		{4096, 0, 0, 0, 0, errors.ErrUnsupported},
		{0, 4, 1, 0, 0, errors.ErrUnsupported},
		{4096, math.MaxUint64, math.MaxUint64, maxVolumeBytes, maxVolumeBytes, nil},
	} {
		size, free, err := measureVolume(tc.unit, tc.blocks, tc.available)
		require.Equal(t, []any{tc.size, tc.free, tc.err}, []any{size, free, err}, "%+v", tc)
	}
}
