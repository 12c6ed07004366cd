package online

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/lost"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// lostWritesCall is a call of "cluster lost-writes".
type lostWritesCall struct {
	*command.Process
	after          int64
	prefix, file   string
	values, leased bool
	form           command.Format

	summary lostSummary
}

// lostSummary follows the list of lost writes.
type lostSummary struct {
	lost.Span
	Counts   map[lost.Kind]int  `json:"counts"`
	MayLag   bool               `json:"may_lag,omitempty"`
	Exported *transfer.Exported `json:"exported,omitempty"`
}

func lostWritesCommand(p *command.Process) *cobra.Command {
	c := &lostWritesCall{Process: p}
	cmd := &cobra.Command{
		Use:   "lost-writes",
		Short: "List and export the changes that only an old site has",
		Long: `Lists the keys that were created, changed or deleted at this site after the last revision that both
sites share. Run the command at the old primary after a failover, or at a standby in a drill. Do so
before "dolmen cluster follow", which replaces the site's data. The command changes nothing.

If the site runs etcd, or is not fenced yet (see "dolmen cluster fence"), give the last shared
revision as --after. --export writes the created and changed keys to a file for "dolmen import".
Changes of users and roles are not listed.`,
		Example: "  dolmen cluster lost-writes --export lost.json\n  dolmen cluster lost-writes --after 48211 --values",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return c.run(cmd) },
	}
	flags := cmd.Flags()
	addAccessFlags(flags, accessFlags()...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	flags.Int64Var(&c.after, "after", 0, "the last revision that both sites have (default: ask the site)")
	flags.StringVar(&c.prefix, "prefix", "", "select only the keys with this prefix")
	flags.StringVar(&c.file, "export", "", "also write the keys to this file; it must not exist")
	flags.BoolVar(&c.leased, "include-leased", false, "also export keys with a lease")
	flags.BoolVar(&c.values, "values", false, "show values")
	return cmd
}

func (c *lostWritesCall) run(cmd *cobra.Command) error {
	switch flags := cmd.Flags(); {
	case flags.Changed("after") && c.after < 1:
		return errors.New("--after must be a revision, which is at least 1")
	case flags.Changed("export") && (c.file == "" || c.file == standardStream):
		return errors.New("--export needs the name of a file, because standard output has the list")
	}
	access, err := readLogin(cmd, c.Process)
	if err != nil {
		return err
	}

	return newFailure(c.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
		m, err := lost.Connect(ctx, access, revert.WithPrefix(c.prefix))
		if err != nil {
			return err
		}
		defer func() { _ = m.Close() }() // no request is in flight

		if err := c.listAndExport(ctx, m); err != nil {
			return err
		}
		if c.form == command.FormatJSON {
			return json.NewEncoder(c.Stdout).Encode(c.summary)
		}
		_, err = io.WriteString(c.Stdout, c.describeSummary(m.Endpoint))
		return err
	}))
}

// listAndExport reads the keys once, so that the file and the list agree.
func (c *lostWritesCall) listAndExport(ctx context.Context, m *lost.Member) (err error) {
	if c.after == 0 {
		if c.after, err = m.Fork(); err != nil {
			return err
		}
	}
	span, err := m.FindSpan(ctx, c.after)
	if err != nil {
		return err
	}
	counts := map[lost.Kind]int{lost.Created: 0, lost.Changed: 0, lost.Deleted: 0}
	c.summary = lostSummary{Span: span, Counts: counts, MayLag: m.MayLag}
	if c.file == "" {
		return m.List(ctx, span, c.printWrite)
	}

	read := func(export func(*mvccpb.KeyValue) error) error {
		return m.List(ctx, span, func(w lost.Write) error {
			if err := c.printWrite(w); err != nil || w.Kind == lost.Deleted {
				return err
			}
			return export(w.After)
		})
	}
	return writeNewFile(c.file, "--export", func(w io.Writer) error {
		done, err := transfer.Export{Revision: span.Last, Leased: c.leased}.WriteKeys(w, read)
		c.summary.Exported = &done
		return err
	})
}

// printWrite prints and counts the change of a key.
func (c *lostWritesCall) printWrite(w lost.Write) error {
	c.summary.Counts[w.Kind]++
	if c.form == command.FormatJSON {
		return json.NewEncoder(c.Stdout).Encode(struct {
			Kind lost.Kind `json:"change"`
			changeRecord
		}{w.Kind, changeRecord{w.Key(), newVersionRecord(w.Before, c.values), newVersionRecord(w.After, c.values)}})
	}

	line := fmt.Sprintf("%s  %s  %s", w.Kind, quoteKey(w.Key()), describeSizes(w.Change))
	if w.After != nil {
		line += fmt.Sprintf("  revision %d", w.After.ModRevision)
	}
	if w.After.GetLease() != 0 {
		line += "  with a lease"
	}
	_, err := fmt.Fprintln(c.Stdout, line)
	if c.values {
		printLines(c.Stdout, diffValues(w.Before, w.After))
	}
	return err
}

func (c *lostWritesCall) describeSummary(endpoint string) string {
	s := &c.summary
	text := fmt.Sprintf("After revision %d, up to %d: %d created, %d changed, %d deleted.\n", s.Fork, s.Last,
		s.Counts[lost.Created], s.Counts[lost.Changed], s.Counts[lost.Deleted])
	if s.Compacted != 0 {
		text += fmt.Sprintf("Warning: this site has compacted its history up to revision %d. The list has all written "+
			"keys that still exist. Their earlier values, and the keys that were deleted up to that revision, "+
			"are unknown.\n", s.Compacted)
	}
	if s.MayLag {
		text += fmt.Sprintf("Warning: the member at %s cannot confirm that it has the last writes of its site. "+
			"Name all running members in --endpoints.\n", endpoint)
	}
	if s.Exported == nil {
		return text
	}

	text += fmt.Sprintf("Exported %s. To see what they would change at the other site, run there:\n"+
		"  dolmen import %s --overwrite --dry-run\n", countKeys(s.Exported.Keys), command.Quote(c.file))
	if s.Exported.Leased > 0 {
		text += describeLeftOut(s.Exported.Leased)
	}
	if s.Counts[lost.Deleted] > 0 {
		text += "The file has no deletions. Repeat those that you want with `dolmen ctl del`.\n"
	}
	return text
}
