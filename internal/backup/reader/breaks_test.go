package reader

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/site"
)

func TestContact(t *testing.T) {
	// The state has revision 5, and is asked for at second 100. A mark is a second and a revision.
	for name, tc := range map[string]struct {
		marks    [][2]int64
		isBehind bool
	}{
		"the usual lag":                {marks: [][2]int64{{95, 4}, {105, 9}}},
		"a break without writes":       {marks: [][2]int64{{50, 5}, {200, 5}, {210, 9}}},
		"the archive ends soon before": {marks: [][2]int64{{95, 5}}},
		"a break with writes":          {marks: [][2]int64{{50, 5}, {200, 9}}, isBehind: true},
		"the beginning of a break":     {marks: [][2]int64{{98, 5}, {200, 9}}, isBehind: true},
		"a break that has not ended":   {marks: [][2]int64{{50, 5}}, isBehind: true},
		"a slow link":                  {marks: [][2]int64{{70, 3}, {80, 9}, {90, 20}}, isBehind: true},
		"no mark was reached":          {marks: [][2]int64{{90, 9}}, isBehind: true},
	} {
		t.Run(name, func(t *testing.T) {
			c := contact{revision: 5, at: time.Unix(100, 0)}
			for _, m := range tc.marks {
				if !c.add(site.Mark{Time: time.Unix(m[0], 0), Revision: m[1]}) {
					break
				}
			}
			require.Equal(t, tc.isBehind, c.isBehind())
		})
	}
}
