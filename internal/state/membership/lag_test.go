package membership

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestLag(t *testing.T) {
	for name, tc := range map[string]struct {
		index, last          uint64
		keepsUp, hasCaughtUp bool
	}{
		"whole log":               {20, 20, true, true},
		"a tenth of a short log":  {18, 20, true, true},
		"more of a short log":     {17, 20, true, false},
		"999 entries of a long":   {99_001, 100_000, true, true},
		"1,000 entries of a long": {99_000, 100_000, false, false},
	} {
		assert.Equal(t, tc.keepsUp, KeepsUp(tc.last-tc.index), name)
		assert.Equal(t, tc.hasCaughtUp, HasCaughtUp(tc.index, tc.last), name)
	}
	assert.True(t, HasCaughtUp(21, 20), "the member was asked later than the leader")
}
