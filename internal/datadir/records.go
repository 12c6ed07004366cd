package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// RestoreRecord is the content of the RESTORED file. It describes the restore that has made the
// directory of a member.
type RestoreRecord struct {
	Time time.Time `json:"time"`

	// Snapshot is the path of the snapshot, empty after a restore from an archive.
	Snapshot string `json:"snapshot,omitempty"`

	// Point is as in RestoreOptions.
	Point string `json:"point,omitempty"`

	Revision int64 `json:"revision"`
}

// ReadRestoreRecord returns the record in the directory of a member, zero if there is none.
func ReadRestoreRecord(fsys files.System, dir string) (RestoreRecord, error) {
	return files.ReadJSON[RestoreRecord](fsys, filepath.Join(dir, restoredFile))
}

// FirstRun is the content of the FIRSTRUN file. A member that begins without data, in a cluster
// with others, is either new or has lost its data. It must not take part in the cluster until the
// other members have confirmed that it never ran.
//
// The file is written before the raft log is created, and removed after the confirmation. If the
// member stops before that, the file makes the next start ask the other members again.
type FirstRun struct {
	// Members are the members of the cluster that were known when the log was created.
	Members []membership.Member `json:"members"`
}

// FirstRunPath returns the path of the record in the directory of a member.
func FirstRunPath(dir string) string { return filepath.Join(dir, firstRunFile) }

// ReadFirstRun returns the record, or one without members if there is no file.
func ReadFirstRun(fsys files.System, dir string) (FirstRun, error) {
	r, err := files.ReadJSON[FirstRun](fsys, FirstRunPath(dir))
	if err != nil {
		return r, fmt.Errorf("read whether this is the first run of the member: %w", err)
	}
	return r, nil
}

// Write makes the record durable.
func (r FirstRun) Write(fsys files.System, dir string) error {
	if err := files.WriteJSON(fsys, FirstRunPath(dir), r); err != nil {
		return fmt.Errorf("record that this is the first run of the member: %w", err)
	}
	return nil
}

// RemoveFirstRun removes the record durably, if there is one.
func RemoveFirstRun(fsys files.System, dir string) error {
	err := fsys.Remove(FirstRunPath(dir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := errors.Join(err, fsys.SyncDir(dir)); err != nil {
		return fmt.Errorf("record that the member has run: %w", err)
	}
	return nil
}
