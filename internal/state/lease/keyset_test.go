package lease

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestCheckKeys: a user may write from /a/ to /c/, and at /z.
func TestCheckKeys(t *testing.T) {
	t.Parallel()
	errDenied := errors.New("denied")
	for name, test := range map[string]struct {
		more     string
		isGone   bool
		want     error
		maxCalls int
	}{
		"one range has all":   {more: "/a/", maxCalls: 1},
		"two ranges":          {more: "/z", maxCalls: 102},
		"a lower key":         {more: "/", want: errDenied, maxCalls: 102},
		"the end of a range":  {more: "/c/", want: errDenied, maxCalls: 102},
		"a key that has gone": {more: "/d", isGone: true, maxCalls: 101},
	} {
		t.Run(name, func(t *testing.T) {
			table := &Table{}
			table.mu.leases, table.mu.keys = map[int64]leaseEntry{7: {}}, map[int64]*keySet{}
			require.NoError(t, table.Attach(7, test.more))
			for i := range 100 {
				require.NoError(t, table.Attach(7, fmt.Sprint("/b/", i)))
			}
			require.Equal(t, 101, table.CountKeys(7))
			if test.isGone {
				require.NoError(t, table.Detach(7, test.more))
			}

			calls := 0
			err := table.CheckKeys(7, func(key, end []byte) error {
				calls++
				isInRange := string(key) >= "/a/" && string(key) < "/c/" && string(end) <= "/c/"
				if isInRange || string(key) == "/z" && end == nil {
					return nil
				}
				return errDenied
			})
			require.ErrorIs(t, err, test.want)
			require.LessOrEqual(t, calls, test.maxCalls)
		})
	}
}
