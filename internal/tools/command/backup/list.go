package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// archiveRecord describes an archive as JSON.
type archiveRecord struct {
	Target    string           `json:"target"`
	Timelines []timelineRecord `json:"lines"`
	Clusters  []clusterRecord  `json:"clusters,omitempty"`
}

type clusterRecord struct {
	Cluster string `json:"cluster"`
	Label   string `json:"label,omitempty"`

	// Members are names with addresses, for people.
	Members []string `json:"members,omitempty"`
}

type timelineRecord struct {
	Timeline string `json:"line"`

	// Ranges are the parts without a gap, oldest first.
	Ranges []rangeRecord `json:"ranges"`
	Fulls  int           `json:"full_snapshots"`
	Bytes  int64         `json:"size"`
	Gaps   []gapRecord   `json:"gaps,omitempty"`

	// Cluster is the ID of its cluster.
	Cluster string `json:"cluster"`

	// From is the timeline from which this one branches off, and Restored says that it did so by a
	// restore.
	From     string `json:"from_line,omitempty"`
	Restored bool   `json:"restored,omitempty"`

	// Site is set if one of two sites has written the timeline.
	Site archive.Standing `json:"site,omitzero"`
}

type rangeRecord struct {
	From endRecord `json:"from"`
	To   endRecord `json:"to"`
}

type endRecord struct {
	Time     time.Time `json:"time"`
	Revision int64     `json:"revision"`
	Index    uint64    `json:"raft_index"`
}

// gapRecord is a part of a timeline in which no state can be restored. After and Before are the
// states around it, nil if there is none.
type gapRecord struct {
	Timeline string     `json:"line"`
	After    *endRecord `json:"after,omitempty"`
	Before   *endRecord `json:"before,omitempty"`
}

// String describes the gap for people.
func (g gapRecord) String() string {
	describe := func(e *endRecord) string { return reader.DescribeState(e.Revision, e.Time) }
	switch {
	case g.After == nil && g.Before == nil:
		return fmt.Sprintf("Gap: nothing of timeline %s can be restored", g.Timeline)
	case g.After == nil:
		return fmt.Sprintf("Gap: before %s, objects of timeline %s are missing", describe(g.Before), g.Timeline)
	case g.Before == nil:
		return fmt.Sprintf("Gap: after %s, objects of timeline %s are missing", describe(g.After), g.Timeline)
	}
	return fmt.Sprintf("Gap: between %s and %s, objects of timeline %s are missing", describe(g.After),
		describe(g.Before), g.Timeline)
}

// listGaps returns the parts of a timeline that cannot be restored, each with the restorable states
// around it. A gap follows the state After, and precedes the state Before. Either is nil if there
// is no such state, which Timeline.Gaps reports as a zero position.
func listGaps(l *archive.Timeline) (gaps []gapRecord) {
	for _, r := range l.Gaps() {
		gap := gapRecord{Timeline: l.ID}
		if r.From != (archive.Position{}) {
			after := newEndRecord(r.From)
			gap.After = &after
		}
		if r.To != (archive.Position{}) {
			before := newEndRecord(r.To)
			gap.Before = &before
		}
		gaps = append(gaps, gap)
	}
	return gaps
}

// listCommand returns the command "backup list".
func listCommand(p *command.Process) *cobra.Command {
	var (
		source Source
		form   command.Format
	)

	cmd := &cobra.Command{
		Use:   "list TARGET",
		Short: "List the clusters, times and revisions that can be restored",
		Long: `Lists the clusters in an archive, and the ranges of times and revisions that can be restored. The
ranges are grouped by timeline. A timeline is the history of one cluster, and each restore of the
cluster begins a new timeline. If a timeline has several ranges, the revisions between them cannot
be restored.

The exit status is 1 if there is no archive.`,
		Example: "  dolmen backup list s3://bucket/prod\n  dolmen backup list /mnt/backups/dolmen/prod --json | jq .lines",
		Args:    command.OneArgument("target"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				a, err := source.Open(ctx, p, args[0])
				if err != nil {
					return err
				}
				clusters, err := source.findClusters(a)
				if err != nil {
					return err
				}
				for _, c := range clusters {
					if err := archive.ReadGaps(ctx, a.Target, c.Timelines); err != nil {
						return err
					}
				}

				// The result is printed even if there is no archive. The error then sets the exit
				// status.
				record := describeArchive(ctx, a, clusters)
				return errors.Join(form.Print(p.Stdout, record, record.String()), a.RequireArchive())
			})
		},
	}

	source.AddFlags(cmd.Flags())
	source.addClusterFlag(cmd.Flags())
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// describeArchive returns the description of some clusters of an archive, and of their timelines.
func describeArchive(ctx context.Context, a *reader.Archive, clusters []*archive.Cluster) *archiveRecord {
	r := &archiveRecord{Target: a.Target.String(), Timelines: []timelineRecord{}}
	for _, c := range clusters {
		r.Clusters = append(r.Clusters, clusterRecord{Cluster: c.ID, Label: c.Label, Members: a.ReadMembers(ctx, c)})
		for _, l := range c.Timelines {
			timeline := newTimelineRecord(c, l)
			timeline.Site = a.Catalog.StandingOf(l.ID)
			r.Timelines = append(r.Timelines, timeline)
		}
	}
	slices.SortFunc(r.Timelines, func(a, b timelineRecord) int {
		return cmp.Compare(a.Timeline, b.Timeline) // oldest first
	})
	return r
}

// newTimelineRecord describes a timeline of a cluster: its restorable ranges, its gaps and its
// size.
func newTimelineRecord(c *archive.Cluster, l *archive.Timeline) timelineRecord {
	t := timelineRecord{Timeline: l.ID, Ranges: []rangeRecord{}, Fulls: len(l.Fulls), Gaps: listGaps(l), Cluster: c.ID}
	if l.Origin != nil {
		t.From, t.Restored = l.Origin.From.Timeline, l.Origin.IsRestored
	}

	for _, f := range l.Fulls {
		t.Bytes += f.Size
	}
	for _, s := range l.Segments {
		t.Bytes += s.Size
	}

	for _, r := range l.Ranges() {
		t.Ranges = append(t.Ranges, rangeRecord{newEndRecord(r.From), newEndRecord(r.To)})
	}
	return t
}

func newEndRecord(p archive.Position) endRecord {
	return endRecord{Time: p.Time.Local(), Revision: p.Revision, Index: p.Index}
}

// String returns a table for each cluster.
func (r *archiveRecord) String() string {
	var text strings.Builder
	for i, c := range r.Clusters {
		if i > 0 {
			fmt.Fprintln(&text)
		}
		fmt.Fprintf(&text, "Cluster %s", reader.DescribeCluster(&archive.Cluster{ID: c.Cluster, Label: c.Label}))
		if len(c.Members) > 0 {
			fmt.Fprintf(&text, " of %s", strings.Join(c.Members, ", "))
		}
		fmt.Fprintln(&text)
		writeTimelines(&text, c.Cluster, r.Timelines)
	}
	return text.String()
}

// writeTimelines writes the timelines of a cluster as a table. Notes below it say where timelines
// branch off, and where they have gaps.
func writeTimelines(w *strings.Builder, cluster string, timelines []timelineRecord) {
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	var notes strings.Builder
	fmt.Fprintln(table, "TIMELINE\tFROM\tTO\tREVISIONS\tFULL\tSIZE")
	for _, l := range timelines {
		if l.Cluster != cluster {
			continue
		}

		id, fulls, size := l.Timeline, fmt.Sprint(l.Fulls), units.FormatBytes(l.Bytes)
		if len(l.Ranges) == 0 {
			fmt.Fprintf(table, "%s\tnothing can be restored\t\t\t%s\t%s\n", id, fulls, size)
		}
		for _, r := range l.Ranges {
			fmt.Fprintf(table, "%s\t%s\t%s\t%d to %d\t%s\t%s\n", id, when.When{Time: r.From.Time},
				when.When{Time: r.To.Time},
				r.From.Revision, r.To.Revision, fulls, size)
			// These columns describe the whole timeline, so only its first row has them.
			id, fulls, size = "", "", ""
		}

		switch {
		case l.Restored:
			fmt.Fprintf(&notes, "%s was restored from %s\n", l.Timeline, l.From)
		case l.From != "":
			fmt.Fprintf(&notes, "%s continues the log of %s\n", l.Timeline, l.From)
		}
		if l.Site.Role != "" {
			fmt.Fprintf(&notes, "%s is the history of %v\n", l.Timeline, l.Site)
		}
		for _, g := range l.Gaps {
			fmt.Fprintln(&notes, g)
		}
	}

	_ = table.Flush() // it cannot fail, because w takes every write
	w.WriteString(notes.String())
}

// labelCommand returns the command "backup label".
func labelCommand(p *command.Process) *cobra.Command {
	var source Source

	cmd := &cobra.Command{
		Use:   "label TARGET NAME",
		Short: "Give a cluster of an archive a name",
		Long: `Gives a cluster in the archive a readable name, its label. Other commands show the label, and accept
it as --cluster. An empty NAME removes the label. If the archive has several clusters, choose one
with --cluster.`,
		Example: "  dolmen backup label s3://bucket/backups prod\n  dolmen backup label s3://bucket/backups test --cluster 20261220t143000z-9f3a1c02",
		Args:    cobra.MaximumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) < 2 {
				return errors.New("the target or the name is missing; type:\n  dolmen backup label TARGET NAME")
			}
			if err := checkLabel(args[1]); err != nil {
				return err
			}
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				return source.label(ctx, p, args[0], args[1])
			})
		},
	}

	source.AddFlags(cmd.Flags())
	source.addClusterFlag(cmd.Flags())
	return cmd
}

// checkLabel refuses names that cannot be stored or typed.
func checkLabel(name string) error {
	if !archive.IsLabel(name) || strings.TrimSpace(name) != name {
		return fmt.Errorf(
			"the name of a cluster has at most %d bytes, without control characters and without spaces around it",
			archive.MaxLabel)
	}
	return nil
}

// label gives a cluster of the archive a name: it writes an archive.Label to the target and prints
// a confirmation. An empty name removes the label. If the archive has several clusters, --cluster
// must say which one.
func (s *Source) label(ctx context.Context, p *command.Process, url, name string) error {
	a, err := s.Open(ctx, p, url)
	if err != nil {
		return err
	}
	if err := a.RequireArchive(); err != nil {
		return err
	}

	// The archive is not empty, so findClusters returns at least one cluster or an error.
	clusters, err := s.findClusters(a)
	if err != nil {
		return err
	}
	if len(clusters) > 1 {
		text := "the archive has several clusters; choose one:"
		for _, c := range clusters {
			candidate := archive.Candidate{Choice: archive.Choice{Cluster: c.ID}, Cluster: c}
			text += fmt.Sprintf("\n%s\n  %s", a.DescribeCandidate(ctx, candidate), a.Call.With("--cluster="+c.ID))
		}
		return command.NewExitError(command.StatusAmbiguous, errors.New(text))
	}

	// --cluster accepts labels and IDs, so the name must differ from the label and the ID of each
	// other cluster. An empty name only removes the label, and conflicts with nothing.
	labelled := clusters[0]
	conflicts := func(c *archive.Cluster) bool {
		return c.ID != labelled.ID && name != "" && (c.Label == name || c.ID == name)
	}
	if slices.ContainsFunc(a.Catalog.Clusters(), conflicts) {
		return fmt.Errorf("another cluster of the archive has the name %s", name)
	}

	// A label is stored in the name of an object, so the object needs no content.
	label := archive.Label{Cluster: labelled.ID, Time: time.Now(), Text: name}
	if err := a.Target.Create(ctx, label.Name(), strings.NewReader("")); err != nil {
		return fmt.Errorf("write the name of the cluster: %w", err)
	}
	labelled.Label = name
	_, err = fmt.Fprintf(p.Stdout, "The name of the cluster is set: %s.\n", reader.DescribeCluster(labelled))
	return err
}

// findClusters returns the clusters that --cluster means, or all clusters without this flag.
func (s *Source) findClusters(a *reader.Archive) ([]*archive.Cluster, error) {
	return archive.FindClusters(a.Catalog.Clusters(), s.history.Cluster)
}
