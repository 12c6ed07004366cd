package pod

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/peers"
)

// The operator uploads a snapshot file to one founder, with "dolmen snapshot receive". The other
// founders copy it over the peer port, because pods share no volume. Each keeps its copy until the
// verdict, so a founder that loses its volume meanwhile needs no second upload.

// filePath, followed by the point ID, is where a pod serves its snapshot file during a restore.
const filePath = "/dolmen/restore/"

// errNoFile means that no founder has the snapshot file yet.
var errNoFile = errors.New("the snapshot file is not uploaded yet")

// fileRestore is the part of a restore that stages a snapshot file.
type fileRestore struct {
	*restore
	id snapfile.PointID

	// These keep stage from repeating its steps while it waits for the upload.
	hasCheckedBackup, hasAskedForUpload bool
}

// stage restores the snapshot file into the staging directory, and leaves the member's data
// unchanged. A pod that is no founder needs no file. The errors include errUsed and errNoFile.
func (r *fileRestore) stage(ctx context.Context, client *peers.Client, others []founder) error {
	if !r.hasCheckedBackup {
		if err := r.checkBackup(ctx); err != nil {
			return err
		}
		r.hasCheckedBackup = true
	}
	if r.founders.Self.ID == 0 {
		return nil
	}

	err := r.obtain(ctx, client, others)
	if errors.Is(err, errNoFile) && !r.hasAskedForUpload {
		r.hasAskedForUpload = true
		r.lg.Info("this pod waits for the snapshot file", zap.String("advice", fmt.Sprintf(
			"run `kubectl exec -i %s -- dolmen snapshot receive %s < FILE`", r.cfg.Name, r.id)))
	}
	if err != nil {
		return err
	}

	file, note := r.volume.inbox().Path(r.id), zap.Skip()
	if warning := reader.ExplainScale(r.id.FirstRevision()); warning != "" {
		note = zap.String("note", warning)
	}
	r.lg.Info("restoring the snapshot file", zap.Stringer("point-id", r.id), note)
	_, err = seed.Restore(ctx, r.stagedConfig(), r.founders, datadir.RestoreOptions{
		Snapshot: file, BumpRevision: r.id.Bump, Point: r.id.String(),
		SkipHashCheck: true, // obtain has verified the file
	})
	return err
}

// checkBackup returns errUsed if the release's archive has revisions that the restored cluster
// would hand out again.
func (r *fileRestore) checkBackup(ctx context.Context) error {
	if r.cfg.Backup.To == "" {
		return nil
	}
	to, err := r.openArchive(ctx, r.cfg.Backup.To)
	if err != nil {
		return fmt.Errorf("compare the revisions with those at backup.to: %w; if that backup is lost, "+
			"remove the value", err)
	}
	archived := to.HighestRevision()
	if archived < r.id.FirstRevision() {
		return nil
	}

	// "snapshot verify" knows only the clock, and the archive can be ahead of that.
	fresh := r.id
	fresh.Bump = reader.ChooseFileBump(r.id.Revision, archived, time.Now())
	r.lg.Info("the backup has reached the revisions of this point ID",
		zap.String("advice", "to restore the file with higher revisions, set restore.point="+fresh.String()))
	return errUsed
}

// obtain makes sure that the inbox has a verified file, which it may copy from another founder.
func (r *fileRestore) obtain(ctx context.Context, client *peers.Client, others []founder) error {
	inbox := r.volume.inbox()
	if inbox.Has(r.id) { // the cluster ID depends only on the point ID, so do not trust the name
		return snapfile.Verify(ctx, inbox.Path(r.id), r.id)
	}

	failure := errNoFile
	for _, f := range others {
		if !f.hasFile {
			continue
		}
		r.lg.Info("copying the snapshot file from another pod", zap.String("from", f.url))
		err := client.Download(ctx, f.url, filePath+r.point, func(body io.Reader) error {
			_, err := inbox.Receive(ctx, r.id, body)
			return err
		})
		if err == nil {
			return nil
		}
		failure = fmt.Errorf("copy the snapshot file from %s: %w", f.url, err)
	}
	return failure
}
