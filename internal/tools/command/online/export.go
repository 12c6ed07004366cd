package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// standardStream is the name of standard input or output in place of a file.
const standardStream = "-"

// exportFlags are the flags of "export".
type exportFlags struct {
	pastFlags
	file           string
	revision       int64
	leased, dryRun bool
}

// ExportCommand returns the command "export".
func ExportCommand(p *command.Process) *cobra.Command {
	f := exportFlags{pastFlags: pastFlags{Process: p}}
	cmd := &cobra.Command{
		Use:   "export --prefix KEYS/ -o FILE",
		Short: "Write keys and their values to a file",
		Long: `Writes keys and their values, all at one revision, to a JSON file that "dolmen import" reads. The
file has one key per line, and you can edit it. It contains no history, users or roles, and it is
not encrypted.

Keys with a lease, such as locks, are left out unless --include-leased is given. The command works
with etcd clusters too.`,
		Example: "  dolmen export --prefix /app/ -o app.json\n  dolmen export --prefix /app/ --dry-run\n" +
			"  dolmen export --prefix /app/ | dolmen import - --endpoints 10.0.0.4:2379 --yes",
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, _, err := f.parseKeys(cmd, args)
			if err != nil {
				return err
			}
			if f.revision < 0 {
				return errors.New("--rev is negative; give a revision, or leave it out for the current one")
			}
			c, err := f.openClient(cmd, keys)
			if err != nil {
				return newFailure(err)
			}
			const interrupted = "The export was interrupted and is incomplete. Run it again."
			err = p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) error {
				return f.export(ctx, c, keys)
			})
			return newFailure(errors.Join(err, c.Close()))
		},
	}
	flags := cmd.Flags()
	addAccessFlags(flags, accessFlags()...)
	f.format.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	f.keys.AddFlag(flags)
	flags.StringVarP(&f.file, "output", "o", standardStream,
		"the file to write; it must not exist. - is standard output")
	flags.Int64Var(&f.revision, "rev", 0, "the revision to export (default: the current one)")
	flags.BoolVar(&f.leased, "include-leased", false, "also export keys with a lease")
	flags.BoolVar(&f.dryRun, "dry-run", false, "count the keys, and write no file")
	return cmd
}

// export writes the keys k to the output that the flags name, and prints a summary of them.
func (f *exportFlags) export(ctx context.Context, c *pastClient, k revert.Keys) error {
	if f.revision > c.Current {
		return fmt.Errorf("the cluster is only at revision %d; give an earlier --rev, or leave it out", c.Current)
	}

	// If the named key exists neither now nor at --rev, but longer keys begin with it, the user has
	// probably forgotten --prefix. The export then fails with a hint, instead of writing an empty
	// file. Without --rev, f.revision is 0, which means the current revision.
	stateAtRev := past.LiveState(f.revision)
	if hint := c.suggestPrefix(ctx, k, stateAtRev); hint != "" {
		return errors.New(strings.TrimSpace(hint))
	}

	var done transfer.Exported
	err := f.writeFile(func(w io.Writer) (err error) {
		export := transfer.Export{Client: c.conn.Client, Keys: k, Revision: f.revision, Leased: f.leased}
		done, err = export.Write(ctx, w)
		if err != nil && done.Keys > 0 {
			return fmt.Errorf("the export has stopped after %s, and must be repeated: %w", countKeys(done.Keys), err)
		}
		return err
	})
	if err != nil {
		return err
	}

	verb, out := "Exported", f.Stdout
	if f.dryRun {
		verb = "Would export"
	} else if f.file == standardStream {
		out = f.Stderr // standard output has the keys
	}
	text := fmt.Sprintf("%s %s with %s at revision %d.\n", verb, countKeys(done.Keys),
		units.FormatBytes(done.Bytes), done.Revision)
	if done.Leased > 0 {
		text += describeLeftOut(done.Leased)
	} else if done.Keys == 0 {
		text += "There is no such key at this revision. Check the key or the prefix.\n"
	}
	return f.format.Print(out, done, text)
}

func describeLeftOut(leased int) string {
	return fmt.Sprintf("Left out because they have a lease: %d. To export them too, add --include-leased.\n", leased)
}

// writeFile calls write with the output that the flags name.
func (f *exportFlags) writeFile(write func(io.Writer) error) error {
	switch {
	case f.dryRun:
		return write(io.Discard)
	case f.file == standardStream:
		return write(f.Stdout)
	}
	return writeNewFile(f.file, "-o", write)
}

// writeNewFile creates the file that a flag names, and calls write. It removes an incomplete file.
func writeNewFile(path, flag string, write func(io.Writer) error) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600) // values may be secrets
	if errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("%s exists; remove it, or name another file with %s", path, flag)
	} else if err != nil {
		return err
	}
	if err = write(file); err == nil {
		err = file.Sync()
	}
	if err = errors.Join(err, file.Close()); err != nil {
		return errors.Join(err, os.Remove(path))
	}
	return nil
}
