package crashfs

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

func pathError(op Op, name string, err error) error {
	return &fs.PathError{Op: op.String(), Path: name, Err: err}
}

// lookupPath returns the node of a path, and its directory with the name in it. The node is nil if
// the directory has no such name. Relative paths begin at the root.
func (f *FS) lookupPath(op Op, name string) (dir *node, base string, n *node, err error) {
	n = f.mu.root
	rest := strings.Trim(path.Clean("/"+name), "/")
	for rest != "" {
		if n == nil {
			return nil, "", nil, pathError(op, name, fs.ErrNotExist)
		}
		if !n.dir {
			return nil, "", nil, pathError(op, name, syscall.ENOTDIR)
		}
		dir = n
		base, rest, _ = strings.Cut(rest, "/")
		n = dir.names.find(base)
	}
	return dir, base, n, nil
}

// findNode returns the node of a path that must exist.
func (f *FS) findNode(op Op, name string) (*node, error) {
	_, _, n, err := f.lookupPath(op, name)
	if err == nil && n == nil {
		err = pathError(op, name, fs.ErrNotExist)
	}
	return n, err
}

// OpenFile implements files.System.
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (files.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	h, err := f.openLocked(name, flag, perm)
	if err != nil {
		return nil, err // not h: a nil *handle in an interface is not nil
	}
	return h, nil
}

// Lock implements files.System.
func (f *FS) Lock(name string, flag int, perm fs.FileMode) (files.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n, err := f.findNode(OpOpen, name); err == nil && n.locked {
		return nil, pathError(OpOpen, name, files.ErrLocked)
	}
	h, err := f.openLocked(name, flag, perm)
	if err != nil {
		return nil, err
	}
	h.node.locked, h.locks = true, true
	return h, nil
}

func (f *FS) openLocked(name string, flag int, perm fs.FileMode) (*handle, error) {
	dir, base, n, err := f.lookupPath(OpOpen, name)
	op := OpOpen
	if err == nil && (n == nil && flag&os.O_CREATE != 0 || flag&os.O_TRUNC != 0) {
		op = OpCreate
	}
	if ferr := f.beginOp(op, name); ferr != nil {
		return nil, ferr
	}
	writes := flag&(os.O_WRONLY|os.O_RDWR) != 0
	switch {
	case err != nil:
		return nil, err
	case n == nil && flag&os.O_CREATE == 0:
		return nil, pathError(op, name, fs.ErrNotExist)
	case n != nil && flag&os.O_CREATE != 0 && flag&os.O_EXCL != 0:
		return nil, pathError(op, name, fs.ErrExist)
	case n != nil && n.dir && writes:
		return nil, pathError(op, name, syscall.EISDIR)
	case n == nil:
		n = &node{perm: perm}
		f.changeNames(part{dir, base, n})
	case flag&os.O_TRUNC != 0:
		f.mu.used -= int64(len(n.data))
		n.truncate(0)
	}
	n.opens++
	return &handle{fs: f, node: n, name: name, process: f.mu.process, reads: flag&os.O_WRONLY == 0, writes: writes,
		appends: flag&os.O_APPEND != 0}, nil
}

// Mkdir implements files.System.
func (f *FS) Mkdir(name string, perm fs.FileMode) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.mkdirLocked(name, perm)
}

func (f *FS) mkdirLocked(name string, perm fs.FileMode) error {
	if err := f.beginOp(OpMkdir, name); err != nil {
		return err
	}
	dir, base, n, err := f.lookupPath(OpMkdir, name)
	if err != nil {
		return err
	}
	if n != nil {
		return pathError(OpMkdir, name, fs.ErrExist)
	}
	f.changeNames(part{dir, base, &node{dir: true, perm: perm}})
	return nil
}

// MkdirAll implements files.System.
func (f *FS) MkdirAll(name string, perm fs.FileMode) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	name = path.Clean("/" + name)
	for end := 1; end <= len(name); end++ {
		if end < len(name) && name[end] != '/' {
			continue
		}
		switch _, _, n, err := f.lookupPath(OpMkdir, name[:end]); {
		case err != nil:
			return err
		case n == nil:
			if err := f.mkdirLocked(name[:end], perm); err != nil {
				return err
			}
		case !n.dir:
			return pathError(OpMkdir, name[:end], syscall.ENOTDIR)
		}
	}
	return nil
}

// ReadDir implements files.System.
func (f *FS) ReadDir(name string) ([]fs.DirEntry, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.beginOp(OpList, name); err != nil {
		return nil, err
	}
	n, err := f.findNode(OpList, name)
	if err != nil {
		return nil, err
	}
	if !n.dir {
		return nil, pathError(OpList, name, syscall.ENOTDIR)
	}
	all := make([]fs.DirEntry, len(n.names))
	for i, e := range n.names {
		all[i] = fs.FileInfoToDirEntry(e.node.info(e.name))
	}
	return all, nil
}

// Stat implements files.System.
func (f *FS) Stat(name string) (fs.FileInfo, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.beginOp(OpStat, name); err != nil {
		return nil, err
	}
	n, err := f.findNode(OpStat, name)
	if err != nil {
		return nil, err
	}
	return n.info(path.Base(name)), nil
}

// Rename implements files.System.
func (f *FS) Rename(from, to string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.beginOp(OpRename, from); err != nil {
		return err
	}
	fromDir, fromBase, n, err := f.lookupPath(OpRename, from)
	if err != nil {
		return err
	}
	toDir, toBase, old, err := f.lookupPath(OpRename, to)
	switch {
	case err != nil:
		return err
	case n == nil:
		return pathError(OpRename, from, fs.ErrNotExist)
	case old != nil && old.dir:
		return pathError(OpRename, to, fs.ErrExist) // package os replaces no directory, not even an empty one
	case old == n:
		return nil
	case fromDir == nil || n.dir && n.contains(toDir):
		return pathError(OpRename, to, syscall.EINVAL)
	case old != nil && n.dir:
		return pathError(OpRename, to, syscall.ENOTDIR)
	}
	f.changeNames(part{fromDir, fromBase, nil}, part{toDir, toBase, n})
	f.unlink(old)
	return nil
}

func (n *node) contains(other *node) bool {
	return n == other || slices.ContainsFunc(n.names, func(e entry) bool { return e.node.contains(other) })
}

// unlink frees the bytes of a file without a name when no process has it open any more.
func (f *FS) unlink(n *node) {
	if n == nil {
		return
	}
	n.unlinked = true
	if n.opens == 0 {
		f.mu.used -= int64(len(n.data))
	}
}

// Remove implements files.System.
func (f *FS) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, base, n, err := f.lookupPath(OpRemove, name)
	if err != nil {
		return errors.Join(f.beginOp(OpRemove, name), err)
	}
	return f.removeLocked(name, dir, base, n)
}

func (f *FS) removeLocked(name string, dir *node, base string, n *node) error {
	if err := f.beginOp(OpRemove, name); err != nil {
		return err
	}
	switch {
	case n == nil:
		return pathError(OpRemove, name, fs.ErrNotExist)
	case dir == nil:
		return pathError(OpRemove, name, syscall.EBUSY)
	case len(n.names) > 0:
		return pathError(OpRemove, name, syscall.ENOTEMPTY)
	}
	f.changeNames(part{dir, base, nil})
	f.unlink(n)
	return nil
}

// RemoveAll implements files.System.
func (f *FS) RemoveAll(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, base, n, err := f.lookupPath(OpRemove, name)
	if errors.Is(err, fs.ErrNotExist) || err == nil && n == nil {
		return nil
	}
	if err != nil {
		return err
	}
	return f.removeAllLocked(name, dir, base, n)
}

func (f *FS) removeAllLocked(name string, dir *node, base string, n *node) error {
	for len(n.names) > 0 {
		e := n.names[0]
		if err := f.removeAllLocked(path.Join(name, e.name), n, e.name, e.node); err != nil {
			return err
		}
	}
	return f.removeLocked(name, dir, base, n)
}

// SyncDir implements files.System.
func (f *FS) SyncDir(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.beginOp(OpSyncDir, name); err != nil {
		return err
	}
	n, err := f.findNode(OpSyncDir, name)
	if err != nil {
		return err
	}
	if !f.opts.DropSyncs {
		f.syncNames(n)
	}
	return nil
}

// Space implements files.System.
func (f *FS) Space(name string) (size, free int64, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, err := f.findNode(OpStat, name); err != nil {
		return 0, 0, err
	}
	if f.opts.Size == 0 {
		return math.MaxInt64, math.MaxInt64, nil
	}
	return f.opts.Size, f.opts.Size - f.mu.used, nil
}

// info is the result of Stat for a node.
type info struct {
	name string
	size int64
	mode fs.FileMode
}

func (n *node) info(name string) fs.FileInfo {
	i := info{name: name, size: int64(len(n.data)), mode: n.perm}
	if n.dir {
		i.mode |= fs.ModeDir
	}
	return i
}

func (i info) Name() string       { return i.name }
func (i info) Size() int64        { return i.size }
func (i info) Mode() fs.FileMode  { return i.mode }
func (i info) ModTime() time.Time { return time.Time{} }
func (i info) IsDir() bool        { return i.mode.IsDir() }
func (i info) Sys() any           { return nil }

// SyncVolume implements files.System. Only copies need it, and there are none here.
func (f *FS) SyncVolume(string) error { return errors.ErrUnsupported }
