package protocol

import (
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestJSON pins the JSON that released members and tools exchange.
func TestJSON(t *testing.T) {
	at := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	point := ArchivePoint{Index: 9, Revision: 7, Time: at}
	for want, value := range map[string]any{
		`{"dolmen":"v1.2.3","sealed":true}`: DolmenVersion{Dolmen: "v1.2.3", Sealed: true},
		`{"received":1,"applied":2}`:        JoinProgress{Received: 1, Applied: 2},
		`{"revision":7,"user":"alice","lease_ended":true}`: RevisionWriter{
			Revision: 7, Writer: Writer{User: "alice", LeaseEnded: true},
		},
		`{"line":"a","index":9,"revision":7,"time":"2026-01-02T03:04:05Z","object":"b"}`: TakenFull{
			Timeline: "a", ArchivePoint: point, Object: "b",
		},
		`{"enabled":true,"writer":false,"uploading-full":false,"lag-seconds":0,"backlog-bytes":0,"uploaded-bytes":0,
		"gaps":1,"failures":0,"drill":{"failure":"a","running":false},"error":"b"}`: BackupStatus{
			Enabled: true, BackupCounters: BackupCounters{Gaps: 1}, BackupErrors: BackupErrors{Error: "b"},
			TestRestore: TestRestoreStatus{TestRestoreResult: TestRestoreResult{Failure: "a"}},
		},
		`{"confirmed":true,"accepts_loss":true}`: SiteOrder{IsConfirmed: true, AcceptsLoss: true},
		`{"says":["a"],"done":false,"role":"","revision":0,"member":"5"}`: SiteAnswer{
			Lines: []string{"a"}, Member: 5,
		},
	} {
		got, err := json.Marshal(value)
		require.NoError(t, err)
		require.JSONEq(t, want, string(got))
	}
	require.Equal(t, "/dolmen.Site/TakeOver", SiteTakeOver.Path())
}

func TestAddSourceLag(t *testing.T) {
	s := BackupStatus{LagSeconds: 2}
	s.AddSourceLag(time.Second, errors.New("first"))
	require.Equal(t, 2.0, s.LagSeconds)

	s.AddSourceLag(time.Minute, errors.New("second"))
	require.Equal(t, 60.0, s.LagSeconds)
	require.Equal(t, "first", s.Error)
}

func TestOrderTimeout(t *testing.T) {
	require.Greater(t, (&SiteOrder{IsConfirmed: true}).Timeout(), SwitchTimeout)
	require.Positive(t, (&SiteOrder{IsDrill: true}).Timeout(), "a plan copies no data")
	require.Zero(t, (&SiteOrder{IsConfirmed: true, IsDrill: true}).Timeout())
}

func TestCaution(t *testing.T) {
	var plan SiteAnswer
	plan.Say("step %d", 1)
	require.False(t, plan.HasWarnings)

	plan.Caution("step %d", 2)
	require.Equal(t, SiteAnswer{Lines: []string{"step 1", "step 2"}, HasWarnings: true}, plan)
}
