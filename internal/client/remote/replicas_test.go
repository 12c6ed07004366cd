package remote

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func replicaID(n int) uint64 { return membership.Member{ID: uint64(n) << 32}.AsReplica().ID }

// servePages returns the URL of a server that has JSON pages by path, and empty metrics.
func servePages(t *testing.T, pages map[string]any) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch page := pages[r.URL.Path]; {
		case r.URL.Path == "/metrics":
		case page == nil:
			http.Error(w, "refused", http.StatusConflict)
		default:
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(page)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func newClientAt(t *testing.T, url string) *Client {
	c, err := NewClient(&Access{Endpoints: []string{url}, DialTimeout: time.Minute})
	require.NoError(t, err)
	t.Cleanup(c.Close)
	return c
}

// TestSurveyOfManyReplicas: a survey asks all read replicas at once, or none of them.
func TestSurveyOfManyReplicas(t *testing.T) {
	const replicas = 100
	var asked atomic.Int32
	var allAsked sync.WaitGroup
	allAsked.Add(replicas)
	page := &protocol.StatusPage{Member: "1", Members: []protocol.ListedMember{{ID: 1, Name: "voter"}}}
	for n := range replicas {
		replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/metrics" {
				asked.Add(1)
				allAsked.Done()
				allAsked.Wait()
			}
			w.WriteHeader(http.StatusServiceUnavailable)
		}))
		t.Cleanup(replica.Close)
		page.Members = append(page.Members, protocol.ListedMember{
			ID: replicaID(n), Name: fmt.Sprint("r", n), ClientURLs: []string{replica.URL}, IsLearner: true,
		})
	}
	c := newClientAt(t, servePages(t, map[string]any{
		protocol.StatusPath: page, protocol.DolmenVersionPath: protocol.DolmenVersion{},
	}))

	survey := c.Survey(t.Context(), SurveyOptions{Timeout: time.Minute, SkipsReplicas: true})
	require.Len(t, survey.Members, 1+replicas)
	require.Len(t, survey.Voters(), 1)
	require.Zero(t, asked.Load())

	c.Survey(t.Context(), SurveyOptions{Timeout: time.Minute})
	require.EqualValues(t, replicas, asked.Load())
}

// TestReplicaKeepsItsLag: the read replica has no address, so asking it again would fail.
func TestReplicaKeepsItsLag(t *testing.T) {
	voter := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, "%s 9000\n%s 9000\n", commitMetric, appliedMetric)
	}))
	defer voter.Close()
	answer := func(address string, id uint64, index, isReplica float64) diagnosis.Answer {
		return diagnosis.Answer{Address: address, ID: fmt.Sprintf("%x", id), Metrics: diagnosis.NewMetrics(
			map[string]float64{commitMetric: index, appliedMetric: index, protocol.ReplicaMetric: isReplica})}
	}
	answers := []diagnosis.Answer{
		answer("", replicaID(1), 150, 1), answer(voter.URL, 1, 100, 0), answer(voter.URL, 2, 200, 0),
	}

	(&Client{HTTP: &http.Client{}}).alignIndexes(t.Context(), answers)
	var lags []protocol.Number
	for _, m := range diagnosis.NewCluster(answers, time.Now()).Members {
		lags = append(lags, m.Lag)
	}
	require.Equal(t, []protocol.Number{50, 0, 0}, lags)
}

func TestBackupThroughReplica(t *testing.T) {
	voter := servePages(t, map[string]any{
		protocol.BackupStatusPath: protocol.BackupStatus{Enabled: true},
		protocol.BackupNowPath:    protocol.TakenFull{Timeline: "line"},
	})
	for id, isReplica := range map[uint64]bool{replicaID(1): true, 2: false} {
		url := servePages(t, map[string]any{
			protocol.BackupStatusPath: protocol.BackupStatus{},
			protocol.StatusPath: protocol.StatusPage{
				Member: fmt.Sprintf("%x", id), Voters: []string{"1"},
				Members: []protocol.ListedMember{{ID: 1, ClientURLs: []string{voter}}},
			},
		})
		status, err := newClientAt(t, url).FetchBackupStatus(t.Context())
		require.NoError(t, err)
		require.Equal(t, isReplica, status.Enabled)

		full, _ := newClientAt(t, url).TakeFullBackup(t.Context())
		require.Equal(t, isReplica, full.Timeline == "line")
	}
}
