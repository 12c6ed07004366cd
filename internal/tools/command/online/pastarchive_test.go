package online

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// TestPastArchive brings a prefix back from an archive after the cluster has compacted its history.
func TestPastArchive(t *testing.T) {
	dir, scratch := t.TempDir(), t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	m, client := startMember(t)
	r.Apply("member add 1")
	r.ArchiveFull()
	for _, kv := range [][2]string{{"app/color", "red"}, {"app/size", "large"}} { // revisions 2 and 3
		r.Apply(`put:{key:"` + kv[0] + `" value:"` + kv[1] + `"}`)
		_, err := client.Put(t.Context(), kv[0], kv[1])
		require.NoError(t, err)
	}
	r.Apply(`delete_range:{key:"app/" range_end:"app0"}`)
	_, err := client.Delete(t.Context(), "app/", clientv3.WithPrefix())
	require.NoError(t, err)
	r.Apply(`put:{key:"app/new" value:"1"}`)
	_, err = client.Put(t.Context(), "app/new", "1")
	require.NoError(t, err)
	r.Apply(`compaction:{revision:5}`)
	_, err = client.Compact(t.Context(), 5)
	require.NoError(t, err)
	r.ArchiveSegment()

	runAndCleanUp := func(status int, args string) (out, errs string) {
		t.Helper()
		out, errs = run(t, m.Endpoints()[0], status, append(strings.Fields(args), "--scratch-dir", scratch)...)
		entries, err := os.ReadDir(scratch)
		require.NoError(t, err)
		require.Empty(t, entries)
		return out, errs
	}
	out, _ := runAndCleanUp(command.StatusOK, "diff --prefix app/ --from 3 --backup "+dir)
	require.Regexp(t, `^From revision 3 \(2024-05-0.*\) in the archive of cluster `+commandtest.Timeline+
		` to revision 5 `,
		out)
	require.True(t, strings.HasSuffix(out,
		":\n- app/color  3 B\n+ app/new  1 B\n- app/size  5 B\n1 created, 0 changed, 2 deleted\n"), out)

	// the entry of revision 3
	out, _ = runAndCleanUp(command.StatusOK, "undo --prefix app/ --to "+commandtest.Timeline+".3.0 --yes --backup "+dir)
	require.Regexp(t, `^Back to revision 3 \(2024-05-0.*\) in the archive of cluster `+commandtest.Timeline+
		`:\n\+ app/color  3 B\n- app/new  1 B\n\+ app/size  5 B\n`, out)
	require.Contains(t, out, "Restored 2 and deleted 1 key at revision 6.\n")

	out, _ = runAndCleanUp(command.StatusOK,
		"undo --prefix app/ --to 3 --yes --line "+commandtest.Timeline+" --backup "+dir)
	require.Contains(t, out, "There is nothing to write.")

	out, errs := runAndCleanUp(command.StatusOK, "history app/color --diff --backup "+dir)
	lines := strings.Split(out, "\n")
	require.Len(t, lines, 8, out)
	require.Regexp(t, `^2 +2024-05-0\d \d\d:\d\d:\d\d  3 B `, lines[1])
	require.Equal(t, "    +red", lines[2])
	require.Regexp(t, `^4 +2024-05-0\d \d\d:\d\d:\d\d  deleted `, lines[3])
	require.Equal(t, "    -red", lines[4])
	require.Regexp(t, `^6 .* 3 B `, lines[5])
	require.Regexp(t, `The archive was read starting from its full snapshot at revision 1 \(2024-05-0[^)]*\)\.\n$`,
		errs,
		"there is nothing older")

	for args, want := range map[string]string{
		"undo app/color --to 3 --backup /none/such": "Error: --to: reading the archive: ",
		"undo app/color --to 3 --yes --backup " +
			dir: "if you want that, as after a restore, add --line=" + commandtest.Timeline,
		"undo app/color --to 2024-05-06T00:00:00Z --backup " +
			dir: "is before the first state in the archive; that is --to=",
	} {
		_, errs := runAndCleanUp(command.StatusFailed, args)
		require.Contains(t, errs, want, args)
	}

	note := archive.ClockNote{
		Timeline: r.Timeline,
		Index:    1,
		Time:     r.Truths[2].Time,
		Earliest: r.Truths[2].Time.Add(-time.Hour),
		Latest:   r.Truths[2].Time,
	}
	require.NoError(t, r.Target.Create(t.Context(), note.Name(), strings.NewReader("")))
	for flags, want := range map[string]string{
		"--to 2024-05-06T14:30:03Z": "--to " + commandtest.Timeline + `\.3\.\d+`,
		"--changed-between 2024-05-06T14:30:03Z,2024-05-06T14:30:04Z": "--changed-between '?" + commandtest.Timeline +
			`\.3\.\d+,2024-05-06 14:30:04 UTC'`,
	} {
		_, errs := runAndCleanUp(command.StatusAmbiguous, "undo --prefix app/ "+flags+" --backup "+dir)
		require.Regexp(t, "(?m)^  dolmen undo --prefix app/ "+want+" --backup ", errs, "a command for each clock")
	}
}

// TestChangedBetweenInArchive: which keys changed again later is read from the archive, as far as
// the cluster has compacted it.
func TestChangedBetweenInArchive(t *testing.T) {
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	m, client := startMember(t)
	r.Apply("member add 1")
	r.ArchiveFull()
	put := func(key string) {
		r.Apply(`put:{key:"` + key + `" value:"1"}`)
		_, err := client.Put(t.Context(), key, "1")
		require.NoError(t, err)
	}
	remove := func(key string) {
		r.Apply(`delete_range:{key:"` + key + `"}`)
		_, err := client.Delete(t.Context(), key)
		require.NoError(t, err)
	}
	put("a/1")
	put("a/2")
	put("a/3") // revision 4
	remove("a/1")
	remove("a/2")
	put("a/2")
	remove("a/2") // revision 8
	put("b")
	r.ArchiveSegment()
	compact := func(revision int64) {
		_, err := client.Compact(t.Context(), revision)
		require.NoError(t, err)
	}
	compact(9)
	remove("a/3")

	undo := []string{
		"undo", "--prefix", "a/", "--yes", "--backup", dir, "--line", commandtest.Timeline, "--changed-between", "4,6",
	}
	out, _ := run(t, m.Endpoints()[0], command.StatusOK, undo...)
	require.Contains(t, out,
		"+ a/1  1 B\n! a/2  1 B  skipped: it has changed again since\n1 created, 0 changed, 0 deleted, 1 skipped\n"+
			"Left alone because of later changes: 1. To take one back with its later changes, give its name and --to "+
			commandtest.Timeline)
	require.Contains(t, out,
		"Restored 1 and deleted 0 keys at revision 11; skipped 1.\nTo take that back, repeat the command with --changed-between 10,11 instead of --changed-between 4,6 and --line.\n")

	compact(11)
	_, errs := run(t, m.Endpoints()[0], command.StatusFailed, undo...)
	require.Contains(t, errs,
		"nor the cluster has all changes from revision 6 to 11, so it is unknown which keys were deleted again")
}

// TestArchiveBeginsAfterCompaction: the backup was turned on after the last compaction. The history
// still has all versions that the cluster has.
func TestArchiveBeginsAfterCompaction(t *testing.T) {
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	m, client := startMember(t)
	r.Apply("member add 1")
	for _, value := range []string{"2", "3", "4", "5"} { // each at the revision of its value
		r.Apply(`put:{key:"a" value:"` + value + `"}`)
		_, err := client.Put(t.Context(), "a", value)
		require.NoError(t, err)
	}
	r.ArchiveFull()
	_, err := client.Compact(t.Context(), 3)
	require.NoError(t, err)

	out, errs := run(t, m.Endpoints()[0], command.StatusOK, "history", "a", "--backup", dir)
	require.Regexp(t, `^.*\n3 .*\n4 .*\n5 .*\n$`, out)
	require.Contains(t, errs, "the archive begins later, at revision 5")
}

// TestOwnHistory: a target may have several clusters. Commands that talk to a running one take its
// history.
func TestOwnHistory(t *testing.T) {
	slowtest.Skip(t)
	dir := t.TempDir()
	commandtest.NewDirRecorder(t, dir, 1).Record(100)
	m, client := startMember(t, "--backup-to=file://"+dir, "--ignore-existing-backup")
	run := func(args ...string) (status int, out string) {
		status, out, errs := call(t, m.Endpoints()[0], args...)
		t.Log(errs)
		return status, out
	}
	status, out := run("backup", "now", "--json")
	require.Equal(t, command.StatusOK, status)
	var full archivedFull
	require.NoError(t, json.Unmarshal([]byte(out), &full))
	status, _ = run("backup", "label", dir, "prod", "--cluster", full.Timeline)
	require.Equal(t, command.StatusOK, status)
	_, err := client.Put(t.Context(), "a", "mine") // revision 2
	require.NoError(t, err)
	deleted, err := client.Delete(t.Context(), "a")
	require.NoError(t, err)
	_, err = client.Compact(t.Context(), deleted.Header.Revision)
	require.NoError(t, err)
	require.Eventually(t, func() bool { // changes are archived after some seconds
		status, out = run("undo", "a", "--to", "2", "--backup", dir, "--yes")
		return status == command.StatusOK && strings.Contains(out, "+ a  4 B\n")
	}, time.Minute, 200*time.Millisecond)
	require.Regexp(t, `^Back to revision 2 \(.*\) in the archive of cluster prod \(`+full.Timeline+`\):\n`, out)
	for _, to := range []string{"latest", time.Now().Format(time.RFC3339Nano), "2"} {
		_, out = run("undo", "--prefix", "", "--to", to, "--backup", dir, "--cluster", commandtest.Timeline,
			"--allow-missing")
		require.Regexp(t, `^Back to revision \d+ \(.*\) in the archive of cluster `+commandtest.Timeline+`:\n`, out,
			"the running cluster has such a state too")
	}
	_, out = run("history", "a", "--backup", dir)
	require.Equal(t, 4, strings.Count(out, "\n"), "a header and three versions: %s", out)
}

// memberList is a cluster of members at some URLs.
type memberList struct {
	clientv3.Cluster
	urls []string
}

func (l memberList) MemberList(context.Context, ...clientv3.OpOption) (*clientv3.MemberListResponse, error) {
	return &clientv3.MemberListResponse{Members: []*pb.Member{{ClientURLs: l.urls}}}, nil
}

// TestSuggestArchive: the hint is the command to type, with the target that a member tells.
func TestSuggestArchive(t *testing.T) {
	status := protocol.BackupStatus{Enabled: true, Target: "s3://bucket/prod"}
	mux := http.NewServeMux()
	mux.HandleFunc("GET "+protocol.BackupStatusPath, func(w http.ResponseWriter, _ *http.Request) {
		require.NoError(t, json.NewEncoder(w).Encode(status))
	})
	server := httptest.NewServer(mux)
	defer server.Close()
	conn := &connection{Connection: &past.Connection{
		Client: &revert.Client{Client: &clientv3.Client{Cluster: memberList{}}},
		Access: &remote.Access{Endpoints: []string{server.URL}},
	}}
	c := pastClient{
		Client: &past.Client{Config: past.Config{Client: conn.Client, LogIn: conn.logIn}},
		archive: &pastArchive{
			process: &command.Process{
				Args: []string{"diff", "--prefix", "10m", "--from", "10m", "--to=2026-12-20 14:03 UTC"},
			},
		},
	}
	from, err := c.archive.parseState("from", "10m")
	require.NoError(t, err)
	_, err = c.archive.parseState("to", "2026-12-20 14:03 UTC")
	require.NoError(t, err)
	require.Equal(t, "The continuous backup may have it; type:\n  dolmen diff --prefix 10m --from '"+from.When.String()+
		"' '--to=2026-12-20 14:03:00 UTC' --backup=s3://bucket/prod", c.suggestArchive(t.Context()),
		"ten minutes ago is another time when the command is typed")
	// from a variable that is not set
	c.archive.process.Args, c.archive.typed = []string{"diff", "--backup", "", "--prefix", "/app/"}, nil
	require.Equal(t, "The continuous backup may have it; type:\n  dolmen diff --backup s3://bucket/prod --prefix /app/",
		c.suggestArchive(t.Context()))
	status = protocol.BackupStatus{}
	require.Equal(t, "If the cluster has a continuous backup, add its target, as in --backup s3://bucket/prefix",
		c.suggestArchive(t.Context()))
}
