package online

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// undoFlags are the flags of "undo".
type undoFlags struct {
	pastFlags
	to           string
	between      string
	by           string
	yes          bool
	dryRun       bool
	withoutLease bool
	leased       bool
	deletedOnly  bool
	excluded     []string
	unreadable   bool
	keyFile      string
}

// UndoCommand returns the command "undo".
func UndoCommand(p *command.Process) *cobra.Command {
	f := undoFlags{pastFlags: pastFlags{Process: p}}
	cmd := &cobra.Command{
		Use:   "undo --prefix KEYS/ --to WHEN",
		Short: "Revert keys to their state at a time or revision",
		Long: `Shows how keys have changed since a time or a revision, asks for confirmation, and restores their
earlier values. Keys that were created since then are deleted, unless you give --deleted-only. Write
a time as in "2026-12-19 14:03", "14:03" or "10m" (ago). With an etcd cluster, you can give only
revisions.

For Kubernetes, --namespace, --kind and --object bring back deleted objects, including volumes and
the IP addresses and node ports of Services. Without --to, the command undoes the last deletion of
the selected objects, or lists recent deletions if it finds none. To select a whole built-in kind,
or a whole kind in one namespace, you must give --to. The command overwrites no existing object.
Kubernetes may delete a restored object again, so the exit status is 0 only if the objects were
restored and still exist at the end.

--changed-between reverts only the changes between two times or revisions. Keys that changed again
later are listed and skipped.

--by reverts only the changes of one user, since --to or within --changed-between. A key gets back
the last version by another writer, or is deleted if the user has created it. Keys that were changed
again afterwards are listed and skipped. So are keys with a change whose writer is unknown, and the
command then fails. --by needs an administrator.

The command also skips these keys:
  - Keys with a live lease, unless you give --include-leased. Such a key may be a lock, and
    restoring it could give the lock two holders.
  - Keys whose lease has expired or was revoked, unless you give --without-lease.
  - Keys that another client changes between the preview and the write.

An undo of more than 100 keys or 1 MiB takes several transactions, so clients may see some changes
before the others. Each Kubernetes object takes one, together with the objects that it owns. If the
command is interrupted, run it again with the revision that it has printed. It then writes the rest.

To go back to a state that the cluster has already compacted, set --backup to the target of the
continuous backup.`,
		Example: "  dolmen undo --prefix /app/ --to 14:03\n  dolmen undo --prefix /app/ --to 14:03 --deleted-only\n" +
			"  dolmen undo --prefix /app/ --changed-between 14:00,14:05\n  dolmen undo /app/config --to 10m --values\n  dolmen undo --prefix /app/ --to 1234 --yes\n" +
			"  dolmen undo --prefix /app/ --by billing --to 14:00\n  dolmen undo --namespace shop\n  dolmen undo --kind widgets.example.com\n  dolmen undo --object deployment/web -n shop",
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, selection, err := f.parseKeys(cmd, args)
			if err != nil {
				return err
			}
			if err := f.checkBy(cmd, selection); err != nil {
				return err
			}
			if selection != nil {
				return f.runForObjects(cmd, *selection)
			}
			if len(f.excluded) > 0 {
				return errors.New("--exclude is for --namespace, --kind and --object")
			}
			if f.keyFile != "" {
				return errors.New("--encryption-provider-config is for --namespace, --kind and --object")
			}
			states, err := f.parseStates()
			if err != nil {
				return err
			}
			return f.runPast(cmd, keys, func(c *pastClient) error { return f.undo(cmd, c, keys, states) })
		},
	}
	f.addFlags(cmd)
	cmd.Flags().StringVar(&f.to, "to", "", "the time or revision to go back to")
	cmd.Flags().StringVar(&f.between, "changed-between", "",
		"instead of --to: two times or revisions; only the changes between them are reverted")
	cmd.Flags().StringVar(&f.by, "by", "", "revert only the changes of this user")
	cmd.Flags().BoolVarP(&f.yes, "yes", "y", false, "do not ask before the changes are written")
	cmd.Flags().BoolVar(&f.dryRun, "dry-run", false, "show the changes, and write nothing")
	cmd.Flags().BoolVar(&f.deletedOnly, "deleted-only", false,
		"only bring back keys that were deleted, and leave those that exist as they are")
	cmd.Flags().BoolVar(&f.withoutLease, "without-lease", false,
		"also restore keys whose lease has expired or was revoked; they get no lease, so they never expire")
	cmd.Flags().BoolVar(&f.leased, "include-leased", false,
		"also write and delete keys with a live lease; a lock can then have two holders")
	cmd.Flags().StringSliceVar(&f.excluded, "exclude", nil,
		"Kubernetes objects or whole kinds to leave out, as in rolebinding/admin or rolebinding")
	cmd.Flags().StringVar(&f.keyFile, "encryption-provider-config", "",
		"kube-apiserver's encryption configuration file, to test whether kube-apiserver can decrypt the objects")
	cmd.Flags().BoolVar(&f.unreadable, "include-unreadable", false,
		"also write Kubernetes objects that the API server may be unable to read")
	return cmd
}

// checkBy returns an error if --by is empty, or conflicts with other flags.
func (f *undoFlags) checkBy(cmd *cobra.Command, selection *kubernetes.Selection) error {
	switch {
	case !cmd.Flags().Changed("by"):
		return nil
	case f.by == "": // an unset variable in a script must not revert the changes of all users
		return errors.New("--by is empty; give the name of a user")
	case selection != nil:
		return errors.New("--by is for a key or --prefix, because Kubernetes writes all objects as one user")
	case f.archive.source.History().HasChoice():
		return errors.New("--by reads only the history of the running cluster; leave out --cluster and --line")
	}
	return nil
}

// parseStates returns the states that the flags name: the one to go back to, and with
// --changed-between also the end of that period.
func (f *undoFlags) parseStates() ([]past.Query, error) {
	switch {
	case f.to != "" && f.between != "":
		return nil, errors.New("--changed-between already says what to go back to; leave out --to")
	case f.between != "":
		return f.archive.parseStates("changed-between", f.between)
	case f.to == "":
		return nil, errors.New("--to is missing: give a time or a revision, as in --to 10m")
	}
	to, err := f.archive.parseState("to", f.to)
	return []past.Query{to}, err
}

// dryRunNote ends the preview of a command with --dry-run.
const dryRunNote = "Nothing was written, because of --dry-run."

// undoGoal is what to go back to: a state and, with --changed-between, the end of the changes that
// are taken back.
type undoGoal struct {
	to, end *past.State
	by      string // the user of --by
}

func (g undoGoal) String() string {
	switch {
	case g.by != "" && g.end != nil:
		return fmt.Sprintf("Taking back the changes of %s after %v, up to %v", g.by, g.to, g.end)
	case g.by != "":
		return fmt.Sprintf("Taking back the changes of %s after %v", g.by, g.to)
	case g.end != nil:
		return fmt.Sprintf("Back to %v, for what changed up to %v", g.to, g.end)
	}
	return fmt.Sprintf("Back to %v", g.to)
}

// flag returns the flag that names the same states again.
func (g undoGoal) flag() string {
	if g.end == nil {
		return "--to " + g.to.ExactName()
	}
	return "--changed-between " + g.to.ExactName() + "," + g.end.ExactName()
}

// requireOwnCluster requires that a state from an archive belongs to the running cluster. The
// exception is a history that the user has chosen with a point ID, --cluster or --line. to may be
// nil.
func (c *pastClient) requireOwnCluster(to *past.Query) {
	userChoseHistory := to != nil && to.When.Point != "" || c.archive.source.History().HasChoice()
	c.RequiresOwnCluster = !userChoseHistory
}

// undo reverts the keys k. It shows the changes, asks for confirmation, and writes them. states has
// the value of --to, or the two values of --changed-between.
//
// While undo reads an archive or writes keys, a signal cancels that work. At other times a signal
// ends the process at once.
func (f *undoFlags) undo(cmd *cobra.Command, c *pastClient, k revert.Keys, states []past.Query) (err error) {
	c.requireOwnCluster(&states[0])
	c.RequiresOwnCluster = c.RequiresOwnCluster || f.by != ""
	to, err := c.Find(cmd.Context(), states[0], k)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, to.Close()) }()

	request := past.UndoRequest{
		Keys: k, Target: to.State, Dir: f.archive.scratch,
		DeletedOnly: f.deletedOnly, WithoutLease: f.withoutLease, Leased: f.leased, Unreadable: f.unreadable,
	}
	if len(states) > 1 { // --changed-between
		request.End = &states[1]
	}
	var undo past.Undo
	if f.by == "" {
		undo, err = c.NewUndo(cmd.Context(), request)
	} else {
		undo, err = c.NewUserUndo(cmd.Context(), request, f.by, findCaller(c.conn.Access))
	}
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, undo.Close()) }()
	u, goal := undo.Undo, undoGoal{to, undo.End, f.by}

	messages := f.format.Messages(f.Process)
	list, err := f.preview(cmd.Context(), messages, u, goal)
	if err != nil {
		return err
	}
	if list.created+list.changed+list.deleted == 0 { // there is nothing to write
		if list.isEmpty() { // no key was skipped either, so the user may have named the wrong keys
			now := past.LiveState(c.Current)
			fmt.Fprint(messages, c.explainAbsence(cmd.Context(), k, goal.to, now))
		}
		if u.By != nil && u.By.IsEmpty() {
			fmt.Fprintf(messages, "No user %s has changed these keys in this period. "+
				"\"dolmen history\" shows the writer of each change.\n", command.Quote(f.by))
		}
		return errors.Join(f.printResult(revert.Result{Skipped: list.skipped}), f.explainRefusals(u))
	}

	if undo.EndangersTarget(cmd.Context()) {
		otherwise := "."
		if u.By == nil { // an import would also revert the changes of other users
			otherwise = ", or save the keys for \"dolmen import\":\n  " +
				f.exportCommand(cmd, c, u.Keys, u.Target.Revision)
		}
		fmt.Fprintf(messages, "Warning: to make room for these writes, the cluster may compact its oldest history, "+
			"including revision %d. If the undo then stops halfway, it cannot be repeated.\n"+
			"First raise --quota-backend-bytes%s\n", u.Target.Revision, otherwise)
	}
	if f.dryRun {
		fmt.Fprintln(messages, dryRunNote)
		return f.printResult(
			revert.Result{Restored: list.created + list.changed, Deleted: list.deleted, Skipped: list.skipped})
	}
	if !f.yes {
		if err := askConfirmation(messages, cmd.InOrStdin(), c.conn.Access); err != nil {
			return err
		}
	}
	err = f.RunInterruptible(cmd.Context(), func(ctx context.Context) error { return f.write(ctx, u, goal) })
	if err != nil {
		return f.adviseOnNoRoom(err, cmd, c, u)
	}
	return f.explainRefusals(u)
}

// explainRefusals returns an error if an undo has left keys alone to protect Kubernetes or for
// lack of their writers, because they are then not as the user asked. A dry run does not fail.
func (f *undoFlags) explainRefusals(u *revert.Undo) error {
	if u.By != nil && u.By.Unknown() > 0 && !f.dryRun {
		return fmt.Errorf("the undo has left %s alone whose writers are unknown; the list above names them",
			countKeys(u.By.Unknown()))
	}
	if u.Refusals() == 0 || f.dryRun {
		return nil
	}
	return fmt.Errorf("the undo has left %s alone to protect Kubernetes; the list above says why",
		countKeys(u.Refusals()))
}

// adviseOnNoRoom adds advice to the error of an undo that has exceeded the quota or the limit of a
// prefix. It returns other errors unchanged.
//
// The usual remedy for a lack of room is a compaction, but that would remove the values to restore.
// So the advice is to export them first. Values that were read from an archive are not at risk.
func (f *undoFlags) adviseOnNoRoom(err error, cmd *cobra.Command, c *pastClient, u *revert.Undo) error {
	isFromArchive := u.Target.Saved != nil
	isPrefixFull := errors.As(err, new(*revert.NoRoomError)) // its text already warns against a compaction
	isQuotaFull := errors.Is(err, rpctypes.ErrNoSpace) && !isFromArchive
	if u.By != nil && (isQuotaFull || refusal.ReasonOf(err) == refusal.PrefixBytes && !isFromArchive) {
		return saveValuesOf(u, err, c.conn.Access)
	}
	if !isPrefixFull && !isQuotaFull {
		return err
	}
	if isQuotaFull {
		err = fmt.Errorf("%w\nDo not compact: that removes the values to restore. Raise --quota-backend-bytes, "+
			"or first save the keys", err)
	}
	return fmt.Errorf("%w\nThis command saves the keys. After a compaction, \"dolmen import\" writes them back:\n  %s",
		err, f.exportCommand(cmd, c, u.Keys, u.Target.Revision))
}

// exportCommand returns a "dolmen export" command line for the user to copy. It saves the keys k as
// they were at a revision, and connects to the cluster with the same flags as cmd.
func (f *undoFlags) exportCommand(cmd *cobra.Command, c *pastClient, k revert.Keys, revision int64) string {
	keys := command.Quote(k.Start)
	if k.End != "" { // the keys were named with --prefix
		keys = "--prefix=" + command.Quote(prefixAsArgument(k.Start))
	}
	export := fmt.Sprintf("export %s --rev=%d -o revision-%[2]d.json", keys, revision)
	if f.leased || f.withoutLease { // the undo restores keys that had a lease, so the file needs them
		export += " --include-leased"
	}

	flags := repeatLoginFlags(cmd.Flags(), c.Username)
	return c.conn.Access.CommandLine(export, flags)
}

// preview prints the changes that an undo will write, and explains which keys it leaves alone. The
// result has the counts of the created, changed, deleted and skipped keys.
func (f *undoFlags) preview(ctx context.Context, out io.Writer, u *revert.Undo, goal undoGoal) (*changeList, error) {
	fmt.Fprintf(out, "%v:\n", goal)
	list := &changeList{out: out, values: f.values}

	// left counts the keys that are left alone, by the reason. The keys to write have no reason, so
	// they end up in left[""], which is not used.
	left := map[string]int{}
	if err := u.Steps(ctx, func(s revert.Step) error {
		left[s.Skipped]++
		return list.printStep(s)
	}); err != nil {
		return nil, err
	}
	fmt.Fprintln(out, list.summary())

	for _, w := range u.Warnings() {
		fmt.Fprintf(out, "Warning: "+string(w.Hazard)+"\n", w.Keys)
	}
	if len(u.Warnings())+left[kubernetes.WouldReclaim] > 0 {
		fmt.Fprintln(out,
			"To bring back deleted Kubernetes objects safely, give --namespace, --kind or --object instead.")
	}
	if left[kubernetes.WouldDropVersion] > 0 {
		fmt.Fprintln(out, "Change such a definition with kubectl. To write it all the same, add --include-unreadable.")
	}
	if n := left[revert.UnknownWriter]; n > 0 {
		fmt.Fprintf(out, "Left alone because of unknown writers: %d. Members remember only recent writers. "+
			"The continuous backup has older ones, and --backup reads them.\n", n)
	}
	if n := left[revert.ChangedAgain]; n > 0 && u.By != nil {
		fmt.Fprintf(out, "Left alone because of later changes: %d. \"dolmen history KEY\" shows them.\n", n)
	} else if n > 0 {
		fmt.Fprintf(out,
			"Left alone because of later changes: %d. To take one back with its later changes, give its name and --to %s\n", n, goal.to.ExactName())
	}
	if n := left[revert.Leased]; n > 0 {
		fmt.Fprintf(out,
			"Left alone because they have a live lease: %d. Such keys can be locks, which would get two holders. "+
				"To write them too, add --include-leased. The owner of a deleted lock may not know of the deletion: "+
				"restart it.\n", n)
	}
	if list.created+list.changed+list.deleted == 0 {
		fmt.Fprintln(out, "There is nothing to write.")
		if left[revert.LeaseEnded] > 0 {
			fmt.Fprintln(out, "To bring back keys whose lease has ended, add --without-lease.")
		}
	}
	return list, nil
}

// write writes the changes that the preview has shown, and prints the result. It also prints each
// key that it has to skip although the preview did not. It returns an error if it has skipped a key
// that has changed since the preview or is too large. If the writing fails, the error says how to
// write the rest.
func (f *undoFlags) write(ctx context.Context, u *revert.Undo, goal undoGoal) error {
	left := map[string]int{} // counts the keys that are left alone, by the reason
	result, err := u.Write(ctx, func(s revert.Step) {
		left[s.Skipped]++
		fmt.Fprintf(f.format.Messages(f.Process), "! %s  skipped: %s\n", quoteKey(s.Key()), s.Skipped)
	})
	if err != nil {
		if result.Transactions > 0 { // the way back of the next run covers only its own writes
			_ = f.printResult(result) // err matters more
		}

		// The message ends like "repeat the command with --to 1234". It gives the exact goal,
		// because a time such as "10m" would mean another revision in the next run.
		written, advice := countKeys(result.Restored+result.Deleted), adviseOnRest(err)+" with "+goal.flag()
		if ctx.Err() != nil {
			return command.Interruption(fmt.Sprintf("The undo was interrupted after %s.\n%s", written, advice))
		}
		return fmt.Errorf("after %s: %w\n%s", written, err, advice)
	}
	if err := f.printResult(result); err != nil {
		return err
	}
	return explainLeft(left, " with "+goal.flag())
}

// explainLeft returns an error with advice if keys were left alone because they have changed since
// the preview or are too large. It ignores other reasons. left counts the keys by the reason.
// repeatWith is empty, or a text like " with --to 1234". It is appended to "repeat the command" in
// the advice for keys that are too large.
func explainLeft(left map[string]int, repeatWith string) error {
	var errs []error
	if n := left[revert.Changed]; n > 0 {
		errs = append(errs,
			fmt.Errorf(
				"%d keys were left alone because they have changed since the preview; repeat the command to see what they are now", n))
	}
	if n := left[revert.TooLarge]; n > 0 {
		errs = append(errs,
			fmt.Errorf(
				"%d keys were left alone because they are larger than the cluster accepts; raise --max-request-bytes of all members, "+
					"and repeat the command%s", n, repeatWith))
	}
	return errors.Join(errs...)
}

// printResult prints the result of an undo. As JSON, it prints the fields of r. As text, it prints
// the counts and how to take the undo back, or nothing if no transaction was written.
func (f *undoFlags) printResult(r revert.Result) error {
	if f.format == command.FormatJSON {
		return json.NewEncoder(f.Stdout).Encode(struct {
			revert.Result
			DryRun bool `json:"dry_run,omitempty"`
		}{r, f.dryRun})
	}
	if r.Transactions == 0 {
		return nil
	}
	text := fmt.Sprintf("Restored %d and deleted %s at revision %d", r.Restored, countKeys(r.Deleted), r.Revision)
	if r.Transactions > 1 {
		text = fmt.Sprintf("Restored %d and deleted %s in %d transactions, the last at revision %d", r.Restored,
			countKeys(r.Deleted), r.Transactions, r.Revision)
	}
	if r.Skipped > 0 {
		text += fmt.Sprintf("; skipped %d", r.Skipped)
	}

	// To take the undo back, the user reverts the revisions that it has written. The advice gives
	// them as a new --changed-between, which replaces the --to or --changed-between of this run.
	goalFlag := "--to"
	if f.between != "" {
		goalFlag = "--changed-between " + f.between
	}

	// The user must also drop --cluster and --line, if given. They could choose another history in
	// the archive, but the revisions in the advice are those of the running cluster.
	flagsToDrop := append([]string{goalFlag}, f.archive.source.ChoiceFlags()...)
	if f.by != "" { // the undo writes as the administrator
		flagsToDrop = append(flagsToDrop, "--by")
	}
	if f.deletedOnly { // this flag would prevent the deletion of the restored keys
		flagsToDrop = append(flagsToDrop, "--deleted-only")
	}
	_, err := fmt.Fprintf(f.Stdout,
		"%s.\nTo take that back, repeat the command with --changed-between %d,%d instead of %s.\n%s", text, r.Previous,
		r.Revision, strings.Join(flagsToDrop, " and "), warnOfOthers(r))
	return err
}
