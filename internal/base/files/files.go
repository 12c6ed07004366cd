// Package files is the file system on which a member stores its data. Code that must survive a
// crash takes a System as an argument, so that tests and simulations can run it on a file system
// that loses unsynced data.
//
// Calls behave like those of package os, and return the same errors. A file's content survives a
// crash only after Sync or SyncData of the file. The creation, renaming or removal of a file
// survives only after SyncDir of its directory.
package files

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"
)

// ErrLocked says that another process, or another open file of this one, holds the lock of a file.
var ErrLocked = errors.New("the file is locked by another process")

// ErrDamaged says that a small file does not have the content that was written to it.
var ErrDamaged = errors.New("the file is damaged")

// FileMode and DirMode are the permissions of the files and directories that a member creates.
// Other users cannot read them.
const (
	FileMode fs.FileMode = 0o600
	DirMode  fs.FileMode = 0o700
)

// System is a file system.
type System interface {
	// OpenFile opens a file with the flags of package os.
	OpenFile(name string, flag int, perm fs.FileMode) (File, error)
	// Lock opens a file like OpenFile and locks it until it is closed. flag must open the file for
	// writing. Lock does not wait for a lock that another process holds, but fails with ErrLocked.
	Lock(name string, flag int, perm fs.FileMode) (File, error)
	// Mkdir makes a directory whose parent exists.
	Mkdir(name string, perm fs.FileMode) error
	// MkdirAll makes a directory and its parents.
	MkdirAll(name string, perm fs.FileMode) error
	// ReadDir returns the entries of a directory in the order of their names.
	ReadDir(name string) ([]fs.DirEntry, error)
	Stat(name string) (fs.FileInfo, error)
	Rename(from, to string) error
	Remove(name string) error
	RemoveAll(name string) error
	// SyncDir makes the names of the files in a directory durable.
	SyncDir(name string) error
	// Space returns the size of the volume that holds the file, and how much can still be written
	// to it, in bytes. The error is errors.ErrUnsupported where that is not known.
	Space(name string) (size, free int64, err error)
	// SyncVolume makes everything durable that was written to the volume of a directory, by any
	// process.
	SyncVolume(dir string) error
}

// File is an open file.
type File interface {
	io.Reader
	io.ReaderAt
	io.Writer
	io.WriterAt
	io.Closer
	// Name returns the name that the file was opened with.
	Name() string
	Stat() (fs.FileInfo, error)
	Truncate(size int64) error
	// Preallocate allocates disk space for the first size bytes of the file. If the file is
	// shorter, Preallocate extends it with zeros.
	Preallocate(size int64) error
	// SetModTime sets the modification time of the file. The next write changes it again.
	SetModTime(t time.Time) error
	// Sync makes the bytes and the attributes of the file durable.
	Sync() error
	// SyncData makes the bytes and the size of the file durable.
	SyncData() error
}

// ToEnd is the size that makes DropCache evict up to the end of a file.
const ToEnd = 0

// Exists reports whether a file exists. It also returns true if that cannot be determined.
func Exists(fsys System, name string) bool {
	_, err := fsys.Stat(name)
	return !isAbsent(err)
}

// Open opens a file for reading.
func Open(fsys System, name string) (File, error) { return fsys.OpenFile(name, os.O_RDONLY, 0) }

// ReadFile returns the content of a file.
func ReadFile(fsys System, name string) ([]byte, error) {
	f, err := Open(fsys, name)
	if err != nil {
		return nil, err
	}
	b, err := io.ReadAll(f)
	if err = errors.Join(err, f.Close()); err != nil {
		return nil, err
	}
	return b, nil
}

// WriteAtomic atomically and durably replaces a file by the output of write. It calls ready, which
// may be nil, when the new content is durable but the old file still exists. If ready returns an
// error, the old file remains.
func WriteAtomic(fsys System, path string, write func(io.Writer) error, ready func() error) error {
	// Prefer a file without a name, which a program that copies the directory does not see. Such a
	// file has the name tmp only for a moment, in Replace.
	tmp := path + ".tmp"
	f, err := newUnnamed(fsys, tmp)
	if errors.Is(err, errors.ErrUnsupported) {
		return writeNamed(fsys, tmp, path, write, ready)
	}
	if err != nil {
		return err
	}

	// The content must be durable before it replaces the old file. Sync also runs after a failed
	// write, which is harmless: after any error, Close discards a file that still has no name.
	err = errors.Join(write(f), f.Sync())
	if err == nil && ready != nil {
		err = ready()
	}
	if err == nil {
		err = f.Replace(path)
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}

	// The new name is durable only after the directory is synced.
	return fsys.SyncDir(parentDir(path))
}

// WriteFrom is WriteAtomic for the content of a reader.
func WriteFrom(fsys System, path string, content io.Reader) error {
	return WriteAtomic(fsys, path, func(w io.Writer) error {
		_, err := io.Copy(w, content)
		return err
	}, nil)
}

// WriteWithModTime is WriteAtomic for a short content. It also sets the modification time of the
// file, if the file system supports that.
func WriteWithModTime(fsys System, path string, content []byte, modified time.Time) error {
	return WriteAtomic(fsys, path, func(w io.Writer) error {
		if _, err := w.Write(content); err != nil {
			return err
		}
		_ = w.(File).SetModTime(modified) // WriteAtomic passes a File; a caller that relies on the time has to check it
		return nil
	}, nil)
}

// createTemporary has the flags that create a file with a temporary name. They refuse a symbolic
// link, by which the owner of the directory could make a command of root overwrite any file.
const createTemporary = os.O_CREATE | os.O_TRUNC | syscall.O_NOFOLLOW

// writeNamed is WriteAtomic for file systems without unnamed files. It writes the content to the
// file tmp, and then renames this file to path. ready is called just before the rename, and may be
// nil. If ready returns an error, the old file at path remains.
func writeNamed(fsys System, tmp, path string, write func(io.Writer) error, ready func() error) (err error) {
	f, err := fsys.OpenFile(tmp, os.O_WRONLY|createTemporary, FileMode)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			_ = fsys.Remove(tmp) // if this fails, the next call replaces the file
		}
	}()

	// The content must be durable before the rename replaces the old file. After a failed write,
	// the file must still be closed, and the needless Sync does no harm.
	err = write(f)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if ready != nil {
		if err := ready(); err != nil {
			return err
		}
	}
	return RenameDurably(fsys, tmp, path)
}

// RenameDurably renames a file or directory within its directory, and returns when the new name
// survives a crash.
func RenameDurably(fsys System, from, to string) error {
	if err := fsys.Rename(from, to); err != nil {
		return err
	}
	return fsys.SyncDir(parentDir(to))
}

// MkdirAllDurably makes a directory and its missing parents, and makes their names durable. It
// syncs the name of an existing directory too, because the process that created it may have ended
// before the sync.
func MkdirAllDurably(fsys System, path string) error {
	above := parentDir(path)
	info, err := fsys.Stat(path)
	switch {
	case err == nil && !info.IsDir():
		return &fs.PathError{Op: "mkdir", Path: path, Err: syscall.ENOTDIR}
	case errors.Is(err, fs.ErrNotExist):
		if err := MkdirAllDurably(fsys, above); err != nil {
			return err
		}
		// It is no error if the directory was created since the call of Stat.
		if err := fsys.Mkdir(path, DirMode); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	case err != nil:
		return err
	}

	return SyncParent(fsys, path)
}

// SyncParent makes the name of a directory durable. It ignores the error if this process may not
// read the parent directory, or if the file system of the parent cannot sync directories. In both
// cases the directory is the root of a volume, and existed before. Linux returns EINVAL for file
// systems such as squashfs (fs/sync.c: vfs_fsync_range of v6.1).
func SyncParent(fsys System, dir string) error {
	err := fsys.SyncDir(parentDir(dir))
	for _, ignored := range []error{fs.ErrPermission, syscall.EINVAL, syscall.ENOTSUP, syscall.EROFS} {
		if errors.Is(err, ignored) {
			return nil
		}
	}
	return err
}

// ReplaceAdvice is the advice at the end of errors that say that the data of a member is damaged or
// incomplete. Only a member without others may be restored from a backup. Otherwise it would become
// a second cluster beside the other members.
const ReplaceAdvice = "if the cluster has other members, move this directory away and run `dolmen cluster replace` on another machine; otherwise " +
	"restore it from a backup"

// LogAdvice is ReplaceAdvice for a damaged raft log. It adds the last resort, which loses writes.
const LogAdvice = ReplaceAdvice + "; without a backup, `dolmen snapshot restore DATA-DIR --skip-hash-check " +
	"--data-dir NEW-DIR` rescues the data up to the damage"

// unnamer is implemented by a System that can make files without a name. A program that copies the
// directory does not see such a file, and the file vanishes in a crash.
type unnamer interface {
	// CreateUnnamed makes an empty, locked file on the volume of the name temporary, which it may
	// use for a moment. The error is errors.ErrUnsupported if the file system cannot make files
	// without a name, or cannot name them later.
	CreateUnnamed(temporary string) (File, error)
	// Link gives an unnamed file a name, which no other file may have.
	Link(f File, name string) error
}

// PendingFile is a new file that gets its final name only after its content is complete. Before
// that, it has no name if the file system supports unnamed files, and a temporary name otherwise. A
// temporary name can disturb a program that copies the directory of a running member: the program
// lists the name, and then does not find the file.
type PendingFile struct {
	File
	fsys System

	// temporary is the temporary name. An unnamed file gets it only for a moment, see Replace.
	temporary string
	unnamed   unnamer // nil if the file has its temporary name
}

// NewPendingFile makes an empty, locked file. temporary is its temporary name, in the directory of
// the final name. If the file system needs this name, NewPendingFile replaces an older file with
// the same name.
func NewPendingFile(fsys System, temporary string) (*PendingFile, error) {
	if d, err := newUnnamed(fsys, temporary); !errors.Is(err, errors.ErrUnsupported) {
		return d, err
	}
	f, err := fsys.Lock(temporary, os.O_RDWR|createTemporary, FileMode)
	if err != nil {
		return nil, err
	}
	return &PendingFile{File: f, fsys: fsys, temporary: temporary}, nil
}

// newUnnamed makes a PendingFile without a name. The error is errors.ErrUnsupported if the file
// system cannot do that.
func newUnnamed(fsys System, temporary string) (*PendingFile, error) {
	u, able := fsys.(unnamer)
	if !able {
		return nil, errors.ErrUnsupported
	}
	f, err := u.CreateUnnamed(temporary)
	if err != nil {
		return nil, err
	}
	return &PendingFile{File: f, fsys: fsys, temporary: temporary, unnamed: u}, nil
}

// Publish gives the file its final name, which no other file may have. The name is durable after
// SyncDir.
func (f *PendingFile) Publish(name string) error {
	if f.unnamed == nil {
		return f.fsys.Rename(f.temporary, name)
	}
	if err := f.unnamed.Link(f.File, name); err != nil {
		return err
	}
	return f.syncNamed()
}

// Replace gives the file its final name, and replaces any other file with this name. The name is
// durable after SyncDir.
func (f *PendingFile) Replace(name string) error {
	if f.unnamed == nil { // the file already has its temporary name
		return f.fsys.Rename(f.temporary, name)
	}

	// An unnamed file can get a name only by a link, and a link cannot replace another file. So the
	// file is linked under its temporary name, which must be free, and is then renamed.
	if err := removeIfExists(f.fsys, f.temporary); err != nil {
		return err
	}
	if err := f.unnamed.Link(f.File, f.temporary); err != nil {
		return err
	}
	if err := f.fsys.Rename(f.temporary, name); err != nil {
		return err
	}

	// On Btrfs, a sync from before the file had a name does not make its content durable.
	return f.syncNamed()
}

// syncNamed syncs a file again after it got its name. Btrfs needs this: if the file was synced only
// before it had a name, it is empty after SyncDir and a power cut. On other file systems the
// additional sync makes the following SyncDir faster.
func (f *PendingFile) syncNamed() error { return f.Sync() }

// Discard closes and removes a file that has no final name yet.
func (f *PendingFile) Discard() error {
	if f.unnamed != nil {
		return f.Close()
	}
	return errors.Join(f.fsys.Remove(f.temporary), f.Close())
}

func removeIfExists(fsys System, name string) error {
	if err := fsys.Remove(name); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// ReadJSON returns the value in a file that WriteJSON has written, and the zero value if there is
// no file. The error is ErrDamaged if the file has no such value.
func ReadJSON[T any](fsys System, path string) (T, error) {
	var value, none T
	content, err := ReadFile(fsys, path)
	if isAbsent(err) {
		return none, nil
	}
	if err != nil {
		return none, err
	}
	if err := json.Unmarshal(content, &value); err != nil {
		return none, fmt.Errorf("%s: %w: %w", filepath.Base(path), ErrDamaged, err)
	}
	return value, nil
}

// WriteJSON replaces a file by one with the value. A crash leaves the old file or the new one.
func WriteJSON(fsys System, path string, value any) error {
	content, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return WriteFrom(fsys, path, bytes.NewReader(append(content, '\n')))
}
