package lease

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestSharedLeases(t *testing.T) {
	began := time.Now()
	at := func(seconds time.Duration) time.Time { return began.Add(seconds * time.Second) }
	e := NewExpiry(Options{}, began)
	e.Promote(began, 0)
	e.ApplyChanges([]Change{{Kind: Granted, Lease: Lease{ID: 1, TTL: 10}}}, began)
	require.False(t, e.Reconsider(1, at(5), 0), "it has not expired")

	// An extended lease can be renewed again.
	require.Equal(t, []int64{1}, e.ExpiredLeases(at(10), 9))
	require.False(t, e.Reconsider(1, at(10), 3*time.Second))
	require.Empty(t, e.ExpiredLeases(at(12), 9))
	require.Empty(t, e.TakeRenewed(true))
	_, err := e.Renew(1, at(12))
	require.NoError(t, err)
	e.Shorten(1, at(12))
	require.Empty(t, e.ExpiredLeases(at(12), 9))
	require.Contains(t, e.TakeRenewed(false), int64(1))

	_, err = e.Renew(1, at(12))
	require.NoError(t, err)
	require.Empty(t, e.TakeRenewed(false))
	e.Shorten(1, at(13))
	require.Equal(t, []int64{1}, e.ExpiredLeases(at(13), 9))
	require.True(t, e.Reconsider(1, at(13), 0))
}
