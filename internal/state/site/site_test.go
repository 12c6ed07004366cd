package site

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWatchResumesAfterDrill(t *testing.T) {
	d := Discarded{Fork: 10, Last: 20, Copied: 15}
	for name, test := range map[string]struct{ seen, current, compactedAt int64 }{
		"before the drill":                {10, 30, 0},
		"after the drill's last revision": {21, 30, 0},
		"before the copy":                 {12, 17, 16},
		"beyond the copy":                 {19, 17, 22},
		"a client of the copy":            {17, 17, 0},
		"the source has passed the drill": {17, 21, 22},
	} {
		require.Equal(t, test.compactedAt, d.CompactedAt(test.seen+1, test.current), name)
	}
}
