// Package reader finds states in the archive of a continuous backup, and restores or reads them. It
// passes over damaged full snapshots, chooses the revisions of a restored cluster, and says in its
// errors how to go on.
package reader

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/when"
)

// Archive is an archive that was opened and listed.
type Archive struct {
	Target  archive.Target
	Catalog *archive.Catalog // may be an outline

	// Warnings gets a line for each damaged object that a restore does without, and for each
	// difference that it accepts.
	Warnings io.Writer

	// Notes gets a description of the state that a command is about to take. It is io.Discard if
	// the result is JSON, which describes the state too.
	Notes io.Writer

	// AcceptsDifferences lets a restore continue if the data differs from what a member had.
	AcceptsDifferences bool

	// RefusesSuspect turns the warning about suspect data into an error, for a user who sees no
	// warnings.
	RefusesSuspect bool

	// Progress may be nil.
	Progress func(step string, done, total int64)

	// Call makes the command lines that errors suggest.
	Call Call

	// NameState returns the flag, and its value, with which such a command line names another
	// state. If NameState is nil, the flag is --at.
	NameState func(state string) (flag, value string)

	// WantsHigh is true if new point IDs are on the high scale, whatever the archive has: the user
	// has given a point ID on that scale.
	WantsHigh bool

	// damaged is set if a full snapshot was damaged and an older one has replaced it. It is the
	// error of the damaged one.
	damaged *replay.ObjectError

	// skipped has the full snapshots without which all further plans do.
	skipped []archive.Full
}

// RequireArchive returns an error if there is no archive at the target. A target without an archive
// lists as empty.
func (a *Archive) RequireArchive() error {
	if len(a.Catalog.Timelines) > 0 {
		return nil
	}
	return fmt.Errorf("there is no archive in %s; give the address that the members have as --backup-to", a.Target)
}

// Point is a state in an archive.
type Point struct {
	archive.Position
	ID       archive.PointID
	Cluster  *archive.Cluster
	isLast   bool // the archive ends or has a gap after it, so later changes may be missing
	isLatest bool // the user has asked for the newest state
	// isBehind is true if the state is a standby's, whose source may have had a later one by then.
	isBehind bool
	// isEstimate is true if estimated times have decided which state a time means.
	isEstimate bool
	// isByRevision is true if the state was named by a revision.
	isByRevision bool

	// IsSuspect is set by a replay that had to begin at a full snapshot which may have wrong data, or
	// that has missed the named revision.
	IsSuspect bool
}

// String returns the revision, the time and the zone.
func (p *Point) String() string { return DescribeState(p.Revision, p.Time) }

// FindState returns the point of a state in a history. It warns if changes that followed the state
// may be missing in the archive. scratch is a directory for temporary files.
func (a *Archive) FindState(ctx context.Context, h History, at when.When, scratch string) (*Point, error) {
	point, err := a.findPoint(ctx, at, h.choiceFor(a), scratch)
	if err != nil {
		return nil, err
	}
	if point.isLast {
		fmt.Fprintf(a.Warnings, "Note: the last change in the archive is %s; a later one may be missing\n", point)
	}
	if point.isEstimate {
		fmt.Fprintln(a.Warnings, "Warning: after a crash or an absence, a member has estimated the times of "+
			"the changes around this state, so the state may be earlier or later than the time. "+
			"Check it, or give a revision instead.")
	}
	a.warnOfAbandonedSite(point)
	a.warnOfBreak(ctx, point, at.Time)
	return point, nil
}

// findPoint resolves at, such as a time or a revision, to an exact point in the archive: a timeline
// and the index of a log entry. If the archive does not tell that index, findPoint finds it by a
// replay in the directory scratch.
//
// The point's ID includes the bump, the amount by which a restore raises the revisions. If at is a
// point ID, its bump is kept. Otherwise findPoint chooses a new one.
func (a *Archive) findPoint(ctx context.Context, at when.When, choice archive.Choice, scratch string) (*Point, error) {
	if err := a.RequireArchive(); err != nil {
		return nil, err
	}

	point := &Point{isLatest: at == when.When{}} // the zero value means the newest state
	point.isByRevision = at.Revision != 0
	err := a.replayState(ctx, at, choice, func(plan *archive.Plan) (err error) {
		point.Cluster, point.ID.Timeline = plan.Cluster, plan.Timeline
		// plan.End is set only if changes after this state may be missing in the archive.
		point.isLast = plan.End != archive.Position{}
		end, err := replay.Locate(ctx, a.replayOptions(plan, scratch))
		point.Position, point.isEstimate = end.Position, end.IsEstimate
		return err
	})
	if err != nil {
		return nil, err
	}

	point.ID.Index, point.ID.Bump = point.Index, a.chooseBump(point.Revision, time.Now())
	if givenID, err := archive.ParsePointID(at.Point); err == nil { // at is a point ID
		point.ID.Bump = givenID.Bump
	}
	return point, nil
}

// Restore writes the state of a point to a new snapshot file at path. It does not raise the
// revisions. scratch is a directory for temporary files.
func (a *Archive) Restore(ctx context.Context, p *Point, scratch, path string) (*replay.Point, error) {
	return a.replayPoint(ctx, p, func(plan *archive.Plan) (*replay.Point, error) {
		return replay.Restore(ctx, a.replayOptions(plan, scratch), path)
	})
}

// replayPoint calls run with a plan for a point, and sets the position of the point to the restored
// one. If a full snapshot is damaged, it calls run again, as replayState does.
func (a *Archive) replayPoint(
	ctx context.Context, p *Point, run func(*archive.Plan) (*replay.Point, error),
) (restored *replay.Point, err error) {
	err = a.replayState(ctx, when.When{Point: p.ID.String()}, archive.Choice{}, func(plan *archive.Plan) (err error) {
		if err = a.reportSuspect(p, plan); err == nil {
			restored, err = run(plan)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := a.reportOtherRevision(p, restored); err != nil {
		return nil, err
	}

	p.setReplayed(restored.Position)
	return restored, nil
}

// setReplayed sets the position of the point to the one that a replay has reached. It keeps a time
// that findPoint has located, because the replay may have begun at a full snapshot of a member
// whose clock is ahead.
func (p *Point) setReplayed(reached archive.Position) {
	located := p.Time
	p.Position = reached
	if !located.IsZero() {
		p.Time = located
	}
}

// replayState plans the replay of the state that at names, and calls run to carry the plan out. If
// run fails because the plan's full snapshot is damaged, replayState tries again from an older full
// snapshot of the same timeline. It adds the damaged snapshot to a.skipped, records the error in
// a.damaged, and prints a warning.
func (a *Archive) replayState(
	ctx context.Context, at when.When, choice archive.Choice, run func(*archive.Plan) error,
) error {
	var lastDamaged *replay.ObjectError // the error of the previous attempt; nil during the first one
	for {
		plan, err := a.plan(ctx, at, choice)
		if err != nil && lastDamaged != nil {
			// The previous attempt has set choice.Timeline to the timeline of the damaged snapshot.
			return a.explainDamage(choice.Timeline,
				fmt.Errorf("%w; no other full snapshot leads to this state: %w", lastDamaged, err))
		}
		if err != nil {
			return a.explainPlan(ctx, err, at, choice)
		}

		// Further attempts stay in this timeline.
		choice = archive.Choice{Timeline: plan.Timeline, AllowMissing: choice.AllowMissing}
		if err = run(plan); err == nil {
			return nil
		}

		if a.fallBackOnAvoided(plan, err) {
			continue
		}

		// Otherwise, another attempt can help only if the damaged object is a full snapshot.
		var damaged *replay.ObjectError
		if !errors.As(err, &damaged) || !damaged.Full {
			return a.explainDamage(plan.Timeline, err)
		}
		// Each attempt must skip another snapshot, or the loop would never end.
		if !a.skip(plan.Timeline, func(f archive.Full) bool { return f.Name() == damaged.Name }) {
			return a.explainDamage(plan.Timeline, err)
		}
		lastDamaged, a.damaged = damaged, damaged
		fmt.Fprintf(a.Warnings, "Warning: %v; trying the full snapshot before it\n", damaged)
	}
}

// plan returns the plan for a state. At some times, the clocks of members contradicted each other,
// so that a time may mean several states. Then plan reads the archive to see whether the time means
// the same state by all clocks.
func (a *Archive) plan(ctx context.Context, at when.When, choice archive.Choice) (*archive.Plan, error) {
	plan, err := a.readPlan(ctx, at, choice)
	if ambiguous, ok := errors.AsType[*archive.AmbiguousError](err); ok {
		switch same, failed := replay.LocateCandidates(ctx, a.replayOptions(nil, ""), ambiguous); {
		case failed != nil:
			return nil, a.explainDamage(ambiguous.Candidates[0].Timeline, failed)
		case same != nil:
			return same, nil
		}
	}
	return plan, err
}

// findTimeline returns a timeline by its ID, which must be that of a plan.
func (a *Archive) findTimeline(id string) *archive.Timeline {
	timelines := a.Catalog.Timelines
	return timelines[slices.IndexFunc(timelines, func(l *archive.Timeline) bool { return l.ID == id })]
}

// readPlan plans a replay without the snapshots in a.skipped and in more.
func (a *Archive) readPlan(
	ctx context.Context, at when.When, choice archive.Choice, more ...archive.Full,
) (*archive.Plan, error) {
	return a.Catalog.ReadPlan(ctx, a.Target, at, choice, slices.Concat(a.skipped, more)...)
}

// findFulls returns the matching full snapshots of a timeline that are not skipped yet.
func (a *Archive) findFulls(timeline string, matches func(archive.Full) bool) []archive.Full {
	return slices.DeleteFunc(slices.Clone(a.findTimeline(timeline).Fulls), func(f archive.Full) bool {
		return !matches(f) || slices.Contains(a.skipped, f)
	})
}

// skip makes later plans do without the result of findFulls. It reports whether there is any.
func (a *Archive) skip(timeline string, matches func(archive.Full) bool) bool {
	found := a.findFulls(timeline, matches)
	a.skipped = append(a.skipped, found...)
	return len(found) > 0
}

// replayOptions returns the options for package replay to execute a plan. scratch is a directory
// for temporary files.
func (a *Archive) replayOptions(plan *archive.Plan, scratch string) replay.Options {
	o := replay.Options{Target: a.Target, Plan: plan, Files: files.OS(), Dir: scratch, Progress: a.Progress}
	if a.AcceptsDifferences {
		o.AcceptDifference = func(d *replay.DifferenceError) {
			fmt.Fprintf(a.Warnings, "Warning: %v; the restore continues\n", d)
		}
	}
	return o
}

// ReadKeys calls fn for the keys of a range that exist at a point, in ascending order. scratch is a
// directory for temporary files.
func (a *Archive) ReadKeys(
	ctx context.Context, p *Point, r replay.Range, scratch string, fn func(*mvccpb.KeyValue) error,
) error {
	_, err := a.replayPoint(ctx, p, func(plan *archive.Plan) (*replay.Point, error) {
		return replay.ReadKeys(ctx, a.replayOptions(plan, scratch), r, fn)
	})
	return err
}

// FindRevision returns the point of a revision. If the archive does not have the revision, it
// returns the last point before it.
func (a *Archive) FindRevision(ctx context.Context, h History, revision int64, scratch string) (*Point, error) {
	choice := h.choiceFor(a)
	choice.AllowMissing = true
	return a.findPoint(ctx, when.When{Revision: revision}, choice, scratch)
}

// Versions says which versions of keys to read from an archive.
type Versions struct {
	replay.Range

	// Since is the time or revision from which on versions are needed. Reading begins at the last
	// full snapshot before Since. If Since is zero, it begins at the last full snapshot before the
	// end.
	Since when.When

	// Previous requests each event with the version before it.
	Previous bool
}

// ReadVersions calls fn for the versions and deletions of keys up to a point, as
// [replay.ReadVersions] does. It returns the position of the full snapshot at which they begin.
func (a *Archive) ReadVersions(
	ctx context.Context, p *Point, v Versions, scratch string, fn func(replay.Version) error,
) (
	begin archive.Position, err error,
) {
	if err := a.beginBefore(ctx, p, archive.Until{Revision: v.Since.Revision, Time: v.Since.Time}); err != nil {
		return begin, err
	}
	_, err = a.replayPoint(ctx, p, func(plan *archive.Plan) (*replay.Point, error) {
		begin = plan.Full.Position
		return replay.ReadVersions(ctx, a.replayOptions(plan, scratch), v.Range, v.Previous, fn)
	})
	return begin, err
}

// beginBefore makes the next restore of p begin at a full snapshot that is not after since, a time
// or a revision. For that, it skips the snapshots that may be later. If no snapshot is that old,
// the restore begins at the oldest one that leads to p. A zero since skips nothing.
func (a *Archive) beginBefore(ctx context.Context, p *Point, since archive.Until) error {
	at := when.When{Point: p.ID.String()}
	plan, err := a.readPlan(ctx, at, archive.Choice{})
	if err != nil {
		return err
	}
	if since == (archive.Until{}) {
		return nil // any snapshot is old enough
	}

	timeline := a.findTimeline(plan.Timeline)
	for timeline.MayFollow(plan.Full, since) {
		later := a.findFulls(timeline.ID, func(f archive.Full) bool {
			return plan.Full.Index <= f.Index && f.Index <= p.ID.Index
		})
		if plan, err = a.readPlan(ctx, at, archive.Choice{}, later...); err != nil {
			if errors.Is(err, archive.ErrUnlisted) {
				return err
			}
			return nil // no older snapshot leads to the point
		}
		a.skipped = append(a.skipped, later...)
	}
	return nil
}
