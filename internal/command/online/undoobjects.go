package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/keyspace/undelete"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/when"
)

// runForObjects is "undo" for a selection of Kubernetes' objects.
func (f *undoFlags) runForObjects(cmd *cobra.Command, s kubernetes.Selection) error {
	for _, name := range []string{"changed-between", "without-lease", "include-leased"} {
		if cmd.Flags().Changed(name) {
			return fmt.Errorf("--%s is for keys; an undo of objects only brings back deleted ones", name)
		}
	}
	if f.values {
		return errors.New(`"dolmen diff --values" shows the values of objects; leave out --values here`)
	}
	to, err := f.archive.parseOptionalState("to", f.to)
	if err != nil {
		return err
	}

	return f.runPast(cmd, undelete.NeededKeys(s), func(c *pastClient) error {
		c.requireOwnCluster(to)
		u, err := f.prepareObjects(cmd.Context(), c, s, to)
		if err != nil {
			return err
		}
		return f.undoObjects(cmd, u)
	})
}

// prepareObjects reads the objects to bring back, and prints from which state they are.
func (f *undoFlags) prepareObjects(
	ctx context.Context, c *pastClient, s kubernetes.Selection, to *past.Query,
) (_ *undelete.Undo, err error) {
	remark := ""
	if to == nil {
		if s, to, err = c.findDeletion(ctx, s, "to"); err != nil {
			return nil, err
		}
		remark = fmt.Sprintf(", just before %v was deleted", s)
	}

	state, err := c.Find(ctx, *to, undelete.NeededKeys(s))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, state.Close()) }()
	if state.Time.IsZero() && state.Saved == nil {
		state.Time = c.Members.FindTimes(ctx, []int64{state.Revision})[state.Revision]
	}

	fmt.Fprintf(f.format.Messages(f.Process), "Back to %v%s:\n", state, remark)
	return undelete.Prepare(ctx, c.Client.Client, s, state.State, math.MaxInt)
}

// findDeletion returns what exactly was deleted, and the state just before that. flag is the one
// with which the user can name a state instead.
func (c *pastClient) findDeletion(
	ctx context.Context, s kubernetes.Selection, flag string,
) (kubernetes.Selection, *past.Query, error) {
	d, err := undelete.FindDeletion(ctx, c.Client, s)
	if missing, ok := errors.AsType[*undelete.NotFoundError](err); ok && missing.Compacted > 0 && c.Archive == nil {
		err = fmt.Errorf("%w\n%s", err, c.suggestArchive(ctx))
	} else if errors.Is(err, kubernetes.ErrNeedsTime) {
		err = fmt.Errorf("%w, as in --%s 10m", err, flag)
	}
	if err != nil {
		return s, nil, err
	}

	if d.Earlier > 0 {
		fmt.Fprintf(c.archive.process.Stderr, "Note: %v was also deleted earlier. For that deletion, add --%s %d\n",
			d.Selection, flag, d.Earlier)
	}

	before := past.At(when.When{Revision: d.Before})
	before.Flag = flag
	return d.Selection, &before, nil
}

// undoObjects shows the objects, asks for confirmation, and brings them back.
func (f *undoFlags) undoObjects(cmd *cobra.Command, u *undelete.Undo) error {
	out := f.format.Messages(f.Process)
	plan, err := u.Preview(cmd.Context())
	if err != nil {
		return err
	}
	printObjectPlan(out, plan)

	result := undelete.Result{Restored: plan.Objects(), Skipped: plan.Skipped, Notes: plan.Notes}
	switch {
	case plan.IsDone():
		fmt.Fprintln(out, "There is nothing to write.")
		return f.finishObjects(result)
	case f.dryRun:
		fmt.Fprintln(out, dryRunNote)
		return f.finishObjects(result)
	case !f.yes:
		if err := askConfirmation(out, cmd.InOrStdin()); err != nil {
			return err
		}
	}

	err = f.RunOrExplain(cmd.Context(), command.InterruptedHalfway, func(ctx context.Context) (err error) {
		result, err = u.Write(ctx, reportWaiting(out))
		return err
	})
	printRemarks(out, "Cannot come back after all:", withoutRemarks(result.Skipped, plan.Skipped))
	printRemarks(out, "Since the preview:", withoutRemarks(result.Notes, plan.Notes))
	if err != nil && !command.IsInterruption(err) {
		return fmt.Errorf("after %s: %w\nTo bring back the rest, run the same command again",
			countObjects(len(result.Restored)), err)
	}
	if err != nil {
		return err
	}
	return f.finishObjects(result)
}

// finishObjects prints the result. It fails if objects could not come back.
func (f *undoFlags) finishObjects(r undelete.Result) error {
	text := ""
	if r.Revision > 0 {
		text = fmt.Sprintf("Restored %s, the last at revision %d.\n", countObjects(len(r.Restored)), r.Revision)
	}
	err := f.format.Print(f.Stdout, struct {
		Restored int                    `json:"restored"`
		Kinds    []kubernetes.KindCount `json:"kinds"`
		Skipped  int                    `json:"skipped"`
		Reasons  []kubernetes.Remark    `json:"reasons,omitempty"`
		Notes    []kubernetes.Remark    `json:"notes,omitempty"`
		Revision int64                  `json:"revision,omitempty"`
		DryRun   bool                   `json:"dry_run,omitempty"`
	}{
		len(r.Restored), kubernetes.CountKinds(r.Restored, 0), len(r.Skipped), r.Skipped, r.Notes, r.Revision, f.dryRun,
	}, text)

	if err == nil && len(r.Skipped) > 0 && !f.dryRun {
		return fmt.Errorf("%s could not come back; remove the cause, and run the same command again",
			countObjects(len(r.Skipped)))
	}
	return err
}

// reportWaiting returns the options with which an undo tells why it takes time.
func reportWaiting(out io.Writer) undelete.Options {
	const maxHolds = 10
	var shown []kubernetes.Remark
	isAdvised := false
	return undelete.Options{
		OnWait: func(holds []kubernetes.Remark) {
			// The holds change with each object that goes. Print them again only if a cause is new,
			// or if half of them are gone.
			isNew := func(r kubernetes.Remark) bool {
				return !slices.ContainsFunc(shown, func(s kubernetes.Remark) bool {
					return s.Reason == r.Reason && (s.Detail == r.Detail || r.Reason != kubernetes.HeldByFinalizer)
				})
			}
			if !slices.ContainsFunc(holds, isNew) && len(holds) > len(shown)/2 {
				return
			}

			shown = holds
			printRemarks(out, "Waiting until Kubernetes has finished the deletion:", holds[:min(len(holds), maxHolds)])
			if len(holds) > maxHolds {
				fmt.Fprintf(out, "  and %d more\n", len(holds)-maxHolds)
			}
			if !isAdvised && slices.ContainsFunc(holds, kubernetes.Remark.AwaitsOperator) {
				isAdvised = true
				fmt.Fprint(out, finalizerAdvice)
			}
		},
		OnPause: func(d time.Duration) {
			if d > kubernetes.CollectionDelay {
				fmt.Fprintf(out, "Waiting %v, until the garbage collector has seen the owners of the next objects.\n", d)
			}
		},
	}
}

const finalizerAdvice = `Keep this command running: it has the objects, even if the history is compacted.
If the controller of a finalizer was deleted too, remove the finalizer. The object comes back with it:
  kubectl patch KIND NAME -n NAMESPACE --type=merge -p '{"metadata":{"finalizers":null}}'
`

// printObjectPlan prints the preview of an undo of objects.
func printObjectPlan(out io.Writer, plan *kubernetes.Plan) {
	selected, outside := kubernetes.SplitOutside(plan.Objects())
	printKinds(out, selected)
	if len(outside) > 0 {
		fmt.Fprintln(out, "Deleted with them:")
		printKinds(out, outside)
	}
	fmt.Fprintf(out, "%s to bring back, %d already there, %d left to their controllers\n",
		countObjects(len(plan.Objects())), plan.Existing, plan.Derived)

	printRemarks(out, "Cannot come back:", plan.Skipped)
	printRemarks(out, "Note:", plan.Notes)
	if len(plan.Holds) > 0 {
		fmt.Fprintf(out, "The deletion is still under way, and the undo will wait for its end. %v\n", plan.Holds[0])
	}
}

// printKinds prints a line for each kind, with the number of its objects and the first names.
func printKinds(out io.Writer, objects []kubernetes.Put) {
	const maxNames = 4
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	for _, k := range kubernetes.CountKinds(objects, maxNames) {
		fmt.Fprintf(table, "+ %d\t%s\t%s\n", k.Count, k.Kind, k.Names)
	}
	_ = table.Flush() // the command fails when it prints its result
}

func printRemarks(out io.Writer, title string, remarks []kubernetes.Remark) {
	if len(remarks) > 0 {
		fmt.Fprintln(out, title)
	}
	for _, r := range remarks {
		fmt.Fprintf(out, "  %v\n", r)
	}
}

func withoutRemarks(all, shown []kubernetes.Remark) []kubernetes.Remark {
	isShown := map[kubernetes.Remark]bool{}
	for _, r := range shown {
		isShown[r] = true
	}
	return slices.DeleteFunc(slices.Clone(all), func(r kubernetes.Remark) bool { return isShown[r] })
}

func countObjects(n int) string {
	if n == 1 {
		return "1 object"
	}
	return fmt.Sprintf("%d objects", n)
}
