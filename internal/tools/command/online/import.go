package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// importCall is a call of "import".
type importCall struct {
	*command.Process
	transfer.Import
	format              command.Format
	toPrefix            string
	yes, dryRun, values bool
	isDrift             bool // a dry run with --prune has found a difference

	access *remote.Access
	flags  string // for the access, but not the endpoints, and quoted for a shell
}

// ImportCommand returns the command "import".
func ImportCommand(p *command.Process) *cobra.Command {
	c := &importCall{Process: p}
	cmd := &cobra.Command{
		Use:   "import FILE",
		Short: "Write the keys of a file to a cluster, after a preview",
		Long: `Reads a file from "dolmen export", "etcdctl get -w json" or "consul kv export". The command shows
which keys it would create or change, asks for confirmation, and writes them. It writes nothing
if the file contains an error. The file name - means standard input.

Only --prune deletes keys: those within --prefix, or within --to-prefix if given, that the file
lacks. It spares keys with a lease, and refuses a file without keys in --prefix. To restore a prefix
exactly, give both --prune and --overwrite. With --prune and --dry-run, the exit status is 3 if the
cluster differs from the file.

The command skips these keys:
  - Keys that exist with another value, unless you give --overwrite.
  - Keys that another client changes between the preview and the write.
  - Keys with a lease, in the file or in the cluster, unless you give --include-leased or
    --without-lease.

An import of more than 100 keys or 1 MiB takes several transactions, so clients may see some keys
before the others. Each Kubernetes object takes one, together with the objects that it owns. If the
command is interrupted, run it again to write the rest. It works with etcd clusters too.`,
		Example: "  dolmen import app.json\n  dolmen import app.json --overwrite --values --dry-run\n" +
			"  dolmen import all.json --prefix /app/ --yes\n" +
			"  dolmen import app.json --prefix /app/ --prune --overwrite\n" +
			"  dolmen import all.json --prefix /staging/ --to-prefix /production/",
		Args: command.OneArgument("file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == standardStream && !c.yes && !c.dryRun {
				return errors.New("standard input has the file, so the command cannot ask; add --yes or --dry-run")
			}
			if cmd.Flags().Changed("to-prefix") {
				c.NewPrefix = &c.toPrefix
			}
			if err := c.checkPrune(); err != nil {
				return err
			}
			err := c.run(cmd, args[0])
			if err == nil && c.isDrift {
				return command.NewExitError(statusDrifted, nil)
			}
			return newFailure(err)
		},
	}
	flags := cmd.Flags()
	addAccessFlags(flags, accessFlags()...)
	c.format.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	flags.StringVar(&c.Prefix, "prefix", "", "import only the keys with this prefix")
	flags.StringVar(&c.toPrefix, "to-prefix", "",
		"new prefix that replaces --prefix in each key; without --prefix, it is put before each key")
	flags.BoolVar(&c.Overwrite, "overwrite", false, "also write keys that exist with another value")
	flags.BoolVar(&c.Prune, "prune", false, "also delete the keys within the prefix that the file lacks")
	flags.BoolVar(&c.Leased, "include-leased", false,
		"also write keys with a live lease; a lock can then have two holders")
	flags.BoolVar(&c.WithoutLease, "without-lease", false,
		"also write keys whose lease does not exist in the cluster; they get no lease, so they never expire")
	flags.BoolVar(&c.values, "values", false, "show how values change")
	flags.BoolVar(&c.dryRun, "dry-run", false, "show the changes, and write nothing")
	flags.BoolVarP(&c.yes, "yes", "y", false, "do not ask before the keys are written")
	flags.StringVar(&c.Dir, "scratch-dir", "", "directory for temporary files (default: the system's)")
	return cmd
}

// checkPrune refuses a prefix with which --prune would reach keys that the user has not meant.
func (c *importCall) checkPrune() error {
	if !c.Prune {
		return nil
	}
	for _, prefix := range []string{c.Target(), c.Prefix} {
		switch last, _ := utf8.DecodeLastRuneInString(prefix); {
		case prefix == "":
			return errors.New("--prune needs --prefix, and neither that nor --to-prefix may be empty")
		case unicode.IsLetter(last) || unicode.IsDigit(last):
			return fmt.Errorf("--prune would also cover keys such as %s; end the prefix with its separator, as in %s",
				command.Quote(prefix+"2/key"), command.Quote(prefix+"/"))
		}
	}
	return nil
}

// run imports the file with the given name. It prints a preview of the changes, asks for
// confirmation, and writes the keys.
func (c *importCall) run(cmd *cobra.Command, name string) (err error) {
	file := cmd.InOrStdin()
	if name == standardStream {
		name = "standard input"
	} else {
		opened, err := os.Open(name)
		if err != nil {
			return err
		}
		defer func() { _ = opened.Close() }() // it is only read
		file = opened
	}

	if c.access, err = readLogin(cmd, c.Process); err != nil {
		return err
	}
	client, err := past.Connect(c.access)
	if err != nil {
		return c.access.ExplainFailure(cmd.Context(), err)
	}

	// Close and Client are those of the embedded transfer.Import.
	defer func() { err = errors.Join(err, c.Close(), client.Close()) }()
	c.Client = client.Client

	// printResult needs these flags for the command that takes the import back.
	c.flags = repeatLoginFlags(cmd.Flags(), client.Username)

	messages := c.format.Messages(c.Process)
	preview, err := c.printPreview(cmd.Context(), messages, file)
	c.isDrift = c.Prune && c.dryRun && preview.Steps()+preview.Skipped > 0
	switch {
	case errors.Is(err, transfer.ErrNothingToKeep), errors.Is(err, transfer.ErrPartialExport):
		return fmt.Errorf("%s: %w\nNothing was written. Check the file and --prefix", name, err)
	case errors.Is(err, transfer.ErrIncompleteExport):
		return fmt.Errorf("%s: %w\nNothing was written", name, err)
	case errors.As(err, new(*transfer.FileError)):
		return fmt.Errorf("%s, %w\nNothing was written", name, err)
	case errors.As(err, new(*transfer.DeniedError)):
		return fmt.Errorf("%s, %w\nNothing was written. Choose your keys with --prefix, move them with --to-prefix, "+
			"or name another user with --user", name, err)
	case err != nil:
		return c.access.ExplainFailure(cmd.Context(), err)
	case preview.Steps() == 0:
		fmt.Fprintln(messages, "There is nothing to write.")
		return c.printResult(preview, revert.Result{Skipped: preview.Skipped})
	case c.dryRun:
		fmt.Fprintln(messages, dryRunNote)
		// Result.Restored counts the keys that get a value, in an import as in an undo.
		planned := revert.Result{
			Restored: preview.Created + preview.Changed, Deleted: preview.Deleted, Skipped: preview.Skipped,
		}
		return c.printResult(preview, planned)
	case !c.yes:
		if err := askConfirmation(messages, cmd.InOrStdin(), c.access); err != nil {
			return err
		}
	}
	return c.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
		return c.write(ctx, messages, preview)
	})
}

// loweredWarning explains transfer.Preview.Lowered.
const loweredWarning = "Warning: the file comes from a cluster with a higher revision, so Kubernetes objects get " +
	"lower resource versions (keys: %d). Programs that have used that cluster would see no more changes. " +
	"After the import, restart each kube-apiserver, and then all controllers, schedulers and kubelets.\n"

// printPreview prints the changes that the import would make, and hints on how to write the keys
// that it would skip. It returns the counts of the keys, which must not be used after an error.
func (c *importCall) printPreview(ctx context.Context, messages io.Writer, file io.Reader) (transfer.Preview, error) {
	list := &changeList{out: messages, values: c.values}

	// skipped counts the skipped keys by the reason. The other keys are counted under the empty
	// reason, which no hint uses.
	skipped := map[string]int{}
	preview, err := c.Steps(ctx, file, func(s revert.Step) error {
		skipped[s.Skipped]++
		if s.Skipped == revert.LeaseEnded {
			// "Its lease has ended" would mislead: the file may come from another cluster, in which
			// the lease is still alive.
			s.Skipped = "the cluster does not have its lease"
		}
		return list.printStep(s)
	})
	if err != nil {
		return preview, err
	}

	fmt.Fprintf(messages, "%d created, %d changed, ", preview.Created, preview.Changed)
	if c.Prune {
		fmt.Fprintf(messages, "%d deleted, ", preview.Deleted)
	}
	fmt.Fprintf(messages, "%d unchanged, %d skipped\n", preview.Same, preview.Skipped)
	for _, hint := range []struct {
		keys int
		text string
	}{
		{preview.Outside, "Left out because they do not begin with the prefix: %d.\n"},
		{preview.Spared, "Not deleted because they have a lease: %d.\n"},
		{preview.Flagged, "Keys whose Consul flags are not imported: %d.\n"},
		{preview.Lowered, loweredWarning},
		{skipped[transfer.Exists], "Left alone because they exist: %d. To replace their values, add --overwrite.\n"},
		{skipped[revert.Leased], "Left alone because they have a live lease: %d. Such keys can be locks, which would " +
			"get two holders. To write them too, add --include-leased.\n"},
		{skipped[revert.LeaseEnded], "Left out because the cluster does not have their lease: %d. To write them as " +
			"keys that never expire, add --without-lease.\n"},
	} {
		if hint.keys > 0 {
			fmt.Fprintf(messages, hint.text, hint.keys)
		}
	}

	if preview.Deleted > preview.Changed+preview.Same+preview.Skipped {
		fmt.Fprintln(messages, "Warning: this deletes most keys of the prefix. Check that the file is complete.")
	}

	// From /staging/ to /production, the key /staging/a becomes /productiona.
	if c.Prefix != "" && c.toPrefix != "" && strings.HasSuffix(c.Prefix, "/") != strings.HasSuffix(c.toPrefix, "/") {
		fmt.Fprintln(messages, "Only one of --prefix and --to-prefix ends with a slash. Check the new names above.")
	}
	return preview, nil
}

// write makes the changes of the preview. It prints the result even if the writing stops halfway.
// It also prints each key that must be skipped after all. If the reason is a change since the
// preview, an ended lease or the key's size, write returns an error with advice.
func (c *importCall) write(ctx context.Context, messages io.Writer, preview transfer.Preview) error {
	skipped := map[string]int{} // counts the keys that Write leaves alone after all, by the reason
	result, err := c.Write(ctx, func(s revert.Step) {
		skipped[s.Skipped]++
		fmt.Fprintf(messages, "! %s  skipped: %s\n", quoteKey(s.Key()), s.Skipped)
	})
	progress := fmt.Sprintf("after %d of %s", result.Restored+result.Deleted, countKeys(preview.Steps()))
	if err != nil && ctx.Err() != nil {
		err = command.Interruption(fmt.Sprintf("The import was interrupted %s.\n%s.", progress, adviseOnRest(err)))
	} else if err != nil {
		err = fmt.Errorf("the import has stopped %s: %w\n%s", progress, c.access.ExplainFailure(ctx, err),
			adviseOnRest(err))
	}
	if n := skipped[revert.LeaseEndedLate]; n > 0 {
		err = errors.Join(err, fmt.Errorf("%d keys were left out because their lease has ended since the preview; "+
			"to write them as keys that never expire, add --without-lease", n))
	}

	const repeatWith = "" // a repeated import needs no further flags
	return errors.Join(err, c.printResult(preview, result), explainLeft(skipped, repeatWith))
}

// importRecord is the result of an import, in JSON.
type importRecord struct {
	Written      int   `json:"written"`
	Deleted      int   `json:"deleted,omitempty"`
	Unchanged    int   `json:"unchanged"`
	Skipped      int   `json:"skipped"`
	Lowered      int   `json:"lowered_objects,omitempty"`
	Transactions int   `json:"transactions"`
	Revision     int64 `json:"revision,omitempty"`
	Previous     int64 `json:"previous_revision,omitempty"`
	DryRun       bool  `json:"dry_run,omitempty"`
}

// printResult prints the result r of an import. As JSON, it always prints the counts; in a dry run,
// r has those of the planned writes. As text, it prints the number of written keys and the command
// that takes the import back, or nothing if no transaction was written.
func (c *importCall) printResult(preview transfer.Preview, r revert.Result) error {
	text := ""
	if r.Transactions > 0 {
		prefix := prefixAsArgument(preview.Prefix)
		undo := fmt.Sprintf("undo --prefix=%s --changed-between=%d,%d", command.Quote(prefix), r.Previous, r.Revision)
		if c.Leased {
			undo += " --include-leased"
		}
		done := countKeys(r.Restored)
		if r.Deleted > 0 {
			done += fmt.Sprint(" and deleted ", r.Deleted)
		}
		text = fmt.Sprintf("Wrote %s, the last at revision %d. To take that back, type:\n  %s\n",
			done, r.Revision, c.access.CommandLine(undo, c.flags))
		text += warnOfOthers(r)
		if preview.Lowered > 0 {
			text += fmt.Sprintf(loweredWarning, preview.Lowered)
		}
	}
	return c.format.Print(c.Stdout, importRecord{
		Written: r.Restored, Deleted: r.Deleted, Unchanged: preview.Same, Skipped: r.Skipped, Lowered: preview.Lowered,
		Transactions: r.Transactions, Revision: r.Revision, Previous: r.Previous, DryRun: c.dryRun,
	}, text)
}

// prefixAsArgument shortens the common prefix of keys, so that it can be typed on a command line.
func prefixAsArgument(prefix string) string {
	prefix, _, _ = strings.Cut(prefix, "\x00") // no argument can have a zero byte
	if !utf8.ValidString(prefix) {
		// The keys may share only the first bytes of a character. Cut after the last slash.
		return prefix[:strings.LastIndexByte(prefix, '/')+1]
	}
	return prefix
}
