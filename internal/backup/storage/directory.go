package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
)

// directory is a target in a file system.
type directory struct {
	fsys files.System
	root string // absolute

	// machine is the root directory of this machine, with its lists of mounts. If it is nil, mounts
	// are not checked.
	machine fs.FS
}

// openDirectory returns the target at an absolute path. It does not access the path.
func openDirectory(root string) *directory {
	return &directory{fsys: files.OS(), root: root, machine: os.DirFS("/")}
}

// makeRoot creates the root, unless that would be in the mount point of a missing share.
func (d *directory) makeRoot() error {
	_, statErr := d.fsys.Stat(d.root)
	if statErr != nil {
		if err := d.checkMounted(); err != nil {
			return err
		}
	}

	switch err := d.fsys.Mkdir(d.root, files.DirMode); {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("create the directory for backups: %w; mount its disk, or create its parent directory", err)
	case err != nil && !errors.Is(err, fs.ErrExist) && statErr != nil:
		return fmt.Errorf("create the directory for backups: %w", err)
	}
	return files.SyncParent(d.fsys, d.root)
}

// String implements archive.Target.
func (d *directory) String() string { return (&url.URL{Scheme: "file", Path: d.root}).String() }

// temporaryEnd is the end of the name of a file that is being written, if the file system supports
// no files without a name.
const temporaryEnd = ".tmp"

// path returns the path of the file for an object, or an error if the name is invalid.
func (d *directory) path(name string) (string, error) {
	if !fs.ValidPath(name) || name == "." || strings.HasSuffix(name, temporaryEnd) {
		return "", fmt.Errorf("%q cannot be the name of an object", name)
	}
	return filepath.Join(d.root, filepath.FromSlash(name)), nil
}

// Create implements archive.Target. The file has its name only when its content is durable.
func (d *directory) Create(ctx context.Context, name string, r io.Reader) error {
	path, err := d.path(name)
	if err != nil {
		return err
	}

	// Check the root first, because MkdirAllDurably would create it on a share that is not mounted.
	if err := d.checkRoot(); err != nil {
		return err
	}
	if err := files.MkdirAllDurably(d.fsys, filepath.Dir(path)); err != nil {
		return d.explain("write", name, err)
	}

	checkFree := func() error {
		switch _, err := d.fsys.Stat(path); {
		case err == nil:
			return fmt.Errorf("%s: %w", path, archive.ErrExists)
		case !errors.Is(err, fs.ErrNotExist): // callers take ErrExists for an object that is stored
			return err
		}
		return nil
	}

	// Another member may write the same object meanwhile. So WriteAtomic checks again before it
	// gives the file its name.
	source := &archive.SourceReader{Context: ctx, Reader: r}
	if err = checkFree(); err == nil {
		err = files.WriteAtomic(d.fsys, path, func(w io.Writer) error { _, err := io.Copy(w, source); return err },
			checkFree)
	}
	if source.Err != nil {
		return source.Err // reading r has failed, which is no fault of the target
	}
	if errors.Is(err, archive.ErrExists) {
		return err
	}
	return d.explain("write", name, err)
}

// Open implements archive.Target.
func (d *directory) Open(_ context.Context, name string) (io.ReadCloser, error) {
	path, err := d.path(name)
	if err != nil {
		return nil, err
	}
	f, err := files.Open(d.fsys, path)
	if err != nil {
		return nil, d.explain("read", name, err)
	}
	return f, nil
}

// Remove implements archive.Target. It also removes directories that become empty.
func (d *directory) Remove(_ context.Context, name string) error {
	path, err := d.path(name)
	if err != nil {
		return err
	}
	if err := d.fsys.Remove(path); err != nil {
		return d.explain("remove", name, err)
	}

	// Remove the parent directories until a removal fails, as it does for one that is not empty. A
	// parent may be a symbolic link, which must stay. The trailing separator makes the removal of a
	// link fail too.
	for dir := filepath.Dir(path); dir != d.root; dir = filepath.Dir(dir) {
		if d.fsys.Remove(dir+string(filepath.Separator)) != nil {
			break
		}
	}
	return nil
}

// List implements archive.Target. It reads only the directories that may contain objects with the
// prefix.
func (d *directory) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	if err := d.checkRoot(); err != nil {
		return err
	}
	dir := prefix[:strings.LastIndexByte(prefix, '/')+1]
	if dir != "" && !fs.ValidPath(strings.TrimSuffix(dir, "/")) {
		return fmt.Errorf("%q cannot begin the names of objects", prefix)
	}

	isEmpty := true
	err := d.list(ctx, dir, prefix, after, func(o archive.Object) error {
		isEmpty = false
		return fn(o)
	})

	// An archive has one directory at its top. Callers take an empty listing of it for a new
	// target.
	isWholeArchive := after == "" && prefix == dir && strings.Count(dir, "/") <= 1
	if err == nil && isEmpty && isWholeArchive {
		return d.checkMounted()
	}
	return err
}

// listedName returns the name of an object or a directory. The name of a directory ends with a
// slash, so that sorting it by name sorts the objects in it too.
func listedName(e fs.DirEntry) string {
	if e.IsDir() {
		return e.Name() + "/"
	}
	return e.Name()
}

// list is List for the objects in dir, with its subdirectories. dir is empty for the root, or ends
// with a slash.
func (d *directory) list(ctx context.Context, dir, prefix, after string, fn func(archive.Object) error) error {
	entries, err := d.selectEntries(dir, prefix, after)
	if err != nil {
		return err
	}

	for i, e := range entries {
		entries[i] = nil // frees the entry while the caller's result grows
		if err := ctx.Err(); err != nil {
			return err
		}
		name := dir + listedName(e)
		if e.IsDir() {
			if err := d.list(ctx, name, prefix, after, fn); err != nil {
				return err
			}
			continue
		}

		info, err := e.Info()
		if errors.Is(err, fs.ErrNotExist) {
			continue // it was removed meanwhile
		}
		if err != nil {
			return d.explain("list", name, err)
		}
		if err := fn(archive.Object{Name: name, Size: info.Size()}); err != nil {
			return err
		}
	}
	return nil
}

// selectEntries returns the entries of dir that a listing needs, sorted by name. These are the
// objects whose names begin with prefix and are greater than after, and the subdirectories that
// may contain such objects. Temporary files are left out.
func (d *directory) selectEntries(dir, prefix, after string) ([]fs.DirEntry, error) {
	entries, err := d.fsys.ReadDir(filepath.Join(d.root, filepath.FromSlash(dir)))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, d.checkRoot() // a missing directory has no objects, unless the root is missing too
	}
	if err != nil {
		return nil, d.explain("list", dir, err)
	}

	// A directory can have an entry for each minute of a month, so keep no second copy of them.
	selected := entries[:0]
	for _, e := range entries {
		name := dir + listedName(e)
		var isWanted bool
		if e.IsDir() {
			// The names of all objects in the subdirectory begin with name. If name is "a/b/":
			//   - all of them match prefix "a/", and some may match prefix "a/b/c";
			//   - all of them are greater if after is "a/a", and some may be if it is "a/b/c".
			mayHavePrefix := strings.HasPrefix(name, prefix) || strings.HasPrefix(prefix, name)
			mayHaveGreaterNames := name > after || strings.HasPrefix(after, name)
			isWanted = mayHavePrefix && mayHaveGreaterNames
		} else {
			isWanted = strings.HasPrefix(name, prefix) && name > after && !strings.HasSuffix(name, temporaryEnd)
		}
		if isWanted {
			selected = append(selected, e)
		}
	}

	slices.SortFunc(selected, func(a, b fs.DirEntry) int { return cmp.Compare(listedName(a), listedName(b)) })
	return selected, nil
}

// checkRoot returns an error if the root does not exist. It is then probably not mounted, and must
// not be taken for an empty target.
func (d *directory) checkRoot() error {
	info, err := d.fsys.Stat(d.root)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if err := d.checkMounted(); err != nil {
			return err
		}
		return fmt.Errorf("%w: the directory %s does not exist; perhaps it is not mounted",
			archive.ErrUnavailable, d.root)
	case err != nil:
		return d.explain("open", "", err)
	case !info.IsDir():
		return fmt.Errorf("%w: %s is not a directory", archive.ErrUnavailable, d.root)
	}
	return nil
}

// explain turns err, the result of a file operation on the object name, into an error of the
// archive. That error wraps archive.ErrNotFound, ErrForbidden or ErrUnavailable. If err is nil,
// explain returns nil.
func (d *directory) explain(operation, name string, err error) error {
	if err == nil {
		return nil
	}

	kind := archive.ErrUnavailable
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// If the root is missing too, the share is probably not mounted, and the object may still
		// exist there.
		if err := d.checkRoot(); err != nil {
			return err
		}
		kind = archive.ErrNotFound
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		kind = archive.ErrForbidden
	}

	path := filepath.Join(d.root, name)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%s %s: %w%s", operation, path, kind, describeOwner(path))
	}

	// The message below names the path, so drop the path from the cause.
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	}
	return fmt.Errorf("%s %s: %w: %w", operation, path, kind, err)
}

// Clock implements archive.Target. It writes a file and returns its modification time. On a mounted
// share this is the time of the server.
func (d *directory) Clock(context.Context) (time.Time, error) {
	name := fmt.Sprintf("clock-%08x%s", rand.Uint32(), temporaryEnd)
	written, err := d.writeStamp(filepath.Join(d.root, name))
	return written, d.explain("write", name, err)
}

// writeStamp reads the clock of the file server. It writes a new file at path, returns the file's
// modification time, and removes the file. A failed removal is an error too. After any error, the
// caller must ignore the time.
func (d *directory) writeStamp(path string) (written time.Time, err error) {
	f, err := d.fsys.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, files.FileMode)
	if err != nil {
		return written, err
	}
	defer func() { err = errors.Join(err, d.fsys.Remove(path)) }()

	// The file gets the server's time only when its content reaches the server.
	_, err = f.Write([]byte{'\n'})
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return written, err
	}

	info, err := d.fsys.Stat(path)
	if err != nil {
		return written, err
	}
	return info.ModTime(), nil
}
