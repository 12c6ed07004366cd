package pod

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/pflag"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/command/backup"
	"github.com/dolmen-io/dolmen/internal/command/offline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// errUsed says that a restore of the point would hand out revisions a second time.
var errUsed = errors.New("a cluster has run from the point, or from a later one")

// stageArchived restores a point of an archive into a staging directory on the pod's volume, and
// leaves the member's data unchanged. If this pod is not a founder (an initial member of the
// restored cluster), it only checks that the point exists and can be used. The error is errUsed if
// an archive shows that the point was restored before, or that the restored cluster would repeat
// revisions.
func (r *restore) stageArchived(ctx context.Context, id archive.PointID) error {
	source, err := r.newSource()
	if err != nil {
		return err
	}
	process := &command.Process{Stderr: zap.NewStdLog(r.lg).Writer()}
	from, err := source.Open(ctx, process, r.cfg.Pod.RestoreFrom)
	if err != nil {
		return err
	}

	// The restored cluster writes to --backup-to. If that is another archive, its timelines are
	// checked too.
	var targetLines []*archive.Line
	if address := r.cfg.Backup.To; address != "" && address != r.cfg.Pod.RestoreFrom {
		to, err := source.Open(ctx, process, address)
		if err != nil {
			return err
		}
		targetLines = to.Catalog.Lines
	}

	// Each restored cluster begins a new timeline in its archive. So a timeline that branches off
	// at the point shows that the point was restored before. Check this before Find, which would
	// fail if the point has expired from the archive since then.
	branchesAtPoint := func(l *archive.Line) bool { return l.Before() == id }
	if slices.ContainsFunc(slices.Concat(from.Catalog.Lines, targetLines), branchesAtPoint) {
		return errUsed
	}

	stagedCfg := r.stagedConfig()
	point, err := source.Find(ctx, from, datadir.RestoreScratchPath(stagedCfg.DataDir))
	if err != nil {
		return err
	}

	// The restore raises the point's revision by Bump, and the restored cluster begins at that sum.
	// If a timeline has already reached the sum, clients would see revisions a second time. This
	// applies to the timelines of the point's own cluster, and to those at --backup-to.
	firstRevision := point.Revision + id.Bump
	reachesFirstRevision := func(l *archive.Line) bool { return l.HighestRevision() >= firstRevision }
	switch {
	case slices.ContainsFunc(slices.Concat(point.Cluster.Lines, targetLines), reachesFirstRevision):
		return errUsed
	case r.founders.Self.ID == 0: // this pod is no founder
		return nil
	}

	remedy := `restore again with an ID from "dolmen backup verify --` + reader.HighFlag + `"`
	fmt.Fprintln(from.Warnings, "Warning:", reader.ExplainScale(firstRevision, remedy))

	r.lg.Info("reading the point from the backup", zap.Stringer("point-id", id), zap.Stringer("state", point))
	return offline.RestoreFounder(ctx, stagedCfg, r.founders, from, point)
}

// stagedConfig returns the member's configuration with the staging directory for its data.
func (r *restore) stagedConfig() *config.Config {
	staged := *r.cfg
	staged.DataDir = r.volume.stagedDir(r.point)
	return &staged
}

// newSource returns a backup.Source that opens archives and finds r.point in them. It uses the
// member's settings for S3, and the pod's identity for decryption. After an error, the returned
// Source lacks a setting and must not be used.
func (r *restore) newSource() (*backup.Source, error) {
	// A backup.Source takes its settings only from flags. So they are defined and set here, as if
	// they came from a command line.
	source, flags := &backup.Source{}, pflag.NewFlagSet("restore", pflag.ContinueOnError)
	source.AddFlags(flags)
	source.AddPointFlags(flags, r.point)

	return source, errors.Join(flags.Set("identity", r.cfg.Pod.RestoreIdentity), source.UseSettings(r.cfg.Backup.S3))
}
