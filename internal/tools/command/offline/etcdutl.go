package offline

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/coreos/go-semver/semver"
	"github.com/dustin/go-humanize"
	"github.com/olekukonko/tablewriter"
	"github.com/olekukonko/tablewriter/tw"
	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/version"
	etcdctl "go.etcd.io/etcd/etcdctl/v3/ctlv3/command"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// EtcdutlName is the program name under which this is etcdutl.
const EtcdutlName = "etcdutl"

// The exit statuses that etcdutl has besides 0 and 1.
const (
	statusBadFormat = 4
	statusBadArgs   = 128
)

// RunEtcdutl runs etcdutl's commands and returns the exit status. Flags, texts, standard output and
// statuses are etcdutl's. Standard error differs: etcdutl writes log lines there, and these
// commands write plain messages.
func RunEtcdutl(p *command.Process) int {
	cobra.EnablePrefixMatching = true // a global switch of cobra's, but this process runs no other command
	root := etcdutlRoot(p)
	root.SetArgs(p.Args)
	err := root.Execute()
	if err == nil {
		return command.StatusOK
	}

	// cobra has already printed errors about the arguments, above the usage. etcdutl prints them
	// again below the usage.
	return ReportEtcdutlError(p, err)
}

// ReportEtcdutlError prints the error of one of etcdutl's commands, and returns the exit status.
func ReportEtcdutlError(p *command.Process, err error) int {
	fmt.Fprintln(p.Stderr, "Error:", err)
	if exit, ok := errors.AsType[*command.ExitError](err); ok {
		return exit.Status
	}
	return command.StatusFailed
}

// etcdutlCall is a call of etcdutl.
type etcdutlCall struct {
	*command.Process
	timeout time.Duration
	format  string
}

// etcdutlRoot returns the tree of etcdutl's commands. Names, flags and texts are etcdutl's.
func etcdutlRoot(p *command.Process) *cobra.Command {
	u := &etcdutlCall{Process: p}
	root := &cobra.Command{Use: EtcdutlName, Short: "An administrative command line tool for etcd3."}

	root.PersistentFlags().DurationVar(&u.timeout, "timeout", 10*time.Second,
		"time to wait to obtain a file lock on db file, 0 to block indefinitely")
	root.PersistentFlags().StringVarP(&u.format, "write-out", "w", "simple",
		"set the output format (fields, json, protobuf, simple, table)")
	formats := cobra.FixedCompletions([]string{"fields", "json", "protobuf", "simple", "table"},
		cobra.ShellCompDirectiveDefault)
	must(root.RegisterFlagCompletionFunc("write-out", formats))

	snapshot := &cobra.Command{Use: "snapshot <subcommand>", Short: "Manages etcd node snapshots"}
	snapshot.AddCommand(u.restoreCommand(), u.statusCommand())
	root.AddCommand(u.defragCommand(), snapshot, u.hashKVCommand(), u.versionCommand(), u.completionCommand(),
		u.migrateCommand())
	root.SetHelpTemplate(`{{.UsageString}}`)
	return root
}

// EtcdctlSnapshotCommands returns the commands "restore" and "status", which "etcdctl snapshot" had
// up to etcd 3.5. They are etcdutl's, and set SilenceErrors if the caller must print the error.
// Their root must have the flag --write-out.
func EtcdctlSnapshotCommands(p *command.Process) []*cobra.Command {
	u := &etcdutlCall{Process: p}
	status := u.statusCommand()
	status.PreRun = func(cmd *cobra.Command, _ []string) { u.format = cmd.Flag("write-out").Value.String() }
	return []*cobra.Command{u.restoreCommand(), status}
}

// must panics if one of errs is not nil, which means that a command was defined with a misspelled
// flag.
func must(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		panic(err)
	}
}

// commandBody returns the RunE of a command. Errors of body are printed without the usage, because
// they are not about the arguments.
func commandBody(body func(ctx context.Context, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		cmd.SilenceErrors, cmd.SilenceUsage = true, true
		return body(cmd.Context(), args)
	}
}

// requireOneFile refuses other than one argument, as etcdutl's snapshot commands do.
func requireOneFile(name string, args []string) error {
	if len(args) != 1 {
		return command.NewExitError(statusBadArgs, fmt.Errorf("snapshot %s requires exactly one argument", name))
	}
	return nil
}

// restoreCommand returns the command "etcdutl snapshot restore".
func (e *etcdutlCall) restoreCommand() *cobra.Command {
	f := restoreFlags{keep: true}
	def := config.Default()
	f.engine = def.StorageEngine // etcdutl has no flag for the engine
	cmd := &cobra.Command{
		Use:   "restore <filename> --data-dir {output dir} [options]",
		Short: "Restores an etcd member snapshot to an etcd directory",
		RunE: commandBody(func(ctx context.Context, args []string) error {
			if err := requireOneFile("restore", args); err != nil {
				return err
			}

			// --bump-revision and --mark-compacted must be given together. The message is
			// etcdutl's, including its wrong name for the first flag.
			if bumps := f.bump > 0; bumps != f.compacted {
				return command.NewExitError(statusBadArgs,
					errors.New("--mark-compacted required if --revision-bump > 0"))
			}

			// etcdutl prints nothing on standard output here, so all text goes to standard error.
			redirected := *e.Process
			redirected.Stdout = e.Stderr
			return f.run(ctx, &redirected, args[0])
		}),
	}

	flags := cmd.Flags()
	flags.StringVar(&f.dataDir, "data-dir", "", "Path to the output data directory")
	flags.StringVar(&f.walDir, "wal-dir", "", "Path to the WAL directory (use --data-dir if none given)")
	flags.StringVar(&f.cluster, "initial-cluster", def.InitialCluster,
		"Initial cluster configuration for restore bootstrap")
	flags.StringVar(&f.token, "initial-cluster-token", def.InitialClusterToken,
		"Initial cluster token for the etcd cluster during restore bootstrap")
	flags.StringVar(&f.peerURLs, "initial-advertise-peer-urls", def.AdvertisePeerURLs[0].String(),
		"List of this member's peer URLs to advertise to the rest of the cluster")
	flags.StringVar(&f.name, "name", def.Name, "Human-readable name for this member")
	flags.BoolVar(&f.skipHash, "skip-hash-check", false,
		"Ignore snapshot integrity hash value (required if copied from data directory)")
	flags.Uint64Var(&f.mmap, "initial-memory-map-size", 10<<30,
		"Initial memory map size of the database in bytes. It uses the default value if not defined or defined to 0")
	flags.Uint64Var(&f.bump, "bump-revision", 0, "How much to increase the latest revision after restore")
	flags.BoolVar(&f.compacted, "mark-compacted", false,
		"Mark the latest revision after restore as the point of scheduled compaction (required if --bump-revision > 0, disallowed otherwise)")
	must(cmd.MarkFlagDirname("data-dir"), cmd.MarkFlagDirname("wal-dir"))
	return cmd
}

// statusCommand returns the command "etcdutl snapshot status".
func (e *etcdutlCall) statusCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "status <filename>",
		Short: "Gets backend snapshot status of a given file",
		Long: `When --write-out is set to simple, this command prints out comma-separated status lists for each endpoint.
The items in the lists are hash, revision, total keys, total size.
`,
		RunE: commandBody(func(ctx context.Context, args []string) error {
			if err := requireOneFile("status", args); err != nil {
				return err
			}
			if err := CheckDatabase(args[0]); err != nil {
				return err
			}
			if err := e.checkFormat(); err != nil {
				return err
			}
			return e.RunInterruptible(ctx, func(ctx context.Context) error {
				const verifyChecksum = false
				c, err := scanSnapshot(ctx, e.Process, args[0], verifyChecksum)
				if err != nil {
					return err
				}
				return e.printRecord(statusRecord(c))
			})
		}),
	}
}

// hashKVCommand returns the command "etcdutl hashkv".
func (e *etcdutlCall) hashKVCommand() *cobra.Command {
	var revision int64
	cmd := &cobra.Command{
		Use:   "hashkv <filename>",
		Short: "Prints the KV history hash of a given file",
		Args:  cobra.ExactArgs(1),
		RunE: commandBody(func(ctx context.Context, args []string) error {
			if err := e.checkFormat(); err != nil {
				return err
			}
			ctx, cancel := e.lockContext(ctx)
			defer cancel()
			hash, err := HashKV(ctx, args[0], revision)
			if err != nil {
				return err
			}
			return e.printRecord(hashRecord(hash))
		}),
	}
	cmd.Flags().Int64Var(&revision, "rev", 0, "maximum revision to hash (default: latest revision)")
	return cmd
}

// lockContext returns a context for the wait for a file's lock, which --timeout bounds.
func (e *etcdutlCall) lockContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if e.timeout > 0 {
		return context.WithTimeout(ctx, e.timeout)
	}
	return context.WithCancel(ctx)
}

// checkFormat returns etcdutl's error if --write-out names no format.
func (e *etcdutlCall) checkFormat() error {
	switch e.format {
	case "fields", "json", "protobuf", "simple", "table":
		return nil
	}
	return command.NewExitError(statusBadFormat, errors.New("unsupported output format"))
}

// printRecord writes a record in the format of --write-out. As in etcdutl, protobuf is a valid
// format that these commands do not support.
func (e *etcdutlCall) printRecord(r record) error {
	if e.format == "protobuf" {
		return command.NewExitError(statusBadFormat, errors.New("protobuf not supported as output format"))
	}
	return r.write(e.Stdout, e.format)
}

// versionCommand returns the command "etcdutl version".
func (e *etcdutlCall) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Prints the version of etcdutl",
		Run: func(*cobra.Command, []string) {
			fmt.Fprintf(e.Stdout, "etcdutl version: %s\nAPI version: %s\n", version.Version, version.APIVersion)
		},
	}
}

// isDolmenDir reports whether a data directory belongs to a Dolmen member, and not to a member of
// etcd. If it belongs to neither, isDolmenDir returns the error of etcdutl.
func isDolmenDir(dir string) (ours bool, err error) {
	at := datadir.NewLayout(files.OS(), dir, "")
	if _, err := os.Stat(at.Format); err == nil {
		return true, nil
	}
	_, err = os.Stat(at.EtcdDatabase)
	return false, err
}

// defragCommand returns the command "etcdutl defrag".
func (e *etcdutlCall) defragCommand() *cobra.Command {
	var dir string
	cmd := &cobra.Command{
		Use:   "defrag",
		Short: "Defragments the storage of the etcd",
		RunE: commandBody(func(ctx context.Context, _ []string) error {
			if err := e.defragment(ctx, dir); err != nil {
				//nolint:staticcheck // etcdutl's words
				return fmt.Errorf("Failed to defragment etcd data[%s] (%w)", dir, err)
			}
			return nil
		}),
	}
	cmd.Flags().StringVar(&dir, "data-dir", "", "Required. Defragments a data directory not in use by etcd.")
	must(cmd.MarkFlagRequired("data-dir"), cmd.MarkFlagDirname("data-dir"))
	return cmd
}

// defragment rewrites the database of an etcd member without free pages. It has nothing to do for a
// Dolmen member.
func (e *etcdutlCall) defragment(ctx context.Context, dir string) error {
	ours, err := isDolmenDir(dir)
	switch {
	case err != nil:
		return err
	case ours:
		_, err = fmt.Fprintf(e.Stderr, "Nothing to do: the Dolmen member of %s frees space while it runs.\n", dir)
		return err
	}
	ctx, cancel := e.lockContext(ctx)
	defer cancel()
	return etcdfile.Defragment(ctx, datadir.NewLayout(files.OS(), dir, "").EtcdDatabase)
}

// migrateCommand returns the command "etcdutl migrate", which never changes files here. It succeeds
// only for the directory of a Dolmen member, and only if the target is the version of etcd that
// Dolmen is compatible with (version.Version). For another target or the directory of an etcd
// member, its error says which command to use instead.
func (e *etcdutlCall) migrateCommand() *cobra.Command {
	var (
		dir, target string
		force       bool // has no effect; accepted because etcdutl has the flag
	)
	cmd := &cobra.Command{
		Use:   "migrate",
		Short: "Migrates schema of etcd data dir files to make them compatible with different etcd version",
		RunE: commandBody(func(context.Context, []string) error {
			to, err := parseTarget(target)
			if err != nil {
				return command.NewExitError(statusBadArgs, err)
			}

			ours, err := isDolmenDir(dir)
			switch {
			case err != nil:
				return err
			case !ours:
				return fmt.Errorf(
					"%s was written by etcd; migrate it with etcd's own etcdutl, or start a member on it, which converts it", dir)
			}

			if own := semver.New(version.Version); to.Major != own.Major || to.Minor != own.Minor {
				return fmt.Errorf(
					"%s belongs to a Dolmen member, and etcd %s cannot start on it; convert it first: dolmen migrate back --data-dir %s",
					dir, target, command.Quote(dir))
			}
			_, err = fmt.Fprintf(e.Stderr,
				"Nothing to do: %s belongs to a Dolmen member, which is compatible with etcd %s.\n", dir, target)
			return err
		}),
	}

	flags := cmd.Flags()
	flags.StringVar(&dir, "data-dir", "", "Path to the etcd data dir")
	flags.StringVar(&target, "target-version", "",
		`Target etcd version to migrate contents of data dir. Minimal value 3.5. Format "X.Y" for example 3.6.`)
	flags.BoolVar(&force, "force", false,
		"Ignore migration failure and forcefully override storage version. Not recommended.")
	must(cmd.MarkFlagRequired("data-dir"), cmd.MarkFlagDirname("data-dir"), cmd.MarkFlagRequired("target-version"))
	return cmd
}

// parseTarget reads the version that etcdutl migrates to. The errors are etcdutl's.
func parseTarget(target string) (*semver.Version, error) {
	if strings.Count(target, ".") != 1 {
		return nil, fmt.Errorf(`wrong target version format, expected "X.Y", got %q`, target)
	}
	to, err := semver.NewVersion(target + ".0")
	if err != nil {
		return nil, fmt.Errorf("failed to parse target version: %w", err)
	}
	if to.LessThan(version.V3_5) {
		return nil, fmt.Errorf(`target version "%d.%d" not supported. Minimal "3.5"`, to.Major, to.Minor)
	}
	return to, nil
}

// completionCommand returns etcdctl's command "completion", which prints the script of the program
// that it belongs to.
func (e *etcdutlCall) completionCommand() *cobra.Command {
	cmd := etcdctl.NewCompletionCommand()
	cmd.GroupID = "" // etcdctl has groups of commands, and etcdutl has none
	cmd.Long = strings.ReplaceAll(cmd.Long, "etcdctl", EtcdutlName)
	return cmd
}

// record is the result of a command that etcdutl has too. It can be printed in all formats of
// etcdutl.
type record struct {
	heads, cells []string // for the format table; simple prints the cells
	fields       []string // for the format fields: the names of values
	values       []any
	object       any // for the format json
}

// statusRecord is the record of "snapshot status".
func statusRecord(c *etcdfile.Contents) record {
	return record{
		heads: []string{"HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"},
		cells: []string{
			fmt.Sprintf("%x", c.Hash), fmt.Sprint(c.Revision), fmt.Sprint(c.EtcdKeys),
			humanize.Bytes(uint64(c.Size)), c.Version, // in powers of 1000, as etcdutl prints it
		},
		fields: []string{"Hash", "Revision", "Keys", "Size", "Version"},
		values: []any{c.Hash, c.Revision, c.EtcdKeys, c.Size, c.Version},
		object: struct {
			Hash      uint32 `json:"hash"`
			Revision  int64  `json:"revision"`
			TotalKey  int    `json:"totalKey"`
			TotalSize int64  `json:"totalSize"`
			Version   string `json:"version"`
		}{c.Hash, c.Revision, c.EtcdKeys, c.Size, c.Version},
	}
}

// hashRecord is the record of "hashkv".
func hashRecord(h mvcc.Hash) record {
	return record{
		heads:  []string{"HASH", "HASH REVISION", "COMPACT REVISION"},
		cells:  []string{fmt.Sprint(h.Sum), fmt.Sprint(h.Revision), fmt.Sprint(h.Compacted)},
		fields: []string{"Hash", "Hash revision", "Compact revision"},
		values: []any{h.Sum, h.Revision, h.Compacted},
		object: struct {
			Hash            uint32 `json:"hash"`
			HashRevision    int64  `json:"hashRevision"`
			CompactRevision int64  `json:"compactRevision"`
		}{h.Sum, h.Revision, h.Compacted},
	}
}

// write writes the record in a format, one of simple, fields, json and table.
func (r record) write(w io.Writer, format string) error {
	switch format {
	case "json":
		return json.NewEncoder(w).Encode(r.object)
	case "fields":
		for i, name := range r.fields {
			if _, err := fmt.Fprintf(w, "%q : %v\n", name, r.values[i]); err != nil {
				return err
			}
		}
		return nil
	case "table":
		config := tablewriter.NewConfigBuilder().WithRowAlignment(tw.AlignRight).Build()
		table := tablewriter.NewTable(w, tablewriter.WithConfig(config))
		table.Header(r.heads)
		return errors.Join(table.Append(r.cells), table.Render())
	}
	_, err := fmt.Fprintln(w, strings.Join(r.cells, ", "))
	return err
}
