package pod

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/scale"
)

// errUsed says that a restore of the point would hand out revisions a second time.
var errUsed = errors.New("a cluster has run from the point, or from a later one")

// stageArchived restores a point of an archive into a staging directory on the pod's volume, and
// leaves the member's data unchanged. If this pod is not a founder (an initial member of the
// restored cluster), it only checks that the point exists and can be used. The error is errUsed if
// an archive shows that the point was restored before, or that the restored cluster would repeat
// revisions.
func (r *restore) stageArchived(ctx context.Context, id archive.PointID) error {
	from, err := r.openArchive(ctx, r.cfg.Pod.RestoreFrom)
	if err != nil {
		return err
	}

	// The restored cluster writes to --backup-to. If that is another archive, its timelines are
	// checked too.
	var targetTimelines []*archive.Timeline
	if address := r.cfg.Backup.To; address != "" && address != r.cfg.Pod.RestoreFrom {
		to, err := r.openArchive(ctx, address)
		if err != nil {
			return err
		}
		targetTimelines = to.Catalog.Timelines
	}

	// Each restored cluster begins a new timeline in its archive. So a timeline that branches off
	// at the point shows that the point was restored before. Check this before FindState, which
	// would fail if the point has expired from the archive since then.
	branchesAtPoint := func(l *archive.Timeline) bool { return l.Before() == id }
	if slices.ContainsFunc(slices.Concat(from.Catalog.Timelines, targetTimelines), branchesAtPoint) {
		return errUsed
	}

	from.WantsHigh = id.Bump >= scale.High // for the IDs that errors suggest
	stagedCfg := r.stagedConfig()
	point, err := from.FindState(ctx, reader.History{}, when.When{Point: id.String()},
		datadir.RestoreScratchPath(stagedCfg.DataDir))
	if err != nil {
		return err
	}

	firstRevision := point.Revision + id.Bump
	switch {
	case reader.ExplainUse(slices.Concat(point.Cluster.Timelines, targetTimelines), id.String(), firstRevision) != "":
		return errUsed
	case r.founders.Self.ID == 0: // this pod is no founder
		return nil
	}

	if warning := reader.ExplainScale(firstRevision); warning != "" {
		fmt.Fprintln(from.Warnings, "Warning:", warning)
	}

	r.lg.Info("reading the point from the backup", zap.Stringer("point-id", id), zap.Stringer("state", point))
	scratch, file, err := seed.PrepareScratch(stagedCfg)
	if err != nil {
		return err
	}
	replayed, err := from.Restore(ctx, point, scratch, file)
	if err != nil {
		return err
	}
	withdrawn := from.ReadWithdrawn(ctx, point, replayed.Users, scratch)
	for line := range strings.Lines(withdrawn.Describe()) {
		fmt.Fprint(from.Warnings, line)
	}
	_, err = seed.Restore(ctx, stagedCfg, r.founders, seed.PointOptions(from, point, file, withdrawn))
	return errors.Join(err, os.RemoveAll(file))
}

// stagedConfig returns the member's configuration with the staging directory for its data.
func (r *restore) stagedConfig() *config.Config {
	staged := *r.cfg
	staged.DataDir = r.volume.stagedDir(r.point)
	return &staged
}

// openArchive opens the archive at a URL and lists its objects. It uses the member's settings for
// S3, and the pod's identity for decryption.
func (r *restore) openArchive(ctx context.Context, url string) (*reader.Archive, error) {
	s3 := r.cfg.Backup.S3
	o := storage.Options{
		Endpoint: s3.Endpoint, Region: s3.Region, PathStyle: s3.PathStyle, CAFile: s3.CAFile,
		IdentityFile: r.cfg.Pod.RestoreIdentity,
	}
	if s3.Credentials == config.BackupCredentialsInstance {
		o.Credentials = storage.InstanceCredentials
	}
	return reader.Open(ctx, url, o, zap.NewStdLog(r.lg).Writer(), verifyCall{url, r.point})
}

// verifyCall implements reader.Call. A pod has no command line to repeat, so errors suggest the
// command that prints a point ID.
type verifyCall struct{ url, point string }

func (c verifyCall) With(argument string) string {
	return display.ShellLine("dolmen", "backup", "verify", c.url, "--at="+c.point, argument)
}

func (c verifyCall) WithFlag(name, value string) string { return c.With("--" + name + "=" + value) }
