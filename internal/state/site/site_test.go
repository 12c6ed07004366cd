package site

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWatchResumesAfterDrill(t *testing.T) {
	d := Discarded{First: 1000, Last: 1020}
	for name, test := range map[string]struct {
		start, current int64
		isVoid         bool
	}{
		"a client of the copy":             {18, 17, false},
		"a client of the source":           {25, 17, false},
		"at the drill's first revision":    {1000, 17, true},
		"after the drill's last revision":  {1021, 17, true},
		"beyond the drill":                 {1022, 17, false},
		"the source has reached the drill": {1011, 1010, false},
	} {
		require.Equal(t, test.isVoid, d.Voids(test.start, test.current), name)
	}

	require.False(t, Discarded{}.Voids(5, 1), "without a drill")
}
