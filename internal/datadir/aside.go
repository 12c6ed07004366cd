package datadir

import (
	"errors"
	"fmt"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/wal"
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
	first, newest := filepath.Join(dataDir, FirstRemovedDir), filepath.Join(dataDir, NewestRemovedDir)
	aside = newest
	switch kept := FindAside(fsys, dataDir); {
	case len(kept) == 0:
		aside = first
	case kept[0] == newest: // the first copy was deleted, so this one is the oldest now
		if err := errors.Join(fsys.RemoveAll(first), files.RenameDurably(fsys, newest, first)); err != nil {
			return "", fmt.Errorf("rename the data of an earlier member: %w", err)
		}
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

// FindAside returns the copies that MoveAside has left in a data directory, the oldest first.
func FindAside(fsys files.System, dataDir string) (dirs []string) {
	for _, name := range []string{FirstRemovedDir, NewestRemovedDir} {
		if dir := filepath.Join(dataDir, name); files.Exists(fsys, MemberDir(dir)) {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

// ReadLastEntry returns the last entry in the raft log of such a copy. It may have been
// acknowledged, even if the log does not know it to be committed.
func ReadLastEntry(fsys files.System, aside string) (last *raftpb.Entry, err error) {
	var commit uint64
	_, err = wal.Scan(WALDir(aside, ""), wal.Options{Files: fsys}, func(r wal.Record) error {
		if r.Entry != nil {
			last = proto.CloneOf(r.Entry)
		}
		commit = max(commit, r.HardState.GetCommit())
		return nil
	})
	if err == nil && (last == nil || last.GetIndex() < commit) {
		err = fmt.Errorf("the raft log in %s ends with a snapshot, or has no entry", aside)
	}
	return last, err
}

// RemoveAside deletes such a copy. The raft log goes last, so that ReadLastEntry still works if
// a crash interrupts the removal of the engine.
func RemoveAside(fsys files.System, aside string) error {
	entries, err := fsys.ReadDir(MemberDir(aside))
	for _, e := range entries {
		if path := filepath.Join(MemberDir(aside), e.Name()); path != WALDir(aside, "") {
			err = errors.Join(err, fsys.RemoveAll(path))
		}
	}
	return errors.Join(err, fsys.RemoveAll(aside))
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
		err = files.WriteFrom(fsys, filepath.Join(to, e.Name()), source)
		if err = errors.Join(err, source.Close()); err != nil {
			return err
		}
		if err := fsys.Remove(path); err != nil {
			return err
		}
	}
	return fsys.SyncDir(from)
}
