package remote

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestAskOutvoted: a silent member does not count as sound.
func TestAskOutvoted(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("/is/{value}/metrics", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, "# TYPE dolmen_backup_outvoted gauge\ndolmen_backup_outvoted", r.PathValue("value"))
	})
	mux.HandleFunc("/silent/", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	server := httptest.NewServer(mux)
	defer server.Close()
	client, err := NewClient(&Access{Endpoints: []string{server.URL}})
	require.NoError(t, err)

	for path, want := range map[string]bool{"/is/1": true, "/is/0": false, "/no-metrics": false} {
		got, err := client.AskOutvoted(t.Context(), server.URL+path)
		require.NoError(t, err, path)
		require.Equal(t, want, got, path)
	}

	client.HTTP.Timeout = time.Millisecond
	_, err = client.AskOutvoted(t.Context(), server.URL+"/silent")
	require.Error(t, err)
}
