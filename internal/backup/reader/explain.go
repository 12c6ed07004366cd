package reader

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
)

// Call is the command that reads an archive. Errors suggest to repeat it with other flags.
type Call interface {
	// With returns the command line with one more argument, as text to type.
	With(argument string) string
	// WithFlag returns the command line with a new value for a flag, as text to type.
	WithFlag(name, value string) string
}

// explainPlan adds advice to err, the error of Catalog.Plan for at and choice. If several states
// match, the result is a when.AmbiguousError that lists a command line for each. If the
// archive lacks the state but can restore an earlier one, the result suggests --allow-missing.
// It also names other timelines that have the state. Other errors are returned unchanged.
func (a *Archive) explainPlan(ctx context.Context, err error, at when.When, choice archive.Choice) error {
	if ambiguous, ok := errors.AsType[*archive.AmbiguousError](err); ok {
		// There are two causes: the members' clocks disagreed at the wanted time, or several
		// clusters or timelines have the state. Only in the first case do candidates have a Plan.
		if isAboutClocks := ambiguous.Candidates[0].Plan != nil; isAboutClocks {
			return when.AmbiguousError(a.explainClocks(ambiguous))
		}
		return when.AmbiguousError(a.explainHistories(ctx, ambiguous))
	}

	var missing *archive.MissingError
	if !errors.As(err, &missing) {
		return err
	}
	if choice.Current != "" {
		err = a.offerOtherTimelines(ctx, missing, at, choice.Current)
	}
	if !choice.AllowMissing {
		// Suggest --allow-missing only if it would lead to a plan.
		choice.AllowMissing = true
		if _, planErr := a.readPlan(ctx, at, choice); planErr == nil {
			return fmt.Errorf("%w\nTo use the last state before it instead, type:\n  %s", err,
				a.Call.With("--allow-missing"))
		}
	}
	return err
}

// offerOtherTimelines returns the error for a state that the history of the running cluster lacks.
// current is the timeline of that cluster. If a timeline has the state nevertheless, such as one
// that a rollback has left, the error has the command line that reads it.
func (a *Archive) offerOtherTimelines(
	ctx context.Context, missing *archive.MissingError, at when.When, current string,
) error {
	// A cluster that was restored from a file counts as another one, so a time is looked for in all
	// clusters. The same revision in another cluster means nothing.
	timelines := a.Catalog.Timelines
	if at.Time.IsZero() {
		timelines = a.Catalog.ClusterOf(current).Timelines
	}

	var offers string
	for _, l := range timelines {
		if plan, err := a.readPlan(ctx, at, archive.Choice{Timeline: l.ID}); err == nil {
			offers += fmt.Sprintf("\nTimeline %s of cluster %s has that state. To use it, type:\n  %s",
				l.ID, DescribeCluster(plan.Cluster), a.Call.With("--line="+l.ID))
		}
	}

	isNewest := at == when.When{} // each timeline has a newest state of its own
	switch {
	case offers == "" || isNewest:
		return missing
	case missing.Reachable.Index == 0: // its text says that the whole archive begins later
		return fmt.Errorf("%s is not in the archived history of the running cluster%s", at, offers)
	}
	return fmt.Errorf("%w%s", missing, offers)
}

// explainHistories returns the text for a state that several clusters or timelines have. It lists
// each of them with the complete command line that chooses it.
func (a *Archive) explainHistories(ctx context.Context, e *archive.AmbiguousError) string {
	// Keep only the first line of the error. The list below replaces the others.
	text, _, _ := strings.Cut(e.Error(), "\n")
	for _, c := range e.Candidates {
		flag := "--line=" + c.Timeline
		if c.Choice.Cluster != "" {
			flag = "--cluster=" + c.Choice.Cluster
		}
		text += fmt.Sprintf("\n%s: the last change is %s\n  %s", a.DescribeCandidate(ctx, c),
			DescribeState(c.Last.Revision, c.Last.Time), a.Call.With(flag))
	}
	return text
}

// explainClocks returns the text for a time that may mean several states, because clocks
// contradicted each other then. It lists the state by each clock, with a complete command line, and
// says how many revisions lie between them.
func (a *Archive) explainClocks(e *archive.AmbiguousError) string {
	// Keep only the first line of the error. The list below replaces the others.
	text, _, _ := strings.Cut(e.Error(), "\n")

	// There is one candidate for the clock that was most ahead, and one for the clock that was most
	// behind. If only one of these clocks leads to a state, first and last are the same.
	first, last := e.Candidates[0], e.Candidates[len(e.Candidates)-1]
	for _, c := range e.Candidates {
		text += fmt.Sprintf("\nIf %s was right, the last change is %s in the archive", c.Clock,
			DescribeState(c.Last.Revision, c.Last.Time))
		// The cluster is named only if the candidates belong to different ones.
		if first.Cluster.ID != last.Cluster.ID {
			text += ", of cluster " + DescribeCluster(c.Cluster)
		}

		// The time is ambiguous, so the command line names the state by its point ID instead. That
		// ID also says by how much a restore raises the revisions (Bump).
		id := archive.PointID{
			Timeline: c.Timeline, Index: c.Last.Index, Bump: a.chooseBump(c.Last.Revision, time.Now()),
		}
		text += "\n  " + a.Call.WithFlag(a.nameState(id.String()))
	}

	// Revisions can lie only between two states of the same timeline.
	if len(e.Candidates) == 1 || first.Timeline != last.Timeline {
		return text
	}
	return text + a.describeBetween(first.Last.Revision, last.Last.Revision)
}

// describeBetween returns a line on the revisions between two states of a timeline, which have the
// revisions older and newer. The line begins with a line feed. The result is "" if the two
// revisions are adjacent.
func (a *Archive) describeBetween(older, newer int64) string {
	if newer <= older {
		return "\nThe keys are the same in both; leases, users or members may differ."
	}
	between := newer - older - 1
	if between == 0 {
		return ""
	}
	flag, value := a.nameState(fmt.Sprint(older + 1))
	return fmt.Sprintf("\nThe %d revisions between them can be chosen too, as in --%s=%s", between, flag, value)
}

// nameState returns the flag that names a state in the call, and its value.
func (a *Archive) nameState(state string) (flag, value string) {
	if a.NameState != nil {
		return a.NameState(state)
	}
	return "at", state
}

// explainDamage completes the error for a damaged segment, or for data that differs from a
// member's, with the last state that can be restored.
func (a *Archive) explainDamage(timeline string, err error) error {
	if difference, ok := errors.AsType[*replay.DifferenceError](err); ok {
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
	id := archive.PointID{Timeline: timeline, Index: at.Index, Bump: a.chooseBump(at.Revision, time.Now())}
	return fmt.Sprintf("%s: restore that with --at=%s", DescribeState(at.Revision, at.Time), id)
}
