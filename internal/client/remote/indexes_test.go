package remote

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// TestIndexesOfOneMoment: the leader was asked 200 writes before its followers, of which one lags.
func TestIndexesOfOneMoment(t *testing.T) {
	const first, later, now = 1000, 1200, 1500
	for name, test := range map[string]struct {
		fails bool
		want  []protocol.Number
	}{
		"all answer again": {false, []protocol.Number{0, 0, 50}},
		"one does not":     {true, []protocol.Number{200, 0, 50}},
	} {
		t.Run(name, func(t *testing.T) {
			var answers []diagnosis.Answer
			var asked sync.WaitGroup
			asked.Add(3)
			for i, m := range []struct{ commit, lag float64 }{{first, 0}, {later, 0}, {later, 50}} {
				member := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					asked.Done()
					asked.Wait() // no request waits for the answer to another one
					if test.fails && i == 0 {
						w.WriteHeader(http.StatusServiceUnavailable)
					}
					fmt.Fprintf(w, "%s %d\n%s %.0f\n", commitMetric, now, appliedMetric, now-m.lag)
				}))
				defer member.Close()
				answers = append(answers, diagnosis.Answer{
					Address: member.URL, ID: fmt.Sprint(i + 1),
					Metrics: diagnosis.NewMetrics(map[string]float64{
						commitMetric: m.commit, appliedMetric: m.commit - m.lag,
					}),
				})
			}

			(&Client{HTTP: &http.Client{}}).alignIndexes(t.Context(), answers)
			lags := make([]protocol.Number, len(answers))
			for _, m := range diagnosis.NewCluster(answers, time.Now()).Members {
				lags[m.ID[0]-'1'] = m.Lag
			}
			require.Equal(t, test.want, lags)
		})
	}
}
