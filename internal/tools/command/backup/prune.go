package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// pruneRecord is the result of "prune" as JSON.
type pruneRecord struct {
	Removed bool     `json:"removed"`
	Objects []string `json:"objects"`
}

// pruneCommand returns the command "backup prune".
func pruneCommand(p *command.Process) *cobra.Command {
	var (
		source      Source
		form        command.Format
		keep        string
		dryRun, yes bool
	)

	cmd := &cobra.Command{
		Use:   "prune TARGET",
		Short: "Remove or list the objects that are older than a retention period",
		Long: `Removes expired objects from an archive. Every state within the period --keep stays restorable. Use
the command if the members' credentials do not allow them to delete objects.

The period is counted back from the newest archived change. If a wrong clock has dated that change
in the future, the period is counted back from now. Members also remove expired objects themselves
(see --backup-keep). They count back from the second newest full snapshot, so they keep a little
more than this command does. After --backup-keep has become shorter, they wait a week. This command
ends that wait, if --keep is the shorter period.

If several clusters share the target, the command acts on all of them only if --keep is at least the
period that each has recorded there. Otherwise, choose one with --cluster.

The command always keeps the newest state of each cluster, and never touches unrelated files.`,
		Example: "  dolmen backup prune s3://bucket/prod --keep 30d --dry-run\n  dolmen backup prune s3://bucket/prod --keep 30d --yes",
		Args:    command.OneArgument("target"),
		RunE: func(cmd *cobra.Command, args []string) error {
			// Exactly one of the two flags is required.
			if dryRun == yes {
				return errors.New("give --dry-run to see what would be removed, or --yes to remove it")
			}
			period, err := parsePeriod(keep)
			if err != nil {
				return err
			}

			const interrupted = "Interrupted. Run the same command again for the remaining objects."
			return p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) error {
				a, err := source.Open(ctx, p, args[0])
				if err != nil {
					return err
				}
				clusters, err := source.findClusters(a)
				if err != nil {
					return err
				}

				if err := checkSharedPeriod(ctx, a.Target, clusters, period, time.Now()); err != nil {
					return err
				}
				names, err := prune(ctx, a, clusters, period, time.Now(), dryRun)
				if err != nil {
					return err
				}

				if form == command.FormatJSON {
					return json.NewEncoder(p.Stdout).Encode(pruneRecord{Removed: !dryRun, Objects: names})
				}
				for _, name := range names {
					fmt.Fprintln(p.Stdout, name)
				}
				_, err = fmt.Fprintln(p.Stderr, describePruned(clusters, names, dryRun))
				return err
			})
		},
	}

	source.AddFlags(cmd.Flags())
	source.addClusterFlag(cmd.Flags())
	cmd.Flags().StringVar(&keep, "keep", "", "how long every state stays restorable, as in 30d")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only list what would be removed")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "remove the expired objects")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// mayMeanMonths matches a number with the unit M, and one whose only unit is m.
var mayMeanMonths = regexp.MustCompile(`[0-9]\s*M(?:[^A-Za-z]|$)|^\s*[0-9]+\s*m\s*$`)

// parsePeriod parses --keep. It refuses a unit that may mean months or minutes.
func parsePeriod(text string) (time.Duration, error) {
	if mayMeanMonths.MatchString(text) {
		return 0, fmt.Errorf("--keep=%s may mean months or minutes; give days, as in 30d, or write minutes as 10min",
			text)
	}
	period, isPeriod := when.ParseAge(text)
	if !isPeriod || period <= 0 {
		return 0, fmt.Errorf("--keep=%s is not a period; give one such as 30d or 12h", text)
	}
	return period, nil
}

// errOtherPeriod refuses to apply a period to a cluster for which it may not be meant.
var errOtherPeriod = errors.New("several clusters share this target, and --keep may not be meant for all of them")

// checkSharedPeriod returns errOtherPeriod if there are several clusters, and keep may be shorter
// than the retention period of one.
func checkSharedPeriod(
	ctx context.Context, t archive.Target, clusters []*archive.Cluster, keep time.Duration, now time.Time,
) error {
	if len(clusters) < 2 {
		return nil
	}

	choices, suitsAll := "", true
	for _, c := range clusters {
		notes, err := archive.ReadKeepNotes(ctx, t, c.ID)
		if err != nil {
			return err
		}

		inForce, _ := notes.InForce(keep, now)
		fact := "keeps no more than that"
		switch {
		case len(notes) == 0:
			fact, suitsAll = "has recorded no period", false
		case inForce != keep:
			fact, suitsAll = "keeps older states", false
		}
		choices += fmt.Sprintf("\n  --cluster=%s (%s)", command.Quote(cmp.Or(c.Label, c.ID)), fact)
	}
	if suitsAll {
		return nil
	}
	return command.NewExitError(command.StatusAmbiguous, fmt.Errorf(
		"%w; nothing was removed. `dolmen backup list` shows their members. Add one of these flags:%s",
		errOtherPeriod, choices))
}

// describePruned says how many objects prune removes, and from when on states can be restored
// without them.
func describePruned(clusters []*archive.Cluster, names []string, dryRun bool) string {
	verb, can := "Removed", "can no longer"
	if dryRun {
		verb, can = "Would remove", "could no longer"
	}
	text := fmt.Sprintf("%s %d objects.", verb, len(names))
	if oldest := findOldest(clusters, names); len(names) > 0 && !oldest.IsZero() {
		text += fmt.Sprintf(" States before %s %s be restored.", when.When{Time: oldest.Local()}, can)
	}
	return text
}

// findOldest returns the time of the oldest state that can be restored after some objects are
// removed, or zero if there is no such state.
func findOldest(clusters []*archive.Cluster, removedNames []string) (oldest time.Time) {
	removed := make(map[string]bool, len(removedNames))
	for _, name := range removedNames {
		removed[name] = true
	}

	for _, c := range clusters {
		for _, l := range c.Timelines {
			remaining := archive.Timeline{
				ID: l.ID,
				Fulls: slices.DeleteFunc(slices.Clone(l.Fulls), func(f archive.Full) bool {
					return removed[f.Name()]
				}),
				Segments: slices.DeleteFunc(slices.Clone(l.Segments), func(s archive.Segment) bool {
					return removed[s.Name()]
				}),
			}
			for _, r := range remaining.Ranges() {
				if oldest.IsZero() || r.From.Time.Before(oldest) {
					oldest = r.From.Time
				}
			}
		}
	}
	return oldest
}

// prune removes expired objects and returns their names. With dryRun it only returns the names.
// Every state of the retention period stays restorable. The period has the length keep, and ends at
// the time of each cluster's newest restorable state, or at now if that is earlier.
func prune(
	ctx context.Context, a *reader.Archive, clusters []*archive.Cluster, keep time.Duration, now time.Time, dryRun bool,
) ([]string, error) {
	if err := a.RequireArchive(); err != nil {
		return nil, err
	}

	names := []string{} // a list in JSON, also if it is empty
	for _, c := range clusters {
		const allTimelines = ""
		expired, err := c.ReadExpired(ctx, a.Target, keep, now, allTimelines)
		if err != nil {
			return nil, err
		}
		names = append(names, expired...)

		// The operator has confirmed the period, so the members need not wait a week for it.
		notes, err := archive.ReadKeepNotes(ctx, a.Target, c.ID)
		if err != nil {
			return nil, err
		}
		for _, n := range notes.Delaying(keep) {
			names = append(names, n.Name())
		}
	}
	if dryRun {
		return names, nil
	}

	// An object may be gone already, because members remove expired objects too.
	for i, name := range names {
		if err := a.Target.Remove(ctx, name); err != nil && !errors.Is(err, archive.ErrNotFound) {
			return nil, fmt.Errorf("after %d of %d objects were removed: %w", i, len(names), err)
		}
	}
	return names, nil
}
