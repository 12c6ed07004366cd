package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// failingRemove is a file system that cannot remove single files.
type failingRemove struct{ files.System }

// Remove implements files.System.
func (failingRemove) Remove(string) error { return syscall.EIO }

// A restore that cannot remove its log keeps its note, and so does the next one. A later restore
// can then remove the log.
func TestRestoreKeepsItsNote(t *testing.T) {
	t.Parallel()
	o := Options{Files: failingRemove{files.OS()}, DataDir: t.TempDir(), WALDir: t.TempDir()}
	begin := func() *restore {
		r, err := newRestore(o, RestoreOptions{})
		require.NoError(t, err)
		return r
	}
	const failed = true

	r := begin()
	require.NoError(t, r.prepareTarget())
	require.NoError(t, files.WriteJSON(files.OS(), filepath.Join(o.WALDir, idFile), logID{ID: r.note.ID}))
	require.ErrorIs(t, r.finish(failed), syscall.EIO)
	require.ErrorIs(t, begin().prepareTarget(), syscall.EIO)

	o.Files = files.OS()
	require.NoError(t, CheckRestoreTarget(o))
	r = begin()
	require.NoError(t, r.prepareTarget())
	require.NoError(t, r.finish(failed))
	require.NoDirExists(t, r.buildDir())
}

// shareFS is a file system that neither renames nor removes a directory with a locked file in it,
// as SMB does with open files.
type shareFS struct {
	files.System
	locked    map[string]bool
	onRelease func() // is called once, after a lock is released; may be nil
}

type shareLock struct {
	files.File
	fsys *shareFS
}

func (s *shareFS) Lock(name string, flag int, perm fs.FileMode) (files.File, error) {
	if s.locked[name] {
		return nil, files.ErrLocked
	}
	f, err := s.System.Lock(name, flag, perm)
	s.locked[name] = err == nil
	return shareLock{f, s}, err
}

func (l shareLock) Close() error {
	err := l.File.Close()
	delete(l.fsys.locked, l.Name())
	if onRelease := l.fsys.onRelease; onRelease != nil {
		l.fsys.onRelease = nil
		onRelease()
	}
	return err
}

func (s *shareFS) Rename(from, to string) error {
	if s.locked[filepath.Join(from, lockFile)] {
		return syscall.EACCES
	}
	return s.System.Rename(from, to)
}

func (s *shareFS) RemoveAll(dir string) error {
	if s.locked[filepath.Join(dir, lockFile)] {
		return syscall.ENOTEMPTY
	}
	return s.System.RemoveAll(dir)
}

func TestRestoreOnShare(t *testing.T) {
	t.Parallel()
	const failed = true
	newShare := func(t *testing.T) (*shareFS, func() *restore) {
		share, dir := &shareFS{System: files.OS(), locked: map[string]bool{}}, t.TempDir()
		return share, func() *restore {
			r, err := newRestore(Options{Files: share, DataDir: dir}, RestoreOptions{})
			require.NoError(t, err)
			require.NoError(t, r.prepareTarget())
			return r
		}
	}

	t.Run("success", func(t *testing.T) {
		share, begin := newShare(t)
		r := begin()
		require.NoError(t, r.commit())
		require.NoError(t, r.finish(!failed))
		require.DirExists(t, MemberDir(r.DataDir))
		require.Empty(t, share.locked)
	})

	t.Run("failure", func(t *testing.T) {
		share, begin := newShare(t)
		r := begin()
		require.NoError(t, r.finish(failed))
		require.NoDirExists(t, r.buildDir())
		require.Empty(t, share.locked)
	})

	t.Run("another restore takes the lock", func(t *testing.T) {
		share, begin := newShare(t)
		first := begin()
		var second *restore
		share.onRelease = func() { second = begin() }
		require.ErrorContains(t, first.commit(), "another restore")
		require.NoError(t, first.finish(failed))
		require.NoDirExists(t, MemberDir(first.DataDir))

		require.NoError(t, second.commit(), "the first restore has left its files alone")
		require.NoError(t, second.finish(!failed))
	})
}

// The engine advises a running member, in each call that fails.
func TestRestoreOntoFullVolume(t *testing.T) {
	t.Parallel()
	failure := engine.WithAdvice(&fs.PathError{Op: "write", Path: "18.sst", Err: syscall.ENOSPC})
	err := describeFullVolume(errors.Join(fmt.Errorf("commit: %w", failure), fmt.Errorf("close: %w", failure)))
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.EqualError(t, err, "write 18.sst: no space left on device; "+
		"the disk is full, so nothing was restored: make room on it, or restore to another disk")
}
