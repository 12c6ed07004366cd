package pebble

import "github.com/cockroachdb/pebble/v2/vfs"

// unsyncedFS omits the syncs of new files and of directories, as files.Unsynced does.
type unsyncedFS struct{ vfs.FS }

// Create implements vfs.FS.
func (u unsyncedFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return withoutSyncs(u.FS.Create(name, category))
}

// OpenDir implements vfs.FS.
func (u unsyncedFS) OpenDir(name string) (vfs.File, error) { return withoutSyncs(u.FS.OpenDir(name)) }

// Unwrap implements vfs.FS.
func (u unsyncedFS) Unwrap() vfs.FS { return u.FS }

func withoutSyncs(f vfs.File, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return unsyncedFile{f}, nil
}

type unsyncedFile struct{ vfs.File }

func (unsyncedFile) Sync() error                             { return nil }
func (unsyncedFile) SyncData() error                         { return nil }
func (unsyncedFile) SyncTo(int64) (fullSync bool, err error) { return false, nil }
