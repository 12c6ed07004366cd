package audit

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// output is where the lines go: a stream or a rotatedFile. Only the log's goroutine uses it.
type output interface {
	// prepare makes the output ready for lines of this size. isEmpty says that they will be its
	// first.
	prepare(size int) (isEmpty bool, err error)
	// write writes the beginning of lines: at least one whole line, unless it fails.
	write(lines []byte) (int, error)
	sync() error
	// readLast returns the newest line of the hash chain that earlier runs have written, zero if it
	// finds none.
	readLast() Head
	close() error
}

// stream is an output that is neither rotated nor read back.
type stream struct {
	out     io.Writer
	written bool
}

func (s *stream) prepare(int) (bool, error) { return !s.written, nil }
func (s *stream) readLast() Head            { return Head{} }
func (s *stream) close() error              { return nil }

// atomicPipeWrite is the size up to which Linux does not mix a write to a pipe with other writes.
const atomicPipeWrite = 4096

func (s *stream) write(lines []byte) (int, error) {
	s.written = true
	return s.out.Write(lines[:wholeLinesSize(lines, atomicPipeWrite)])
}

func (s *stream) sync() error {
	if file, ok := s.out.(interface{ Sync() error }); ok {
		return ignoreUnsyncable(file.Sync())
	}
	return nil
}

// ignoreUnsyncable returns nil for the errors of a sync of a pipe, a socket or a terminal.
func ignoreUnsyncable(err error) error {
	for _, ignored := range []error{syscall.EINVAL, syscall.ENOTSUP, syscall.ENOTTY, syscall.EBADF} {
		if errors.Is(err, ignored) {
			return nil
		}
	}
	return err
}

// wholeLinesSize returns the size of as many whole lines as fit into limit, but at least of one.
func wholeLinesSize(lines []byte, limit int) int {
	if len(lines) <= limit {
		return len(lines)
	}
	if n := bytes.LastIndexByte(lines[:limit], '\n') + 1; n > 0 {
		return n
	}
	return bytes.IndexByte(lines, '\n') + 1
}

// File describes a log file that is rotated.
type File struct {
	Path string
	// MaxSize is in MB, MaxAge in days, and MaxBackups is the number of old files. If MaxAge and
	// MaxBackups are 0, all old files are kept.
	MaxSize, MaxAge, MaxBackups int
	// Keep is how long an old file stays in spite of these limits, or 0. See also quotaPeriod.
	Keep time.Duration

	// Until LongerUntil, the three limits of Longer count in place of those above.
	Longer      *File
	LongerUntil time.Time
}

// maxBytes returns the size of a full file.
func (f File) maxBytes() int64 {
	if f.MaxSize <= 0 {
		return 100 << 20
	}
	return int64(f.MaxSize) << 20
}

// open opens the file for appending. It creates the file and its directory if they are missing.
func (f File) open() (*os.File, error) {
	if err := os.MkdirAll(filepath.Dir(f.Path), 0o755); err != nil {
		return nil, err
	}
	return os.OpenFile(f.Path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, files.FileMode)
}

// backupTime is the format of the time in the name of an old file: audit-TIME.log for audit.log.
const backupTime = "2006-01-02T15-04-05.000"

// backup is an old file of the log.
type backup struct {
	path    string
	rotated time.Time
}

// backups returns the old files, the newest first. It includes those that were compressed by gzip.
func (f File) backups() (found []backup) {
	dir, ext := filepath.Dir(f.Path), filepath.Ext(f.Path)
	prefix := strings.TrimSuffix(filepath.Base(f.Path), ext) + "-"
	entries, _ := os.ReadDir(dir) // files that cannot be listed are kept
	for _, e := range slices.Backward(entries) {
		rest, hasPrefix := strings.CutPrefix(e.Name(), prefix)
		rest, hasSuffix := strings.CutSuffix(strings.TrimSuffix(rest, ".gz"), ext)
		if rotated, err := time.Parse(backupTime, rest); hasPrefix && hasSuffix && err == nil && !e.IsDir() {
			found = append(found, backup{filepath.Join(dir, e.Name()), rotated})
		}
	}
	return found
}

// rotatedFile is the output of a File. It follows the path: if another program removes, renames or
// empties the file, the next lines begin a new one.
type rotatedFile struct {
	File
	lg *zap.Logger

	file *os.File    // nil while no file is open
	info fs.FileInfo // of file, when it was opened
	// rotated describes the file that was rotated last, until the next one has got its mode and
	// owner.
	rotated fs.FileInfo
	// unterminated says that the file ends with a part of a line from an earlier run.
	unterminated bool
	// nameSynced says that the file's name is durable.
	nameSynced bool
}

// prepare implements output. It makes sure that the file at the path is open for a write of size
// bytes. It first rotates the file if the write would exceed the size limit. If another program has
// removed or renamed the file, it opens a new one.
//
// isEmpty says that the write will be the first in the file. A pipe or a device always has the size
// 0, so it counts as empty only in the call that opens it.
func (f *rotatedFile) prepare(size int) (isEmpty bool, err error) {
	info, statErr := os.Stat(f.Path)
	exists := statErr == nil
	isOpenFileGone := f.file != nil && (!exists || !os.SameFile(info, f.info))
	if isOpenFileGone {
		f.lg.Warn("the file of the audit log was removed or renamed; opening a new one", zap.String("path", f.Path))
		_ = f.close() // its lines are out of reach anyway
	}

	// An empty file is never rotated, nor is a pipe or a device. A call for a write of 0 bytes does
	// not rotate either: it only makes sure that the file is open.
	canRotate := exists && info.Mode().IsRegular() && info.Size() > 0
	if canRotate && size > 0 && info.Size()+int64(size) > f.maxBytes() {
		if err := f.rotate(info); err != nil {
			return false, err
		}
	}

	if f.file == nil { // the file was not open yet, or was closed above
		if err := f.reopen(); err != nil {
			return false, err
		}
		return f.info.Size() == 0, nil
	}

	// The file stays open. If it is a regular file, another program may have emptied it.
	return info.Size() == 0 && info.Mode().IsRegular(), nil
}

// rotate closes the file and renames it by adding the time of the rotation to its name. info
// describes the file. It is kept so that reopen can give the next file the same mode and owner.
func (f *rotatedFile) rotate(info fs.FileInfo) error {
	if err := f.close(); err != nil {
		return err
	}

	// The new name must have the latest time even if the clock was set back, because removeOld
	// removes the files with the earliest times. old[0] is the file that was rotated last.
	rotatedAt := time.Now().UTC().Truncate(time.Millisecond)
	if old := f.backups(); len(old) > 0 && !rotatedAt.After(old[0].rotated) {
		rotatedAt = old[0].rotated.Add(time.Millisecond)
	}
	ext := filepath.Ext(f.Path)
	if err := os.Rename(f.Path, strings.TrimSuffix(f.Path, ext)+"-"+rotatedAt.Format(backupTime)+ext); err != nil {
		return err
	}
	f.rotated = info
	return nil
}

// reopen opens the file at the path. It first removes old files, which may make room.
func (f *rotatedFile) reopen() error {
	f.removeOld(time.Now())

	file, err := f.open()
	if err != nil {
		return err
	}
	info, err := file.Stat()
	if err != nil {
		return errors.Join(err, file.Close())
	}

	// After a rotation, the new file gets the mode and the owner of the old one, because a log
	// collector may read the files through their group. Errors are ignored, because the process may
	// lack the permission for this.
	if f.rotated != nil {
		_ = file.Chmod(f.rotated.Mode())
		if owner, ok := f.rotated.Sys().(*syscall.Stat_t); ok {
			_ = file.Chown(int(owner.Uid), int(owner.Gid))
		}
	}

	// A crash may have cut off the last line. The next write then begins with a line break.
	lastByte := readEnd(f.Path, 1)
	f.unterminated = len(lastByte) > 0 && lastByte[0] != '\n'

	f.file, f.info = file, info
	f.rotated, f.nameSynced = nil, false
	return nil
}

// ListOld returns the paths of the old files that are too many or too old, unless f.Keep protects
// them.
func (f File) ListOld(now time.Time) (paths []string) {
	limits := &f
	if now.Before(f.LongerUntil) {
		limits = f.Longer
	}

	for i, old := range f.backups() {
		isSurplus := limits.MaxBackups > 0 && i >= limits.MaxBackups
		isExpired := limits.MaxAge > 0 && old.rotated.Before(now.AddDate(0, 0, -limits.MaxAge))
		isKept := limits.Keep > 0 && now.Sub(old.rotated) < limits.Keep
		if !isKept && (isSurplus || isExpired) {
			paths = append(paths, old.path)
		}
	}
	return paths
}

// removeOld removes the files of ListOld.
func (f *rotatedFile) removeOld(now time.Time) {
	for _, path := range f.ListOld(now) {
		if err := os.Remove(path); err != nil {
			f.lg.Warn("could not remove an old file of the audit log", zap.Error(err))
		}
	}
}

func (f *rotatedFile) write(lines []byte) (int, error) {
	if f.unterminated {
		if _, err := f.file.WriteString("\n"); err != nil {
			return 0, err
		}
		f.unterminated = false
	}
	return f.file.Write(lines)
}

func (f *rotatedFile) sync() error {
	if f.file == nil || !f.info.Mode().IsRegular() {
		return nil
	}
	if err := f.file.Sync(); err != nil || f.nameSynced {
		return err
	}

	// The directory may be new as well.
	err := errors.Join(files.SyncParent(files.OS(), f.Path), files.SyncParent(files.OS(), filepath.Dir(f.Path)))
	f.nameSynced = err == nil
	return err
}

// readLast implements output. It returns the newest line of the hash chain that earlier runs have
// written, or zero if it finds none. If the file has no such line, readLast tries the newest
// rotated file, because a run may have ended just after a rotation.
func (f *rotatedFile) readLast() (last Head) {
	paths := []string{f.Path}
	if old := f.backups(); len(old) > 0 {
		paths = append(paths, old[0].path)
	}

	for _, path := range paths {
		// The last line may not be the newest. After a failed sync, the writer repeats the whole
		// write, and may stop halfway: the file then ends with lines such as 7, 8, 9, 7. So search
		// as many bytes as a write can have. That is maxChunk plus the fields that the hash chain
		// adds to each line, for which the factor 4 leaves room.
		for text := range bytes.Lines(readEnd(path, 4*maxChunk)) {
			for line := range parseText(text) {
				// Sequence numbers count within one chain. A chain later in the file is newer.
				isNewer := line.Chain != last.Chain || line.Sequence > last.Sequence
				if line.kind == chained && isNewer {
					last = line.Head
				}
			}
		}
		if last.Sequence > 0 {
			break // this file has a line of a chain
		}
	}
	return last
}

func (f *rotatedFile) close() error {
	file := f.file
	if f.file = nil; file == nil {
		return nil
	}
	if err := file.Close(); err != nil {
		return fmt.Errorf("close the audit log: %w", err)
	}
	return nil
}

// readEnd returns the last n bytes of a regular file, or all of a shorter one. It reports no
// errors: it returns nil if the file is not regular or cannot be opened, and the bytes read so far
// if the read fails.
func readEnd(path string, n int64) []byte {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return nil
	}
	file, err := os.Open(path)
	if err != nil {
		return nil
	}
	defer func() { _ = file.Close() }()

	end := make([]byte, min(n, info.Size()))
	read, _ := file.ReadAt(end, info.Size()-int64(len(end)))
	return end[:read]
}
