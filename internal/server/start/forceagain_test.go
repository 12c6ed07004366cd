package start

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/datadir"
)

func TestDecideForce(t *testing.T) {
	for _, c := range []struct {
		record        datadir.ForceRecord
		with, without forceAction
		left          datadir.ForceRecord // by a start without the flag
	}{
		{"", obeyFlag, startAsUsual, ""},
		{datadir.ForceFollowed, ignoreFlag, startAsUsual, ""},
		{datadir.ForceRefused, ignoreFlag, startAsUsual, ""},
		{datadir.ForceBehind, obeyFlag, startAsUsual, ""},
		{datadir.ForceBegun, obeyFlag, demandFlag, datadir.ForceBegun},
		{datadir.ForceSuspended, refuseFlag, demandFlag, datadir.ForceBegun},
	} {
		t.Run(string(c.record), func(t *testing.T) {
			action, next := decideForce(true, c.record)
			require.Equal(t, c.with, action)
			require.Equal(t, c.record, next)

			action, next = decideForce(false, c.record)
			require.Equal(t, c.without, action)
			require.Equal(t, c.left, next)

			action, _ = decideForce(true, next)
			require.Equal(t, obeyFlag, action, "as forceAgainAdvice promises")
		})
	}
}
