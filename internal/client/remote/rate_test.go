package remote_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestSurveyAtLimit: a member serves, although it refuses the caller's reads for their rate.
func TestSurveyAtLimit(t *testing.T) {
	m := embedtest.Start(t, "--max-client-requests=1")
	c, err := remote.NewClient(&remote.Access{Endpoints: m.Endpoints(), Timeout: time.Minute})
	require.NoError(t, err)
	defer c.Close()

	for range 3 {
		member := c.Survey(t.Context(), remote.SurveyOptions{Timeout: time.Minute}).Members[0]
		require.True(t, member.Serves, member.ReadError)
	}
}

// TestAwaitsRate: calls and watches wait for the limit.
func TestAwaitsRate(t *testing.T) {
	slowtest.Skip(t)
	m := embedtest.Start(t, "--max-client-requests=1")
	c, err := (&remote.Access{Endpoints: m.Endpoints(), AwaitsRate: true}).Connect()
	require.NoError(t, err)
	defer c.Close()

	_, err = c.Put(t.Context(), "a", "1")
	require.NoError(t, err)
	changes := c.Watch(t.Context(), "a")
	_, err = c.Put(t.Context(), "a", "2")
	require.NoError(t, err)
	change := <-changes
	require.NoError(t, change.Err())
	require.Equal(t, "2", string(change.Events[0].Kv.Value))
}
