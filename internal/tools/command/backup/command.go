// Package backup has the commands that read the archive of a continuous backup, and the code that
// "dolmen snapshot restore" shares with them. They need the target and its credentials, and no
// running member.
package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/replay"
	"github.com/dolmen-io/dolmen/internal/base/when"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// NewCommand returns the command "backup". Its subcommands are those that read an archive. The
// caller passes the others, which ask running members, as online.
func NewCommand(p *command.Process, online ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "backup COMMAND",
		Short: "Inspect and verify a continuous backup, and export states from it",
		Long: `Works on the archive of the continuous backup, which members write if they run with --backup-to.
TARGET is the value of that flag: s3://bucket/prefix, file:///directory, or a directory. A state is
the cluster's data at one time or revision. A point ID names one state exactly, so that all members
restore the same data.

Only "now" and "status" contact a running member. The other commands need only the target and its
credentials.

To create a member from a state, use: dolmen snapshot restore TARGET --at WHEN`,
		Example: "  dolmen backup status\n  dolmen backup list s3://bucket/prod\n" +
			"  dolmen backup fetch s3://bucket/prod --at \"2026-12-19 14:03\" -o point.db",
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing: fetch, label, list, now, prune, status or verify")
		},
	}
	cmd.AddCommand(listCommand(p), labelCommand(p), verifyCommand(p), fetchCommand(p), pruneCommand(p))
	cmd.AddCommand(online...)
	return cmd
}

// pointRecord is the result of a restore as JSON.
type pointRecord struct {
	File      string    `json:"file,omitempty"`
	Point     string    `json:"point_id"`
	Revision  int64     `json:"revision"`
	Time      time.Time `json:"time"`
	Compacted int64     `json:"compacted"`
	Index     uint64    `json:"raft_index"`
	Term      uint64    `json:"raft_term"`
	Keys      int64     `json:"keys"`
	Cluster   string    `json:"cluster"`
	Label     string    `json:"label,omitempty"`
	IsSuspect bool      `json:"suspect,omitempty"`

	// Revocations came after the state. Only "fetch" sets them.
	Revocations []auth.Revocation `json:"revoked_later,omitempty"`

	// Only "verify" sets the following fields. Checksums is how many checksums of members were
	// compared, and Compared names the full snapshot with which the state was compared. Gaps lists
	// the gaps in the timelines of the cluster.
	Checksums *int        `json:"checksums,omitempty"`
	Compared  string      `json:"compared_with,omitempty"`
	Gaps      []gapRecord `json:"gaps,omitempty"`

	// Ended is when the timeline was last written, if no member writes it any more. Only "verify"
	// without --at sets it.
	Ended time.Time `json:"ended,omitzero"`
}

func newPointRecord(p *reader.Point, r *replay.Point) pointRecord {
	return pointRecord{
		Point:     p.ID.String(),
		Revision:  r.Revision,
		Time:      p.Time.Local(),
		Compacted: r.Compacted,
		Index:     r.Index,
		Term:      r.Term,
		IsSuspect: p.IsSuspect,
		Keys:      r.Keys, Cluster: p.Cluster.ID, Label: p.Cluster.Label,
	}
}

// fetchCommand returns the command "backup fetch".
func fetchCommand(p *command.Process) *cobra.Command {
	var (
		source   Source
		form     command.Format
		out      string
		skipHash bool
	)

	cmd := &cobra.Command{
		Use:   "fetch TARGET",
		Short: "Write a state of the archive as a snapshot file, which etcd reads too",
		Long: `Writes the cluster's data at an earlier time or revision to a snapshot file, as "dolmen ctl snapshot
save" would have done at that moment. If --at is a time, the file contains all changes up to that
time. Changes of leases and users do not increase the revision. So with --at 100, the file also
contains the changes of leases and users between revisions 100 and 101.

"dolmen snapshot restore" and "etcdutl snapshot restore" create members from the file.`,
		Example: "  dolmen backup fetch s3://bucket/prod --at 14:03 -o point.db\n" +
			"  dolmen backup fetch /mnt/backups/dolmen/prod --at 48211 -o point.db",
		Args: command.OneArgument("target"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if out == "" {
				return fmt.Errorf("the file to write is missing; type:\n  dolmen %s -o point.db",
					command.ShellQuote(source.writeExactTime(p.Args, time.Now())))
			}

			const interrupted = "Interrupted. No file was written. Run the same command again."
			return p.RunOrExplain(cmd.Context(), interrupted, func(ctx context.Context) error {
				if _, err := os.Lstat(out); err == nil {
					return fmt.Errorf("%s already exists; choose another name with -o", out)
				}

				start := time.Now()
				a, end, err := source.OpenForRestore(ctx, p, args[0], form)
				if err != nil {
					return err
				}
				defer end()

				a.AcceptsDifferences = skipHash
				point, restored, err := source.fetch(ctx, a, out)
				if err != nil {
					return err
				}

				withdrawn := a.ReadWithdrawn(ctx, point, restored.Users, out+scratchSuffix)

				end() // erases the progress bar
				record := newPointRecord(point, restored)
				record.File, record.Revocations = out, withdrawn.Revocations
				return form.Print(p.Stdout, record,
					fmt.Sprintf(
						"Wrote %s in %v: %s.\nPoint ID: %s\nMake a member from it with: dolmen snapshot restore %s --data-dir new.etcd\n",
						out, time.Since(start).Round(time.Millisecond), point, point.ID,
						command.Quote(out))+describeRevived(withdrawn.Revocations))
			})
		},
	}

	source.AddFlags(cmd.Flags())
	source.AddPointFlags(cmd.Flags(), "latest")
	cmd.Flags().StringVarP(&out, "output", "o", "", "the file to write; it must not exist")
	cmd.Flags().BoolVar(&skipHash, "skip-hash-check", false,
		"continue if the restored data does not match a checksum that a member has archived")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// describeRevived names the revocations that a fetched file lacks.
func describeRevived(later []auth.Revocation) (text string) {
	for _, r := range later {
		text += fmt.Sprintf("The certificates for %s were revoked later. Restore with --as-member, or revoke them again.\n",
			command.Quote(r.Name))
	}
	return text
}

// scratchSuffix ends the name of the temporary directory beside a fetched file.
const scratchSuffix = ".restoring"

// fetch writes the state that the flags name to the new snapshot file out. Temporary files are in a
// directory beside it.
func (s *Source) fetch(ctx context.Context, a *reader.Archive, out string) (*reader.Point, *replay.Point, error) {
	scratch := out + scratchSuffix
	point, err := s.Find(ctx, a, scratch)
	if err != nil {
		return nil, nil, err
	}
	a.AnnounceState(point)
	restored, err := a.Restore(ctx, point, scratch, out)
	return point, restored, err
}

// verifyCommand returns the command "backup verify".
func verifyCommand(p *command.Process) *cobra.Command {
	var (
		source  Source
		form    command.Format
		scratch string
	)

	cmd := &cobra.Command{
		Use:   "verify TARGET",
		Short: "Restore a state of the archive, compare it with the members' data, and discard it",
		Long: `Runs a test restore of the state that --at names. The command loads a full snapshot, and replays the
archived changes up to that state. If the archive has two full snapshots before the state, the
replay starts at the older snapshot. The command can then compare the replayed data with the newer
snapshot.

The checksums of the keys must match the checksums that the running members computed. Leases, users,
roles and members must match the newer full snapshot. At the end, the command says which state can
be restored, and where the archive has gaps.

Without --at, the command checks the last state of each cluster's newest timeline, and of each other
timeline that members still write. With --json, it prints one line for each.

The command needs disk space for two and a half copies of the data, plus about 1 GiB. The exit status
is 1 if a state cannot be restored, or if data is damaged or does not match. Without --at, it is 5 if
the states can be restored, but no member has written any of these timelines for 20 minutes.`,
		Example: "  dolmen backup verify s3://bucket/prod\n  dolmen backup verify /mnt/backups/dolmen/prod --at 14:03 --scratch-dir /var/tmp",
		Args:    command.OneArgument("target"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				dir, err := os.MkdirTemp(scratch, "dolmen-verify-")
				if err != nil {
					return fmt.Errorf("--scratch-dir: %w", err)
				}
				call := verifyCall{Process: p, source: &source, url: args[0], form: form, scratch: dir}
				if err := errors.Join(call.run(ctx), os.RemoveAll(dir)); err != nil {
					return markForTestRestore(p, err)
				}
				if call.hasEnded {
					return command.NewExitError(statusEnded, errEnded)
				}
				return nil
			})
		},
	}

	source.AddFlags(cmd.Flags())
	source.AddPointFlags(cmd.Flags(), "")
	cmd.Flags().StringVar(&scratch, "scratch-dir", "", "directory for temporary files (default: the system's)")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// markForTestRestore gives the error of "backup verify" its own exit status if a member's test
// restore runs the command and the target is not available. The test restore then does not report
// the archive as damaged.
func markForTestRestore(p *command.Process, err error) error {
	if command.Getenv(p.Environ, protocol.TestRestoreVariable) != "" && errors.Is(err, archive.ErrUnavailable) {
		return command.NewExitError(protocol.TestRestoreUnavailable, err)
	}
	return err
}

// describeVerified describes a state that was restored on trial, for people. comparedFull is the
// full snapshot with which it was compared, if restored.Compared is set. target has the arguments
// that name the archive, for the command line that the text suggests.
func describeVerified(
	target string, point *reader.Point, restored *replay.Point, comparedFull *archive.Full, gaps []gapRecord,
) string {
	text := fmt.Sprintf("The archive is sound up to %s.\n", point)
	switch {
	case point.IsSuspect:
		text = fmt.Sprintf("The archive can be read up to %s, but that state may have wrong data.\n", point)
	case len(gaps) > 0:
		text = fmt.Sprintf("The archive has gaps, but %s can be restored.\n", point)
	}
	for _, g := range gaps {
		text += g.String() + "\n"
	}

	text += fmt.Sprintf("Cluster: %s, with %d keys then.\n", reader.DescribeCluster(point.Cluster), restored.Keys)
	switch {
	case restored.Compared:
		text += fmt.Sprintf("Compared: %d checksums of members, and the full snapshot at revision %d.\n",
			restored.Checksums, comparedFull.Revision)
	case restored.Checksums > 0:
		text += fmt.Sprintf("Compared: %d checksums of members.\n", restored.Checksums)
	default:
		text += "Compared: nothing, because the archive has no member checksum before this state.\n"
	}

	return text +
		fmt.Sprintf(
			"Point ID: %s\nThis state can be restored. Make a member from it with: dolmen snapshot restore %s --at=%s --data-dir new.etcd\n",
			point.ID, target, point.ID)
}

// statusEnded is the exit status of "backup verify" for a sound archive that no member writes.
const statusEnded = 5

var errEnded = errors.New("the backup can be restored, but no member writes it any more")

// verifyCall is a call of "backup verify".
type verifyCall struct {
	*command.Process
	source       *Source
	url, scratch string
	form         command.Format

	hasEnded bool // none of the verified timelines is still written
}

// run verifies the state of --at, or else the end of each current timeline. It goes on after a
// failure, so that one cluster does not hide the result of another.
func (c *verifyCall) run(ctx context.Context) error {
	a, end, err := c.source.OpenForRestore(ctx, c.Process, c.url, c.form)
	if err != nil {
		return err
	}
	defer end()
	if c.source.HasPoint() {
		return c.verify(ctx, a, c.source, time.Time{}, end)
	}

	clusters, err := c.source.findClusters(a)
	if err = cmp.Or(a.RequireArchive(), err); err != nil {
		return err
	}
	current := listCurrent(clusters, c.source.history.Timeline, time.Now())
	if len(current) == 0 { // the error names the timelines that --line could name
		current = []currentTimeline{{id: c.source.history.Timeline}}
	}

	var errs []error
	c.hasEnded = true
	for _, l := range current {
		own, pinned := *a, *c.source // a remembers the damage that it has met
		pinned.at, pinned.history.Timeline = "latest", l.id
		errs = append(errs, c.verify(ctx, &own, &pinned, l.ended, end))
		c.hasEnded = c.hasEnded && !l.ended.IsZero()
	}
	return errors.Join(errs...)
}

// currentTimeline is a timeline that "backup verify" checks without --at.
type currentTimeline struct {
	id    string
	ended time.Time // when it was last written; zero if it still is
}

// listCurrent returns the newest timeline of each cluster, and each other one that is still
// written. If pinned is not empty, it returns only the timeline with that ID.
func listCurrent(clusters []*archive.Cluster, pinned string, now time.Time) (current []currentTimeline) {
	for _, c := range clusters {
		for i, l := range c.Timelines {
			isNewest, isWritten := i == len(c.Timelines)-1, c.IsWritten(l, now)
			switch {
			case pinned != "" && l.ID != pinned:
			case isWritten:
				current = append(current, currentTimeline{id: l.ID})
			case isNewest || pinned != "":
				current = append(current, currentTimeline{l.ID, l.LastSeen()})
			}
		}
	}
	return current
}

// verify checks that the state which s selects can be restored, and prints the result. ended is as
// in pointRecord. endProgress is from OpenForRestore.
func (c *verifyCall) verify(
	ctx context.Context, a *reader.Archive, s *Source, ended time.Time, endProgress func(),
) error {
	point, err := s.Find(ctx, a, c.scratch)
	if err != nil {
		return err
	}
	restored, comparedFull, err := a.Verify(ctx, point, c.scratch)
	if err != nil {
		return err
	}

	// The result names all gaps. Their listing must not use the room for garbage that a replay has.
	endProgress()
	if err := archive.ReadGaps(ctx, a.Target, point.Cluster.Timelines); err != nil {
		return err
	}

	record := newPointRecord(point, restored)
	record.Checksums, record.Ended = &restored.Checksums, ended.Local()
	if restored.Compared {
		record.Compared = comparedFull.Name()
	}
	for _, l := range point.Cluster.Timelines {
		record.Gaps = append(record.Gaps, listGaps(l)...)
	}
	text := describeVerified(s.repeatTarget(c.url), point, restored, comparedFull, record.Gaps)
	if !ended.IsZero() {
		text = fmt.Sprintf("This backup has ended: no member has written timeline %s since %s.\n",
			point.ID.Timeline, when.When{Time: record.Ended}) + text
	}
	return c.form.Print(c.Stdout, record, text)
}
