package reader

import (
	"context"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
)

// Verify checks that a point can be restored. It replays the archive in the directory scratch, and
// compares the data with the checksums that members have archived. A damaged full snapshot is an
// error even if another one leads to the state.
//
// comparedFull is a newer full snapshot on the way, with which the data was compared too, or nil if
// there was none.
func (a *Archive) Verify(
	ctx context.Context, point *Point, scratch string,
) (restored *replay.Point, comparedFull *archive.Full, err error) {
	if a.damaged != nil { // FindState has passed over a damaged full snapshot
		return nil, nil, explainReplaced(point, a.damaged)
	}

	plan, comparedFull, err := a.planVerification(ctx, point)
	if err != nil {
		return nil, nil, err
	}
	o := a.replayOptions(plan, scratch)
	o.Compare = comparedFull
	restored, err = replay.Verify(ctx, o)
	if errors.Is(err, archive.ErrOtherKey) && a.fallBackOnAvoided(plan, err) {
		return a.Verify(ctx, point, scratch)
	}

	// If the first checksum that the replay compares differs (ErrDiffers), the replay suspects
	// plan.Full and returns an ObjectError for it. That snapshot was readable, so the error is
	// reported as a difference and not as damage.
	var damaged *replay.ObjectError
	isFullDamaged := errors.As(err, &damaged) && damaged.Full && !errors.Is(err, replay.ErrDiffers)

	// The replay may read two full snapshots: plan.Full, at which it begins, and comparedFull. If
	// one of them is damaged, the other one still leads to the point.
	usesTwoFulls := comparedFull != nil
	if isFullDamaged && usesTwoFulls {
		return nil, nil, explainReplaced(point, err)
	}
	var difference *replay.DifferenceError
	hasTwoWriters := usesTwoFulls && comparedFull.Member != plan.Full.Member
	if hasTwoWriters && errors.As(err, &difference) && difference.Revision == comparedFull.Revision {
		return nil, nil, explainWriters(point, &plan.Full, comparedFull, difference)
	}
	if err != nil {
		return nil, nil, a.explainDamage(plan.Timeline, err)
	}
	if err := a.reportOtherRevision(point, restored); err != nil {
		return nil, nil, err
	}

	point.setReplayed(restored.Position)
	return restored, comparedFull, nil
}

// planVerification plans a replay up to p that also checks a full snapshot: the one at which a
// normal restore of p would begin. It returns a plan that begins at an older snapshot, and the
// snapshot to compare the replayed data with. If no older snapshot leads to p, or only a less
// trusted one, it returns the normal plan and a nil snapshot. It reports a suspect normal plan.
func (a *Archive) planVerification(ctx context.Context, p *Point) (*archive.Plan, *archive.Full, error) {
	at := when.When{Point: p.ID.String()}
	normalPlan, err := a.readPlan(ctx, at, archive.Choice{})
	if err != nil {
		return nil, nil, err
	}
	if err := a.reportSuspect(p, normalPlan); err != nil {
		return nil, nil, err
	}

	olderPlan, err := a.readPlan(ctx, at, archive.Choice{}, normalPlan.Full)
	if errors.Is(err, archive.ErrUnlisted) {
		return nil, nil, err
	}
	if err != nil || olderPlan.IsLessTrusted(normalPlan) {
		return normalPlan, nil, nil //nolint:nilerr // no older snapshot leads to the point
	}
	return olderPlan, &normalPlan.Full, nil
}

// explainReplaced adds to the error of a damaged full snapshot that another one leads to the point.
func explainReplaced(point *Point, err error) error {
	return fmt.Errorf("%w; %s can still be restored from another full snapshot: --at=%s", err, point, point.ID)
}
