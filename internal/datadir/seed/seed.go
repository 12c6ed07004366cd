// Package seed gives an initial member of a restored cluster its data directory, from a snapshot
// file or a point of an archive. "dolmen snapshot restore" and the pods of the Helm chart share it.
package seed

import (
	"context"
	"errors"
	"os"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Restore creates the data directory in cfg. founders are the initial members of the new cluster.
func Restore(
	ctx context.Context, cfg *config.Config, founders config.InitialCluster, o datadir.RestoreOptions,
) (*datadir.Restored, error) {
	o.Members, o.Self, o.MaxLearners = founders.Members, founders.Self, cfg.MaxLearners

	// A member with --join needs the FOUNDING file that it would have written when founding the
	// cluster. The file makes the member advertise the address that --join lists for it.
	if len(cfg.Join) > 0 {
		o.Founding = func(snapshotMembers []membership.Member) datadir.Founding {
			f := datadir.Founding{ID: o.Self.ID, Name: cfg.Name, Expect: len(o.Members)}
			// The member's name in the cluster is --name, with a number added if the members in
			// the snapshot show that several machines share --name.
			f.Place.Name = cfg.RestoredName(founders, snapshotMembers)
			f.Place.URL = o.Self.PeerURLs[0]
			return f
		}
	}

	return datadir.Restore(ctx, dirOptions(cfg), o)
}

// PointOptions returns the options that restore a point from the snapshot file with its state. The
// later revocations in withdrawn stay beside the data, which depends only on the point ID.
func PointOptions(
	a *reader.Archive, point *reader.Point, file string, withdrawn reader.Withdrawn,
) datadir.RestoreOptions {
	note := archive.RestoreNote{Cluster: point.Cluster.ID, Point: point.ID.String()}
	notes := RevocationNotes(withdrawn)
	notes[archive.RestoreNoteFile] = note
	return datadir.RestoreOptions{
		Snapshot: file, BumpRevision: point.ID.Bump, Point: note.Point, Progress: a.Progress, ArchiveNotes: notes,
	}
}

// RevocationNotes returns the RestoreOptions.ArchiveNotes that keep the later revocations in force.
func RevocationNotes(withdrawn reader.Withdrawn) map[string]any {
	notes := map[string]any{}
	if len(withdrawn.Revocations) > 0 {
		notes[archive.RevocationsFile] = withdrawn.Revocations
	}
	return notes
}

// CheckTarget returns an error if Restore would refuse the data directory in cfg.
func CheckTarget(cfg *config.Config) error { return datadir.CheckRestoreTarget(dirOptions(cfg)) }

// PrepareScratch returns the paths of a temporary directory and of a temporary snapshot file in the
// data directory, if that passes CheckTarget.
func PrepareScratch(cfg *config.Config) (dir, file string, err error) {
	if err := CheckTarget(cfg); err != nil {
		return "", "", err
	}
	dir = datadir.RestoreScratchPath(cfg.DataDir)
	file = dir + datadir.SnapshotSuffix
	if err := os.Remove(file); err != nil && !errors.Is(err, os.ErrNotExist) { // left by an interrupted restore
		return "", "", err
	}
	return dir, file, nil
}

func dirOptions(cfg *config.Config) datadir.Options {
	return datadir.OfflineOptions(cfg.DataDir, cfg.WALDir, cfg.StorageEngine)
}
