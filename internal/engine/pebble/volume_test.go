package pebble_test

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path"

	"github.com/cockroachdb/pebble/v2/vfs"

	system "github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/testkit/crashfs"
)

// volume gives Pebble a crashfs. After a power cut on it, names survive in any order and bytes in
// sectors of 512, where Pebble's own vfs.MemFS keeps blocks of 4 KiB and undoes each removal.
type volume struct {
	files *crashfs.FS
	// before is called before each change, by the goroutine that makes it.
	before func(op crashfs.Op, name string)
}

var _ vfs.FS = volume{}

// Create implements vfs.FS. Like Pebble's file system for Linux it removes an existing file first.
func (v volume) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	v.before(crashfs.OpCreate, name)
	f, err := v.files.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_EXCL, system.FileMode)
	if errors.Is(err, fs.ErrExist) {
		if err := v.Remove(name); err != nil {
			return nil, err
		}
		return v.Create(name, category)
	}
	return v.file(f, err)
}

func (v volume) file(f system.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return volumeFile{f, v}, nil
}

// Open implements vfs.FS.
func (v volume) Open(name string, _ ...vfs.OpenOption) (vfs.File, error) {
	return v.file(system.Open(v.files, name))
}

// OpenDir implements vfs.FS.
func (v volume) OpenDir(name string) (vfs.File, error) {
	f, err := v.Open(name)
	if err != nil {
		return nil, err
	}
	return volumeDir{f, name, v}, nil
}

// Remove implements vfs.FS.
func (v volume) Remove(name string) error {
	v.before(crashfs.OpRemove, name)
	return v.files.Remove(name)
}

// Rename implements vfs.FS.
func (v volume) Rename(from, to string) error {
	v.before(crashfs.OpRename, from)
	return v.files.Rename(from, to)
}

// MkdirAll implements vfs.FS.
func (v volume) MkdirAll(name string, perm os.FileMode) error {
	v.before(crashfs.OpMkdir, name)
	return v.files.MkdirAll(name, perm)
}

// Lock implements vfs.FS.
func (v volume) Lock(name string) (io.Closer, error) {
	return v.files.Lock(name, os.O_RDWR|os.O_CREATE, system.FileMode)
}

// List implements vfs.FS.
func (v volume) List(name string) ([]string, error) {
	entries, err := v.files.ReadDir(name)
	names := make([]string, len(entries))
	for i, e := range entries {
		names[i] = e.Name()
	}
	return names, err
}

// Stat implements vfs.FS.
func (v volume) Stat(name string) (vfs.FileInfo, error) {
	info, err := v.files.Stat(name)
	if err != nil {
		return nil, err
	}
	return volumeInfo{info}, nil
}

// GetDiskUsage implements vfs.FS.
func (volume) GetDiskUsage(string) (vfs.DiskUsage, error) {
	const size = 1 << 40
	return vfs.DiskUsage{AvailBytes: size, TotalBytes: size}, nil
}

// PathBase implements vfs.FS.
func (volume) PathBase(name string) string { return path.Base(name) }

// PathJoin implements vfs.FS.
func (volume) PathJoin(elem ...string) string { return path.Join(elem...) }

// PathDir implements vfs.FS.
func (volume) PathDir(name string) string { return path.Dir(name) }

// Unwrap implements vfs.FS.
func (volume) Unwrap() vfs.FS { return nil }

// The engine uses none of these.

// RemoveAll implements vfs.FS.
func (volume) RemoveAll(string) error { return errors.ErrUnsupported }

// Link implements vfs.FS.
func (volume) Link(string, string) error { return errors.ErrUnsupported }

// OpenReadWrite implements vfs.FS.
func (volume) OpenReadWrite(string, vfs.DiskWriteCategory, ...vfs.OpenOption) (vfs.File, error) {
	return nil, errors.ErrUnsupported
}

// ReuseForWrite implements vfs.FS.
func (volume) ReuseForWrite(string, string, vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, errors.ErrUnsupported
}

type volumeInfo struct{ fs.FileInfo }

// DeviceID implements vfs.FileInfo.
func (volumeInfo) DeviceID() vfs.DeviceID { return vfs.DeviceID{} }

type volumeFile struct {
	system.File
	volume volume
}

// Write implements vfs.File.
func (f volumeFile) Write(p []byte) (int, error) {
	f.volume.before(crashfs.OpWrite, f.Name())
	return f.File.Write(p)
}

// Sync implements vfs.File.
func (f volumeFile) Sync() error {
	f.volume.before(crashfs.OpSync, f.Name())
	return f.File.Sync()
}

// SyncData implements vfs.File.
func (f volumeFile) SyncData() error { return f.Sync() }

// SyncTo implements vfs.File. Like sync_file_range it promises nothing.
func (volumeFile) SyncTo(int64) (fullSync bool, err error) { return false, nil }

// Preallocate implements vfs.File. It changes no size.
func (volumeFile) Preallocate(_, _ int64) error { return nil }

// Prefetch implements vfs.File.
func (volumeFile) Prefetch(_, _ int64) error { return nil }

// Fd implements vfs.File.
func (volumeFile) Fd() uintptr { return vfs.InvalidFd }

// Stat implements vfs.File.
func (f volumeFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return volumeInfo{info}, err
}

type volumeDir struct {
	vfs.File
	name   string
	volume volume
}

// Sync implements vfs.File.
func (d volumeDir) Sync() error {
	d.volume.before(crashfs.OpSyncDir, d.name)
	return d.volume.files.SyncDir(d.name)
}
