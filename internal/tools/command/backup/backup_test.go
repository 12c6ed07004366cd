package backup

import (
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// record makes an archive in a directory.
func record(t *testing.T, entries int) (dir string, r *commandtest.Recorder) {
	t.Setenv("TZ", "UTC")
	dir = t.TempDir()
	r = commandtest.NewDirRecorder(t, dir, 1)
	r.Record(entries)
	require.Greater(t, len(r.Fulls), 2)
	return dir, r
}

// call runs a command and checks its exit status.
func call(t *testing.T, status int, args ...string) *commandtest.Call {
	t.Helper()
	c := commandtest.New(t, "dolmen", append([]string{"backup"}, args...)...)
	require.Equal(t, command.Outcome{Status: status}, c.Run(NewCommand(&c.Process)), "%v: %s", args, c.Errs.String())
	return c
}

// run runs a command, which must succeed, and returns its output.
func run(t *testing.T, args ...string) string {
	t.Helper()
	return call(t, command.StatusOK, args...).Out.String()
}

// refuse runs a command, which must fail, and returns the error.
func refuse(t *testing.T, status int, args ...string) string {
	t.Helper()
	c := call(t, status, args...)
	require.Empty(t, c.Out.String())
	return c.Errs.String()
}

// hashOf returns the checksum over everything in a snapshot file.
func hashOf(t *testing.T, path string) uint32 {
	f, err := etcdfile.Open(t.Context(), path)
	require.NoError(t, err)
	defer func() { require.NoError(t, f.Close()) }()
	require.NoError(t, f.VerifyTrailer(t.Context(), nil))
	c, err := f.Scan(t.Context(), nil, nil)
	require.NoError(t, err)
	return c.StateHash
}

func TestList(t *testing.T) {
	dir, r := record(t, 200)
	text := run(t, "list", dir)
	require.Contains(t, text, "TIMELINE ")
	require.Contains(t, text, commandtest.Timeline+"  2024-05-06 14:30:01 UTC  "+
		r.Now().Time.Format("2006-01-02 15:04:05")+
		" UTC  1 to "+strconv.FormatInt(r.Now().Revision, 10))
	var listed archiveRecord
	require.NoError(t, json.Unmarshal([]byte(run(t, "list", dir, "--json")), &listed))
	require.Len(t, listed.Timelines, 1)
	require.Equal(t, len(r.Fulls), listed.Timelines[0].Fulls)
	require.Equal(t, r.Now().Index, listed.Timelines[0].Ranges[0].To.Index)

	empty := t.TempDir()
	for _, args := range [][]string{
		{"list", empty},
		{"fetch", empty, "-o", "point.db"},
		{"verify", empty},
		{"prune", empty, "--keep=1h", "--dry-run"},
	} {
		require.Contains(t, refuse(t, command.StatusFailed, args...),
			"there is no archive in file://"+empty+"; give the address")
	}
	c := call(t, command.StatusFailed, "list", empty, "-w", "json")
	require.JSONEq(t, `{"target":"file://`+empty+`","lines":[]}`, c.Out.String())
}

func TestFetch(t *testing.T) {
	dir, r := record(t, 200)
	want := r.Truths[150]
	for r.Truths[want.Index+1].Revision == want.Revision {
		want = r.Truths[want.Index+1]
	}
	out := filepath.Join(t.TempDir(), "point.db")
	text := run(t, "fetch", dir, "--at", strconv.FormatInt(want.Revision, 10), "-o", out)
	require.Regexp(t, `^Wrote `+out+` in \S+: revision `+strconv.FormatInt(want.Revision, 10)+
		` of 2024-05-06 14:3\d:\d\d UTC\.\nPoint ID: `+
		commandtest.Timeline+`\.`+strconv.FormatUint(want.Index, 10)+`\.\d+00000\n`, text)
	require.Equal(t, want.Hash, hashOf(t, out))
	entries, err := os.ReadDir(filepath.Dir(out))
	require.NoError(t, err)
	require.Len(t, entries, 1, "something is left")

	// A time, and the point ID that is printed for it.
	want = r.Truths[100]
	other := filepath.Join(t.TempDir(), "point.db")
	var printed pointRecord
	require.NoError(t, json.Unmarshal(
		[]byte(run(t, "fetch", dir, "--at", want.Time.Format(time.RFC3339), "-o", other, "-w", "json")), &printed))
	require.Equal(t, want.Hash, hashOf(t, other))
	require.Equal(t, want.Revision, printed.Revision)
	require.True(t, want.Time.Equal(printed.Time))
	again := filepath.Join(t.TempDir(), "point.db")
	run(t, "fetch", dir, "--at", printed.Point, "-o", again)
	require.Equal(t, want.Hash, hashOf(t, again))

	// Without --at it is the newest state.
	newest := filepath.Join(t.TempDir(), "point.db")
	run(t, "fetch", dir, "-o", newest)
	require.Equal(t, r.Now().Hash, hashOf(t, newest))
	now := filepath.Join(t.TempDir(), "point.db")
	run(t, "fetch", dir, "--at", "Now", "-o", now)
	require.Equal(t, r.Now().Hash, hashOf(t, now), "the last change is years old")
}

// TestClockAhead: a restored state is not later than the time that was asked for, also if the full
// snapshot before it is of a member whose clock is ahead.
func TestClockAhead(t *testing.T) {
	dir, r := record(t, 200)
	full := r.Fulls[len(r.Fulls)-1]
	require.Less(t, full.Index, r.Now().Index)
	content, err := r.Target.Open(t.Context(), full.Name())
	require.NoError(t, err)
	require.NoError(t, r.Target.Remove(t.Context(), full.Name()))
	full.Time = full.Time.Add(3 * time.Minute)
	require.NoError(t, r.Target.Create(t.Context(), full.Name(), content))
	require.NoError(t, content.Close())
	want := r.Truths[full.Index+1]
	var printed pointRecord
	text := run(t, "fetch", dir, "--at", want.Time.Format(time.RFC3339), "-o",
		filepath.Join(t.TempDir(), "point.db"), "-w", "json")
	require.NoError(t, json.Unmarshal([]byte(text), &printed))
	require.Equal(t, want.Index, printed.Index)
	require.True(t, want.Time.Equal(printed.Time), "%v, not %v", printed.Time, want.Time)
}

func TestRefusals(t *testing.T) {
	dir, _ := record(t, 200)
	require.Contains(t, refuse(t, command.StatusUsage), "a command is missing")
	require.Contains(t, refuse(t, command.StatusUsage, "fetch"), "the target is missing")
	require.Contains(t, refuse(t, command.StatusUsage, "fetch", "my archive"),
		"type:\n  dolmen backup fetch 'my archive' -o point.db")
	require.Contains(t, refuse(t, command.StatusUsage, "fetch", "bk/prod", "--at", "2024-05-06 14:31", "--line=l"),
		"type:\n  dolmen backup fetch bk/prod --at '2024-05-06 14:31:00 UTC' --line=l -o point.db")
	require.Regexp(t, `dolmen backup fetch bk/prod '--at=20\d\d-\d\d-\d\d .* UTC' -o point.db\n`,
		refuse(t, command.StatusUsage, "fetch", "bk/prod", "--at=10m"),
		"ten minutes ago is another time when the command is typed")
	exists := filepath.Join(t.TempDir(), "point.db")
	require.NoError(t, os.WriteFile(exists, []byte("mine"), 0o600))
	require.Contains(t, refuse(t, command.StatusFailed, "fetch", dir, "-o", exists),
		"already exists; choose another name")
	for at, want := range map[string]string{
		"2024-05-06 14:00": "before the first state in the archive; that is --at=",
		"2024-05-07 14:00": "after the last state in the archive",
		"1000000":          "after the last state in the archive",
		"noon":             `--at: "noon" is neither a time nor a revision`,
	} {
		out := filepath.Join(t.TempDir(), "point.db")
		require.Contains(t, refuse(t, command.StatusFailed, "fetch", dir, "--at", at, "-o", out), want)
		require.NoFileExists(t, out)
	}
	require.Contains(t, refuse(t, command.StatusUsage, "prune", dir, "--keep=1h"), "give --dry-run")
	for _, name := range []string{"list", "verify"} {
		require.Contains(t, refuse(t, command.StatusFailed, name, dir, "--identity=none"),
			"read the private keys for backups")
	}
	for _, keep := range []string{"", "12:00", "2024-05-06 14:30", "now", "42", "0s"} {
		require.Contains(t, refuse(t, command.StatusUsage, "prune", dir, "--dry-run", "--keep="+keep),
			"--keep="+keep+" is not a period")
	}
	for _, keep := range []string{"1M", "1 M", "1M ago", "1d 1M", "1M2d"} {
		require.Contains(t, refuse(t, command.StatusUsage, "prune", dir, "--yes", "--keep="+keep),
			"--keep="+keep+" may mean months or minutes; give days")
	}
	require.Contains(t, refuse(t, command.StatusFailed, "verify", dir, "--scratch-dir=none"), "--scratch-dir: ")
	require.Contains(t, refuse(t, command.StatusFailed, "list", dir, "--backup-s3-credentials=mine"),
		"give files or instance")
	// a member accepts both
	for _, variable := range []string{"DOLMEN_BACKUP_S3_PATH_STYLE", "ETCD_BACKUP_S3_PATH_STYLE"} {
		c := commandtest.New(t, "dolmen", "backup", "list", dir)
		c.Environ = []string{variable + "=perhaps"}
		require.Equal(t, command.StatusFailed, c.Run(NewCommand(&c.Process)).Status)
		require.Contains(t, c.Errs.String(), variable+": ")
	}
}

func TestVerify(t *testing.T) {
	dir, r := record(t, 200)
	text := verifyEnded(t, dir, "--scratch-dir", t.TempDir())
	require.Contains(t, text, "The archive is sound up to revision "+strconv.FormatInt(r.Now().Revision, 10)+" of ")
	require.Contains(t, text, "checksums of members, and the full snapshot at revision "+
		strconv.FormatInt(r.Fulls[len(r.Fulls)-1].Revision, 10))
	require.Regexp(t, `This state can be restored. .* dolmen snapshot restore `+dir+` --at=`+commandtest.Timeline+
		`\.\d+\.\d+ `, text)
	var verified pointRecord
	first := strconv.FormatInt(r.Fulls[0].Revision, 10)
	require.NoError(t, json.Unmarshal([]byte(run(t, "verify", dir, "--json", "--at", first)), &verified))
	require.Equal(t, 1, *verified.Checksums)
	require.Empty(t, verified.Compared)
}

// TestVerifyInTestRestore: only a test restore gets another exit status, and only if the target is
// not available.
func TestVerifyInTestRestore(t *testing.T) {
	empty := t.TempDir()
	missing := filepath.Join(empty, "not mounted")
	refuse(t, command.StatusFailed, "verify", missing)

	for target, status := range map[string]int{missing: protocol.TestRestoreUnavailable, empty: command.StatusFailed} {
		c := commandtest.New(t, "dolmen", "backup", "verify", target)
		c.Environ = []string{protocol.TestRestoreVariable + "=1"}
		require.Equal(t, command.Outcome{Status: status}, c.Run(NewCommand(&c.Process)), c.Errs.String())
	}
}

// TestVerifyGaps: a verification shows the gaps that the archive has, and no others.
func TestVerifyGaps(t *testing.T) {
	t.Setenv("TZ", "UTC")
	dir := t.TempDir()
	r := commandtest.NewDirRecorder(t, dir, 1)
	r.Apply("member add 1")
	r.ArchiveFull()
	for _, key := range []string{"a", "b"} {
		r.Apply(`put:{key:"` + key + `"}`)
		r.ArchiveSegment()
	}
	require.Contains(t, verifyEnded(t, dir), "The archive is sound up to revision 3 of ", "with one full snapshot")

	require.NoError(t, os.Remove(filepath.Join(dir, r.Segments[1].Name())))
	r.Apply(`put:{key:"c"}`)
	r.ArchiveFull()
	r.Apply(`put:{key:"d"}`)
	r.ArchiveSegment()
	var verified pointRecord
	require.NoError(t, json.Unmarshal([]byte(verifyEnded(t, dir, "--json")), &verified))
	var listed archiveRecord
	require.NoError(t, json.Unmarshal([]byte(run(t, "list", dir, "--json")), &listed))
	require.Len(t, verified.Gaps, 1)
	require.Equal(t, listed.Timelines[0].Gaps, verified.Gaps)
}

// damage changes a byte in the middle of an object.
func damage(t *testing.T, dir, name string) {
	path := filepath.Join(dir, filepath.FromSlash(name))
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	b[len(b)/2] ^= 1
	require.NoError(t, os.Chmod(path, 0o600))
	require.NoError(t, os.WriteFile(path, b, 0o600))
}

// TestDamage: an older full snapshot replaces a damaged one. For a damaged segment the error has
// the point before it, which can be restored.
func TestDamage(t *testing.T) {
	dir, r := record(t, 200)
	damage(t, dir, r.Fulls[len(r.Fulls)-1].Name())
	out := filepath.Join(t.TempDir(), "point.db")
	c := call(t, command.StatusOK, "fetch", dir, "-o", out)
	require.Contains(t, c.Errs.String(), "trying the full snapshot before it")
	require.Equal(t, r.Now().Hash, hashOf(t, out))

	require.Regexp(t, `damaged.* can still be restored from another full snapshot: --at=`+commandtest.Timeline,
		refuse(t, command.StatusFailed, "verify", dir))

	broken := r.Segments[len(r.Segments)-2]
	damage(t, dir, broken.Name())
	out = filepath.Join(t.TempDir(), "point.db")
	text := refuse(t, command.StatusFailed, "fetch", dir, "-o", out)
	require.Contains(t, text, broken.Name()+": damaged")
	_, id, found := strings.Cut(text, "restore that with --at=")
	require.True(t, found, text)
	require.NoFileExists(t, out)
	run(t, "fetch", dir, "-o", out, "--at", strings.TrimSpace(id))
	require.Equal(t, r.Truths[broken.First-1].Hash, hashOf(t, out))

	for _, f := range r.Fulls {
		if f.Name() != r.Fulls[len(r.Fulls)-1].Name() {
			damage(t, dir, f.Name())
		}
	}
	require.Contains(t, refuse(t, command.StatusFailed, "fetch", dir, "--at", strings.TrimSpace(id), "-o", out+"2"),
		"no other full snapshot leads to this state")
}

// TestDamageOfSearch: an older full snapshot replaces a damaged one also where a revision has to be
// searched, because the archive does not know those of some entries.
func TestDamageOfSearch(t *testing.T) {
	dir, r := record(t, 100)
	r.Apply(`put:{key:"a"}`)
	r.ArchiveFull()
	r.Apply(`put:{key:"b"}`)
	want := r.Now()
	r.Apply(`put:{key:"c"}`)
	for i := r.Unarchived - 1; i < uint64(len(r.Entries)); i++ {
		r.Entries[i].Revision = 0 // as after a crash
	}
	r.ArchiveSegment()
	r.Apply(`put:{key:"d"}`)
	r.ArchiveSegment()
	damaged := r.Fulls[len(r.Fulls)-1].Name()
	damage(t, dir, damaged)
	at := "--at=" + strconv.FormatInt(want.Revision, 10)
	out := filepath.Join(t.TempDir(), "point.db")
	c := call(t, command.StatusOK, "fetch", dir, at, "-o", out)
	require.Equal(t, 1, strings.Count(c.Errs.String(), damaged))
	require.Equal(t, want.Hash, hashOf(t, out))
	require.Regexp(t, `damaged.* can still be restored from another full snapshot: --at=`+commandtest.Timeline,
		refuse(t, command.StatusFailed, "verify", dir, at))
}

// TestDifference: a check of a member that was wrong stops a restore with the ways to go on. The
// verification always fails.
func TestDifference(t *testing.T) {
	for name, change := range map[string]func(*commandtest.Recorder, *archive.Check){
		"checksum":       func(_ *commandtest.Recorder, c *archive.Check) { c.Hash++ },
		"later revision": func(_ *commandtest.Recorder, c *archive.Check) { c.Revision++ },
		"earlier revision": func(r *commandtest.Recorder, c *archive.Check) { // with the right checksum for it
			c.Revision--
			for _, truth := range r.Truths {
				if truth.Revision == c.Revision {
					c.Hash = truth.HashKV
				}
			}
		},
	} {
		t.Run(name, func(t *testing.T) { testDifference(t, change) })
	}
}

func testDifference(t *testing.T, change func(*commandtest.Recorder, *archive.Check)) {
	dir, r := record(t, 200)
	wrong := r.Checks[1]
	before := wrong.Name()
	change(r, &wrong)
	require.NoError(t, os.Rename(filepath.Join(dir, before), filepath.Join(dir, wrong.Name())))
	// No later full snapshot makes the way around it.
	for _, f := range r.Fulls[1:] {
		require.NoError(t, os.Remove(filepath.Join(dir, f.Name())))
	}
	out := filepath.Join(t.TempDir(), "point.db")
	for _, args := range [][]string{{"fetch", dir, "-o", out}, {"verify", dir}} {
		text := refuse(t, command.StatusFailed, args...)
		require.Contains(t, text, "differs from a member's data at revision "+strconv.FormatInt(wrong.Revision, 10))
		require.Contains(t, text, "add --skip-hash-check")
		_, rest, found := strings.Cut(text, "restore that with --at=")
		require.True(t, found, text)
		id := strings.Fields(rest)[0]
		right := filepath.Join(t.TempDir(), "right.db")
		run(t, "fetch", dir, "-o", right, "--at", id)
		require.Equal(t, r.Truths[r.Fulls[0].Index].Hash, hashOf(t, right))
		require.NoFileExists(t, out)
	}
	c := call(t, command.StatusOK, "fetch", dir, "-o", out, "--skip-hash-check")
	require.Contains(t, c.Errs.String(), "Warning: the restored data differs")
	require.Equal(t, r.Now().Hash, hashOf(t, out))
}

func TestPrune(t *testing.T) {
	dir, r := record(t, 200)
	preview := call(t, command.StatusOK, "prune", dir, "--keep=30S", "--dry-run")
	names := strings.Fields(preview.Out.String())
	require.NotEmpty(t, names)
	_, oldest, found := strings.Cut(strings.TrimSpace(preview.Errs.String()), " objects. States before ")
	require.True(t, found, preview.Errs.String())
	oldest, found = strings.CutSuffix(oldest, " could no longer be restored.")
	require.True(t, found, oldest)
	require.Contains(t, names, r.Fulls[0].Name())
	for _, name := range names {
		require.FileExists(t, filepath.Join(dir, name))
	}
	var pruned pruneRecord
	require.NoError(t, json.Unmarshal([]byte(run(t, "prune", dir, "--keep=30s", "--yes", "--json")), &pruned))
	require.Equal(t, pruneRecord{Removed: true, Objects: names}, pruned)
	for _, name := range names {
		require.NoFileExists(t, filepath.Join(dir, name))
	}
	run(t, "fetch", dir, "-o", filepath.Join(t.TempDir(), "point.db"))
	require.Empty(t, run(t, "prune", dir, "--keep=30s", "--dry-run"))
	require.Contains(t, run(t, "list", dir), commandtest.Timeline+"  "+oldest+"  ", "the preview has announced it")
}

// TestInterrupted: a signal ends a restore, which leaves nothing. The restore is repeated if it
// ends before the signal is noticed.
func TestInterrupted(t *testing.T) {
	dir, _ := record(t, 200)
	out := filepath.Join(t.TempDir(), "point.db")
	var c *commandtest.Call
	for outcome := (command.Outcome{}); outcome == (command.Outcome{}); {
		require.NoError(t, os.RemoveAll(out))
		c = commandtest.New(t, "dolmen", "backup", "fetch", dir, "-o", out)
		signals := make(chan os.Signal, 1)
		signals <- syscall.SIGINT
		c.StopSignals = func() <-chan os.Signal { return signals }
		outcome = c.Run(NewCommand(&c.Process))
		require.Contains(t, []command.Outcome{{}, {Status: command.StatusFailed}}, outcome)
	}
	require.Contains(t, c.Errs.String(), "Interrupted. No file was written. Run the same command again.\n")
	require.NotContains(t, c.Errs.String(), context.Canceled.Error())
	entries, err := os.ReadDir(filepath.Dir(out))
	require.NoError(t, err)
	require.Empty(t, entries)
}

// TestPruneWithWrongClock: the period ends at the present, although a clock that was ahead has put
// later changes into the archive.
func TestPruneWithWrongClock(t *testing.T) {
	dir, r := record(t, 200)
	to, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	c, err := archive.ReadCatalog(t.Context(), to)
	require.NoError(t, err)
	oldest := r.Fulls[1]
	const keep = 10 * time.Second
	names, err := prune(t.Context(), &reader.Archive{Target: to, Catalog: c}, c.Clusters(), keep,
		oldest.Time.Add(keep), false)
	require.NoError(t, err)
	require.Contains(t, names, r.Fulls[0].Name())
	c, err = archive.ReadCatalog(t.Context(), to)
	require.NoError(t, err)
	plan, err := c.Plan(when.When{Time: oldest.Time}, archive.Choice{})
	require.NoError(t, err)
	require.Equal(t, oldest.Name(), plan.Full.Name())
}
