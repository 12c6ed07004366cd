package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// SnapshotSuffix follows [RestoreScratchPath] in the name of the prepared snapshot.
const SnapshotSuffix = ".db"

// RestoreScratchPath returns a path at which a caller of Restore can prepare the snapshot. It is in
// the data directory, so the snapshot is on the volume of the member. Restore ignores files whose
// names begin with this path. No member starts on the directory while a file exists at the path, or
// at the path with SnapshotSuffix.
func RestoreScratchPath(dataDir string) string { return filepath.Join(dataDir, buildPrefix+"snapshot") }

// CheckRestoreTarget returns the error that Restore returns for a directory that is not empty. With
// it a command can fail before it reads a backup archive for a long time.
func CheckRestoreTarget(o Options) error {
	r, err := newRestore(o, RestoreOptions{})
	if err != nil {
		return err
	}
	if err := r.checkEmpty("data-dir", r.DataDir); err != nil || r.note.WAL == "" {
		return err
	}
	if files.Exists(r.Files, r.buildDir()) {
		return nil // the directory of the log may have files of an interrupted restore, which the next one removes
	}
	return r.checkEmpty("wal-dir", r.note.WAL)
}

func (r *restore) buildDir() string { return filepath.Join(r.DataDir, restoringDir) }

// buildLogDir returns the directory in which the log is built.
func (r *restore) buildLogDir() string {
	if r.note.WAL == "" {
		return filepath.Join(r.buildDir(), r.relativeLogDir)
	}
	return filepath.Join(r.note.WAL, buildPrefix+r.note.ID)
}

// prepareTarget gives this restore an empty, locked directory in which to build the member. It
// removes the files of an interrupted restore, and fails if the data directory or the directory of
// the log has other content. It also writes the file RESTORE, from which a later restore learns
// where this one puts its log. After a success, the caller must call finish.
func (r *restore) prepareTarget() (err error) {
	// Refuse a data directory with other content before creating anything in it. If the build
	// directory exists, another restore runs or was interrupted. Then check only under the lock.
	if !files.Exists(r.Files, r.buildDir()) {
		if err := r.checkEmpty("data-dir", r.DataDir); err != nil {
			return err
		}
	}

	for _, dir := range []string{r.DataDir, r.buildDir()} {
		if err := r.makeDir(dir); err != nil {
			return fmt.Errorf("create the data directory: %w", err)
		}
	}

	if err := r.lockBuildDir(); err != nil {
		return err
	}

	// The caller does not call finish after an error. So if a step below fails, remove the build
	// directory and release the lock here.
	defer func() {
		if err != nil {
			const failed = true
			err = errors.Join(err, r.finish(failed))
		}
	}()

	if err := r.removeInterrupted(); err != nil {
		return fmt.Errorf("remove the files of an interrupted restore: %w", err)
	}
	if err := r.checkEmpty("data-dir", r.DataDir); err != nil {
		return err
	}
	if r.note.WAL != "" {
		if err := r.checkEmpty("wal-dir", r.note.WAL); err != nil {
			return err
		}
	}

	return files.WriteJSON(r.Files, filepath.Join(r.buildDir(), restoreFile), r.note)
}

// lockBuildDir keeps other restores out of the build directory.
func (r *restore) lockBuildDir() error {
	lock, err := r.Files.Lock(filepath.Join(r.buildDir(), lockFile), os.O_WRONLY|os.O_CREATE, files.FileMode)
	if errors.Is(err, files.ErrLocked) {
		return fmt.Errorf("another restore into %s is running; wait for it or stop it", r.DataDir)
	}
	if err != nil {
		return fmt.Errorf("lock %s: %w", r.buildDir(), err)
	}
	r.lock = lock
	return nil
}

// unlockBuildDir releases the lock, if this restore holds it.
func (r *restore) unlockBuildDir() error {
	lock := r.lock
	if lock == nil {
		return nil
	}
	r.lock = nil
	return lock.Close()
}

// makeDir makes a directory and its missing parents. It records them in createdDirs, so that finish
// can remove them after a failure.
func (r *restore) makeDir(path string) error {
	var missing []string
	for dir := filepath.Clean(path); !files.Exists(r.Files, dir); dir = filepath.Dir(dir) {
		missing = append(missing, dir)
	}
	r.createdDirs = append(missing, r.createdDirs...)
	return files.MkdirAllDurably(r.Files, path)
}

// checkEmpty returns an error if dir exists and is not empty. flag is the name of the command's
// flag for dir. These entries do not count:
//
//   - lost+found
//   - the temporary entries of any restore, which are named restoringDir or begin with buildPrefix
//   - a subdirectory that is or contains the directory of the log (r.note.WAL)
func (r *restore) checkEmpty(flag, dir string) error {
	entries, err := r.Files.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s %q not empty or could not be read: %w", flag, dir, err)
	}

	absolute, err := filepath.Abs(dir)
	if err != nil {
		return err
	}

	for _, e := range entries {
		holdsLog := isSameOrBelow(r.note.WAL, filepath.Join(absolute, e.Name()))
		isOfRestore := e.Name() == restoringDir || strings.HasPrefix(e.Name(), buildPrefix)
		ignored := holdsLog || isOfRestore || e.Name() == lostAndFound
		if !ignored {
			return fmt.Errorf(
				"%s %q not empty or could not be read: it holds %s; give a directory that is empty or does not exist",
				flag, dir, e.Name())
		}
	}
	return nil
}

// isSameOrBelow reports whether path is the directory dir or lies below it. dir is absolute and
// clean, and so is path unless it is empty.
func isSameOrBelow(path, dir string) bool {
	return path == dir || strings.HasPrefix(path, dir+string(filepath.Separator))
}

// removeInterrupted removes the files of an interrupted restore: its log, and everything in the
// build directory except the lock.
func (r *restore) removeInterrupted() error {
	// The note of the interrupted restore, its file RESTORE, says where its log is. If the note is
	// missing or incomplete, that restore has not created a log yet. interrupted then stays empty,
	// and removeLog does nothing.
	var interrupted restoreNote
	b, err := files.ReadFile(r.Files, filepath.Join(r.buildDir(), restoreFile))
	if err == nil {
		_ = json.Unmarshal(b, &interrupted)
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	if err := r.removeLog(interrupted); err != nil {
		return err
	}

	entries, err := r.Files.ReadDir(r.buildDir())
	if err != nil {
		return err
	}

	// The note is removed last, because it says where the log is. If the removal is interrupted
	// too, the next restore needs it.
	for _, e := range entries {
		if e.Name() != lockFile && e.Name() != restoreFile {
			if err := r.Files.RemoveAll(filepath.Join(r.buildDir(), e.Name())); err != nil {
				return err
			}
		}
	}
	return r.Files.RemoveAll(filepath.Join(r.buildDir(), restoreFile))
}

// removeLog removes the raft log that an incomplete restore has written outside the member's
// directory. note is the content of that restore's RESTORE file, which has the path and the random
// ID of its log. A log with another ID is left alone, because it may belong to a member.
func (r *restore) removeLog(note restoreNote) error {
	// If the note has no path, the log is within the build directory, which the caller clears. If
	// it has no ID, an older version wrote it, and the log cannot be told from that of a member.
	if note.WAL == "" || note.ID == "" {
		return nil
	}

	// A read-only file system refuses even the removal of a directory that was never made.
	if dir := filepath.Join(note.WAL, buildPrefix+note.ID); files.Exists(r.Files, dir) {
		if err := r.Files.RemoveAll(dir); err != nil {
			return err
		}
	}

	// placeLog may already have moved files of the log to their final directory.
	id, err := readLogID(r.Files, note.WAL)
	if err != nil {
		return err
	}
	if id != note.ID {
		return nil // no file was moved yet, or the log there is not that of this restore
	}

	segments, err := wal.SegmentFiles(r.Files, note.WAL)
	if err != nil {
		return err
	}
	for _, s := range segments {
		if err := r.Files.Remove(s.Path); err != nil {
			return err
		}
	}

	// The file named ID shows that the segments belong to this restore. So this file is removed
	// only after the removal of the segments is durable.
	if err := r.Files.SyncDir(note.WAL); err != nil {
		return err
	}
	return r.Files.Remove(filepath.Join(note.WAL, idFile))
}

// commit moves the log and then the directory of the member to their final places. From then on a
// member can start.
func (r *restore) commit() error {
	if r.note.WAL != "" {
		if err := r.placeLog(); err != nil {
			return fmt.Errorf("move the raft log into place: %w", err)
		}
	}

	if err := r.placeMember(); err != nil {
		return fmt.Errorf("move the member's data into place: %w", err)
	}
	return r.Files.Remove(filepath.Join(MemberDir(r.DataDir), restoreFile))
}

// placeMember gives the build directory its final name.
func (r *restore) placeMember() error {
	rename := func() error {
		err := files.RenameDurably(r.Files, r.buildDir(), MemberDir(r.DataDir))
		r.committed = files.Exists(r.Files, MemberDir(r.DataDir)) // also if only the sync has failed
		return err
	}
	err := rename()
	if r.committed || !errors.Is(err, fs.ErrPermission) && !errors.Is(err, syscall.EBUSY) {
		return err
	}

	// SMB renames no directory with an open file in it, so the lock must go first. That is safe on
	// such a file system: if another restore takes the lock meanwhile, the rename fails again.
	if err := r.unlockBuildDir(); err != nil {
		return err
	}
	if err = rename(); err != nil && !r.committed {
		err = errors.Join(err, r.lockBuildDir()) // finish cleans up only under the lock
	}
	return err
}

// placeLog moves the files of the log from buildLogDir to their final directory, which is outside
// the member's directory. It moves idFile, which has the log's ID, before the segments. If a crash
// interrupts placeLog, the next restore finds the same ID in idFile and in the RESTORE file, and so
// knows that it may remove the moved segments.
func (r *restore) placeLog() error {
	// A restore into another data directory may have put its log into the same directory since
	// prepareTarget checked it.
	if err := r.checkEmpty("wal-dir", r.note.WAL); err != nil {
		return err
	}

	from := r.buildLogDir()
	segments, err := wal.SegmentFiles(r.Files, from)
	if err != nil {
		return err
	}
	paths := append([]string{filepath.Join(from, idFile)}, segmentPaths(segments)...)
	for _, path := range paths {
		if err := files.RenameDurably(r.Files, path, filepath.Join(r.note.WAL, filepath.Base(path))); err != nil {
			return err
		}
	}
	return r.Files.RemoveAll(from)
}

func segmentPaths(segments []wal.SegmentFile) (all []string) {
	for _, s := range segments {
		all = append(all, s.Path)
	}
	return all
}

// finish unlocks the build directory. After a failed restore it also removes the files, unless the
// member is already complete or another restore has taken the lock.
func (r *restore) finish(failed bool) error {
	var errs []error
	if failed && !r.committed && r.lock != nil {
		// The note in the build directory may still be that of an earlier restore. It must outlast
		// its log, or later restores would take that log for a member's.
		if err := r.removeInterrupted(); err != nil {
			errs = append(errs, fmt.Errorf("clean up (the next restore tries again): %w", err))
		} else {
			// Network file systems remove no directory with an open file in it. Remove spares the
			// files of another restore that begins once the lock is gone.
			errs = append(errs, r.Files.RemoveAll(filepath.Join(r.buildDir(), lockFile)), r.unlockBuildDir(),
				r.Files.Remove(r.buildDir()))
		}
		for _, dir := range r.createdDirs {
			_ = r.Files.Remove(dir) // fails if another program has put files there
		}
	}
	return errors.Join(append(errs, r.unlockBuildDir())...)
}
