package online

import (
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/tools/command"
	"github.com/dolmen-io/dolmen/internal/tools/command/offline"
)

// addOlderSnapshotCommands adds "snapshot restore" and "snapshot status" of etcd 3.5, which
// recovery scripts still call. A command is added only if an argument names it. So the help stays
// that of etcd 3.7, and "snapshot s" still means "save".
func addOlderSnapshotCommands(p *command.Process, root *cobra.Command) {
	snapshot := findChild(root, "snapshot")
	for _, cmd := range offline.EtcdctlSnapshotCommands(p) {
		if slices.Contains(p.Args, cmd.Name()) {
			snapshot.AddCommand(cmd)
		}
	}
}

// errOutdatedSnapshot is the reason why a snapshot does not count as a backup.
var errOutdatedSnapshot = errors.New("a snapshot from it may lack them")

// findSnapshotSave returns the command "snapshot save" in a tree of etcdctl's commands.
func findSnapshotSave(root *cobra.Command) *cobra.Command {
	return findChild(findChild(root, "snapshot"), "save")
}

// findChild returns a subcommand, which must exist.
func findChild(parent *cobra.Command, name string) *cobra.Command {
	all := parent.Commands()
	return all[slices.IndexFunc(all, func(c *cobra.Command) bool { return c.Name() == name })]
}

// warnOutdatedSnapshot makes "snapshot save" warn of checkSnapshotSource's error. Scripts for
// etcdctl rely on its exit status, for example to rescue the data of a cluster without a majority.
func warnOutdatedSnapshot(p *command.Process, root *cobra.Command) {
	findSnapshotSave(root).PreRun = func(cmd *cobra.Command, args []string) {
		if err := checkSnapshotSource(p, cmd, args); err != nil {
			fmt.Fprintln(p.Stderr, "Warning:", err)
		}
	}
}

// failOutdatedSnapshot makes "snapshot save" fail with checkSnapshotSource's error, after it has
// written the file.
func failOutdatedSnapshot(p *command.Process, root *cobra.Command) {
	save := findSnapshotSave(root)
	run := save.Run
	save.Run, save.RunE = nil, func(cmd *cobra.Command, args []string) error {
		outdated := checkSnapshotSource(p, cmd, args)
		run(cmd, args) // exits after an error
		if outdated == nil {
			return nil
		}
		cmd.SilenceUsage = true
		return fmt.Errorf("%w; the file is kept for a rescue, but take backups from a healthy member", outdated)
	}
}

// checkSnapshotSource returns errOutdatedSnapshot if the member that a call of "snapshot save" names
// serves no linearizable reads. Such a member, for example one without a majority, still sends a
// snapshot, and the response has no field to say so.
func checkSnapshotSource(p *command.Process, cmd *cobra.Command, args []string) error {
	a, err := readAccess(copyAccessFlags(cmd.Flags()), p.Environ)
	isValidCall := err == nil && len(args) == 1 && len(a.Endpoints) == 1 // one file and one member
	if !isValidCall {
		return nil // the command itself reports the mistake
	}
	if cmd.Flags().Changed("discovery-srv") {
		return nil // the member comes from DNS, and not from a.Endpoints
	}
	if err := a.CheckCurrent(); err != nil {
		return fmt.Errorf("the member at %s cannot confirm that it has the last writes (%w), so %w",
			a.Endpoints[0], err, errOutdatedSnapshot)
	}
	return nil
}

// copyAccessFlags returns new flags for the access to a cluster, with the values that were given.
// etcdctl's commands apply the environment to their flags themselves, and would get each endpoint
// twice.
func copyAccessFlags(given *pflag.FlagSet) *pflag.FlagSet {
	own := pflag.NewFlagSet("", pflag.ContinueOnError)
	addAccessFlags(own, accessFlags()...)
	own.VisitAll(func(f *pflag.Flag) {
		if g := given.Lookup(f.Name); g != nil && g.Changed {
			f.Value, f.Changed = g.Value, true
		}
	})
	return own
}
