package operator

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLedgerFindsLosses(t *testing.T) {
	l := newLedger()
	l.acknowledge("a", 2)
	l.acknowledge("b", 3)
	require.EqualValues(t, 3, l.newest())
	require.NoError(t, compareKeys(l.dueKeys(), map[string]int64{"a": 2, "b": 3, "unacknowledged": 4}))
	require.ErrorIs(t, compareKeys(l.dueKeys(), map[string]int64{"a": 2, "b": 4}), errMissing)
	require.ErrorIs(t, compareKeys(l.dueKeys(), map[string]int64{"a": 2}), errMissing)

	l.excuseLoss(2)
	require.NoError(t, compareKeys(l.dueKeys(), map[string]int64{"a": 2}))
	require.ErrorIs(t, compareKeys(l.dueKeys(), nil), errMissing)
}

func TestLedgerFindsRepeatedRevisions(t *testing.T) {
	l := newLedger()
	l.acknowledge("a", 2)
	l.acknowledge("b", 3)

	require.NoError(t, l.checkRevisions())

	l.excuseLoss(1) // a lost write keeps its revision
	l.acknowledge("d", 2)
	require.EqualError(t, l.checkRevisions(), "both a and d got revision 2")
}
