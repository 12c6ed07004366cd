package online

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/kubernetes"
	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/diff"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
)

// DiffCommand returns the command "diff".
func DiffCommand(p *command.Process) *cobra.Command {
	var (
		f        = pastFlags{Process: p}
		from, to string
	)
	cmd := &cobra.Command{
		Use:   "diff --prefix KEYS/ --from WHEN",
		Short: "Show which keys differ between two times or revisions",
		Long: `Shows the keys whose value or lease differs between two states of a cluster. Name a state by a
revision or a time, as in "2026-12-19 14:03", "14:03" or "10m" (ago). With an etcd cluster, you can
give only revisions.

With --namespace, --kind or --object, --from defaults to the moment before the selected Kubernetes
objects were last deleted.

To read states that the cluster has already compacted, set --backup to the target of the continuous
backup.`,
		Example: "  dolmen diff --prefix /app/ --from 10m\n  dolmen diff --prefix /app/ --from 14:03 --to 14:10 --values\n  dolmen diff /app/config --from 1234",
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, selection, err := f.parseKeys(cmd, args)
			if err != nil {
				return err
			}
			if from == "" && selection == nil {
				return errors.New("--from is missing: give a time or a revision, as in --from 10m")
			}
			before, err := f.archive.parseOptionalState("from", from)
			if err != nil {
				return err
			}
			after, err := f.archive.parseState("to", to)
			if err != nil {
				return err
			}
			return f.runPast(cmd, keys, func(c *pastClient) error {
				return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
					if before == nil {
						if before, err = f.findDeletion(ctx, cmd, c, *selection); err != nil {
							return err
						}
					}
					return f.printDiff(ctx, c, keys, *before, after)
				})
			})
		},
	}
	f.addFlags(cmd)
	cmd.Flags().StringVar(&from, "from", "", "the earlier time or revision")
	cmd.Flags().StringVar(&to, "to", "now", "the later time or revision")
	return cmd
}

// printDiff prints the keys that differ between two states of the cluster. If none differs, and the
// user may have named the wrong keys, it adds a hint.
func (f *pastFlags) printDiff(ctx context.Context, c *pastClient, k revert.Keys, from, to past.Query) (err error) {
	before, err := c.Find(ctx, from, k)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, before.Close()) }()
	after, err := c.Find(ctx, to, k)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, after.Close()) }()

	messages := f.format.Messages(f.Process)
	fmt.Fprintf(messages, "From %v to %v:\n", before, after)
	list := changeList{out: f.Stdout, asJSON: f.format == command.FormatJSON, values: f.values}
	if err := c.Compare(ctx, k, before.State, after.State, func(change revert.Change) error {
		return list.printStep(revert.Step{Change: change})
	}); err != nil {
		return err
	}
	if _, err := fmt.Fprintln(messages, list.summary()); err != nil {
		return err
	}
	if list.isEmpty() {
		fmt.Fprint(messages, c.explainAbsence(ctx, k, before, after))
	}
	return nil
}

// changeList prints changes of keys, and counts them.
type changeList struct {
	out                                io.Writer
	asJSON                             bool
	values                             bool
	created, changed, deleted, skipped int
}

// changeRecord is a change of a key, in JSON.
type changeRecord struct {
	Key    []byte         `json:"key"`
	Before *versionRecord `json:"before,omitempty"`
	After  *versionRecord `json:"after,omitempty"`
}

// printStep prints the change of one key, as JSON or as text, and counts it for the summary. Only
// the text shows s.Skipped (why "undo" or "import" skips the key) and s.Note (what happens to the
// key's lease).
func (l *changeList) printStep(s revert.Step) error {
	c, skipped := s.Change, s.Skipped
	sign := "~"
	switch {
	case skipped != "":
		l.skipped++
		sign = "!"
	case c.Before == nil:
		l.created++
		sign = "+"
	case c.After == nil:
		l.deleted++
		sign = "-"
	default:
		l.changed++
	}
	if l.asJSON {
		return json.NewEncoder(l.out).
			Encode(changeRecord{c.Key(), newVersionRecord(c.Before, l.values), newVersionRecord(c.After, l.values)})
	}

	// If the value is an object of Kubernetes, name the object. A deleted key has only c.Before.
	remarks := ""
	if o := kubernetes.Identify(cmp.Or(c.After, c.Before).Value); o != nil {
		remarks = "  " + o.String()
	}
	if skipped != "" {
		remarks += "  skipped: " + skipped
	}
	if s.Note != "" {
		remarks += "  " + s.Note
	}

	// Only an error in writing the key's line is returned. The values are printed regardless.
	_, err := fmt.Fprintf(l.out, "%s %s  %s%s\n", sign, quoteKey(c.Key()), describeSizes(c), remarks)
	if l.values {
		printLines(l.out, diffValues(c.Before, c.After))
	}
	return err
}

// describeSizes returns the size of the value before and after a change, or only one size if the
// key was created or deleted. If the value is the same, only the lease has changed.
func describeSizes(c revert.Change) string {
	before, after := units.FormatBytes(int64(len(c.Before.GetValue()))),
		units.FormatBytes(int64(len(c.After.GetValue())))
	switch {
	case c.Before == nil:
		return after
	case c.After == nil:
		return before
	case string(c.Before.Value) == string(c.After.Value):
		return after + ", another lease"
	}
	return before + " -> " + after
}

func (l *changeList) isEmpty() bool { return l.created+l.changed+l.deleted+l.skipped == 0 }

// summary returns how many changes were printed, by their kind.
func (l *changeList) summary() string {
	text := fmt.Sprintf("%d created, %d changed, %d deleted", l.created, l.changed, l.deleted)
	if l.skipped > 0 {
		text += fmt.Sprintf(", %d skipped", l.skipped)
	}
	return text
}

// quoteKey returns the name of a key for a terminal.
func quoteKey(key []byte) string { return display.QuoteUnprintable(string(key)) }

// maxDiffLines bounds the memory for the difference of one key.
const maxDiffLines = 20_000

// diffValues returns the lines that differ between two versions of a key, either of which may be
// nil.
func diffValues(before, after *mvccpb.KeyValue) (lines []string) {
	d := diff.Compare(before.GetValue(), after.GetValue(), maxDiffLines)
	for _, line := range d.Lines {
		lines = append(lines, line.String())
	}
	if d.More > 0 {
		lines = append(lines, fmt.Sprintf("and %d more lines", d.More))
	}
	return lines
}

// valueLines returns the lines of a value for a terminal. Text is shown whole. Objects of
// Kubernetes and binary values are shown as in the difference of their creation.
func valueLines(value []byte) []string {
	if display.IsText(value) {
		text := strings.ReplaceAll(strings.TrimSuffix(string(value), "\n"), "\r\n", "\n")
		return strings.Split(strings.ReplaceAll(text, "\r", `\r`), "\n")
	}
	lines := diffValues(nil, &mvccpb.KeyValue{Value: value})
	for i, line := range lines {
		lines[i] = strings.TrimPrefix(line, diff.Added)
	}
	return lines
}

// printLines writes lines with an indent, below the line of the key that they belong to.
func printLines(out io.Writer, lines []string) {
	for _, line := range lines {
		fmt.Fprintf(out, "    %s\n", line)
	}
}
