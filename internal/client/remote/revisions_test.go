package remote

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

func TestFindStaleReads(t *testing.T) {
	atRest := func(int64) int64 { return 100 }
	for name, test := range map[string]struct {
		revisionAt func(read int64) int64 // of a sound member
		behind     string
		fails      string
		reads      int64 // 0 for any number
	}{
		"at rest":                  {revisionAt: atRest, reads: 6},
		"first member behind":      {revisionAt: atRest, behind: "a"},
		"last member behind":       {revisionAt: atRest, behind: "c"},
		"beside a failing member":  {revisionAt: atRest, behind: "c", fails: "b"},
		"a write before each read": {revisionAt: func(n int64) int64 { return 100 + n }, reads: 3 * maxRounds},
		"behind under writes":      {revisionAt: func(n int64) int64 { return 100 + n/2 }, behind: "b"},
		"a write hides it once":    {revisionAt: func(n int64) int64 { return 100 + min(n/3, 1) }, behind: "c"},
		"restored meanwhile":       {revisionAt: func(n int64) int64 { return 100 - 50*min(n/2, 1) }},
		"revisions bumped":         {revisionAt: func(n int64) int64 { return 100 + 1e9*min(n/2, 1) }},
	} {
		t.Run(name, func(t *testing.T) {
			var reads int64
			read := func(m *diagnosis.Member) (int64, error) {
				reads++
				switch m.Name {
				case test.fails:
					return 0, errors.New("no leader")
				case test.behind:
					return test.revisionAt(reads) - 1, nil
				}
				return test.revisionAt(reads), nil
			}

			found := ""
			members := []*diagnosis.Member{{Name: "a"}, {Name: "b"}, {Name: "c"}}
			for m, stale := range findStaleReads(members, read, func() bool { return true }) {
				found += m.Name
				require.Equal(t, stale.AheadRevision-1, stale.Revision)
			}
			require.Equal(t, test.behind, found)
			if test.reads != 0 {
				require.Equal(t, test.reads, reads)
			}
		})
	}
}
