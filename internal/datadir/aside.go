package datadir

import (
	"errors"
	"fmt"
	"io"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// The directories for the data of a removed member, beside the directory member. The first copy is
// never replaced: after --force-new-cluster elsewhere, it can be the only one with some writes.
const (
	FirstRemovedDir  = "removed.first"
	NewestRemovedDir = "removed.newest"
)

// MoveAside turns the data of a removed member into a data directory of its own, so that a new
// member can begin in its place. It returns that directory. log is the value of --wal-dir. No member
// may run on the data.
func MoveAside(dataDir, log string) (aside string, err error) {
	fsys := files.OS()
	aside = filepath.Join(dataDir, FirstRemovedDir)
	if files.Exists(fsys, MemberDir(aside)) {
		aside = filepath.Join(dataDir, NewestRemovedDir)
	}
	if err := errors.Join(fsys.RemoveAll(aside), files.MkdirAllDurably(fsys, aside)); err != nil {
		return "", fmt.Errorf("make a directory for the data of the removed member: %w", err)
	}
	if err := files.RenameDurably(fsys, MemberDir(dataDir), MemberDir(aside)); err != nil {
		return "", fmt.Errorf("move the data of the removed member to %s: %w", aside, err)
	}
	if err := fsys.SyncDir(dataDir); err != nil {
		return "", err
	}

	if log == "" || !files.Exists(fsys, log) { // the log has moved with the member
		return aside, nil
	}
	if err := moveLog(log, WALDir(aside, "")); err != nil {
		return "", fmt.Errorf("move the raft log of the removed member to %s; move the rest of %s by hand: %w",
			aside, log, err)
	}
	return aside, nil
}

// moveLog moves the files of a raft log into a new directory. It copies them, because a separate log
// usually has its own volume.
func moveLog(from, to string) error {
	fsys := files.OS()
	entries, err := fsys.ReadDir(from)
	if err = errors.Join(err, files.MkdirAllDurably(fsys, to)); err != nil {
		return err
	}

	for _, e := range entries {
		if !e.Type().IsRegular() { // such as lost+found
			continue
		}
		path := filepath.Join(from, e.Name())
		source, err := files.Open(fsys, path)
		if err != nil {
			return err
		}
		err = files.WriteAtomic(fsys, filepath.Join(to, e.Name()), func(w io.Writer) error {
			_, err := io.Copy(w, source)
			return err
		}, nil)
		if err = errors.Join(err, source.Close()); err != nil {
			return err
		}
		if err := fsys.Remove(path); err != nil {
			return err
		}
	}
	return fsys.SyncDir(from)
}
