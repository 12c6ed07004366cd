package offline

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/backup"
)

func TestSnapshotRestore(t *testing.T) {
	file := snapshotFile(t)
	v := commandtest.New(t, "dolmen", "snapshot", "restore", file, "--bump-revision=10", "--mark-compacted",
		"--storage-engine=memory")
	v.Terminal = true
	require.Equal(t, command.Outcome{}, run(v))
	require.Contains(t, v.Out.String(), "Restored "+file+" to default.etcd in ")
	require.Contains(t, v.Out.String(), ": revision 14, 1 keys, 1 leases, 0 users.\n")
	require.NotContains(t, v.Out.String(), "restore each other member", "there are no others")
	require.NotContains(t, v.Out.String(), "fencing tokens", "the revisions are raised")
	require.FileExists(t, filepath.Join("default.etcd", "member", "FORMAT"))
	require.Contains(t, v.Errs.String(), "%")

	v.Out.Reset()
	v.Errs.Reset()
	require.Equal(t, command.Outcome{Status: command.StatusFailed}, run(v))
	require.Contains(t, v.Errs.String(), `data-dir "default.etcd" not empty`)

	said := map[string]bool{}
	for name, url := range map[string]string{"a": "http://a:1", "b": "http://b:1"} {
		each := call(t, command.StatusOK, "snapshot", "restore", file, "--keep-revisions", "--name="+name,
			"--initial-advertise-peer-urls="+url,
			"--initial-cluster=a=http://a:1,b=http://b:1")
		_, advice, _ := strings.Cut(each.Out.String(), "\n")
		require.Regexp(t, "^It belongs to cluster [0-9a-f]+: restore each other member", advice)
		require.Contains(t, advice, "fencing tokens of locks")
		said[advice] = true
	}
	require.Len(t, said, 1)
}

// TestSnapshotInterrupted: a signal ends a restore, which leaves nothing.
func TestSnapshotInterrupted(t *testing.T) {
	file := snapshotFile(t)
	v := commandtest.New(t, "dolmen", "snapshot", "restore", file)
	signals := make(chan os.Signal)
	v.StopSignals = func() <-chan os.Signal { return signals }
	done := make(chan command.Outcome, 1)
	go func() { done <- run(v) }()
	select {
	case signals <- syscall.SIGINT:
		if o := <-done; o.Status != 0 {
			require.NoDirExists(t, "default.etcd")
			require.Contains(t, v.Errs.String(), "The restore was interrupted, and its files were removed.")
		}
	case o := <-done: // it was faster than the signal
		require.Equal(t, command.Outcome{}, o)
	}
}

func recordArchive(t *testing.T) (dir string, r *commandtest.Recorder) {
	t.Setenv("TZ", "UTC")
	dir = t.TempDir()
	r = commandtest.NewDirRecorder(t, dir, 1)
	r.Record(100)
	return dir, r
}

// hashMember returns the checksum over all data of a member that was restored.
func hashMember(t *testing.T, dir string) uint32 {
	eng, err := engines.Open("pebble", filepath.Join(dir, "member", "engine"), engine.Options{})
	require.NoError(t, err)
	defer func() { require.NoError(t, eng.Close()) }()
	sn, err := eng.Snapshot()
	require.NoError(t, err)
	defer func() { require.NoError(t, sn.Close()) }()
	sum, err := etcdfile.Hash(t.Context(), sn)
	require.NoError(t, err)
	return sum
}

// TestRestorePoint: a member begins with the state of a moment, and with raised revisions.
func TestRestorePoint(t *testing.T) {
	dir, r := recordArchive(t)
	want := r.Truths[70]
	v := call(t, command.StatusOK, "snapshot", "restore", dir, "--at",
		want.Time.Format("2006-01-02T15:04:05Z07:00"), "--json")
	var restored restoredPoint
	require.NoError(t, json.Unmarshal(v.Out.Bytes(), &restored))
	require.Equal(t, want.Revision, restored.Archived.Revision)
	require.Greater(t, restored.Revision, want.Revision+1_000_000_000)
	require.Equal(t, fmt.Sprintf("%s.70.%d", commandtest.Timeline, restored.Revision-want.Revision), restored.Point)
	entries, err := os.ReadDir("default.etcd")
	require.NoError(t, err)
	require.Len(t, entries, 1, "there is more than the member")

	v = call(t, command.StatusOK, "snapshot", "restore", dir, "--at", strconv.FormatInt(want.Revision, 10),
		"--keep-revisions")
	require.Regexp(t, `^Restored revision `+strconv.FormatInt(want.Revision, 10)+
		` of 2024-05-06 14:3\d:\d\d UTC to default.etcd in \S+: \d+ keys`, v.Out.String())
	require.Regexp(t, `Point ID: `+commandtest.Timeline+`\.\d+\.0\n`, v.Out.String())
	require.NotContains(t, v.Out.String(), "raised")

	v.Out.Reset()
	v.Errs.Reset()
	require.Equal(t, command.Outcome{Status: command.StatusFailed}, run(v))
	require.Contains(t, v.Errs.String(), `data-dir "default.etcd" not empty`)

	// The variables of a member, which may have none of these settings.
	for _, name := range []string{"", "a"} {
		v = call(t, command.StatusOK, "snapshot", "restore", dir, "--at=latest", "--data-dir=alone", "--name="+name,
			"--initial-cluster=",
			"--initial-advertise-peer-urls=", "--initial-cluster-token=", "--storage-engine=", "--wal-dir=")
		require.Contains(t, v.Out.String(), "It is the only member of a new cluster.")
	}
}

// TestRestorePointWithWrongChecksum: the operator decides whether a state is restored that a member
// has not confirmed.
func TestRestorePointWithWrongChecksum(t *testing.T) {
	dir, r := recordArchive(t)
	wrong := r.Checks[len(r.Checks)-1]
	before := wrong.Name()
	wrong.Hash++
	require.NoError(t, os.Rename(filepath.Join(dir, before), filepath.Join(dir, wrong.Name())))
	v := call(t, command.StatusFailed, "snapshot", "restore", dir, "--at=latest")
	require.Contains(t, v.Errs.String(), "add --skip-hash-check")
	require.NoDirExists(t, "default.etcd")
	v = call(t, command.StatusOK, "snapshot", "restore", dir, "--at=latest", "--skip-hash-check")
	require.Contains(t, v.Errs.String(), "Warning: the restored data differs")
}

// TestRestorePointOfCluster: members of one cluster are restored only with a point ID, and then
// begin with the same data.
func TestRestorePointOfCluster(t *testing.T) {
	dir, _ := recordArchive(t)
	id, hashes := "", map[uint32]bool{}
	for _, name := range []string{"a", "b", "c"} {
		args := []string{
			"snapshot", "restore", dir, "--name=" + name, "--initial-advertise-peer-urls=http://" + name + ":1",
			"--initial-cluster=a=http://a:1,b=http://b:1,c=http://c:1",
		}
		v := call(t, command.StatusFailed, append(args, "--at=2024-05-06 14:31")...)
		require.NoDirExists(t, name+".etcd")
		printed := regexp.MustCompile(
			`Restore every member, also those on other machines, with --at=(\S+); for this one type:\n  dolmen snapshot restore .* --at=(\S+)\n`).
			FindStringSubmatch(v.Errs.String())
		require.NotNil(t, printed, v.Errs.String())
		require.Equal(t, printed[1], printed[2])
		if id == "" { // that of a later call raises revisions more
			id = printed[1]
		}
		v = call(t, command.StatusOK, append(args, "--at="+id)...)
		require.Contains(t, v.Out.String(), "restore each other member with --at="+id)
		hashes[hashMember(t, name+".etcd")] = true
	}
	require.Len(t, hashes, 1)
}

// TestOtherPointOtherCluster restores two members from points that differ only in how much they
// raise revisions, as the IDs do that two machines print for the same time. The members must not
// find each other.
func TestOtherPointOtherCluster(t *testing.T) {
	dir, _ := recordArchive(t)
	v := call(t, command.StatusOK, "snapshot", "restore", dir, "--at=latest", "--data-dir=alone", "--write-out=json")
	var alone restoredPoint
	require.NoError(t, json.Unmarshal(v.Out.Bytes(), &alone))
	id, err := archive.ParsePointID(alone.Point)
	require.NoError(t, err)
	restore := func(name string, id archive.PointID) string {
		v := call(t, command.StatusOK, "snapshot", "restore", dir, "--name="+name,
			"--initial-advertise-peer-urls=http://"+name+":1",
			"--initial-cluster=a=http://a:1,b=http://b:1", "--initial-cluster-token=new", "--at="+id.String(),
			"--write-out=json")
		var r restoredPoint
		require.NoError(t, json.Unmarshal(v.Out.Bytes(), &r))
		return r.Cluster
	}
	a := restore("a", id)
	id.Bump += 1_000_000
	require.NotEqual(t, a, restore("b", id))
}

// TestRestoreAnnounces: the state is named before it is written, and then the alarms with which the
// new cluster begins.
func TestRestoreAnnounces(t *testing.T) {
	dir, r := recordArchive(t)
	r.Apply("alarm:{action:ACTIVATE memberID:1 alarm:NOSPACE}")
	r.ArchiveSegment()
	want := r.Now()
	r.Apply(`delete_range:{key:"\x00" range_end:"\x00"}`)
	r.ArchiveSegment()
	v := call(t, command.StatusOK, "snapshot", "restore", dir, "--at", want.Time.Format("2006-01-02 15:04:05"))
	require.Regexp(t, `^This is cluster `+commandtest.Timeline+
		` at revision \d+ of .*, its last change by then. Newer changes, up to revision \d+ of .*, are left out.\n`+
		`It has \d+ keys, which default.etcd gets now.\n$`, v.Errs.String())
	require.Contains(t, v.Out.String(),
		"The alarm NOSPACE is still raised: the cluster refuses writes that add data until you type, with its --endpoints: dolmen ctl alarm disarm\n")

	v = call(t, command.StatusOK, "snapshot", "restore", dir, "--at", "latest", "--data-dir=second.etcd", "--json")
	require.Empty(t, v.Errs.String(), "scripts read both streams")
}

func TestRestorePointUsage(t *testing.T) {
	dir := t.TempDir()
	for _, tc := range []struct{ args, want string }{
		{dir, "say which state to restore, as in --at=latest"},
		{"s3://bucket/prod", "say which state to restore, as in --at=latest"},
		{"s3://bucket/prod --identity=key", "say which state to restore, as in --at=latest"},
		{dir + " --at=latest --bump-revision=5 --mark-compacted", "cannot be used with --at"},
		{dir + " --at=latest --mark-compacted", "cannot be used with --at"},
		{"file.db --line=a", "--line needs --at"},
		{"file.db --identity=key", "--identity needs --at"},
		{"file.db --cluster=prod", "--cluster needs --at"},
		{"file.db --backup-s3-path-style", "--backup-s3-path-style needs --at"},
		{"file.db --backup-s3-region=eu-west-1", "--backup-s3-region needs --at"},
		{"file.db --keep-revisions --dry-run", "needs no point ID"},
	} {
		v := call(t, command.StatusUsage, append([]string{"snapshot", "restore"}, strings.Fields(tc.args)...)...)
		require.Contains(t, v.Errs.String(), tc.want)
	}
	v := call(t, command.StatusFailed, "snapshot", "restore", dir, "--at=latest")
	require.Contains(t, v.Errs.String(), "there is no archive in file://")
	require.NoDirExists(t, "default.etcd")
}

// TestGiveBack gives back what a restore has made, on which no member has run yet.
func TestGiveBack(t *testing.T) {
	v := call(t, command.StatusOK, "snapshot", "restore", snapshotFile(t), "--keep-revisions")

	v.Out.Reset()
	v.Terminal = true
	giveBack := func(form command.Format) error {
		return ConvertToEtcd(t.Context(), &v.Process, DataDirFlags{data: "default.etcd"}, form)
	}
	member := filepath.Join("default.etcd", "member")
	require.NoError(t, datadir.ForceBegun.Write(files.OS(), member))
	require.ErrorContains(t, giveBack(command.FormatSimple), "a start with --force-new-cluster was interrupted")
	require.NoError(t, datadir.ForceFollowed.Write(files.OS(), member))
	require.NoError(t, giveBack(command.FormatSimple))
	require.NoFileExists(t, datadir.ForceRecordPath(member))
	require.Contains(t, v.Out.String(), " belongs to etcd again after ")
	require.Contains(t, v.Out.String(),
		": revision 4, 1 keys, 1 leases, 0 users.\nStart etcd on it with the flags that it had.\n")
	require.Contains(t, v.Errs.String(), "%")
	require.FileExists(t, filepath.Join("default.etcd", "member", "snap", "db"))
	require.ErrorContains(t, giveBack(command.FormatSimple), "already belongs to etcd")
	require.Contains(t, v.Out.String(), "It needs etcd 3.7. For etcd 3.6,")

	ifNeeded := func(dir string) error {
		return ConvertToEtcdIfNeeded(t.Context(), &v.Process, DataDirFlags{data: dir}, command.FormatSimple)
	}
	require.NoError(t, ifNeeded("default.etcd"))
	require.Contains(t, v.Out.String(), "Nothing was changed.")
	require.ErrorContains(t, ifNeeded("mistyped.etcd"), "there is no member in")
}

// TestUnreadableSourceIsNoMember: an archive is not taken for a member's data if its directory is
// closed, as on NFS, or if the working directory is, as after runuser in root's home.
func TestUnreadableSourceIsNoMember(t *testing.T) {
	const nobody = 65534
	if os.Geteuid() == 0 { // root can read every directory
		require.NoError(t, syscall.Seteuid(nobody))
		t.Cleanup(func() { require.NoError(t, syscall.Seteuid(0)) })
	}
	closed := filepath.Join(t.TempDir(), "closed")
	require.NoError(t, os.Mkdir(closed, 0))

	require.False(t, isFile(closed))
	require.False(t, isFile(filepath.Join(closed, "file:///mnt/backups")))

	_, found := findMemberData(datadir.NewLayout(files.OS(), closed, "").EtcdDatabase)
	require.False(t, found)
	_, err := isDolmenDir(closed)
	require.ErrorIs(t, err, os.ErrPermission)
}

// TestRestoreReadsRevocationsUpToDamage: a damaged end of the archive hides only the revocations
// behind it, and never stops the restore.
func TestRestoreReadsRevocationsUpToDamage(t *testing.T) {
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	r.Apply("member add 1")
	r.Apply(`put: {key: "k"}`)
	r.ArchiveSegment()
	r.ArchiveFull()
	for _, name := range []string{"readable", "lost"} {
		r.Apply(`put: {key: "k"}`)
		r.Apply(fmt.Sprintf("auth_role_add: {name: %q}", auth.Revocation{Name: name, Time: time.Now()}.Role()))
		r.ArchiveSegment()
	}
	require.NoError(t, os.WriteFile(filepath.Join(dir, r.Segments[2].Name()), []byte("damaged"), 0o600))

	c := restoreWith(t, command.StatusOK, nil, dir, "--at=2")
	require.Contains(t, c.Errs.String(), "Note: the end of timeline "+r.Timeline+" cannot be read")
	require.Contains(t, c.Out.String(), "dolmen certs unrevoke readable --keep FILE")
	require.NotContains(t, c.Out.String(), "lost")
}

// TestFetchedFileKeepsRevocations: the restore finds the file's own cluster in a shared archive.
func TestFetchedFileKeepsRevocations(t *testing.T) {
	dir := t.TempDir()
	var timeline string
	for i, name := range []string{"staging", "production"} {
		r := commandtest.NewDirRecorder(t, dir, 1)
		r.Timeline = fmt.Sprintf("20240506t143001z-0000000%d", i+2)
		r.Apply("member add 1")
		r.Apply(fmt.Sprintf(`put: {key: "k", value: %q}`, name))
		r.ArchiveSegment()
		r.ArchiveFull()
		r.Apply(`put: {key: "k"}`)
		r.Apply(fmt.Sprintf("auth_role_add: {name: %q}", auth.Revocation{Name: name, Time: time.Now()}.Role()))
		r.ArchiveSegment()
		origin := archive.Origin{Timeline: r.Timeline, Cluster: r.Timeline, Raft: 1}
		require.NoError(t, r.Target.Create(t.Context(), origin.Name(), strings.NewReader("{}")))
		timeline = r.Timeline
	}

	file := filepath.Join(t.TempDir(), "point.db")
	fetch := commandtest.New(t, "dolmen", "backup", "fetch", dir, "--at=2", "--cluster="+timeline, "-o", file)
	require.Zero(t, fetch.Run(backup.NewCommand(&fetch.Process)).Status, fetch.Errs.String())
	require.Contains(t, fetch.Out.String(), "The certificates for production were revoked later")

	environ := []string{"DOLMEN_BACKUP_TO=" + dir}
	for _, flags := range [][]string{{"--as-member"}, {"--as-member", "--keep-revisions"}} {
		restoreWith(t, command.StatusOK, environ, append(flags, file)...)
		later, err := files.ReadJSON[[]auth.Revocation](files.OS(),
			filepath.Join(datadir.BackupDir("data"), archive.RevocationsFile))
		require.NoError(t, err)
		require.Len(t, later, 1)
		require.Equal(t, "production", later[0].Name)
	}

	c := restoreWith(t, command.StatusOK, environ, "--as-member", snapshotFile(t))
	require.Contains(t, c.Out.String(), reader.ErrNotArchived.Error())
}
