// Package backup has the commands that read the archive of a continuous backup, and the code that
// "dolmen snapshot restore" shares with them. They need the target and its credentials, and no
// running member.
package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/machine"
	"github.com/dolmen-io/dolmen/internal/when"
)

// Archive is an archive that was opened and listed.
type Archive struct {
	Target  archive.Target
	Catalog *archive.Catalog

	// Warnings gets a line for each damaged object that a restore does without, and for each
	// difference that it accepts.
	Warnings io.Writer

	// Notes gets a description of the state that a command is about to take. It is io.Discard if
	// the result is JSON, which describes the state too.
	Notes io.Writer

	// AcceptsDifferences lets a restore continue if the data differs from what a member had.
	AcceptsDifferences bool

	// Progress may be nil.
	Progress func(step string, done, total int64)

	// Args are the arguments of the command, with exact times. Errors suggest command lines that
	// are made from them.
	Args []string

	// NameState returns the flag, and its value, with which such a command line names another
	// state. If NameState is nil, the flag is --at.
	NameState func(state string) (flag, value string)

	// wantsHigh is true if new point IDs are on the high scale, whatever the archive has: the user
	// has given HighFlag, or a point ID on that scale.
	wantsHigh bool

	// damaged is set if a full snapshot was damaged and an older one has replaced it. It is the
	// error of the damaged one.
	damaged *replay.ObjectError
}

// Open opens the archive at a URL and lists its objects.
func (s *Source) Open(ctx context.Context, p *command.Process, url string) (*Archive, error) {
	t, err := s.openTarget(p, url)
	if err != nil {
		return nil, err
	}
	c, err := archive.ReadCatalog(ctx, t)
	if err != nil {
		return nil, err
	}

	givenID, err := archive.ParsePointID(s.At())
	hasHighID := err == nil && IsHigh(givenID.Bump)
	return &Archive{
		Target:   t,
		Catalog:  c,
		Warnings: p.Stderr,
		Notes:    io.Discard,
		Args:     s.writeExactTime(p.Args, time.Now()),

		wantsHigh: s.high || hasHighID,
	}, nil
}

// requireArchive returns an error if there is no archive at the target. A target without an archive
// lists as empty.
func (a *Archive) requireArchive() error {
	if len(a.Catalog.Lines) > 0 {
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
}

// String returns the revision, the time and the zone.
func (p *Point) String() string { return DescribeState(p.Revision, p.Time) }

// DescribeState returns a revision and its time in the local zone, as text for users.
func DescribeState(revision int64, at time.Time) string {
	return fmt.Sprintf("revision %d of %s", revision, when.When{Time: at.Local()})
}

// Find returns the point that the flags --at and --line name. scratch is a directory for temporary
// files.
func (s *Source) Find(ctx context.Context, a *Archive, scratch string) (*Point, error) {
	now := time.Now()
	at, err := when.Parse(s.at, now)
	if err != nil {
		return nil, fmt.Errorf("--at: %w", err)
	}
	if strings.EqualFold(strings.TrimSpace(s.at), "now") {
		at = when.When{} // the newest state that there is, also if the cluster has been quiet since
	}
	point, err := s.FindState(ctx, a, at, scratch)
	return point, when.ExplainDay(err, s.at, now)
}

// FindState returns the point of a state, in the cluster and the timeline that the flags name. It
// warns if changes that followed the state may be missing in the archive.
func (s *Source) FindState(ctx context.Context, a *Archive, at when.When, scratch string) (*Point, error) {
	point, err := a.findPoint(ctx, at, s.choiceFor(a), scratch)
	if err == nil && point.isLast {
		fmt.Fprintf(a.Warnings, "Note: the last change in the archive is %s; a later one may be missing\n", point)
	}
	return point, err
}

// findPoint resolves at, such as a time or a revision, to an exact point in the archive: a timeline
// and the index of a log entry. If the archive does not tell that index, findPoint finds it by a
// replay in the directory scratch.
//
// The point's ID includes the bump, the amount by which a restore raises the revisions. If at is a
// point ID, its bump is kept. Otherwise findPoint chooses a new one.
func (a *Archive) findPoint(ctx context.Context, at when.When, choice archive.Choice, scratch string) (*Point, error) {
	if err := a.requireArchive(); err != nil {
		return nil, err
	}

	point := &Point{isLatest: at == when.When{}} // the zero value means the newest state
	err := a.replayState(ctx, at, choice, func(plan *archive.Plan) (err error) {
		point.Cluster, point.ID.Line = plan.Cluster, plan.Line
		// plan.End is set only if changes after this state may be missing in the archive.
		point.isLast = plan.End != archive.Position{}
		point.Position, err = replay.Locate(ctx, a.replayOptions(plan, scratch))
		return err
	})
	if err != nil {
		return nil, err
	}

	point.ID.Index, point.ID.Bump = point.Index, a.chooseBump(point.Revision, time.Now())
	if givenID, err := archive.ParsePointID(at.Point); err == nil { // at is a point ID
		if a.wantsHigh && !IsHigh(point.Revision+givenID.Bump) {
			return nil, RefuseLowID(point.ID)
		}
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
		restored, err = run(plan)
		return err
	})
	if err != nil {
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
// snapshot of the same timeline. It removes the damaged snapshot from the catalog, records the
// error in a.damaged, and prints a warning.
func (a *Archive) replayState(
	ctx context.Context, at when.When, choice archive.Choice, run func(*archive.Plan) error,
) error {
	var lastDamaged *replay.ObjectError // the error of the previous attempt; nil during the first one
	for {
		plan, err := a.plan(ctx, at, choice)
		if err != nil && lastDamaged != nil {
			// The previous attempt has set choice.Line to the timeline of the damaged snapshot.
			return a.explainDamage(choice.Line,
				fmt.Errorf("%w; no other full snapshot leads to this state: %w", lastDamaged, err))
		}
		if err != nil {
			return a.explainPlan(ctx, err, at, choice)
		}

		// Further attempts stay in this timeline.
		choice = archive.Choice{Line: plan.Line, AllowMissing: choice.AllowMissing}
		if err = run(plan); err == nil {
			return nil
		}

		// Another attempt can help only if the damaged object is a full snapshot.
		var damaged *replay.ObjectError
		if !errors.As(err, &damaged) || !damaged.Full {
			return a.explainDamage(plan.Line, err)
		}
		// Each attempt must remove a snapshot from the catalog, or the loop would never end.
		if dropped := a.dropFull(plan.Line, damaged.Name); !dropped {
			return a.explainDamage(plan.Line, err)
		}
		lastDamaged, a.damaged = damaged, damaged
		fmt.Fprintf(a.Warnings, "Warning: %v; trying the full snapshot before it\n", damaged)
	}
}

// plan returns the plan for a state. At some times, the clocks of members contradicted each other,
// so that a time may mean several states. Then plan reads the archive to see whether the time means
// the same state by all clocks.
func (a *Archive) plan(ctx context.Context, at when.When, choice archive.Choice) (*archive.Plan, error) {
	plan, err := a.Catalog.Plan(at, choice)
	var ambiguous *archive.AmbiguousError
	if errors.As(err, &ambiguous) {
		switch same, failed := replay.LocateCandidates(ctx, a.replayOptions(nil, ""), ambiguous); {
		case failed != nil:
			return nil, a.explainDamage(ambiguous.Candidates[0].Line, failed)
		case same != nil:
			return same, nil
		}
	}
	return plan, err
}

// findTimeline returns a timeline by its ID, which must be that of a plan.
func (a *Archive) findTimeline(id string) *archive.Line {
	return a.Catalog.Lines[slices.IndexFunc(a.Catalog.Lines, func(l *archive.Line) bool { return l.ID == id })]
}

// dropFull removes a full snapshot from the catalog, but not from the archive, so that later plans
// do without it. It reports whether the snapshot was there.
func (a *Archive) dropFull(timeline, name string) bool {
	l := a.findTimeline(timeline)
	before := len(l.Fulls)
	l.Fulls = slices.DeleteFunc(l.Fulls, func(f archive.Full) bool { return f.Name() == name })
	return len(l.Fulls) < before
}

// explainDamage completes the error for a damaged segment, or for data that differs from a
// member's, with the last state that can be restored.
func (a *Archive) explainDamage(timeline string, err error) error {
	var difference *replay.DifferenceError
	if errors.As(err, &difference) {
		return a.explainDifference(timeline, difference, err)
	}
	var damaged *replay.ObjectError
	if !errors.As(err, &damaged) || damaged.Full {
		return err
	}
	return fmt.Errorf("%w; the last state before it is %s", err, a.describeRestorable(timeline, damaged.Before))
}

// explainDifference completes the error for data that differs from a member's: what the difference
// means, and how to go on.
func (a *Archive) explainDifference(timeline string, d *replay.DifferenceError, err error) error {
	text := "Either that member had wrong data when it wrote the archive, or the archived changes differ from those that the members applied."
	if d.Equal.Index != 0 {
		text += "\nThe last state without a difference is " + a.describeRestorable(timeline, d.Equal)
	}
	return fmt.Errorf(
		"%w\n%s\nTo restore a later state anyway, add --skip-hash-check to \"backup fetch\" or \"snapshot restore\"", err, text)
}

// describeRestorable describes a state, and names the flag that restores it.
func (a *Archive) describeRestorable(timeline string, at archive.Position) string {
	id := archive.PointID{Line: timeline, Index: at.Index, Bump: a.chooseBump(at.Revision, time.Now())}
	return fmt.Sprintf("%s: restore that with --at=%s", DescribeState(at.Revision, at.Time), id)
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

// planVerification plans a replay up to p that also checks a full snapshot: the one at which a
// normal restore of p would begin. It returns a plan that begins at an older snapshot, and the
// snapshot to compare the replayed data with. If no older snapshot leads to p, it returns the
// normal plan and a nil snapshot.
func (a *Archive) planVerification(p *Point) (*archive.Plan, *archive.Full, error) {
	at := when.When{Point: p.ID.String()}
	normalPlan, err := a.Catalog.Plan(at, archive.Choice{})
	if err != nil {
		return nil, nil, err
	}

	// Hide the snapshot of the normal plan for a moment, so that the catalog chooses an older one.
	timeline := a.findTimeline(normalPlan.Line)
	allFulls := slices.Clone(timeline.Fulls)
	a.dropFull(normalPlan.Line, normalPlan.Full.Name())
	olderPlan, err := a.Catalog.Plan(at, archive.Choice{})
	timeline.Fulls = allFulls
	if err != nil {
		return normalPlan, nil, nil //nolint:nilerr // no older snapshot leads to the point
	}
	return olderPlan, &normalPlan.Full, nil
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
func (s *Source) FindRevision(ctx context.Context, a *Archive, revision int64, scratch string) (*Point, error) {
	choice := s.choiceFor(a)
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
	if err := a.beginBefore(p, archive.Until{Revision: v.Since.Revision, Time: v.Since.Time}); err != nil {
		return begin, err
	}
	_, err = a.replayPoint(ctx, p, func(plan *archive.Plan) (*replay.Point, error) {
		begin = plan.Full.Position
		return replay.ReadVersions(ctx, a.replayOptions(plan, scratch), v.Range, v.Previous, fn)
	})
	return begin, err
}

// beginBefore makes the next restore of p begin at a full snapshot that is not after since, a time
// or a revision. For that, it removes snapshots that may be later from the catalog. If no snapshot
// is that old, the restore begins at the oldest one that leads to p. A zero since removes nothing.
func (a *Archive) beginBefore(p *Point, since archive.Until) error {
	at := when.When{Point: p.ID.String()}
	plan, err := a.Catalog.Plan(at, archive.Choice{})
	if err != nil {
		return err
	}
	if since == (archive.Until{}) {
		return nil // any snapshot is old enough
	}

	// While the plan's snapshot may be later than since, drop it, so that the catalog chooses an
	// older one.
	timeline := a.findTimeline(plan.Line)
	for timeline.MayFollow(plan.Full, since) {
		fulls := slices.Clone(timeline.Fulls)
		a.dropFull(timeline.ID, plan.Full.Name())
		if plan, err = a.Catalog.Plan(at, archive.Choice{}); err != nil {
			timeline.Fulls = fulls // undo the last removal

			return nil //nolint:nilerr // no older snapshot leads to the point
		}
	}
	return nil
}

const (
	// garbageShare is the part of the memory that may be garbage during a restore: an eighth, but
	// at most maxGarbage bytes. Go's default is as much garbage as there is data. Then small
	// amounts of data are collected many times a second.
	garbageShare = 8
	maxGarbage   = 512 << 20
)

// OpenForRestore opens the archive at a URL for a command that restores. The command shows its
// progress on standard error, unless form is JSON. end erases the progress bar, and must be called
// before the result is printed. end may be called more than once.
//
// Until end is called, the garbage collector runs less often (see garbageShare), unless GOGC or
// GOMEMLIMIT is set.
func (s *Source) OpenForRestore(
	ctx context.Context, p *command.Process, url string, form command.Format,
) (a *Archive, end func(), err error) {
	a, err = s.Open(ctx, p, url)
	if err != nil {
		return nil, nil, err
	}

	// Notes and warnings go through the bar, which erases itself before it writes them.
	bar := p.ProgressBar()
	if form != command.FormatJSON {
		bar.Lines = true // without a terminal, show the progress as lines of text
		a.Progress, a.Notes = bar.ProgressFunc(), bar
	}
	a.Warnings = bar

	if command.Getenv(p.Environ, "GOGC") != "" || command.Getenv(p.Environ, "GOMEMLIMIT") != "" {
		return a, bar.Clear, nil // the user has decided how much memory the process may use
	}
	availableBytes := machine.ReadMemory(os.DirFS("/")).Available()
	garbage := min(availableBytes/garbageShare, maxGarbage)
	resetCollector := machine.SetMinGarbage(garbage, garbage)
	return a, func() {
		bar.Clear()
		resetCollector()
	}, nil
}
