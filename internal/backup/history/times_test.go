package history

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// at is a time some seconds after the first sample of a test.
func at(seconds float64) time.Time {
	return time.Date(2026, 12, 20, 14, 0, 0, 0, time.UTC).Add(time.Duration(seconds * float64(time.Second)))
}

// requireRevisions compares revisions by second; 0 stands for unknown ones.
func requireRevisions(t *testing.T, x *TimeIndex, want map[float64]int64) {
	for second, revision := range want {
		got, err := x.RevisionAt(at(second), at(10_000))
		if revision == 0 {
			require.ErrorIs(t, err, ErrUnknown, "second %v", second)
			continue
		}
		require.NoError(t, err, "second %v", second)
		require.Equal(t, revision, got, "second %v", second)
	}
}

func TestTimeIndex(t *testing.T) {
	var x TimeIndex
	_, err := x.RevisionAt(at(1), at(1))
	require.ErrorContains(t, err, "it has not been up to date since its start")
	for second, revision := range []int64{5, 5, 6, 9, 9} {
		x.Add(at(float64(second)), revision)
	}
	x.Add(at(1000), 9)  // nothing can have been written since
	x.Add(at(2000), 12) // but here it is not known when
	x.Add(at(2001), 13)
	requireRevisions(t, &x, map[float64]int64{
		-1:   0,
		0:    5,
		1.5:  5,
		2:    6,
		2.9:  6,
		3:    9,
		500:  9,
		1000: 9,
		1500: 0,
		2000: 12,
		2001: 13,
		3000: 0,
	})
	_, err = x.RevisionAt(at(1500), at(3000))
	require.EqualError(t, err,
		"this member does not know the revision at that time: it was not up to date between 2026-12-20 14:16:40 UTC and 2026-12-20 14:33:20 UTC, after revision 9")
	_, err = x.RevisionAt(at(3001), at(3000))
	require.ErrorIs(t, err, ErrFuture)
	for revision, second := range map[int64]float64{5: -1, 6: 2, 7: 3, 9: 3, 10: -1, 12: -1, 13: 2001, 14: -1} {
		got, err := x.TimeOf(revision)
		if second < 0 {
			require.Error(t, err, "revision %d", revision)
			continue
		}
		require.NoError(t, err)
		require.True(t, got.Equal(at(second)), "revision %d: %v", revision, got)
	}
}

// TestRestart: a member that was away for 12 seconds does not know what others wrote then.
func TestRestart(t *testing.T) {
	var x TimeIndex
	x.Add(at(170), 5)
	x.Add(at(182), 7)
	requireRevisions(t, &x, map[float64]int64{170: 5, 180: 0, 182: 7})
}

// TestRefresh: requests make lookups exact, and leave nothing in the index.
func TestRefresh(t *testing.T) {
	var x TimeIndex
	x.Refresh(at(0), 4)
	got, err := x.RevisionAt(at(0), at(0))
	require.NoError(t, err)
	require.Equal(t, int64(4), got)
	x.Add(at(1), 5)
	for i := range 100 {
		x.Refresh(at(1+float64(i+1)/1000), int64(6+i))
	}
	require.Len(t, x.spans, 1)
	last, revision := x.Last()
	require.True(t, last.Equal(at(1)))
	require.Equal(t, int64(5), revision)
	for second, want := range map[float64]int64{1: 5, 1.05: 5, 1.1: 105, 1.5: 105} {
		got, err := x.RevisionAt(at(second), at(2))
		require.NoError(t, err)
		require.Equal(t, want, got, "second %v", second)
	}
	written, err := x.TimeOf(105)
	require.NoError(t, err)
	require.True(t, written.Equal(at(1.1)), "%v", written)
	x.Refresh(at(1.2), 105)
	x.Add(at(2), 105)
	requireRevisions(t, &x, map[float64]int64{1.5: 5, 2: 105})
	require.Len(t, x.spans, 2)

	x.Refresh(at(2.5), 200)
	x.Add(at(2.6), 150) // a sample that was taken before that and arrives after it
	requireRevisions(t, &x, map[float64]int64{2.5: 105, 2.6: 200})
	x.Refresh(at(9), 200) // the revision has not changed while samples failed
	requireRevisions(t, &x, map[float64]int64{8: 200, 9: 200})
	x.Refresh(at(10), 201)
	x.Refresh(at(10), 7)
	requireRevisions(t, &x, map[float64]int64{8: 0, 10: 201})
}

// TestClockCorrectedAtRestart: a member runs with a clock that is 40 seconds fast, and restarts
// with the right time.
func TestClockCorrectedAtRestart(t *testing.T) {
	path := filepath.Join(t.TempDir(), "TIMES")
	run := func(from int, revisions ...int64) *TimeFile {
		f, err := OpenTimes(files.OS(), path)
		require.NoError(t, err)
		for i, revision := range revisions {
			for second := range 10 {
				require.NoError(t, f.Add(at(float64(from+10*i+second)), revision))
			}
		}
		return f
	}
	require.NoError(t, run(0, 2, 3, 4, 5, 6).Close()) // really from -40 to 9

	check := func(f *TimeFile) {
		const refusal = "its clock was set back by at least 39s at 2026-12-20 14:00:10 UTC, so the time may mean revision "
		for second, candidates := range map[float64]string{15: "3 or 7;", 25: "4 or 8;", 2: "2 or 6;", -20: "4;"} {
			_, err := f.RevisionAt(at(second), at(100))
			require.ErrorContains(t, err, refusal+candidates, "second %v", second)
		}
		requireRevisions(t, &f.TimeIndex, map[float64]int64{55: 11, -100: 0})

		_, err := f.TimeOf(4)
		require.Error(t, err)
		written, err := f.TimeOf(8)
		require.NoError(t, err)
		require.True(t, written.Equal(at(20)), "%v", written)
		require.NoError(t, f.Close())
	}
	check(run(10, 7, 8, 9, 10, 11))
	check(run(0)) // the doubt survives a restart
}

func TestBounded(t *testing.T) {
	var x TimeIndex
	for i := range 3 * maxSpans {
		x.Add(at(float64(i)), int64(i+1))
	}
	require.LessOrEqual(t, len(x.spans), maxSpans)
	got, err := x.RevisionAt(at(3*maxSpans-10), at(3*maxSpans))
	require.NoError(t, err)
	require.Equal(t, int64(3*maxSpans-9), got)
}

// TestFile: an index survives a restart, a crash in the middle of a record, and a store that
// returns to an earlier revision.
func TestTimeFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "TIMES")
	f, err := OpenTimes(files.OS(), path)
	require.NoError(t, err)
	for second, revision := range []int64{5, 5, 6, 9} {
		require.NoError(t, f.Add(at(float64(second)), revision))
	}
	for second := 4; second < 200; second++ {
		require.NoError(t, f.Add(at(float64(second)), 9))
	}
	want := f.spans
	require.NoError(t, f.Close())
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Equal(t, int64(len(magic)+8*recordBytes), info.Size(), "the end of a revision is not written each time")

	f, err = OpenTimes(files.OS(), path)
	require.NoError(t, err)
	require.Equal(t, want, f.spans)
	require.NoError(t, f.Add(at(200), 10))
	require.NoError(t, f.Close())
	require.NoError(t, os.Truncate(path, info.Size()+recordBytes-1))
	f, err = OpenTimes(files.OS(), path)
	require.NoError(t, err)
	require.Equal(t, want, f.spans)
	require.NoError(t, f.Add(at(201), 7), "other data")
	requireRevisions(t, &f.TimeIndex, map[float64]int64{1: 5, 2: 6, 100: 0, 201: 7})
	want = f.spans
	require.NoError(t, f.Close())
	f, err = OpenTimes(files.OS(), path)
	require.NoError(t, err)
	require.Equal(t, want, f.spans)
	require.NoError(t, f.Close())
}

// The same revision after a restart says nothing about the downtime: the cluster may have gone on,
// and have been taken back.
func TestDowntimeStaysUnknown(t *testing.T) {
	path := filepath.Join(t.TempDir(), "TIMES")
	for _, start := range []float64{0, 100, 200} {
		f, err := OpenTimes(files.OS(), path)
		require.NoError(t, err)
		f.Refresh(at(start), 5)
		requireRevisions(t, &f.TimeIndex, map[float64]int64{start - 50: 0, start: 5})

		require.NoError(t, f.Add(at(start+1), 5))
		require.NoError(t, f.Add(at(start+10), 5))
		f.Refresh(at(start+11), 5)
		requireRevisions(t, &f.TimeIndex, map[float64]int64{5: 5, 50: 0, 150: 0, start + 5: 5, start + 11: 5})
		require.NoError(t, f.Close())
	}

	// The store returns to a revision that the index has.
	var x TimeIndex
	x.Add(at(0), 5)
	x.Add(at(1), 25)
	x.Add(at(100), 5)
	requireRevisions(t, &x, map[float64]int64{0: 5, 50: 0, 100: 5})
}

// TestDamagedRecord: what follows a damaged record stays lost when another one is written in its
// place.
func TestDamagedRecord(t *testing.T) {
	path := filepath.Join(t.TempDir(), "TIMES")
	f, err := OpenTimes(files.OS(), path)
	require.NoError(t, err)
	for second, revision := range []int64{5, 6, 7, 8, 9} {
		require.NoError(t, f.Add(at(float64(second)), revision))
	}
	require.NoError(t, f.Close())
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	content[len(magic)+2*recordBytes+15]++ // the revision 7
	require.NoError(t, os.WriteFile(path, content, 0o600))

	f, err = OpenTimes(files.OS(), path)
	require.NoError(t, err)
	require.NoError(t, f.Add(at(10), 20))
	require.NoError(t, f.Close())
	f, err = OpenTimes(files.OS(), path)
	require.NoError(t, err)
	require.NoError(t, f.Close())
	require.Equal(t, []int64{5, 6, 20}, []int64{f.spans[0].revision, f.spans[1].revision, f.spans[2].revision})
	require.Len(t, f.spans, 3)
}

// TestFileIsRewritten: a file does not grow with the number of samples.
func TestFileIsRewritten(t *testing.T) {
	path := filepath.Join(t.TempDir(), "TIMES")
	f, err := OpenTimes(files.OS(), path)
	require.NoError(t, err)
	for i := range 2 * spareRecords {
		require.NoError(t, f.Add(at(float64(i)*60), 5))
	}
	require.NoError(t, f.Close())
	info, err := os.Stat(path)
	require.NoError(t, err)
	require.Less(t, info.Size(), int64(recordBytes*(spareRecords+10)))
	_, err = OpenTimes(files.OS(), t.TempDir())
	require.Error(t, err)
}

// FuzzOpen: any file can be opened, and its times and revisions ascend.
func FuzzOpen(f *testing.F) {
	content := encodeRecord(encodeRecord([]byte(magic), 1000, 5), 2000, 6)
	f.Add(content)
	f.Add(content[:len(content)-1])
	f.Add(encodeRecord(content, 500, 9))
	f.Add([]byte("other"))
	f.Fuzz(func(t *testing.T, content []byte) {
		path := filepath.Join(t.TempDir(), "TIMES")
		require.NoError(t, os.WriteFile(path, content, 0o600))
		x, err := OpenTimes(files.OS(), path)
		require.NoError(t, err)
		for i := 1; i < len(x.spans); i++ {
			require.Less(t, x.spans[i-1].to, x.spans[i].from)
			require.Less(t, x.spans[i-1].revision, x.spans[i].revision)
		}
		require.NoError(t, x.Close())
	})
}

// TestFailedRewrite: the next Add or Close repeats a rewrite that has failed, and the new file
// survives a power cut. Otherwise the two spans of the revision would become one.
func TestFailedRewrite(t *testing.T) {
	t.Parallel()
	for name, next := range map[string]func(*TimeFile) error{
		"add":   func(f *TimeFile) error { return f.Add(at(101), 5) },
		"close": (*TimeFile).Close,
	} {
		disk := crashfs.New(crashfs.Options{})
		f, err := OpenTimes(disk, "TIMES")
		require.NoError(t, err)
		require.NoError(t, f.Add(at(0), 5))
		require.NoError(t, f.Close())

		f, err = OpenTimes(disk, "TIMES")
		require.NoError(t, err)
		disk.InjectFaults(func(crashfs.Op, string) error { return syscall.ENOSPC })
		require.ErrorIs(t, f.Add(at(100), 5), syscall.ENOSPC)
		disk.InjectFaults(func(crashfs.Op, string) error { return nil })
		require.NoError(t, next(f))

		reopened, err := OpenTimes(disk.Crash(rand.New(rand.NewPCG(1, 1)), 0), "TIMES")
		require.NoError(t, err)
		require.Equal(t, f.spans, reopened.spans, name)
	}
}
