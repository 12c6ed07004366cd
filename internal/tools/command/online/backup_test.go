package online

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestBackup(t *testing.T) {
	at := time.Date(2026, 12, 20, 14, 3, 5, 0, time.UTC)
	var status protocol.BackupStatus
	mux := http.NewServeMux()
	mux.HandleFunc("GET "+protocol.BackupStatusPath, func(w http.ResponseWriter, _ *http.Request) {
		require.NoError(t, json.NewEncoder(w).Encode(status))
	})
	mux.HandleFunc("POST "+protocol.BackupNowPath, func(w http.ResponseWriter, _ *http.Request) {
		if status.Error != "" {
			http.Error(w, status.Error, http.StatusServiceUnavailable)
			return
		}
		require.NoError(t, json.NewEncoder(w).Encode(writer.DescribeFull(
			archive.Full{Timeline: "l", Position: archive.Position{Index: 9, Revision: 7, Time: at}})))
	})
	mux.HandleFunc("POST /v3/auth/authenticate", func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusBadRequest)
		_, _ = io.WriteString(w,
			`{"code":3, "message":"etcdserver: authentication failed, invalid user ID or password", "details":[]}`)
	})
	server := httptest.NewServer(mux)
	defer server.Close()
	run := func(code int, args ...string) (out, errs string) {
		t.Helper()
		return run(t, server.URL, code, append([]string{"backup"}, args...)...)
	}
	out, errs := run(command.StatusFailed, "status")
	require.Empty(t, out)
	require.Contains(t, errs, "start it with --backup-to")

	status = protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod"}
	out, _ = run(command.StatusOK, "status")
	require.Regexp(t, `^member +`+server.URL+
		`\ntarget +s3://bucket/prod\narchived up to +not yet known to this member; another one may be archiving\nverified `, out)

	point := &protocol.ArchivePoint{Index: 9, Revision: 7, Time: at}
	status = protocol.BackupStatus{
		Enabled:        true,
		Target:         "s3://bucket/\x1b[2J",
		Timeline:       "l",
		Archived:       point,
		LagSeconds:     2.25,
		BacklogBytes:   1500,
		BackupCounters: protocol.BackupCounters{Gaps: 1},
	}
	out, _ = run(command.StatusOK, "status")
	require.Regexp(t, `target +s3://bucket/�\[2J\n`, out)
	require.Regexp(t,
		`archived up to +revision 7 of 2026-12-\d\d \d\d:\d\d:05 \S+\nbehind by +2.3s\nfull snapshot +none\n`, out)
	require.Contains(t, out, "1 gaps, 0 failures")
	require.Regexp(t, `verified +never\n`, out)
	require.NotContains(t, out, "oldest state", "an older member does not tell it")
	status.Oldest = &protocol.ArchivePoint{Index: 4, Revision: 2, Time: at}
	status.Waiting = &protocol.BackupWait{Until: at.Add(time.Minute), Reason: "another member may have them"}
	status.TestRestore.Skipped, status.TestRestore.Verified = "no room", &protocol.TestRestoreState{
		At:       at.Add(time.Hour),
		Revision: 5,
		Time:     at,
	}
	out, _ = run(command.StatusOK, "status")
	require.Regexp(t,
		`verified +revision 5 of 2026-12-\d\d \d\d:\d\d:05 \S+, restored at 2026-12-\d\d \d\d:\d\d:05 \S+\nnot verified +no room\n`, out)
	require.Regexp(t, `timeline +l\noldest state +revision 2 of `, out)
	require.Regexp(t, `writes nothing +until 2026-12-\d\d \d\d:\d\d:05 \S+: another member may have them\n`, out)
	out, _ = run(command.StatusOK, "now")
	require.Contains(t, out, "Archived a full snapshot: revision 7 of 2026-12-")
	out, _ = run(command.StatusOK, "now", "--json")
	var full archivedFull
	require.NoError(t, json.Unmarshal([]byte(out), &full))
	require.Equal(t, "l", full.Timeline)
	require.Equal(t, int64(7), full.Revision)
	require.Equal(t, uint64(9), full.Index)
	require.True(t, at.Equal(full.Time))

	status.TestRestore.Failure = "segment 7 is damaged"
	_, errs = run(command.StatusFailed, "status")
	require.Equal(t, "Error: changes are archived, but could not be restored: segment 7 is damaged\n", errs)

	_, errs = run(command.StatusFailed, "status", "--user=root:wrong")
	require.Regexp(t, `: 400 Bad Request: etcdserver: authentication failed, invalid user ID or password; if the`, errs)

	status.FullError = "too large"
	out, errs = run(command.StatusFailed, "status")
	require.Contains(t, out, "archived up to")
	require.Equal(t, "Error: changes are archived, but the last full snapshot has failed: too large\n", errs)

	status.Error = "permission denied"
	out, errs = run(command.StatusFailed, "status", "--json")
	require.Contains(t, out, `"gaps":1`)
	require.Contains(t, errs, "nothing is archived at present: permission denied")
	_, errs = run(command.StatusFailed, "now")
	require.Contains(t, errs, "permission denied")
}

// TestBackupArguments: a target leads to the command that takes one, and an address to the flag.
// TestBackupInMixedCluster: during a migration, the first endpoint can be a member of etcd, which
// has no pages on the backup.
func TestBackupInMixedCluster(t *testing.T) {
	etcd := httptest.NewServer(http.NotFoundHandler())
	defer etcd.Close()
	member := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		require.NoError(t, json.NewEncoder(w).Encode(protocol.BackupStatus{Enabled: true, Target: "/archive"}))
	}))
	defer member.Close()

	out, _ := run(t, etcd.URL+","+member.URL, command.StatusOK, "backup", "status")
	require.Regexp(t, `^member +`+member.URL+`\ntarget +/archive\n`, out)

	_, errs := run(t, etcd.URL, command.StatusFailed, "backup", "status")
	require.Contains(t, errs, "the member is etcd")
}

func TestBackupArguments(t *testing.T) {
	for args, want := range map[string]string{
		"status file:///mnt/prod":      "dolmen backup status takes no target, because it asks a running member; to list a target, type:\n  dolmen backup list file:///mnt/prod\n",
		"now s3://bucket/prod":         "type:\n  dolmen backup list s3://bucket/prod\n",
		"status bk/prod":               "type:\n  dolmen backup list bk/prod\n",
		"status 10.0.0.1:2379":         "type:\n  dolmen backup status --endpoints 10.0.0.1:2379\n",
		"status https://10.0.0.1:2379": "type:\n  dolmen backup status --endpoints https://10.0.0.1:2379\n",
	} {
		_, errs := run(t, "", command.StatusUsage, append([]string{"backup"}, strings.Fields(args)...)...)
		require.Contains(t, errs, want, args)
	}
}
