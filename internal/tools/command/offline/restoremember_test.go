package offline

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// restoreWith runs "snapshot restore" into the directory data, with the variables of a member.
func restoreWith(t *testing.T, status int, environ []string, args ...string) *commandtest.Call {
	t.Helper()
	c := commandtest.New(t, "dolmen", append([]string{"snapshot", "restore", "--data-dir=data"}, args...)...)
	c.Environ = environ
	require.Equal(t, command.Outcome{Status: status}, run(c), "%v: %s", args, c.Errs.String())
	return c
}

func printedID(t *testing.T, c *commandtest.Call) string {
	t.Helper()
	found := regexp.MustCompile(`--at=([\w.-]+\d)`).FindStringSubmatch(c.Errs.String())
	require.NotNil(t, found, c.Errs.String())
	return found[1]
}

// Machines with --join and --expect are restored as one cluster, however the command learns of
// them.
func TestRestoreWithJoin(t *testing.T) {
	file := snapshotFile(t)
	const join = "localhost:7001,localhost:7002,localhost:7003"
	settings := filepath.Join(t.TempDir(), "dolmen.yaml")

	clusters := map[string]bool{}
	for i, args := range [][]string{
		{"--name=", "--initial-cluster=", "--initial-advertise-peer-urls="}, // from variables that are not set
		{"--join=" + join, "--expect=3"},
		{"--as-member"},
	} {
		listen := fmt.Sprintf("127.0.0.1:%d", 7001+i)
		environ := []string{"DOLMEN_JOIN=" + join, "DOLMEN_EXPECT=3", "DOLMEN_PEER_AUTO_TLS=true",
			"DOLMEN_LISTEN_PEER_URLS=" + listen}
		if args[0] == "--as-member" {
			text := fmt.Sprintf("join: %s\nexpect: 3\nlisten-peer-urls: %s\npeer-transport-security:\n  auto-tls: "+
				"true\n", join, listen)
			require.NoError(t, os.WriteFile(settings, []byte(text), 0o600))
			environ = []string{"DOLMEN_CONFIG_FILE=" + settings}
		}

		var restored contents
		c := restoreWith(t, command.StatusOK, environ, append(args, file, "--keep-revisions", "--json")...)
		require.NoError(t, json.Unmarshal(c.Out.Bytes(), &restored))
		require.Equal(t, 3, restored.Members, "%v", args)
		clusters[restored.Cluster] = true

		candidate, err := start.ReadCandidate(files.OS(), datadir.MemberDir("data"))
		require.NoError(t, err)
		require.Equal(t, fmt.Sprintf("https://localhost:%d", 7001+i), candidate.Place.URL)
	}
	require.Len(t, clusters, 1)
}

// A machine that joined later gets no data, but can choose the state for the others.
func TestRestoreOfLaterMachine(t *testing.T) {
	dir, _ := recordArchive(t)
	for _, from := range []string{dir, snapshotFile(t)} {
		for _, expect := range []string{"", "1"} {
			environ := []string{"DOLMEN_JOIN=127.0.0.1:7001,127.0.0.1:7004", "DOLMEN_EXPECT=" + expect,
				"DOLMEN_LISTEN_PEER_URLS=127.0.0.1:7004"}
			id := printedID(t, restoreWith(t, command.StatusFailed, environ, from, "--as-member", "--at=latest"))
			c := restoreWith(t, command.StatusOK, environ, from, "--as-member", "--at="+id)
			require.Contains(t, c.Out.String(), "Nothing was restored here")
			require.NoDirExists(t, "data")

			require.NoError(t, os.MkdirAll("data/member", 0o700))
			require.Equal(t, command.Outcome{Status: command.StatusFailed}, run(c), "it would start with its old data")
		}
	}
}

// A founder that does not know its own address, as behind NAT, is not skipped.
func TestRestoreAtUnknownAddress(t *testing.T) {
	environ := []string{"DOLMEN_LISTEN_PEER_URLS=127.0.0.1:7004"}
	args := []string{snapshotFile(t), "--join=127.0.0.1:7001,127.0.0.1:7002", "--expect=2", "--keep-revisions"}
	require.Contains(t, restoreWith(t, command.StatusFailed, environ, args...).Errs.String(),
		"add --initial-advertise-peer-urls")

	restoreWith(t, command.StatusOK, environ, append(args, "--initial-advertise-peer-urls=http://127.0.0.1:7002")...)
	require.DirExists(t, "data/member")
}

// Without the member's variables, --as-member does not split a cluster into clusters of one.
func TestRestoreWithoutSettings(t *testing.T) {
	restoreWith(t, command.StatusOK, nil, snapshotFile(t), "--keep-revisions", "--name=a",
		"--initial-cluster=a=http://localhost:2380,b=http://localhost:7002")
	member, err := filepath.Abs("data")
	require.NoError(t, err)

	args := []string{member, "--skip-hash-check", "--as-member"}
	c := restoreWith(t, command.StatusFailed, nil, args...)
	require.NoDirExists(t, "data")
	override := regexp.MustCompile(`--initial-cluster=[^\s']+`).FindString(c.Errs.String())
	require.NotEmpty(t, override, c.Errs.String())
	restoreWith(t, command.StatusOK, nil, append(args, override)...)
}

func TestRestoreWithEmptyCluster(t *testing.T) {
	c := restoreWith(t, command.StatusOK, nil, snapshotFile(t), "--initial-cluster=")
	require.Contains(t, c.Errs.String(), "--initial-cluster is empty, so this member becomes a cluster of its own")

	c = restoreWith(t, command.StatusUsage, []string{"ETCD_DISCOVERY_SRV=example.test"}, snapshotFile(t),
		"--initial-cluster=")
	require.Contains(t, c.Errs.String(), "list all members with --initial-cluster")
}

// The second restore of a point warns, and names an ID with unused revisions.
func TestPointRestoredBefore(t *testing.T) {
	dir, _ := recordArchive(t)
	first := printedID(t, restoreWith(t, command.StatusFailed, nil, dir, "--as-member", "--at=latest"))
	require.Contains(t, restoreWith(t, command.StatusOK, nil, dir, "--at="+first, "--json").Errs.String(),
		reader.UseOnceNote)

	// The restored cluster begins its timeline.
	id, err := archive.ParsePointID(first)
	require.NoError(t, err)
	const timeline = "20240507t000000z-00000001"
	origin := archive.Origin{Timeline: timeline, Cluster: commandtest.Timeline, Raft: 2, From: id, IsRestored: true}
	segment := archive.Segment{Timeline: timeline, First: 2,
		Position: archive.Position{Index: 2, Term: 2, Revision: id.Bump + 500, Time: time.Now()}}
	for _, name := range []string{origin.Name(), segment.Name()} {
		require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), nil, 0o600))
	}

	again := restoreWith(t, command.StatusFailed, nil, dir, "--at="+first)
	require.Contains(t, again.Errs.String(), "restored before, as timeline "+timeline)
	fresh, err := archive.ParsePointID(printedID(t, again))
	require.NoError(t, err)
	require.Greater(t, fresh.Bump, segment.Revision)
	require.Contains(t, restoreWith(t, command.StatusOK, nil, dir, "--at="+fresh.String()).Errs.String(),
		"Note: the end of timeline "+timeline+" cannot be read")

	// A snapshot file's ID is used up too if the member's archive has reached its revisions.
	file, settings := snapshotFile(t), []string{"DOLMEN_BACKUP_TO=" + dir}
	ofFile := printedID(t, restoreWith(t, command.StatusFailed, settings, file, "--as-member", "--at=latest"))
	restoreWith(t, command.StatusOK, settings, file, "--as-member", "--at="+ofFile)
	used := regexp.MustCompile(`\d+$`).ReplaceAllString(ofFile, "1000000000")
	require.Contains(t, restoreWith(t, command.StatusFailed, settings, file, "--as-member", "--at="+used).Errs.String(),
		errUsedPoint.Error())

	id.Bump -= 1_000_000 // an ID that was chosen earlier, and never used
	require.Contains(t, restoreWith(t, command.StatusFailed, nil, dir, "--at="+id.String()).Errs.String(),
		"has reached revision")
	require.Contains(t, restoreWith(t, command.StatusOK, nil, dir, "--at="+first, "--keep-revisions").Errs.String(),
		"revisions again")
}

// A file is restored with unused revisions, or the command says that it may repeat some.
func TestFileRestoredBefore(t *testing.T) {
	file := snapshotFile(t)
	for _, args := range [][]string{
		{file, "--keep-revisions"},
		{file, "--keep-revisions", "--json"},
		{file, "--bump-revision=1000000000", "--mark-compacted"},
	} {
		require.Contains(t, restoreWith(t, command.StatusOK, nil, args...).Errs.String(), "hands out revisions again")
	}

	id := printedID(t, restoreWith(t, command.StatusFailed, nil, file, "--as-member", "--at=latest"))
	require.Equal(t, reader.UseOnceNote+"\n",
		restoreWith(t, command.StatusOK, nil, file, "--at="+id, "--json").Errs.String())
	old := regexp.MustCompile(`\d+$`).ReplaceAllString(id, "1000000000")
	require.Contains(t, restoreWith(t, command.StatusOK, nil, file, "--at="+old).Errs.String(),
		"hands out revisions again")
	for at, want := range map[string]string{"file-00000001.4.1000000": "copy the same file",
		"14:03": "not the point ID of a snapshot file"} {
		require.Contains(t, restoreWith(t, command.StatusFailed, nil, file, "--at="+at).Errs.String(), want)
	}

	// Restores differ even if the file is from a cluster that was restored just before.
	now := time.Now()
	recent := &etcdfile.Contents{Revision: now.Add(-time.Minute).UnixMicro()}
	first, err := chooseFilePoint(recent, "latest", 0, now)
	require.NoError(t, err)
	second, err := chooseFilePoint(recent, "Latest", 0, now.Add(time.Minute))
	require.NoError(t, err)
	require.Equal(t, int64(60_000_000), second.Bump-first.Bump)
}

// listNoMembers is the MemberLister for machines of which none runs.
func listNoMembers(context.Context, *config.Config, uint64, []string) ([]membership.Member, error) {
	return nil, nil
}
