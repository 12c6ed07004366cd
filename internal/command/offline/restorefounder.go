package offline

import (
	"context"
	"errors"
	"os"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// RestoreFounder creates the data directory in cfg from a point of an archive, as "snapshot
// restore" does for a member with --join. founders are the initial members of the new cluster. The
// state passes through a temporary snapshot file in the data directory.
func RestoreFounder(
	ctx context.Context, cfg *config.Config, founders config.InitialCluster, a *reader.Archive, point *reader.Point,
) error {
	m := newMember{cfg: cfg, cluster: founders}
	scratch, file, err := new(restoreFlags).prepareScratch(m)
	if err != nil {
		return err
	}
	if _, err = a.Restore(ctx, point, scratch, file); err == nil {
		_, err = m.restore(ctx, pointOptions(a, point, file))
	}
	return errors.Join(err, os.RemoveAll(file))
}

// RestoreFounderFromFile is RestoreFounder for a snapshot file that has passed snapfile.Verify.
func RestoreFounderFromFile(
	ctx context.Context, cfg *config.Config, founders config.InitialCluster, file string, point snapfile.PointID,
) error {
	o := datadir.RestoreOptions{Snapshot: file, SkipHashCheck: true, BumpRevision: point.Bump, Point: point.String()}
	_, err := newMember{cfg: cfg, cluster: founders}.restore(ctx, o)
	return err
}

// pointOptions returns the options that restore a point from the snapshot file with its state.
func pointOptions(a *reader.Archive, point *reader.Point, file string) datadir.RestoreOptions {
	note := archive.RestoreNote{Cluster: point.Cluster.ID, Point: point.ID.String()}
	return datadir.RestoreOptions{
		Snapshot: file, BumpRevision: point.ID.Bump, Point: note.Point, Progress: a.Progress,
		ArchiveNotes: map[string]any{archive.RestoreNoteFile: note},
	}
}
