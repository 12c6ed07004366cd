package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/undelete"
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

	excluded, err := s.ParseExclusions(f.excluded)
	if err != nil {
		return err
	}

	var keyring *kubernetes.Keyring
	if f.keyFile != "" {
		text, err := input.ReadFile(f.keyFile)
		if err == nil {
			keyring, err = kubernetes.ParseKeyring(text)
		}
		if err != nil {
			return fmt.Errorf("--encryption-provider-config: %w", err)
		}
	}

	return f.runPast(cmd, undelete.NeededKeys(s), func(c *pastClient) error {
		c.requireOwnCluster(to)
		advisor := newAdvisor(cmd, c)
		u, err := undelete.Prepare(cmd.Context(), c.Client, undelete.Request{
			Selection: s, To: to, MaxBytes: math.MaxInt, Excluded: excluded, IncludesUnreadable: f.unreadable,
			Keyring: keyring,
		})
		if err != nil {
			return advisor.explainNotFound(err)
		}

		remark := ""
		if to == nil {
			f.noteEarlierDeletion(u.Deletion, "to")
			remark = fmt.Sprintf(", just before %v was deleted", u.Selection)
		}
		fmt.Fprintf(f.format.Messages(f.Process), "Back to %v%s:\n", u.State, remark)
		return f.undoObjects(cmd, u, advisor)
	})
}

// findDeletion returns the state just before the last deletion of a selection, for "diff".
func (f *pastFlags) findDeletion(
	ctx context.Context, cmd *cobra.Command, c *pastClient, s kubernetes.Selection,
) (*past.Query, error) {
	d, err := undelete.FindDeletion(ctx, c.Client, s)
	if err != nil {
		return nil, newAdvisor(cmd, c).explainNotFound(err)
	}
	f.noteEarlierDeletion(d, "from")

	before := past.At(when.When{Revision: d.Before})
	before.Flag = "from"
	return &before, nil
}

// noteEarlierDeletion tells of a deletion before d. flag is the one that names a state.
func (f *pastFlags) noteEarlierDeletion(d kubernetes.Deletion, flag string) {
	if d.Earlier > 0 {
		fmt.Fprintf(f.Stderr, "Note: %v was also deleted earlier. For that deletion, add --%s %d\n",
			d.Selection, flag, d.Earlier)
	}
}

// undoObjects shows the objects, asks for confirmation, and brings them back.
func (f *undoFlags) undoObjects(cmd *cobra.Command, u *undelete.Undo, a advisor) error {
	out := f.format.Messages(f.Process)
	plan, err := u.Preview(cmd.Context())
	if err != nil {
		return err
	}
	printObjectPlan(out, plan)
	a.print(out, "What you can do:", plan.Advice)

	result := undelete.Result{
		Restored: plan.Objects(), Skipped: plan.Skipped, Notes: plan.Notes, Advice: plan.Advice,
		IsBlocked: plan.IsBlocked,
	}
	switch {
	case plan.IsDone():
		if plan.IsAsBefore() {
			fmt.Fprintln(out, "There is nothing to write.")
		}
		return f.finishObjects(result, plan.Apart, a)
	case f.dryRun:
		fmt.Fprintln(out, dryRunNote)
		return f.finishObjects(result, plan.Apart, a)
	case !f.yes:
		if len(plan.Objects()) == 0 && plan.IsBlocked {
			fmt.Fprintln(out, "The undo would now only protect the old volumes.")
		}
		if err := askConfirmation(out, cmd.InOrStdin(), a.client.conn.Access); err != nil {
			return err
		}
	}

	err = f.RunOrExplain(cmd.Context(), command.InterruptedHalfway, func(ctx context.Context) (err error) {
		result, err = u.Write(ctx, reportWaiting(out))
		return err
	})
	printRemarks(out, "Cannot come back after all:", withoutRemarks(result.Skipped, plan.Skipped))
	printRemarks(out, "Since the preview:", withoutRemarks(result.Notes, plan.Notes))
	added := slices.DeleteFunc(slices.Clone(result.Advice), func(later kubernetes.Advice) bool {
		return slices.ContainsFunc(plan.Advice, func(a kubernetes.Advice) bool { return a.Remark == later.Remark })
	})
	a.print(out, "Since the preview, you can also do this:", added)
	if len(result.Restored) > 0 {
		checks := slices.DeleteFunc(slices.Clone(result.Advice), func(a kubernetes.Advice) bool { return !a.IsCheck() })
		defer a.print(out, "Check this now:", checks)
	}
	if err != nil && !command.IsInterruption(err) {
		goal := "bring back the rest"
		if n := len(result.Restored); n > 0 && n >= len(plan.Objects()) {
			goal = "check that all have stayed"
		}
		return fmt.Errorf("after %s: %w\nTo %s, run the same command again",
			countObjects(len(result.Restored)), err, goal)
	}
	if err != nil {
		return err
	}
	return f.finishObjects(result, plan.Apart, a)
}

// finishObjects prints the result. It fails if objects could not come back.
func (f *undoFlags) finishObjects(r undelete.Result, apart []kubernetes.Remark, a advisor) error {
	text := ""
	if r.Revision > 0 && len(r.Restored) > 0 {
		text = fmt.Sprintf("Restored %s, the last at revision %d.\n", countObjects(len(r.Restored)), r.Revision)
	}
	err := f.format.Print(f.Stdout, struct {
		Restored int                    `json:"restored"`
		Kinds    []kubernetes.KindCount `json:"kinds"`
		Skipped  int                    `json:"skipped"`
		Reasons  []kubernetes.Remark    `json:"reasons,omitempty"`
		Notes    []kubernetes.Remark    `json:"notes,omitempty"`
		Apart    []kubernetes.Remark    `json:"apart,omitempty"`
		Advice   []writtenAdvice        `json:"advice,omitempty"`
		Revision int64                  `json:"revision,omitempty"`
		DryRun   bool                   `json:"dry_run,omitempty"`
	}{
		len(r.Restored), kubernetes.CountKinds(r.Restored, 0), len(r.Skipped), r.Skipped, r.Notes, apart,
		a.write(r.Advice), r.Revision, f.dryRun,
	}, text)

	switch {
	case err != nil || len(r.Skipped) == 0 || f.dryRun:
		return err
	case r.Skipped[0].Reason == kubernetes.DeletedLater:
		return fmt.Errorf("later deletions are not undone, such as that of %s; their commands are above",
			r.Skipped[0].Object)
	case r.IsBlocked:
		return fmt.Errorf("the old objects are not back, because %s is new", r.Skipped[0].Object)
	case r.Skipped[0].IsDifference():
		return fmt.Errorf("%s may not be as it was, and was not overwritten", r.Skipped[0].Object)
	case !slices.ContainsFunc(r.Skipped, func(s kubernetes.Remark) bool { return s.Reason != kubernetes.Reclaimed }):
		return fmt.Errorf("%s is back without its data, because its volume was reclaimed", r.Skipped[0].Object)
	}
	return fmt.Errorf("%s could not come back; remove the cause, and run the same command again",
		countObjects(len(r.Skipped)))
}

// advisor writes advice with commands that reach the cluster and the archive as the running one
// does.
type advisor struct {
	client *pastClient
	// accessFlags and archiveFlags are those that the user has given, quoted for a shell.
	accessFlags, archiveFlags string
	keyFlag                   string // likewise, for an undo of objects
}

func newAdvisor(cmd *cobra.Command, c *pastClient) advisor {
	a := advisor{client: c, accessFlags: repeatLoginFlags(cmd.Flags(), c.Username)}

	archive := pflag.NewFlagSet("", pflag.ContinueOnError)
	new(pastArchive).addFlags(archive, nil, nil)
	cmd.Flags().Visit(func(f *pflag.Flag) {
		quoted := " " + command.ShellQuote([]string{"--" + f.Name + "=" + f.Value.String()})
		if archive.Lookup(f.Name) != nil {
			a.archiveFlags += quoted
		} else if f.Name == "encryption-provider-config" {
			a.keyFlag = quoted
		}
	})
	return a
}

// writtenAdvice is advice whose commands can be copied into a shell.
type writtenAdvice struct {
	Text     string   `json:"text"`
	Commands []string `json:"commands,omitempty"`
}

func (a advisor) write(all []kubernetes.Advice) (written []writtenAdvice) {
	for _, advice := range all {
		w := writtenAdvice{Text: advice.String()}
		for _, c := range advice.Commands {
			line, access := display.ShellLine(c...), *a.client.conn.Access
			switch {
			case !c.NeedsCluster():
			case c[0] == "ctl": // it speaks only gRPC
				access.Endpoints = access.GRPCEndpoints()
				line = access.CommandLine(line, a.accessFlags)
			case c[0] == "undo" && c.SelectsObjects():
				line = access.CommandLine(line+a.archiveFlags+a.keyFlag, a.accessFlags)
			default:
				line = access.CommandLine(line+a.archiveFlags, a.accessFlags)
			}
			w.Commands = append(w.Commands, line)
		}
		written = append(written, w)
	}
	return written
}

func (a advisor) print(out io.Writer, title string, all []kubernetes.Advice) {
	const maxShown = 40
	if len(all) > 0 {
		fmt.Fprintln(out, title)
	}
	for _, w := range a.write(all[:min(len(all), maxShown)]) {
		fmt.Fprintf(out, "  %s\n", w.Text)
		for _, line := range w.Commands {
			fmt.Fprintf(out, "    %s\n", line)
		}
	}
	if len(all) > maxShown {
		fmt.Fprintf(out, "  and %d more, which --json lists\n", len(all)-maxShown)
	}
}

// explainNotFound adds to an undelete.NotFoundError what the history has instead. It returns other
// errors unchanged.
func (a advisor) explainNotFound(err error) error {
	e, ok := errors.AsType[*undelete.NotFoundError](err)
	if !ok {
		return err
	}

	var b strings.Builder
	if e.Exists {
		fmt.Fprintln(&b, "It exists now.")
	}
	if len(e.Similar) > 0 {
		fmt.Fprintf(&b, "Did you mean %s?\n", strings.Join(e.Similar, " or "))
	}
	a.print(&b, "The history has these, each with its command:", e.Recent)

	if e.Oldest.Revision == 0 {
		fmt.Fprint(&b, "The cluster has its whole history.")
	} else {
		fmt.Fprintf(&b, "The cluster's history reaches back to %v; what came before is compacted.", e.Oldest)
	}
	if !e.BackupBegins.IsZero() {
		fmt.Fprintf(&b, "\nIts continuous backup reaches back to %s.",
			when.Format(e.BackupBegins))
	}
	switch {
	case e.HasReadArchive:
	case e.LacksBackup:
		fmt.Fprint(&b, "\nThis cluster has no continuous backup. With --backup-to on its members, "+
			"an undo would reach back for days.")
	case e.Oldest.Revision > 0 || past.IsMissing(e.Cause):
		fmt.Fprint(&b, "\n", a.client.describeArchive(e.Backup))
	}
	return fmt.Errorf("%w\n%s", err, b.String())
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
	if !plan.IsBlocked {
		fmt.Fprintf(out, "%s to bring back, %d already there, %d left to their controllers\n",
			countObjects(len(plan.Objects())), plan.Existing, plan.Derived)
	}

	printRemarks(out, "Among them, deleted at another time than the rest:", plan.Apart)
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

func countObjects(n int) string { return fmt.Sprint(n, " ", english.PluralWord(n, "object", "")) }
