package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// running is a directory that is in use, and a copy of it.
type running struct {
	t    *testing.T
	dir  *Directory
	eng  engine.Engine
	log  *wal.Log
	last uint64
	copy Options
}

func newRunning(t *testing.T, engineName string) *running {
	t.Helper()
	r := &running{t: t, copy: testOptions(t, engineName)}
	r.open(testOptions(t, engineName))
	return r
}

func (r *running) open(o Options) {
	var err error
	r.dir, err = Open(r.t.Context(), o)
	require.NoError(r.t, err)
	r.eng, err = r.dir.OpenEngine(nil)
	require.NoError(r.t, err)
	r.log, err = r.dir.CreateLog(wal.Metadata{NodeID: 1, ClusterID: 2})
	require.NoError(r.t, err)
	r.dir.progress.cancel() // the test says when time passes
	r.dir.progress.loop.Wait()
}

// write appends entries up to an index, all committed.
func (r *running) write(to uint64) { r.append(to, to) }

// append appends entries up to an index, committed up to another one.
func (r *running) append(to, commit uint64) {
	for ; r.last < to; r.last++ {
		hs := &raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64(1)), Commit: new(min(commit, r.last+1))}
		entry := &raftpb.Entry{Term: new(uint64(1)), Index: new(r.last + 1), Data: make([]byte, 500)}
		require.NoError(r.t, r.log.Append(hs, []*raftpb.Entry{entry}))
	}
}

// retainFor lets files.RetainFor pass.
func (r *running) retainFor() {
	for range maxProgressHistory {
		r.dir.progress.writeCurrent()
	}
}

// copied copies parts of the member's directory, as "cp -r" does.
func (r *running) copied(names ...string) {
	member := MemberDir(r.copy.DataDir)
	require.NoError(r.t, os.MkdirAll(member, 0o700))
	for _, name := range names {
		from, to := r.dir.memberPath(name), filepath.Join(member, name)
		if info, err := os.Stat(from); err == nil && info.IsDir() {
			require.NoError(r.t, os.CopyFS(to, os.DirFS(from)))
			continue
		}
		content, err := os.ReadFile(from)
		require.NoError(r.t, err)
		require.NoError(r.t, os.WriteFile(to, content, 0o600))
	}
}

// inCopy returns the path of a part of the copy.
func (r *running) inCopy(name string) string { return filepath.Join(MemberDir(r.copy.DataDir), name) }

// keepTimes makes the copy one of a program that keeps the times of files.
func (r *running) keepTimes() {
	for _, name := range []string{progressFile, filepath.Join(walDir, idFile)} {
		content, err := os.ReadFile(r.inCopy(name))
		require.NoError(r.t, err)
		require.NoError(r.t, os.Chtimes(r.inCopy(name), contentTime(content), contentTime(content)))
	}
}

func (r *running) condition() Condition {
	c, err := NewLayout(files.OS(), r.copy.DataDir, r.copy.WALDir).ReadCondition(files.OS())
	require.NoError(r.t, err)
	return c
}

func (r *running) stop() {
	require.NoError(r.t, r.eng.Close())
	require.NoError(r.t, r.log.Close())
	require.NoError(r.t, r.dir.Close())
}

// tryCopy opens the copy and returns where its engine is, and what its log holds.
func (r *running) tryCopy() (applied state.Applied, restored *wal.Restored, err error) {
	d, err := Open(r.t.Context(), r.copy)
	if err != nil {
		return applied, nil, err
	}
	defer func() { require.NoError(r.t, d.Close()) }()
	eng, err := d.OpenEngine(nil)
	if err != nil {
		return applied, nil, err
	}
	defer func() { require.NoError(r.t, eng.Close()) }()
	if applied, err = state.DurableApplied(eng); err != nil {
		return applied, nil, err
	}
	log, restored, err := d.OpenLog(applied.Index)
	if err != nil {
		return applied, nil, err
	}
	return applied, restored, log.Close()
}

// openCopy returns where the engine of the copy is, and where its log begins and ends.
func (r *running) openCopy() (applied, first, last uint64) {
	r.t.Helper()
	at, restored, err := r.tryCopy()
	require.NoError(r.t, err)
	return at.Index, restored.Checkpoint.Index, restored.Checkpoint.Index + uint64(len(restored.Entries))
}

func eachEngine(t *testing.T, test func(t *testing.T, engineName string)) {
	for _, name := range linked.Engines() {
		t.Run(name, func(t *testing.T) { test(t, name) })
	}
}

// TestCopyWithANewerEngine copies the log before the engine.
func TestCopyWithANewerEngine(t *testing.T) {
	eachEngine(t, func(t *testing.T, engineName string) {
		r := newRunning(t, engineName)
		r.write(10)
		r.retainFor()
		r.copied(walDir)
		r.write(30)
		fill(t, r.eng, 20)
		r.copied(engineDir, formatFile, progressFile)
		r.stop()
		require.Equal(t, Condition{Copied: true, LogCopied: true, Reached: 10, Highest: 10}, r.condition())
		for range 2 {
			applied, first, last := r.openCopy()
			require.Equal(t, []uint64{20, 20, 20}, []uint64{applied, first, last})
			require.False(t, r.condition().Copied, "it is an ordinary directory from then on")
		}
	})
}

// TestCopyWithAReplacedTail copies the log before another leader replaces entries, and the engine
// when it has applied theirs.
func TestCopyWithAReplacedTail(t *testing.T) {
	eachEngine(t, func(t *testing.T, engineName string) {
		r := newRunning(t, engineName)
		r.append(30, 20)
		r.copied(walDir)
		var b engine.Batch
		at := position(25)
		at.Term = 4
		require.NoError(t, at.WriteToBatch(&b))
		require.NoError(t, r.eng.Commit(&b))
		require.NoError(t, r.eng.Flush())
		r.copied(engineDir, formatFile, progressFile)
		r.stop()
		for range 2 {
			_, restored, err := r.tryCopy()
			require.NoError(t, err)
			require.Equal(t, wal.Checkpoint{Index: 25, Term: 4}, restored.Checkpoint)
			require.Empty(t, restored.Entries)
			require.Equal(t, []uint64{4, 0, 25},
				[]uint64{restored.HardState.GetTerm(), restored.HardState.GetVote(), restored.HardState.GetCommit()})
		}
	})
}

// TestIncompleteCopy copies the directory of a member that was killed, and loses what was
// acknowledged. "cp -r" leaves no sign that the member did not run any more.
func TestIncompleteCopy(t *testing.T) {
	newest := func(r *running) string {
		segments, err := wal.SegmentFiles(files.OS(), r.inCopy(walDir))
		require.NoError(t, err)
		require.Greater(t, len(segments), 1)
		return segments[len(segments)-1].Path
	}
	for name, damage := range map[string]func(r *running) error{
		"a missing segment": func(r *running) error { return os.Remove(newest(r)) },
		"a short segment":   func(r *running) error { return os.Truncate(newest(r), 4096) },
		"a flipped bit": func(r *running) error {
			content, err := os.ReadFile(newest(r))
			content[3000] ^= 1
			return errors.Join(err, os.WriteFile(newest(r), content, 0o600))
		},
		"no progress":       func(r *running) error { return os.Remove(r.inCopy(progressFile)) },
		"an empty progress": func(r *running) error { return os.Truncate(r.inCopy(progressFile), 0) },
	} {
		for _, times := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, times kept: %t", name, times), func(t *testing.T) {
				r := newRunning(t, config.EngineMemory)
				fill(t, r.eng, 5)
				r.write(50)
				r.retainFor()
				r.copied(engineDir, walDir, formatFile, progressFile)
				r.stop()
				if times {
					r.keepTimes()
				}
				whole := r.copy
				r.copy.DataDir = t.TempDir()
				require.NoError(t, os.CopyFS(r.copy.DataDir, os.DirFS(whole.DataDir)))
				if times {
					r.keepTimes()
				}
				require.Equal(t, !times, r.condition().Copied)
				require.NoError(t, damage(r))
				_, _, err := r.tryCopy()
				require.Error(t, err)
				t.Log(err)
				r.copy = whole
				applied, _, last := r.openCopy()
				require.Equal(t, []uint64{5, 50}, []uint64{applied, last})
			})
		}
	}
}

// TestCopyDuringASnapshot copies the engine before a snapshot of another member replaces it, and
// all else afterwards.
func TestCopyDuringASnapshot(t *testing.T) {
	eachEngine(t, func(t *testing.T, engineName string) {
		r := newRunning(t, engineName)
		r.write(10)
		fill(t, r.eng, 5)
		require.NoError(t, os.WriteFile(r.dir.IndexFile(), []byte("index"), 0o600))
		r.copied(engineDir)
		side, err := r.dir.OpenStaged(50, nil)
		require.NoError(t, err)
		fill(t, side, 50)
		require.NoError(t, r.log.Install(50, 1, position(50).ConfState))
		remove, err := r.dir.SwitchToStaged(50)
		require.NoError(t, err)
		require.NoError(t, r.eng.Close())
		require.NoError(t, remove())
		require.DirExists(t, r.dir.memberPath(engineDir), "a copy that has begun finds it")
		r.eng = side
		r.copied(walDir, formatFile, progressFile)
		before := image(t, r.inCopy(walDir))
		_, _, err = r.tryCopy()
		require.ErrorIs(t, err, errStagedIncomplete)
		require.ErrorContains(t, err, "copy it again")
		require.Equal(t, before, image(t, r.inCopy(walDir)))
		r.copied(stagedName(50))
		r.stop()
		applied, first, last := r.openCopy()
		require.Equal(t, []uint64{50, 50, 50}, []uint64{applied, first, last})
	})
}

// image returns what a directory without others below it holds.
func image(t *testing.T, dir string) map[string]string {
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	all := map[string]string{}
	for _, e := range entries {
		content, err := os.ReadFile(filepath.Join(dir, e.Name()))
		require.NoError(t, err)
		all[e.Name()] = string(content)
	}
	return all
}

// TestCopyWithoutBackup: the entries that wait for the backup can be newer than the raft log in a
// copy, and are not used.
func TestCopyWithoutBackup(t *testing.T) {
	for _, times := range []bool{false, true} {
		t.Run(fmt.Sprintf("times kept: %t", times), func(t *testing.T) {
			r := newRunning(t, config.EngineMemory)
			fill(t, r.eng, 5)
			r.write(10)
			require.NoError(t, os.Mkdir(r.dir.memberPath(backupDir), 0o700))
			require.NoError(t, os.WriteFile(filepath.Join(r.dir.memberPath(backupDir), "0000000000000001.log"),
				[]byte("entries"), 0o600))
			r.copied(engineDir, walDir, formatFile, progressFile, backupDir)
			r.stop()
			if times {
				r.keepTimes()
			}
			r.openCopy()
			require.Equal(t, times, files.Exists(files.OS(), r.inCopy(backupDir)))
		})
	}
}

// TestLogTime: the time is that of the last write to the log, if that can be.
func TestLogTime(t *testing.T) {
	r := newRunning(t, config.EngineMemory)
	r.write(50)
	r.stop()
	segments, err := wal.SegmentFiles(files.OS(), r.dir.logDir)
	require.NoError(t, err)
	now := time.Now()
	for _, c := range []struct{ written, want time.Time }{
		{now.Add(-time.Hour), now.Add(-time.Hour)}, {now.Add(time.Hour), now}, {time.Unix(0, 0), now},
	} {
		require.NoError(t, os.Chtimes(segments[len(segments)-1].Path, c.written, c.written))
		require.WithinDuration(t, c.want, ReadLogTime(files.OS(), r.dir.logDir, now), 2*time.Second)
	}
	require.Equal(t, now, ReadLogTime(files.OS(), t.TempDir(), now))
}

// TestCopyBesideItsLog puts a copy of the data directory beside the log that has gone on elsewhere.
// That log is no copy.
func TestCopyBesideItsLog(t *testing.T) {
	r := &running{t: t, copy: testOptions(t, config.EngineMemory)}
	o := testOptions(t, config.EngineMemory)
	o.WALDir = filepath.Join(t.TempDir(), "log")
	r.open(o)
	r.write(10)
	fill(t, r.eng, 5)
	r.copied(engineDir, formatFile, progressFile)
	r.write(30)
	r.copy.WALDir = o.WALDir
	require.Equal(t, Condition{Copied: true}, r.condition())
	require.NoError(t, r.log.Install(50, 1, position(50).ConfState))
	r.stop()
	before := image(t, o.WALDir)
	_, _, err := r.tryCopy()
	require.ErrorIs(t, err, wal.ErrNoCheckpoint)
	require.Equal(t, before, image(t, o.WALDir))
}

// syncedVolumes is a file system that takes note of the volumes that are synced before PROGRESS is
// written.
type syncedVolumes struct {
	files.System
	t      *testing.T
	synced []string
}

func (s *syncedVolumes) SyncVolume(dir string) error {
	require.False(s.t, hasContentTime(s, filepath.Join(filepath.Dir(dir), progressFile)))
	s.synced = append(s.synced, filepath.Base(dir))
	return s.System.SyncVolume(dir)
}

// TestCopyIsSynced: "cp" leaves the files in the memory of the machine.
func TestCopyIsSynced(t *testing.T) {
	r := newRunning(t, config.EngineMemory)
	r.write(10)
	r.copied(engineDir, walDir, formatFile, progressFile)
	r.stop()
	volumes := &syncedVolumes{System: files.OS(), t: t}
	r.copy.Files = volumes
	for range 2 {
		r.openCopy()
		require.Equal(t, []string{"member", walDir}, volumes.synced)
	}
}

// TestCopyOverTheOriginal: a copy that is put back over the files of its member is one too.
func TestCopyOverTheOriginal(t *testing.T) {
	r := newRunning(t, config.EngineMemory)
	r.write(10)
	r.copied(engineDir, walDir, formatFile, progressFile)
	r.openCopy()
	require.False(t, r.condition().Copied)
	content, err := os.ReadFile(r.dir.memberPath(progressFile))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(r.inCopy(progressFile), content, 0o600))
	require.True(t, r.condition().Copied)
	r.stop()
}

// TestContentTime: rsync leaves out files whose time and size have not changed, so another content
// has another time.
func TestContentTime(t *testing.T) {
	path := filepath.Join(t.TempDir(), "f")
	require.False(t, hasContentTime(files.OS(), path))
	times := map[time.Time]bool{}
	for _, content := range []string{"120", "121", "150"} {
		require.NoError(t, writeDated(files.OS(), path, []byte(content)))
		require.True(t, hasContentTime(files.OS(), path))
		info, err := os.Stat(path)
		require.NoError(t, err)
		times[info.ModTime()] = true
	}
	require.Len(t, times, 3)
	require.NoError(t, os.WriteFile(path, []byte("150"), 0o600)) // as cp writes it
	require.False(t, hasContentTime(files.OS(), path))
}

// timeless is a file system that keeps no times, and refuses to.
type timeless struct{ files.System }

type timelessFile struct{ files.File }

func (timelessFile) SetModTime(time.Time) error { return errors.New("not permitted") }

func (s timeless) OpenFile(name string, flag int, perm os.FileMode) (files.File, error) {
	f, err := s.System.OpenFile(name, flag, perm)
	return timelessFile{f}, err
}

// TestProgressWithoutTimes: where a file system keeps no times, no directory is taken for a copy,
// and PROGRESS is there at once.
func TestProgressWithoutTimes(t *testing.T) {
	path := filepath.Join(t.TempDir(), "PROGRESS")
	w := &progressWriter{
		fsys:      timeless{files.OS()},
		logger:    zap.NewNop(),
		path:      path,
		committed: func() uint64 { return 0 },
	}
	w.start(func() (bool, error) { return true, nil })
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	require.JSONEq(t, `{"running":false,"committed":0,"before":0}`, string(content))
	w.stop()
}

// refusing is a file system on which one file cannot be replaced.
type refusing struct {
	files.System
	name string
}

func (s *refusing) Rename(from, to string) error {
	if filepath.Base(to) == s.name {
		return errors.New("no space left on device")
	}
	return s.System.Rename(from, to)
}

// TestCopyAfterAFailedFirstWrite: a member that has started on a full disk marks its directory as
// soon as it can, so that later copies are recognized.
func TestCopyAfterAFailedFirstWrite(t *testing.T) {
	for _, name := range []string{progressFile, idFile} {
		t.Run(name, func(t *testing.T) {
			r := newRunning(t, config.EngineMemory)
			defer r.stop()
			r.dir.progress.stop()
			for _, path := range []string{progressFile, filepath.Join(walDir, idFile)} { // as after a move
				require.NoError(t, os.Chtimes(r.dir.memberPath(path), time.Now(), time.Now()))
			}

			disk := &refusing{files.OS(), name}
			r.dir.Files = disk
			require.NoError(t, r.dir.startProgress(r.log))
			r.dir.progress.cancel()
			r.dir.progress.loop.Wait()

			disk.name = ""
			r.dir.progress.writeCurrent()
			r.copied(walDir, formatFile, progressFile)
			require.Equal(t, Condition{Copied: true, LogCopied: true}, r.condition())
		})
	}
}
