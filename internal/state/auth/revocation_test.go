package auth

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/engine"
)

// TestRevocations: the last revocation of a name counts, in a changed table as in a loaded one.
func TestRevocations(t *testing.T) {
	first := time.Date(2027, 1, 5, 19, 33, 37, 5, time.UTC)
	last := first.Add(time.Nanosecond)
	require.Equal(t, "dolmen-revoked/20270105T193337.000000005Z/a/b", Revocation{"a/b", first}.Role())

	table, err := Load(recordList{})
	require.NoError(t, err)
	var b engine.Batch
	for _, role := range []string{
		Revocation{"b", first}.Role(), Revocation{"a/b", last}.Role(), Revocation{"a/b", first}.Role(),
		"a", RevocationPrefix + "soon/a", RevocationPrefix + "20270105T193337,000000005Z/a",
		Revocation{"", last}.Role(),
	} {
		require.NoError(t, table.RoleAdd(&b, role))
	}
	loaded, err := LoadRecords(b.Ops())
	require.NoError(t, err)

	before := table.CurrentView()
	require.NoError(t, table.RoleDelete(&engine.Batch{}, Revocation{"a/b", last}.Role()))
	for _, v := range []*View{before, loaded} {
		require.Equal(t, []Revocation{{"a/b", last}, {"a/b", first}, {"b", first}}, v.revocations)
		at, _ := v.RevokedAt("a/b")
		require.Equal(t, last, at)
		_, found := v.RevokedAt("a")
		require.False(t, found)
	}
	at, _ := table.CurrentView().RevokedAt("a/b")
	require.Equal(t, first, at)
}
