package peers

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

func TestCheckJoiner(t *testing.T) {
	c := NewClient(zap.NewNop(), testPatience, nil).InCluster(1, func(string, string) {
		t.Error("a mismatch was counted")
	})
	defer c.CloseIdleConnections()
	for _, tc := range []struct{ cluster, body, want string }{
		{body: `{"joins":true}`},
		{body: `{"joins":true}`, cluster: "2", want: "does not ask to join"},
		{body: `{"id":1}`, want: "does not ask to join"},
		{body: "a secret page", want: "does not ask to join"},
	} {
		machine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set(ClusterHeader, tc.cluster)
			io.WriteString(w, tc.body)
		}))
		if err := c.CheckJoiner(t.Context(), false, machine.URL); tc.want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, tc.want)
			require.NotContains(t, err.Error(), tc.body)
		}
		require.ErrorContains(t, c.CheckJoiner(t.Context(), true, machine.URL), "the members use TLS")
		machine.Close()
	}

	stranger := httptest.NewTLSServer(http.NotFoundHandler())
	defer stranger.Close()
	require.ErrorContains(t, c.CheckJoiner(t.Context(), true, stranger.URL), "shows no certificate of a member")
	require.ErrorContains(t, c.CheckJoiner(t.Context(), false, stranger.URL+"/path"), "URLs are invalid")
}

func TestRecentRefusals(t *testing.T) {
	var l recentRefusals
	now := time.Now()
	require.True(t, l.add("a", now))
	require.False(t, l.add("a", now.Add(time.Second)))
	require.True(t, l.add("b", now.Add(time.Second)))
	require.True(t, l.add("a", now.Add(time.Minute)))
}
