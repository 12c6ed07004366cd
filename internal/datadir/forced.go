package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// ForceRecord is the outcome of the last start with --force-new-cluster, which the file FORCED in
// the directory of a member stores. It is empty if there is no such file.
//
// With this record, only the first of several starts with the flag obeys it. Otherwise a flag that
// stays in the unit file would remove the members that were added since, or split the cluster if
// they cannot be reached at that moment. Etcd has this problem. Package server/start has the
// transitions.
type ForceRecord string

const (
	// ForceFollowed is written when the member has become the only one of its cluster.
	ForceFollowed ForceRecord = "followed"

	// ForceRefused is written if another member may run.
	ForceRefused ForceRecord = "refused"

	// ForceBehind is written if the backup has writes that the member lacks. Later starts with the
	// flag then need --accept-data-loss, even if they cannot read the backup.
	ForceBehind ForceRecord = "behind"

	// ForceBegun is written before the entries that remove the other members. The log may have a
	// part of these entries, so the member can no longer rejoin its old cluster.
	ForceBegun ForceRecord = "begun"

	// ForceSuspended replaces ForceBegun if a later start is refused because another member of the
	// old cluster runs.
	ForceSuspended ForceRecord = "suspended"
)

// Interrupted reports whether --force-new-cluster was interrupted: the member has left its old
// cluster, and its new cluster is not complete.
func (r ForceRecord) Interrupted() bool { return r == ForceBegun || r == ForceSuspended }

// IsRefusal reports whether --force-new-cluster was refused before it changed anything.
func (r ForceRecord) IsRefusal() bool { return r == ForceRefused || r == ForceBehind }

// forceContents returns the content of the file for each record. The lines are fixed tokens: nobody
// reads or edits them, and earlier releases recognize only these bytes. With any other content, a
// rollback would let an interrupted member rejoin its old cluster with a conflicting log, and would
// take a refusal for a success.
func forceContents() map[ForceRecord]string {
	return map[ForceRecord]string{
		ForceFollowed:  "--force-new-cluster was followed\n",
		ForceRefused:   "--force-new-cluster was refused\n",
		ForceBehind:    "--force-new-cluster was refused, because the backup has more\n",
		ForceBegun:     "--force-new-cluster has begun\n",
		ForceSuspended: "--force-new-cluster has begun and was then refused\n",
	}
}

// decodeForceRecord returns the record in the content of a file. As in all earlier releases,
// unknown content counts as ForceFollowed, with which no start forces a cluster.
func decodeForceRecord(content []byte) ForceRecord {
	for record, known := range forceContents() {
		if string(content) == known {
			return record
		}
	}
	return ForceFollowed
}

// ForceRecordPath returns the path of the record in the directory of a member.
func ForceRecordPath(dir string) string { return filepath.Join(dir, forcedFile) }

// ReadForceRecord returns the record that an earlier start has written, "" if there is none.
func ReadForceRecord(fsys files.System, dir string) (ForceRecord, error) {
	content, err := files.ReadFile(fsys, ForceRecordPath(dir))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case err != nil:
		return "", fmt.Errorf("read the outcome of --force-new-cluster: %w", err)
	}
	return decodeForceRecord(content), nil
}

// Write makes the record durable.
func (r ForceRecord) Write(fsys files.System, dir string) error {
	err := files.WriteFrom(fsys, ForceRecordPath(dir), strings.NewReader(forceContents()[r]))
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
