package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ForceRecord is the content of the FORCED file in the directory of a member. It records whether
// --force-new-cluster took effect or was refused.
//
// With this record, only the first of several starts with the flag obeys it. Otherwise a flag that
// stays in the unit file would remove the members that were added since, or split the cluster if
// they cannot be reached at that moment. Etcd has this problem. A start without the flag removes
// the file, so that the flag can be used again.
type ForceRecord string

const (
	ForceFollowed ForceRecord = "--force-new-cluster was followed\n"
	ForceRefused  ForceRecord = "--force-new-cluster was refused\n"

	// ForceBehind is written if the backup has writes that the member lacks. Later starts with the
	// flag then need --accept-data-loss, even if they cannot read the backup.
	ForceBehind ForceRecord = "--force-new-cluster was refused, because the backup has more\n"

	// ForceBegun is written before the entries that remove the other members. The log may have a
	// part of these entries, so the member can no longer rejoin its old cluster.
	ForceBegun ForceRecord = "--force-new-cluster has begun\n"

	// ForceSuspended replaces ForceBegun if a later start is refused because another member of the
	// old cluster runs.
	ForceSuspended ForceRecord = "--force-new-cluster has begun and was then refused\n"
)

// Interrupted reports whether --force-new-cluster was interrupted: the member has left its old
// cluster, and its new cluster is not complete.
func (r ForceRecord) Interrupted() bool { return r == ForceBegun || r == ForceSuspended }

// IsRefusal reports whether --force-new-cluster was refused before it changed anything.
func (r ForceRecord) IsRefusal() bool { return r == ForceRefused || r == ForceBehind }

// ForceRecordPath returns the path of the record in the directory of a member.
func ForceRecordPath(dir string) string { return filepath.Join(dir, forcedFile) }

// ReadForceRecord returns the record that an earlier start has written, "" if there is none.
func ReadForceRecord(fsys files.System, dir string) (ForceRecord, error) {
	text, err := files.ReadFile(fsys, ForceRecordPath(dir))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case err != nil:
		return "", fmt.Errorf("read the outcome of --force-new-cluster: %w", err)
	case len(text) == 0: // the first version with this file wrote nothing into it
		return ForceFollowed, nil
	}
	return ForceRecord(text), nil
}

// Write makes the record durable.
func (r ForceRecord) Write(fsys files.System, dir string) error {
	err := files.WriteAtomic(fsys, ForceRecordPath(dir), func(w io.Writer) error {
		_, err := io.WriteString(w, string(r))
		return err
	}, nil)
	if err != nil {
		return fmt.Errorf("record the outcome of --force-new-cluster: %w", err)
	}
	return nil
}

// RemoveForceRecord removes the record durably.
func RemoveForceRecord(fsys files.System, dir string) error {
	if err := errors.Join(fsys.Remove(ForceRecordPath(dir)), fsys.SyncDir(dir)); err != nil {
		return fmt.Errorf("record that --force-new-cluster was left out: %w", err)
	}
	return nil
}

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
