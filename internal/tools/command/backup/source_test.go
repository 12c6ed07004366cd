package backup

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/testkit/commandtest"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// testTimeline is the timeline of the second cluster of recordTwo.
const testTimeline = "20240506t143001z-00000002"

// recordTwo makes an archive of two clusters at the same time.
func recordTwo(t *testing.T) (dir string, prod, test *commandtest.Recorder) {
	dir, prod = record(t, 200)
	test = commandtest.NewDirRecorder(t, dir, 2)
	test.Timeline = testTimeline
	test.Record(200)
	for timeline, member := range map[string]string{commandtest.Timeline: "a", testTimeline: "b\x1b[2J"} {
		content, err := json.Marshal(map[string]any{
			"members": []any{map[string]any{"name": member, "peerURLs": []string{"http://10.0.0.1:2380"}}},
		})
		require.NoError(t, err)
		origin := archive.Origin{Timeline: timeline, Cluster: timeline, Raft: 1} // equal URLs give equal IDs
		require.NoError(t, test.Target.Create(t.Context(), origin.Name(), strings.NewReader(string(content))))
	}
	return dir, prod, test
}

// TestTwoClusters: a time that both clusters have changes nothing, and the error has a complete
// command for each.
func TestTwoClusters(t *testing.T) {
	dir, prod, test := recordTwo(t)
	out := filepath.Join(t.TempDir(), "point.db")
	at := prod.Truths[150].Time.Format("2006-01-02 15:04:05")
	text := refuse(t, command.StatusAmbiguous, "fetch", dir, "--at", at, "-o", out)
	require.NoFileExists(t, out)
	require.Contains(t, text,
		"Cluster "+testTimeline+" of b\uFFFD[2J at http://10.0.0.1:2380: the last change is revision ")
	commands := regexp.MustCompile(`(?m)^  dolmen backup (fetch .*)$`).FindAllStringSubmatch(text, -1)
	require.Len(t, commands, 2, text)
	for i, r := range []*commandtest.Recorder{prod, test} {
		args := strings.Split(strings.ReplaceAll(commands[i][1], "'"+at+" UTC'", "TIME"), " ")
		for k := range args {
			if args[k] == "TIME" {
				args[k] = at + " UTC"
			}
		}
		run(t, args...)
		require.Equal(t, r.Truths[150].Hash, hashOf(t, out))
		require.NoError(t, os.Remove(out))
	}

	text = refuse(t, command.StatusAmbiguous, "label", dir, "prod")
	require.Contains(t, text, "\n  dolmen backup label "+dir+" prod --cluster="+commandtest.Timeline+"\n")
	require.Contains(t, run(t, "label", dir, "prod", "--cluster="+commandtest.Timeline),
		"The name of the cluster is set: prod ("+commandtest.Timeline+").")
	require.Contains(t, refuse(t, command.StatusFailed, "label", dir, "prod", "--cluster="+testTimeline),
		"another cluster of the archive has the name prod")
	c := call(t, command.StatusOK, "fetch", dir, "--at", at, "-o", out, "--cluster=prod")
	require.Equal(t, prod.Truths[150].Hash, hashOf(t, out))
	require.Contains(t, c.Errs.String(), "This is cluster prod ("+commandtest.Timeline+") at revision "+
		strconv.FormatInt(prod.Truths[150].Revision, 10)+" of "+at)
	require.Contains(t, c.Errs.String(),
		"Newer changes, up to revision "+strconv.FormatInt(prod.Now().Revision, 10)+" of ")
	for _, args := range [][]string{
		{"label"},
		{"label", dir},
		{"label", dir, "a\nb"},
		{"label", dir, strings.Repeat("x", 101)},
	} {
		refuse(t, command.StatusUsage, args...)
	}

	text = run(t, "list", dir)
	require.Contains(t, text, "Cluster prod ("+commandtest.Timeline+") of a at http://10.0.0.1:2380\nTIMELINE ")
	require.Contains(t, text, "Cluster "+testTimeline+" of b\uFFFD[2J at http://10.0.0.1:2380\nTIMELINE ")
	require.NotContains(t, run(t, "list", dir, "--cluster=prod"), testTimeline)
	var listed archiveRecord
	require.NoError(t, json.Unmarshal([]byte(run(t, "list", dir, "--json")), &listed))
	require.Equal(t, "prod", listed.Clusters[0].Label)
	require.Equal(t, testTimeline, listed.Timelines[1].Cluster)

	run(t, "prune", dir, "--cluster="+testTimeline, "--keep=1s", "--yes")
	require.NoError(t, json.Unmarshal([]byte(run(t, "list", dir, "--json")), &listed))
	require.Equal(t, []int{len(prod.Fulls), 1}, []int{listed.Timelines[0].Fulls, listed.Timelines[1].Fulls})
}

// TestMissingObjects: a command that cannot reach a state says which one it can, and takes that
// only with a flag.
func TestMissingObjects(t *testing.T) {
	dir, r := record(t, 200)
	lost := r.Segments[len(r.Segments)-2]
	require.NoError(t, os.Remove(filepath.Join(dir, lost.Name())))
	for _, f := range r.Fulls { // none that follows the gap
		if f.Index >= lost.First {
			require.NoError(t, os.Remove(filepath.Join(dir, f.Name())))
		}
	}
	out := filepath.Join(t.TempDir(), "point.db")
	for _, args := range [][]string{{"fetch", dir, "-o", out}, {"verify", dir}} {
		text := refuse(t, command.StatusFailed, args...)
		require.Contains(t, text, "the newest state in the archive cannot be restored, because objects are missing")
		require.Contains(t, text, "To use the last state before it instead, type:\n  dolmen backup "+
			strings.Join(args, " ")+" --allow-missing\n")
	}
	run(t, "fetch", dir, "-o", out, "--allow-missing")
	require.Equal(t, r.Truths[lost.First-1].Hash, hashOf(t, out))
	require.Contains(t, run(t, "list", dir),
		"Gap: after revision "+strconv.FormatInt(r.Truths[lost.First-1].Revision, 10)+" of ")
	at := r.Truths[lost.First-1].Time.Format("2006-01-02 15:04:05")
	text := run(t, "verify", dir, "--at", at)
	require.Contains(t, text, "The archive has gaps, but revision ")
	require.Contains(t, text, "\nGap: after revision ")
}

// TestDisputedTime: a time at which clocks contradicted each other changes nothing, and the error
// has a complete command for what it means by each. It is no question if that is one state.
func TestDisputedTime(t *testing.T) {
	dir, r := record(t, 200)
	to, err := storage.Open(dir, storage.Options{})
	require.NoError(t, err)
	first, last := r.Segments[1], r.Segments[len(r.Segments)-2]
	disputed := archive.ClockNote{Timeline: r.Timeline, Index: first.First - 1, Time: r.Truths[first.First].Time}
	disputed.Earliest, disputed.Latest = disputed.Time.Add(-time.Hour), disputed.Time.Add(time.Hour)
	sure := archive.ClockNote{Timeline: r.Timeline, Index: last.Index, Time: last.Time.Add(time.Millisecond)}
	sure.Earliest, sure.Latest = sure.Time, sure.Time
	for _, note := range []archive.ClockNote{disputed, sure} {
		require.NoError(t, to.Create(t.Context(), note.Name(), strings.NewReader("")))
	}
	layout, out := "2006-01-02 15:04:05", filepath.Join(t.TempDir(), "point.db")
	at := r.Truths[(first.Index+last.Index)/2].Time.Format(layout)
	text := refuse(t, command.StatusAmbiguous, "fetch", dir, "--at", at, "-o", out)
	require.NoFileExists(t, out)
	require.Contains(t, text,
		at+" UTC may mean several states, because clocks differed by 2h0m0s at that time, and no majority agreed; choose one:\n")
	commands := regexp.MustCompile(`(?m)^  dolmen backup (fetch .*)$`).FindAllStringSubmatch(text, -1)
	require.Len(t, commands, 2, text)
	for i, want := range []uint64{first.First - 1, last.Index} {
		truth := r.Truths[want]
		require.Contains(t, text, fmt.Sprintf(" was right, the last change is revision %d of %s UTC in the archive\n",
			truth.Revision, truth.Time.Format(layout)))
		run(t, strings.Fields(commands[i][1])...)
		require.Equal(t, truth.Hash, hashOf(t, out))
		require.NoError(t, os.Remove(out))
	}
	between := strconv.FormatInt(r.Truths[first.First-1].Revision+1, 10)
	require.Contains(t, text, " revisions between them can be chosen too, as in --at="+between+"\n")

	for _, certain := range []uint64{first.First - 2, last.Index + 1, r.Now().Index} {
		truth := r.Truths[certain]
		run(t, "fetch", dir, "--at", truth.Time.Format(layout), "-o", out)
		require.Equal(t, truth.Hash, hashOf(t, out), certain)
		require.NoError(t, os.Remove(out))
	}
	for _, at := range []string{"latest", between} {
		run(t, "verify", dir, "--at", at)
	}
}

// TestCopiedFull: a person has copied a full snapshot of another cluster into the timeline of this
// one, beyond its end. The commands go on without it.
func TestCopiedFull(t *testing.T) {
	dir, prod, test := recordTwo(t)
	test.Record(100)
	full := test.Fulls[len(test.Fulls)-1]
	require.Greater(t, full.Index, prod.Now().Index)
	content, err := os.ReadFile(filepath.Join(dir, full.Name()))
	require.NoError(t, err)
	full.Timeline = prod.Timeline
	require.NoError(t, os.WriteFile(filepath.Join(dir, full.Name()), content, 0o600))
	out := filepath.Join(t.TempDir(), "point.db")
	for _, at := range []string{"latest", prod.Now().Time.Format(time.RFC3339)} {
		call(t, command.StatusOK, "fetch", dir, "-o", out, "--cluster="+prod.Timeline, "--at="+at)
		require.Equal(t, prod.Now().Hash, hashOf(t, out))
		require.NoError(t, os.Remove(out))
	}
}

// silentTarget never answers.
type silentTarget struct{ archive.Target }

func (silentTarget) String() string { return "file:///mnt/backups" }

func (silentTarget) List(ctx context.Context, _, _ string, _ func(archive.Object) error) error {
	<-ctx.Done()
	return ctx.Err()
}

// TestSilentTarget: a command says soon that the target does not answer, and gives up later.
func TestSilentTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var errs strings.Builder
		ended := make(chan error, 1)
		go func() {
			_, err := archive.ReadCatalog(t.Context(), reader.BoundTarget(silentTarget{}, &errs))
			ended <- err
		}()
		time.Sleep(10 * time.Second)
		synctest.Wait()
		require.Equal(t,
			"Waiting for file:///mnt/backups: the backup target is not available: it has not answered for 5s\n",
			errs.String())
		require.ErrorContains(t, <-ended, "has not answered for 1m0s")
	})
}
