package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// SnapshotCommand returns the command "snapshot", whose subcommands work on snapshot files without
// a running member. "restore" and "status" have etcdutl's flags and print the same figures.
func SnapshotCommand(p *command.Process, listMembers MemberLister) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "snapshot COMMAND",
		Short: "Restore, describe and check snapshot files",
		Example: `  dolmen ctl snapshot save backup.db
  dolmen snapshot verify backup.db
  dolmen snapshot restore backup.db --data-dir new.etcd`,
		Long: `Works on the snapshot files that "etcdctl snapshot save" writes, from Dolmen or from etcd. The
commands also accept a copy of an etcd member's database file (member/snap/db). No member needs to
run.`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return errors.New("a command is missing: receive, restore, status or verify")
		},
	}
	cmd.AddCommand(receiveCommand(p), restoreCommand(p, listMembers), statusCommand(p), verifyCommand(p))
	return cmd
}

// scanSnapshot reads a whole snapshot file and returns a summary of its contents. It shows a
// progress bar meanwhile. With verifyChecksum, it also verifies the checksum at the file's end.
func scanSnapshot(
	ctx context.Context, p *command.Process, path string, verifyChecksum bool,
) (c *etcdfile.Contents, err error) {
	file, err := etcdfile.TryOpen(path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	warnIfOutdated(p, path)

	bar := p.ProgressBar()
	defer bar.Clear()
	// step returns the function that shows the progress of a step, or nil if the progress is not
	// shown.
	step := func(name string) func(int64) {
		if progress := bar.ProgressFunc(); progress != nil {
			return func(n int64) { progress(name, n, file.Size()) }
		}
		return nil
	}

	if verifyChecksum {
		if err := file.VerifyTrailer(ctx, step("checksum")); err != nil {
			return nil, err
		}
	}
	return file.Scan(ctx, step("records"), nil)
}

// statusCommand returns the command "snapshot status".
func statusCommand(p *command.Process) *cobra.Command {
	var format string
	cmd := &cobra.Command{
		Use:   "status FILE",
		Short: "Print hash, revision, number of keys and size of a snapshot",
		Long: `Prints a snapshot's hash, revision, number of keys, size and version, as etcdutl does. The command
reads the whole file and checks its structure. To check the checksum too, use "dolmen snapshot
verify".`,
		Example: "  dolmen snapshot status backup.db --write-out table",
		Args:    command.OneArgument("file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if !slices.Contains([]string{"fields", "json", "simple", "table"}, format) {
				return fmt.Errorf("--write-out=%s is not a format; give fields, json, simple or table", format)
			}
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				const verifyChecksum = false
				c, err := scanSnapshot(ctx, p, args[0], verifyChecksum)
				if err != nil {
					return err
				}
				return statusRecord(c).write(p.Stdout, format)
			})
		},
	}
	cmd.Flags().StringVarP(&format, "write-out", "w", "simple", "format: fields, json, simple or table")
	command.AddJSONFlag(cmd.Flags(), cmd.Flags()) // --json sets --write-out of the same flag set
	return cmd
}

// verifyCommand returns the command "snapshot verify".
func verifyCommand(p *command.Process) *cobra.Command {
	var skipHash bool
	var form command.Format
	cmd := &cobra.Command{
		Use:   "verify FILE",
		Short: "Check a snapshot: its checksum, its pages and every record",
		Long: `Checks a whole snapshot file: its checksum, the references between its pages, the presence of every
bucket, and the format of every record. The command prints a summary of the contents. If the file is
damaged, the message says where, and the exit status is not zero.

If the checksum is correct, the command also prints a new point ID. To restore the file with the
Helm chart, set the value restore.point to this ID. Each ID is good for one restore.`,
		Example: "  dolmen snapshot verify backup.db",
		Args:    command.OneArgument("file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				path, verifyChecksum := args[0], !skipHash
				found, err := scanSnapshot(ctx, p, path, verifyChecksum)
				if err != nil {
					return err
				}

				record := struct {
					contents
					Point string `json:"point_id,omitempty"`
				}{contents: newContents(found)}
				record.File, record.Checksum = path, &verifyChecksum
				text := describeSnapshot(path, found, verifyChecksum)
				if verifyChecksum { // pods accept no file without a checksum
					const archived = 0 // the pods compare the ID with their archive
					record.Point = newFilePoint(found, archived, time.Now()).String()
					text += fmt.Sprintf("Point ID: %s\n", record.Point)
				}
				return form.Print(p.Stdout, record, text)
			})
		},
	}
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().BoolVar(&skipHash, "skip-hash-check", false,
		"do not check the checksum: a copy of an etcd member's own file has none")
	return cmd
}

// describeSnapshot describes a sound snapshot file for people. checked says whether its checksum
// was verified.
func describeSnapshot(path string, c *etcdfile.Contents, checked bool) string {
	checksum := "right"
	if !checked {
		checksum = "not checked"
	}
	return fmt.Sprintf(`%s is sound.
checksum        %s
size            %d
version         %s
revision        %d
compacted       %d
keys            %d, with %d revisions
leases          %d
users           %d, with %d roles, authentication %s
members         %d, and %d removed ones
alarms          %d
raft index      %d, of term %d
`, path, checksum, c.Size, cmp.Or(c.Version, "none, as before etcd 3.6"), c.Revision, max(c.Scheduled, c.Finished),
		c.Keys, c.Revisions, c.Leases,
		c.Users, c.Roles, onOff(c.AuthEnabled), c.Members, c.Removed, c.Alarms, c.Index, c.Term)
}

func onOff(on bool) string {
	if on {
		return "on"
	}
	return "off"
}

// contents describes a snapshot file or a data directory in JSON. IDs are hexadecimal.
type contents struct {
	File    string `json:"file,omitempty"`
	DataDir string `json:"data_dir,omitempty"`
	Cluster string `json:"cluster_id,omitempty"`
	// Checksum says whether the checksum at the end of the file was verified.
	Checksum  *bool  `json:"checksum_checked,omitempty"`
	Size      int64  `json:"size"`
	Version   string `json:"version,omitempty"`
	Revision  int64  `json:"revision"`
	Compacted int64  `json:"compacted"`
	etcdfile.Inventory
	Index uint64 `json:"raft_index"`
	Term  uint64 `json:"raft_term"`
	// Ahead is the number of requests in the raft log that are not in the data.
	Ahead int `json:"requests_ahead,omitempty"`
}

func newContents(c *etcdfile.Contents) contents {
	return contents{
		Size:      c.Size,
		Version:   c.Version,
		Revision:  c.Revision,
		Compacted: max(c.Scheduled, c.Finished),
		Inventory: c.Inventory,
		Index:     c.Index,
		Term:      c.Term,
	}
}

// newRestoredContents describes the data directory that was restored from a file or the target of a
// backup.
func newRestoredContents(from, dir string, r *datadir.Restored) contents {
	c := newContents(r.Contents)
	c.File, c.DataDir, c.Cluster = from, dir, strconv.FormatUint(r.Cluster, 16)
	return c
}
