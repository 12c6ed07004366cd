package backup

import (
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// diverged is an archive of two members with different data. Member 1 is sound, and member 2 is not.
type diverged struct {
	t            *testing.T
	dir          string
	sound, wrong *commandtest.Recorder
}

func newDiverged(t *testing.T) *diverged {
	d := &diverged{t: t, dir: t.TempDir()}
	d.sound, d.wrong = commandtest.NewDirRecorder(t, d.dir, 1), commandtest.NewDirRecorder(t, d.dir, 1)
	d.wrong.Member = 2
	d.apply("member add 1")
	d.sound.Apply(`put:{key:"k" value:"sound"}`)
	d.wrong.Apply(`put:{key:"k" value:"wrong"}`)
	return d
}

func (d *diverged) apply(request string) {
	d.sound.Apply(request)
	d.wrong.Apply(request)
	d.sound.ArchiveSegment()
}

// archiveFulls archives a change and a full snapshot for each of the writers.
func (d *diverged) archiveFulls(writers ...*commandtest.Recorder) {
	for _, r := range writers {
		d.apply(`put:{key:"other"}`)
		r.ArchiveFull()
	}
}

func (d *diverged) archiveAlarm(action string, named uint64) {
	d.apply(fmt.Sprintf("alarm:{action:%s memberID:%d alarm:CORRUPT}", action, named))
	s, ok := archive.FindSuspicion(commandtest.Timeline, &d.sound.Entries[len(d.sound.Entries)-1])
	require.True(d.t, ok)
	require.NoError(d.t, d.sound.Target.Create(d.t.Context(), s.Name(), strings.NewReader("")))
}

// fetch requires that a restore up to the entry of want has its data, and returns the warnings.
func (d *diverged) fetch(want commandtest.Truth) string {
	d.t.Helper()
	out, at := filepath.Join(d.t.TempDir(), "point.db"),
		archive.PointID{Timeline: commandtest.Timeline, Index: want.Index}
	c := call(d.t, command.StatusOK, "fetch", d.dir, "--at", at.String(), "-o", out)
	require.Equal(d.t, want.Hash, hashOf(d.t, out))
	return c.Errs.String()
}

const doubt = "may have wrong data"

func TestSuspectFullIsAvoided(t *testing.T) {
	d := newDiverged(t)
	d.archiveFulls(d.sound, d.wrong, d.wrong)
	beforeAlarm := d.sound.Now()
	for _, action := range []string{"ACTIVATE", "DEACTIVATE"} {
		d.archiveAlarm(action, 2)
		require.NotContains(t, d.fetch(beforeAlarm)+d.fetch(d.sound.Now()), doubt)
		require.Contains(t, verifyEnded(t, d.dir), "The archive is sound")
	}

	run(t, "prune", d.dir, "--keep=1s", "--yes")
	require.NotContains(t, d.fetch(d.sound.Now()), doubt)

	// If the way from the sound snapshot is damaged, the suspect one is better than nothing.
	name := d.sound.Segments[2].Name()
	require.NoError(t, d.sound.Target.Remove(t.Context(), name))
	require.NoError(t, d.sound.Target.Create(t.Context(), name, strings.NewReader("damaged")))
	require.Contains(t, d.fetch(d.wrong.Now()), doubt)
}

func TestOnlySuspectFulls(t *testing.T) {
	for _, named := range []uint64{2, 0} {
		d := newDiverged(t)
		d.archiveFulls(d.wrong)
		d.archiveAlarm("ACTIVATE", named)
		if named == 0 { // a named member writes no snapshot
			d.archiveFulls(d.wrong)
		}
		duringAlarm := d.wrong.Now()
		require.Contains(t, verifyEnded(t, d.dir), doubt)
		require.Regexp(t, `"suspect": ?true`, verifyEnded(t, d.dir, "--json"))

		d.archiveAlarm("DEACTIVATE", named)
		d.archiveFulls(d.sound)
		require.Contains(t, verifyEnded(t, d.dir), "The archive is sound")
		require.NotContains(t, d.fetch(d.sound.Now()), doubt)
		require.Contains(t, d.fetch(duringAlarm), doubt)
	}
}

// TestSuspectIsRefused: a reader whose user sees no warnings, as in the console, gets no suspect key.
func TestSuspectIsRefused(t *testing.T) {
	d := newDiverged(t)
	d.archiveFulls(d.wrong)
	d.archiveAlarm("ACTIVATE", 2)

	a, err := reader.Open(t.Context(), d.dir, storage.Options{}, io.Discard, Args(nil))
	require.NoError(t, err)
	a.RefusesSuspect = true
	point, err := a.FindState(t.Context(), reader.History{}, when.When{}, t.TempDir())
	require.NoError(t, err)
	err = a.ReadKeys(t.Context(), point, replay.Range{Key: []byte("k")}, t.TempDir(), func(kv *mvccpb.KeyValue) error {
		return fmt.Errorf("got the value %s", kv.Value)
	})
	require.ErrorContains(t, err, doubt)
}

// TestLogWithOtherRevisions: the writer of the segments has missed a write.
func TestLogWithOtherRevisions(t *testing.T) {
	d := newDiverged(t)
	d.archiveFulls(d.sound)
	require.Contains(t, run(t, "verify", d.dir, "--at=3"), "The archive is sound")
	for range 3 {
		d.sound.Apply(`put:{key:"k"}`)
		d.sound.Entries[len(d.sound.Entries)-1].Revision--
	}
	d.sound.ArchiveSegment()

	c := call(t, command.StatusOK, "fetch", d.dir, "--at=4", "-o", filepath.Join(t.TempDir(), "point.db"))
	require.Contains(t, c.Errs.String(), "revision 5 instead of 4")
	require.Contains(t, run(t, "verify", d.dir, "--at=4"), doubt)
	require.Contains(t, verifyEnded(t, d.dir), "The archive is sound")
}

// TestLeastSuspectFull: if all members are suspect, a named one is still the last choice.
func TestLeastSuspectFull(t *testing.T) {
	d := newDiverged(t)
	d.archiveFulls(d.sound, d.wrong)
	d.archiveAlarm("ACTIVATE", 2)
	d.archiveAlarm("ACTIVATE", 0)
	require.Contains(t, d.fetch(d.sound.Now()), doubt)
	require.Contains(t, verifyEnded(t, d.dir), doubt)
}

// TestWritersDisagree: without an alarm, the advice takes the side of neither member.
func TestWritersDisagree(t *testing.T) {
	d := newDiverged(t)
	d.archiveFulls(d.wrong, d.sound)
	text := refuse(t, command.StatusFailed, "verify", d.dir)
	require.Regexp(t, fmt.Sprintf(`If that was member 2, .* --at=%s\.%d\.`, commandtest.Timeline, d.sound.Now().Index),
		text)
	require.Regexp(t, fmt.Sprintf(`If it was member 1, .* --at=%s\.%d\.`, commandtest.Timeline,
		d.wrong.Fulls[0].Index), text)
}
